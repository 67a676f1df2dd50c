//! Whether a node's view belongs to the history that the servers hold.

use annulus_ring::{Checksum, Epoch, Generation, RingName};

use crate::{
    model::{Rejection, RingState, State},
    reconcile::handshake::Hello,
};

/// Identifies a view.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ViewId {
    /// Its generation.
    pub generation: Generation,
    /// Its epoch; 0 if there is no view.
    pub epoch: Epoch,
    /// The checksum of its snapshot, if known.
    pub checksum: Option<Checksum>,
}

impl ViewId {
    pub(super) fn of(ring: &RingState) -> Self {
        let checksum = (!ring.epoch.is_zero()).then_some(ring.checksum);
        Self {
            generation: ring.generation,
            epoch: ring.epoch,
            checksum,
        }
    }

    pub(super) fn order(self) -> (Generation, Epoch) {
        (self.generation, self.epoch)
    }
}

/// How a node's newest view relates to the servers' state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The handshake may proceed.
    Known,
    /// The servers have lost history that the node has seen. The ring needs recovery.
    Ahead,
    /// The node belongs to a deleted ring, or to a history that a recovery abandoned.
    Refused(Rejection),
}

impl State {
    /// Classifies a node of this cluster by its newest persisted view. `published` is the checksum
    /// that these servers published for that generation and epoch, if they still have it.
    #[must_use]
    pub fn standing(
        &self,
        name: &RingName,
        hello: &Hello,
        view_id: ViewId,
        published: Option<Checksum>,
    ) -> Standing {
        if view_id.epoch.is_zero() {
            return Standing::Known;
        }
        let deleted = self.deleted_generation(name);
        if !deleted.is_zero() && view_id.generation <= deleted {
            return Standing::Refused(Rejection::RingDeleted { ring: name.clone() });
        }
        self.rings.get(name).map_or(Standing::Ahead, |ring| {
            ring.standing(hello, view_id, published)
        })
    }
}

impl RingState {
    pub(super) fn standing(
        &self,
        hello: &Hello,
        view_id: ViewId,
        published: Option<Checksum>,
    ) -> Standing {
        let ViewId {
            generation,
            epoch,
            checksum,
        } = view_id;
        if epoch.is_zero() {
            return Standing::Known;
        }
        if view_id.order() > ViewId::of(self).order() {
            return Standing::Ahead;
        }
        if generation == self.generation {
            let expected = match self.epoch.0 - epoch.0 {
                0 => Some(self.checksum),
                1 => Some(self.previous_checksum),
                _ => published,
            };
            let forked = checksum
                .zip(expected)
                .is_some_and(|(held, expected)| held != expected);
            return if forked {
                Standing::Ahead
            } else {
                Standing::Known
            };
        }
        if hello.empty
            || self
                .ancestors
                .get(&generation)
                .is_some_and(|last| epoch <= *last)
        {
            return Standing::Known;
        }
        if !self.founded {
            // The ring was created again, or recovered without members, before its nodes reported.
            return Standing::Ahead;
        }
        // The node may hold records of a lost term, which would win against every new write.
        let node = hello.registration.node.clone();
        Standing::Refused(Rejection::AbandonedHistory {
            node,
            generation,
            epoch,
        })
    }
}
