//! The leader's instructions to one node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use annulus_ring::{Epoch, NodeId, Position, SessionId, Slot};

/// A hand-over wave that this node takes part in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Wave {
    pub id: u64,
    pub owner: NodeId,
    pub successor: NodeId,
    /// Sorted, each once.
    pub slots: Vec<Slot>,
    /// F of each slot, in order; empty until the owner sealed.
    pub sealed: Vec<Position>,
    /// A failover: this node refuses the owner's reign in every range of it that lists it.
    pub silent: bool,
    /// As its successor, once enough members refuse: store the tails of these others.
    pub tails: Option<Vec<NodeId>>,
}

/// What the leader wants of this node besides what follows from the view.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Directive {
    /// The ring's epoch in the state it was made from.
    pub epoch: Epoch,
    pub everyone_adopted: Epoch,
    /// All running batches that this node takes part in, by ID.
    pub waves: BTreeMap<u64, Wave>,
    /// A batch up to this ID that `waves` omits is over.
    pub horizon: u64,
    /// The ring's down time in ms; 0 if the leader does not say.
    pub down_ms: u64,
    pub joint: BTreeMap<Slot, Position>,
    pub verify: BTreeSet<Slot>,
    pub permits: Vec<(SessionId, Vec<Slot>)>,
    /// Begin no copy.
    pub paused: bool,
    /// The age at which a tombstone may be collected; `None` if none may be.
    pub tombstone_grace: Option<Duration>,
}
