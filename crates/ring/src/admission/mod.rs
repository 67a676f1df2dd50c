//! Admission: pure checks of whether a node may serve a request under its current view.
//!
//! ```text
//!   NodeView (snapshot, ownership terms, seals, missing replicas) --judge--> Ok, or a Refusal
//! ```
//!
//! The agent runs these checks for every request, and so do the nodes in the model tests.

mod judge;
mod refusal;
mod view;

pub use judge::Verdict;
pub use refusal::{Reason, Refusal};
pub use view::{NodeView, Place};

use crate::{Endpoint, Epoch, Generation, Handle, Incarnation, NodeId, SessionId};

/// The generation and epoch that a client's request carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp {
    /// The generation of the client's snapshot.
    pub generation: Generation,
    /// The epoch of the client's snapshot.
    pub epoch: Epoch,
}

/// The kind of a client's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// A put or delete. Needs the owner, an unsealed slot, and replica sets of at least w nodes.
    Write,
    /// A linearizable read. Needs the owner and an unsealed slot.
    ReadExact,
    /// A stale read. Any node of the read set may serve it.
    ReadAny,
}

/// The stamp on a write that an owner replicates to a live or incoming replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaStamp {
    /// The generation of the owner's view.
    pub generation: Generation,
    /// The epoch of the owner's view.
    pub epoch: Epoch,
    /// The ownership term of the write.
    pub reign: Epoch,
    /// The session, if the receiver is an incoming replica.
    pub session: Option<SessionId>,
}

/// The stamp on a peer's request for a slot's records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceStamp {
    /// The generation of the caller's view.
    pub generation: Generation,
    /// The epoch of the caller's view.
    pub epoch: Epoch,
    /// The ownership term that the caller expects.
    pub reign: Epoch,
    /// The session, if the caller is an incoming replica.
    pub session: Option<SessionId>,
    /// The calling node.
    pub node: NodeId,
    /// The caller's incarnation.
    pub incarnation: Incarnation,
    /// The caller requests a full copy, which is allowed from the copying step on.
    pub copies: bool,
}

/// The identity and address of another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The node's handle.
    pub handle: Handle,
    /// The node's name.
    pub node_id: NodeId,
    /// The node's advertised address.
    pub endpoint: Endpoint,
    /// For an incoming replica before the switch: the session to stamp replicated writes with.
    pub session: Option<SessionId>,
}

/// A write quorum: a replica set and the number of its nodes that must hold a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The replica set.
    pub members: Vec<Handle>,
    /// The write quorum (w) of this set. It may differ between the old and new sets while a transition
    /// changes the replication settings.
    pub need: usize,
}

impl Group {
    /// Whether enough of its members are among `holders`.
    #[must_use]
    pub fn satisfied(&self, holders: &[Handle]) -> bool {
        let held = self
            .members
            .iter()
            .filter(|member| holders.contains(member));
        held.count() >= self.need
    }
}
