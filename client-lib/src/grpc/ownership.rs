//! What a node has recorded about its slots, and what follows from that for one request.

use annulus_ring::{Endpoint, Epoch, Generation, Lookup, NodeId};
use tokio::sync::watch;

/// A node's own records of what it serves, by which a [`ForwardLayer`](super::ForwardLayer) routes.
///
/// A record can change after the layer has read it. The store must therefore check the slot's state again,
/// atomically with each read and write.
pub trait Ownership: Send + Sync + 'static {
    /// The record of the slot of `key`, for a call of `method`, which is a path such as
    /// `/package.Service/Method`. A replicated store can use the method to let followers serve reads.
    ///
    /// Every request calls this, so it must not block.
    fn record(&self, key: &[u8], method: &str) -> SlotRecord;

    /// A receiver that is notified after each change of a record, so that held requests continue.
    fn changes(&self) -> watch::Receiver<()>;
}

/// A node's record of one slot.
///
/// `as_of` is the generation and epoch of the task that wrote the record, or zero if there was none. A snapshot
/// that is at least as new decides where the request goes. Otherwise the record does.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SlotRecord {
    /// The node serves the request.
    Serving,
    /// The node does not serve the request, and knows of no other node that does, as while the slot is fenced.
    Closed {
        /// When this was recorded.
        as_of: (Generation, Epoch),
    },
    /// Another node serves the slot.
    Elsewhere {
        /// When this was recorded.
        as_of: (Generation, Epoch),
        /// That node.
        node: NodeId,
        /// Its address.
        endpoint: Endpoint,
    },
}

/// The owner of a slot that this node does not serve, by the newer of its record and its snapshot.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct KnownOwner {
    pub(super) as_of: (Generation, Epoch),
    /// `None` if the owner is this node, or unknown.
    pub(super) other: Option<(NodeId, Endpoint)>,
}

impl KnownOwner {
    /// Returns `None` if the node serves the slot.
    pub(super) fn of(
        record: SlotRecord,
        map: Option<&Lookup>,
        key: &[u8],
        own: &NodeId,
    ) -> Option<Self> {
        let (mut as_of, mut owner) = match record {
            SlotRecord::Serving => return None,
            SlotRecord::Closed { as_of } => (as_of, None),
            SlotRecord::Elsewhere {
                as_of,
                node,
                endpoint,
            } => (as_of, Some((node, endpoint))),
        };
        if let Some(map) = map.filter(|map| version(map) >= as_of) {
            let member = map.route(key).ok().map(|route| route.owner());
            owner = member.map(|member| (member.node_id.clone(), member.endpoint.clone()));
            as_of = version(map);
        }
        let other = owner.filter(|(node, _)| node != own);
        Some(Self { as_of, other })
    }
}

pub(super) fn version(map: &Lookup) -> (Generation, Epoch) {
    (map.snapshot().generation, map.epoch())
}
