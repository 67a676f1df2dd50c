//! Records the restart of a service, and the loss of its state.

use annulus_ring::NodeId;

use crate::model::{RingState, StateLoss};

impl RingState {
    pub(super) fn renew_terms(&mut self, node: &NodeId, instance: &str) {
        let owned = self.handle(node).map(|own| self.owned_by(own));
        for slot in owned.into_iter().flatten().collect::<Vec<_>>() {
            self.reigns[slot.index()] = self.epoch;
            self.last_changes[slot.index()] = self.epoch;
        }
        self.sidecars
            .instances
            .insert(node.clone(), instance.to_owned());
    }

    pub(super) fn note_loss(&mut self, node: &NodeId, loss: StateLoss) {
        let losses = &mut self.sidecars.losses;
        losses.retain(|_, earlier| earlier.is_recent(loss.at_ms));
        losses.insert(node.clone(), loss);
    }
}
