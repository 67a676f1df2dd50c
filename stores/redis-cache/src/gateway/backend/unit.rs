//! The work that the gateway sends to a server.

use std::{sync::Arc, time::Duration};

use annulus_ring::{Handle, Lookup, Slot};
use bytes::Bytes;
use smallvec::SmallVec;

use crate::gateway::{budget::Lease, failure::Failure};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Read,
    Write,
    /// A client's script that may write.
    Script,
    /// A call of `lua/gateway.lua`, without its last argument.
    Step,
}

#[derive(Clone, Debug)]
pub(crate) struct Command {
    pub bytes: Bytes,
    pub kind: Kind,
    pub reply: Option<Result<Bytes, Failure>>,
    /// Whether the command did not run, and `reply` says why.
    pub is_rejected: bool,
}

impl Command {
    pub(crate) fn new(bytes: Bytes, kind: Kind) -> Self {
        Self {
            bytes,
            kind,
            reply: None,
            is_rejected: false,
        }
    }

    pub(crate) fn writes(&self) -> bool {
        matches!(self.kind, Kind::Write | Kind::Script)
    }

    pub(crate) fn reject(&mut self, reply: Result<Bytes, Failure>) {
        (self.reply, self.is_rejected) = (Some(reply), true);
    }
}

/// What a unit needs of the server's fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    /// A read of all slots that the node owns.
    Scan,
    /// A read after which the server admits no write of an earlier owner.
    Peek,
    /// A write that needs no version, because no other server shares the slot.
    Write,
    /// A write whose images follow. With `may_lead`, it stops waiting for an agent that lags.
    Stamp {
        may_lead: bool,
    },
    /// Images, whose epoch the script checks.
    Store,
    /// A read of an image, whose transition the script checks.
    Fetch,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Nothing ran. After a call, this means that the connection was lost.
    Pending,
    Done,
    /// The fence did not admit the unit. It has refused that epoch for `waited`.
    Refused {
        is_stale: bool,
        reason: String,
        waited: Duration,
    },
    /// Nothing ran, and a retry is pointless.
    Failed(String),
    /// The writes may have run.
    Unknown(String),
}

/// Commands on one slot. The fence admits all of them or none, which keeps their order.
#[derive(Debug)]
pub(crate) struct Unit {
    /// The sender's number for the unit.
    pub id: usize,
    pub lookup: Arc<Lookup>,
    pub node: Handle,
    pub slot: Slot,
    pub access: Access,
    /// The epoch since which the server must have kept the slot's entries.
    pub kept_since: Option<u64>,
    /// The other nodes that must get the commands' images.
    pub peers: SmallVec<[Handle; 2]>,
    /// Whether the commands are a client's transaction.
    pub is_atomic: bool,
    /// The keys that count as load.
    pub keys: usize,
    pub commands: SmallVec<[Command; 1]>,
    pub outcome: Outcome,
}

impl Unit {
    pub(crate) fn new(lookup: Arc<Lookup>, node: Handle, slot: Slot, access: Access) -> Self {
        Self {
            id: 0,
            lookup,
            node,
            slot,
            access,
            kept_since: None,
            peers: SmallVec::new(),
            is_atomic: false,
            keys: 0,
            commands: SmallVec::new(),
            outcome: Outcome::Pending,
        }
    }

    pub(super) fn writes(&self) -> bool {
        !matches!(
            self.access,
            Access::Read | Access::Scan | Access::Peek | Access::Fetch
        )
    }

    /// The commands to send.
    pub(super) fn live(&mut self) -> impl Iterator<Item = &mut Command> {
        self.commands.iter_mut().filter(|it| !it.is_rejected)
    }

    /// Gives up on all commands, with the server's `error`.
    pub(super) fn reject(&mut self, error: &Bytes) {
        self.live().for_each(|it| it.reject(Ok(error.clone())));
        self.outcome = Outcome::Done;
    }
}

/// One client's units for one server.
#[derive(Debug)]
pub(crate) struct Job {
    pub units: Vec<Unit>,
    /// Pays for the replies.
    pub lease: Lease,
}
