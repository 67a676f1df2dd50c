//! Handles a peer that this node vouched for, and that was declared dead before this node next heard from a
//! leader. The declaration may predate the peer's restart, so the node holds back until the peer, or an
//! operator, confirms that it does not serve.

use std::time::Duration;

use annulus_ring::NodeId;
use futures::future::join_all;
use tracing::{info, warn};

use super::call;
use crate::{context::Shared, control::inbox::Inbox, types::simulated};

/// The file that an operator creates in the agent's directory to confirm that the peers are stopped.
const CONFIRM_FILE: &str = "confirm-stopped";
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The problem to report to the leader, if the node holds back.
pub(in crate::control) fn problem(shared: &Shared) -> Option<String> {
    let doubted = shared.outage.doubted.lock();
    let names = Vec::from_iter(doubted.iter().map(NodeId::as_str)).join(", ");
    (!doubted.is_empty()).then(|| {
        let (ring, node) = (&shared.config.ring, &shared.config.node_id);
        format!(
            "it follows no instructions, because it let {names} serve without a leader, and the forced \
             removal may predate that. Stop {names}, or let this node reach {names}. If stopped, run \
             `annulus node confirm-stopped {ring} {node}`"
        )
    })
}

/// Takes an operator's word that the peers are stopped. Returns whether the node was waiting for any.
pub(in crate::control) fn confirm(shared: &Shared, inbox: &Inbox) -> bool {
    let doubted = shared.outage.doubted.lock().clone();
    for peer in &doubted {
        info!(%peer, "an operator confirmed that a peer that this node vouched for is stopped");
        inbox.settle(peer);
    }
    !doubted.is_empty()
}

pub(super) async fn resolve(shared: &Shared, inbox: &Inbox) {
    let mut has_warned = false;
    // A file from before the start says nothing about the present.
    take_confirmation(shared).await;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let doubted = shared.outage.doubted.lock().clone();
        if doubted.is_empty() {
            has_warned = false;
            continue;
        }
        if !std::mem::replace(&mut has_warned, true) {
            take_confirmation(shared).await;
            warn!(
                reason = problem(shared),
                "holding back the leader's instructions"
            );
        }
        if take_confirmation(shared).await {
            confirm(shared, inbox);
            continue;
        }
        let settle = async |peer: &NodeId| {
            if has_stopped_serving(shared, peer).await {
                info!(%peer, "a peer that this node vouched for no longer serves");
                inbox.settle(peer);
            }
        };
        join_all(doubted.iter().map(settle)).await;
    }
}

async fn take_confirmation(shared: &Shared) -> bool {
    let path = shared.config.dir.join(CONFIRM_FILE);
    let removed = simulated::blocking(move || std::fs::remove_file(path)).await;
    matches!(removed, Ok(Ok(())))
}

/// Asks the peer, which thereby learns that this node has a newer view.
async fn has_stopped_serving(shared: &Shared, peer: &NodeId) -> bool {
    let vouch = shared.marks.get().resume.vouches.get(peer).cloned();
    let (Some(vouch), Some(offer)) = (vouch, shared.offer()) else {
        return false;
    };
    let answer = call::ask(shared, offer.id(), peer, &vouch.endpoint, false).await;
    // Under the view that this node stated, the peer could still use the vouch.
    answer.is_ok_and(|answer| {
        !answer.has_resumed
            && (answer.statement).is_none_or(|statement| statement.stamp.epoch > vouch.epoch)
    })
}
