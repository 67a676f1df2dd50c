//! What the service of an exclusive ring must do.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_ring::{Epoch, NodeId, Position, Slot};

use crate::guard::NodeView;

/// The slots that a service may serve, and the batches that wait for it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Assignment {
    /// The node's view, with its seals.
    pub view: Arc<NodeView>,
    /// The slots whose owner died, each with the term in which it started empty.
    pub reassigned: Arc<BTreeMap<Slot, Epoch>>,
    /// This node's part in running batches, oldest first.
    pub moves: Vec<Move>,
    pub(crate) renewed: Renewed,
}

/// For which process of the service the view's terms were begun.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Renewed {
    Unknown,
    /// The cluster's feature level renews no terms.
    Never,
    For(String),
}

impl Assignment {
    /// Whether the process that [`Exclusive::report_service`](crate::exclusive::Exclusive::report_service) named
    /// need not wait for new terms any longer.
    #[must_use]
    pub fn has_terms_for(&self, instance: &str) -> bool {
        match &self.renewed {
            Renewed::Unknown => false,
            Renewed::Never => true,
            Renewed::For(known) => known == instance,
        }
    }

    /// Whether the service may serve the slot: this node owns it, and has not sealed it for a batch.
    #[must_use]
    pub fn may_serve(&self, slot: Slot) -> bool {
        self.view.owns(slot) && self.view.seals.get(&slot) != Some(&self.view.reign(slot))
    }
}

/// One node's part in a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Move {
    /// The batch's ID.
    pub id: u64,
    /// The slots, in ascending order.
    pub slots: Vec<Slot>,
    /// What the service must do.
    pub role: Role,
    /// How long a release may wait for requests before it names the busy slots. `None` if the leader sets no limit.
    pub hold: Option<Duration>,
    pub(crate) positions: Vec<Position>,
}

/// What a batch needs from a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// Stop serving the slots, and finish their requests.
    Release,
    /// Copy the final state of the slots, which their owner has released.
    CatchUp {
        /// The owner.
        source: NodeId,
        /// What the owner's service returned.
        cursor: Option<String>,
    },
}
