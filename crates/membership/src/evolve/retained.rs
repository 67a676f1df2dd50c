//! The deletion of retained replicas.

use annulus_ring::NodeId;

use crate::model::{CopySet, RetainedCopies, RingState};

impl RingState {
    pub(super) fn discard_retained(&mut self, node: Option<&NodeId>) {
        let of_it = |copies: &&mut RetainedCopies| node.is_none_or(|node| copies.node == *node);
        let copies = self.retained.iter_mut().filter(of_it);
        copies.for_each(|copies| copies.discarded = true);
    }

    pub(super) fn permit(&mut self, copies: &CopySet) {
        if let Some(cutover) = &mut self.cutover {
            cutover.proven = true;
        }
        if let Some(known) = self.retained_mut(copies) {
            for slot in &copies.slots {
                known.kept.remove(slot);
                known.permitted.insert(*slot);
            }
        }
    }

    pub(super) fn release(&mut self, copies: &CopySet) {
        if let Some(known) = self.retained_mut(copies) {
            copies.slots.iter().for_each(|slot| {
                known.permitted.remove(slot);
            });
        }
        self.retained
            .retain(|known| !known.kept.is_empty() || !known.permitted.is_empty());
    }

    fn retained_mut(&mut self, copies: &CopySet) -> Option<&mut RetainedCopies> {
        self.retained
            .iter_mut()
            .find(|retained| retained.is_named_by(copies))
    }
}
