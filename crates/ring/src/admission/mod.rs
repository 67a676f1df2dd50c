//! Who may do what under which epoch, as a node judges it: pure, over one view.
//!
//! ```text
//!   NodeView (a snapshot, reigns, seals, what is held) --judge--> leave, or a named Refusal
//! ```
//!
//! The agent on a data node asks it for every request; the model of the state machine has its nodes do
//! the same.

mod judge;
mod refusal;
mod view;

pub use judge::Verdict;
pub use refusal::{Reason, Refusal};
pub use view::{NodeView, Place};

use crate::{Endpoint, Epoch, Generation, Handle, Incarnation, NodeId, SessionId};

/// Under which epoch a client speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp {
    /// The generation of the client's snapshot.
    pub generation: Generation,
    /// Its epoch.
    pub epoch: Epoch,
}

/// What a client wants of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// Put or delete: the owner, unsealed, with lists of at least w members.
    Write,
    /// A read that sees every acknowledged write: the owner, unsealed.
    ReadExact,
    /// A read that may be old: any member of the read set.
    ReadAny,
}

/// Under which epoch and reign an owner sends a write to a replica or gainer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaStamp {
    /// The generation of the owner's view.
    pub generation: Generation,
    /// Its epoch.
    pub epoch: Epoch,
    /// The reign the owner writes in.
    pub reign: Epoch,
    /// The session for which the receiver is a gainer; absent for members.
    pub session: Option<SessionId>,
}

/// Under which epoch another data node asks this one, as a slot's owner, for its records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceStamp {
    /// The generation of the asker's view.
    pub generation: Generation,
    /// Its epoch.
    pub epoch: Epoch,
    /// The reign it believes this owner to be in.
    pub reign: Epoch,
    /// The session for which the asker is a gainer; absent for members.
    pub session: Option<SessionId>,
    /// Who asks.
    pub node: NodeId,
    /// In which life.
    pub incarnation: Incarnation,
    /// It wants a whole copy, which may be cut from step 3 on.
    pub copies: bool,
}

/// A data node as another one sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its small number.
    pub handle: Handle,
    /// Its name.
    pub node_id: NodeId,
    /// Where it listens.
    pub endpoint: Endpoint,
    /// Set for a gainer before the switch: the session to stamp replicated writes with.
    pub session: Option<SessionId>,
}

/// A list of which so many members must hold a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// Its members.
    pub members: Vec<Handle>,
    /// How many of them: w of this list. Two lists may need different numbers, while a transition
    /// changes the replication.
    pub need: usize,
}

impl Group {
    /// Whether enough of its members are among `holders`.
    #[must_use]
    pub fn satisfied(&self, holders: &[Handle]) -> bool {
        let held = self.members.iter().filter(|one| holders.contains(one));
        held.count() >= self.need
    }
}
