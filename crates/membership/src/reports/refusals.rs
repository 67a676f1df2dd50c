//! The last refused handshake of each member, so that an operator need not search the node's log.

use annulus_ring::NodeId;

use super::Reports;
use crate::model::RingState;

/// How long a refusal is shown, in ms. A running agent repeats its handshake at least every 10 s.
const SHOWN_MS: u64 = 30_000;
/// The most characters kept of a message, which may quote the agent.
const MAX_CHARS: usize = 512;

#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    message: String,
    at_ms: u64,
    /// Whether the member's directory had been declared lost. A change makes the message obsolete.
    lost: bool,
}

impl Reports {
    /// Records why a member's handshake was refused. Other nodes are ignored, which bounds the memory.
    pub fn refused(&mut self, ring: &RingState, node: &NodeId, message: &str, now_ms: u64) {
        if ring.members.contains_key(node) {
            let printable = message.chars().filter(|character| !character.is_control());
            let refusal = Refusal {
                message: printable.take(MAX_CHARS).collect(),
                at_ms: now_ms,
                lost: is_lost(ring, node),
            };
            self.refusals.insert(node.clone(), refusal);
        }
    }

    /// Why a member was refused, if that was recently and it has not connected since.
    pub(crate) fn refusal(&self, ring: &RingState, node: &NodeId, now_ms: u64) -> Option<&str> {
        let refusal = self.refusals.get(node)?;
        let is_recent = now_ms.saturating_sub(refusal.at_ms) < SHOWN_MS;
        (is_recent && refusal.lost == is_lost(ring, node)).then_some(refusal.message.as_str())
    }
}

fn is_lost(ring: &RingState, node: &NodeId) -> bool {
    ring.registered(node)
        .is_some_and(|registration| registration.lost)
}
