//! The leader's instructions to one node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use annulus_proto::v1;
use annulus_ring::{Epoch, Handle, NodeId, Position, SessionId, Slot, admission::NodeView};

/// A handover or failover batch that this node takes part in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HandoverBatch {
    pub id: u64,
    pub owner: NodeId,
    pub successor: NodeId,
    /// Sorted, without duplicates.
    pub slots: Vec<Slot>,
    /// The owner's final write position in each of `slots`. Empty until the owner has sealed them.
    pub sealed: Vec<Position>,
    /// On an exclusive ring: what the owner's service returned when it released the slots.
    pub cursor: Option<String>,
    /// On an exclusive ring: how long the release may wait for requests. 0 if the leader sets no limit.
    pub hold_ms: u64,
    /// Whether this is a failover. This node then seals every slot of the batch that it replicates.
    pub is_failover: bool,
    /// For a failover's successor, once enough replicas have sealed: the nodes whose tails it must store.
    pub tails: Option<Vec<NodeId>>,
}

/// The leader's instructions to this node, beyond those that follow from the view.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Directive {
    /// The ring's epoch when the leader built this directive.
    pub epoch: Epoch,
    pub everyone_adopted: Epoch,
    /// All running batches that this node takes part in, by ID.
    pub batches: BTreeMap<u64, HandoverBatch>,
    /// A batch with an ID up to this one has ended unless `batches` lists it.
    pub horizon: u64,
    /// The ring's down time in ms, or 0 if the leader did not send it.
    pub down_ms: u64,
    pub joint: BTreeMap<Slot, Position>,
    pub verify: BTreeSet<Slot>,
    pub permits: Vec<(SessionId, Vec<Slot>)>,
    /// Whether the ring is paused, which stops copying.
    pub paused: bool,
    /// The age at which a tombstone may be collected; `None` if none may be.
    pub tombstone_grace: Option<Duration>,
    /// The leader's judgment of this node's start and stop; `None` if it makes none.
    pub restart: Option<v1::RestartStatus>,
    /// The members that an operator has declared dead.
    pub dead: BTreeSet<Handle>,
    /// The process of the service for which this node's terms were renewed; `None` if the ring renews none.
    pub service_instance: Option<String>,
    /// Whether the balancer needs the sizes of this node's slots.
    pub samples_sizes: bool,
    /// The cluster's feature level, or 0 if the leader did not send it.
    pub feature_level: u32,
    /// The slots whose loss an operator has accepted, on a ring with hash tags.
    pub accepted_loss: Vec<Slot>,
    /// Whether every member has compared its replicas since the upgrade was finalized.
    pub is_ring_compared: bool,
}

impl Directive {
    /// The other replicas of `slot` that are not declared dead, and so may still respond.
    pub(crate) fn living_peers(&self, view: &NodeView, slot: Slot) -> impl Iterator<Item = Handle> {
        let replicas = view.sets(slot).read_set().iter().copied();
        replicas.filter(|handle| Some(*handle) != view.own && !self.dead.contains(handle))
    }
}
