//! The server of a cache node: which slots really have their entries, and which losses its agent reports.

use std::collections::BTreeSet;

use annulus_membership::{RingState, Spans, refill::Loss, reports::Gaps};
use annulus_ring::{Availability, NodeId, Slot, Step, TransitionId};

#[derive(Clone, Debug, Default)]
pub struct Entries {
    /// The slots that lack the entries which the ring began with.
    pub missing: BTreeSet<Slot>,
    /// Whether the server has restarted since the agent last looked.
    pub has_restarted: bool,
    pub gaps: Gaps,
    loss_id: u64,
    lost: BTreeSet<Slot>,
    /// The slots that accept a copy, and the last transition that the agent saw.
    accepting: BTreeSet<Slot>,
    transition: TransitionId,
}

impl Entries {
    pub fn restart(&mut self) {
        self.has_restarted = true;
    }

    pub fn loss(&self) -> Loss {
        Loss {
            id: self.loss_id,
            slots: Spans::of(self.lost.iter().copied()),
        }
    }

    /// Adopts the ring's epoch. `copyable` are the slots whose owners have their entries, or `None` if the node
    /// makes no progress in copying.
    pub fn adopt(&mut self, ring: &RingState, node: &NodeId, copyable: Option<&BTreeSet<Slot>>) {
        let has_restarted = std::mem::take(&mut self.has_restarted);
        let mut known = std::mem::take(&mut self.lost);
        known.retain(|_| !has_restarted);
        let Some(member) = ring.members.get(node) else {
            return;
        };
        let is_recorded = ring.refills.recorded.get(node) == Some(&self.loss_id);
        let is_new =
            std::mem::replace(&mut self.transition, ring.last_transition) != ring.last_transition;
        for slot in ring.slots.slots() {
            let (sets, own) = (ring.sets(slot), member.handle);
            let is_incoming = sets.gainers().any(|handle| handle == own);
            let is_skipped = member.availability == Availability::Down && sets.owner() != Some(own);
            let (is_written, is_purged) =
                (sets.write_set().contains(&own), has_restarted || is_skipped);
            if is_purged || !is_written {
                self.missing.insert(slot);
                self.accepting.remove(&slot);
            }
            if is_written && known.contains(&slot) {
                self.lost.extend((!is_recorded).then_some(slot));
            } else if is_written && is_purged {
                self.lost.insert(slot);
                self.loss_id += 1;
            }
            if is_new && ring.running_refill().is_some() && sets.old == [own] {
                self.gaps.offered.remove(&slot);
            }
            match (sets.step.filter(|_| is_incoming), copyable) {
                (Some(step), _) if step == Step::Prepared || (step == Step::Writing && is_new) => {
                    self.accepting.insert(slot);
                    self.gaps.wanted.remove(&slot);
                    self.gaps.dropped.remove(&slot);
                }
                (Some(Step::Copying), Some(copyable)) if self.accepting.contains(&slot) => {
                    self.accepting.remove(&slot);
                    self.missing
                        .retain(|missing| *missing != slot || !copyable.contains(missing));
                }
                _ => {}
            }
        }
    }
}
