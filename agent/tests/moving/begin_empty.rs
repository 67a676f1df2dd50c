//! A slot that lost all its replicas restarts empty, and none of its old data comes back.

use std::sync::Arc;

use annulus_agent::{Copy, Intent, RangeStore};
use annulus_proto::v1;
use annulus_ring::{Epoch, Position, Slot, Step};

use crate::{
    OTHER, SLOT,
    leader::Leader,
    node::{Node, Nodes, live},
    ring::{Ring, stamp},
};

const ALL_NODES: [&str; 4] = ["a", "b", "g", "h"];

/// Nodes a and b hold both slots, with one record in slot 0. Members g and h hold none.
async fn of_four() -> Ring {
    let ring = Ring::bootstrapped(&ALL_NODES).await;
    let joined = ring
        .leader
        .publish(|script| script.members = ALL_NODES.to_vec());
    ring.leader.adopted(&ALL_NODES, joined).await;
    ring.nodes.write("a", SLOT, "k", Some("x")).await.unwrap();
    ring
}

/// Publishes an epoch that restarts both slots empty on `members`.
fn begin(leader: &Leader, members: [&'static str; 2]) -> u64 {
    leader.publish(|script| {
        let [one, other] = members;
        script.lists = vec![vec![one, other], vec![other, one]];
        script.reigns = vec![script.epoch; 2];
        script.last_changes = vec![script.epoch; 2];
        let epoch = script.epoch;
        let begun = |slot| v1::BegunEmpty { slot, epoch };
        script.begun_empty = vec![begun(0), begun(1)];
    })
}

async fn refusal(node: &Node, slot: Slot, intent: Intent) -> Option<&'static str> {
    let admitted = node
        .guard
        .admit(crate::placed(slot), stamp(node), intent)
        .await;
    admitted.err().map(|refusal| refusal.kind())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slot_that_lost_all_replicas_restarts_empty_and_accepts_writes() {
    let ring = of_four().await;
    // An aborted transition leaves a complete staging replica on g that has not been deleted yet.
    ring.advance_to(1, "g", Step::Verified).await;
    let aborted = ring.leader.publish(|script| {
        script.transition = None;
        script.last_changes[0] = script.epoch;
    });
    ring.leader.adopted(&ALL_NODES, aborted).await;
    let staged = Copy::Staging(annulus_ring::SessionId(1));
    assert!(ring.node("g").store.copies().contains(&(SLOT, staged)));

    let begun = begin(&ring.leader, ["g", "h"]);
    ring.leader.adopted(&["g", "h"], begun).await;
    for name in ["g", "h"] {
        let node = ring.node(name);
        for slot in [SLOT, OTHER] {
            assert!(live(node, slot).is_empty(), "{name} slot {slot}");
            let watermark = node.store.watermark(slot, Copy::Live).unwrap();
            assert_eq!(watermark.held, Some(Position::new(Epoch(begun), 0)));
        }
    }
    ring.nodes.write("g", SLOT, "new", Some("y")).await.unwrap();
    for name in ["g", "h"] {
        let held = live(ring.node(name), SLOT);
        assert!(held.keys().eq(["new"]), "{name}: {held:?}");
    }

    // Once a node has acknowledged the restart, a missing replica means lost data and is not served empty.
    let Ring {
        leader,
        control,
        nodes: Nodes(mut nodes),
        task,
    } = ring;
    let (dir, store) = Arc::into_inner(nodes.remove(3)).unwrap().stop().await;
    store.forget_everything();
    // Without its owner, slot 0 cannot be refilled.
    let _owner = Arc::into_inner(nodes.remove(2)).unwrap().close().await;
    let again = Node::start_on("h", &leader, &control, dir, store, None).await;
    let moved = leader.publish(|_| {});
    leader.adopted(&["h"], moved).await;
    assert_eq!(
        refusal(&again, SLOT, Intent::ReadAny).await,
        Some("no_copy")
    );
    assert!(!again.store.copies().contains(&(OTHER, Copy::Live)));
    task.abort();
}

/// The leader never picks a node with a live replica of the slot, but a restored directory may hold one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_replica_of_a_slot_that_restarted_empty_is_never_served() {
    let ring = of_four().await;
    let begun = begin(&ring.leader, ["a", "g"]);
    ring.leader.adopted(&["a", "g"], begun).await;
    let later = ring.leader.publish(|_| {});
    ring.leader.adopted(&["a", "g"], later).await;
    for (slot, intent) in [(SLOT, Intent::Write), (OTHER, Intent::ReadAny)] {
        let refused = refusal(ring.node("a"), slot, intent).await;
        assert_eq!(refused, Some("no_copy"), "slot {slot}");
    }
    assert_eq!(refusal(ring.node("g"), OTHER, Intent::Write).await, None);
    ring.task.abort();
}
