//! Whether the server of a silent agent still answers the leader. Such a server goes on serving clients, so its
//! automatic removal would discard the only copy of live entries.

use std::collections::BTreeMap;

use annulus_ring::{Endpoint, NodeId};

use super::{Reports, current};
use crate::model::RingState;

/// The shortest time between two pings of a server, in ms.
const INTERVAL_MS: u64 = 1_000;
/// How many pings in a row a server may miss, before and after its first answer.
const MISSES: (u8, u8) = (2, 5);

#[derive(Clone, Debug)]
pub(crate) struct Pinged {
    /// When the next ping is due. `None` while one is running.
    due_ms: Option<u64>,
    misses_left: u8,
    has_answered: bool,
}

pub(crate) type Pings = BTreeMap<NodeId, Pinged>;

impl Reports {
    /// The servers to ping now. Pass each result to [`Self::record_ping`]. O(members).
    pub fn due_pings(&mut self, ring: &RingState, now_ms: u64) -> Vec<(NodeId, Endpoint)> {
        let applies = ring.auto_remove_ms.is_some()
            && ring.capabilities().recovers_lost_servers
            && ring.config.replication.rf == 1;
        let (mut earlier, mut due) = (std::mem::take(&mut self.pings), Vec::new());
        let members = ring.members.keys();
        for node in members.filter(|node| applies && ring.is_down(node)) {
            // A new leader has no report of a dead agent. An agent's own verdict on its server stands.
            let may_serve = current(ring, self, node)
                .is_none_or(|report| report.store_outlives_agent)
                && self.store_down_ms(node, now_ms).is_none();
            let service = ring
                .registered(node)
                .and_then(|known| known.service.as_ref());
            let Some(service) = service.filter(|_| may_serve) else {
                continue;
            };
            let mut pinged = earlier.remove(node).unwrap_or(Pinged {
                due_ms: Some(now_ms),
                misses_left: MISSES.0,
                has_answered: false,
            });
            if pinged.due_ms.take_if(|due_ms| *due_ms <= now_ms).is_some() {
                due.push((node.clone(), service.clone()));
            }
            self.pings.insert(node.clone(), pinged);
        }
        due
    }

    /// Records the result of a ping that began at `began_ms`.
    pub fn record_ping(&mut self, node: &NodeId, is_answered: bool, began_ms: u64) {
        if let Some(pinged) = self.pings.get_mut(node) {
            pinged.due_ms = Some(began_ms + INTERVAL_MS);
            pinged.has_answered |= is_answered;
            pinged.misses_left = match is_answered {
                true => MISSES.1,
                false => pinged.misses_left.saturating_sub(1),
            };
        }
    }

    /// Why the server of `node` cannot count as dead, if it cannot.
    pub(crate) fn sign_of_life(&self, node: &NodeId) -> Option<&'static str> {
        let pinged = self.pings.get(node)?;
        (pinged.misses_left > 0).then_some(match pinged.has_answered {
            true => {
                "its server still answers and has the only copy of its entries; start its agent"
            }
            false => "the leader is checking whether its server still answers",
        })
    }
}
