//! Reads that only pass a node's guard. The balancer needs more requests than clients can cheaply send
//! over the simulated network.

use std::time::Duration;

use annulus_agent::{Intent, Stamp};
use annulus_kv::Server;
use annulus_ring::Slot;
use futures::FutureExt as _;

use crate::process::NodePlan;

/// The reads of a hot slot in one step. Other slots get one.
const HOT_READS: usize = 12;
/// About as long as a real request takes. With less, the nodes without hot slots would seem slow.
const READ_TIME: Duration = Duration::from_millis(10);

/// Reads the slots that this node owns. Does nothing in a run without hot slots.
pub(crate) async fn step(node: &NodePlan, server: &Server) {
    let hot = node.shared.with(|state| state.hot_slots.clone());
    if hot.is_empty() {
        return;
    }
    let guard = server.guard();
    let view = guard.view();
    let stamp = Stamp {
        generation: view.generation(),
        epoch: view.epoch(),
    };
    let mut admissions = Vec::new();
    let slots = (0..).map(Slot).take(view.slot_count());
    for slot in slots.filter(|slot| view.owns(*slot)) {
        let reads = if hot.contains(&slot) { HOT_READS } else { 1 };
        for _ in 0..reads {
            let admitted = guard.admit(view.place(slot), stamp, Intent::ReadExact);
            admissions.extend(admitted.now_or_never().and_then(Result::ok));
        }
    }
    tokio::time::sleep(READ_TIME).await;
    drop(admissions);
}
