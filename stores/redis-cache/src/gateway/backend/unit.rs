//! The work that the gateway sends to a server.

use std::{sync::Arc, time::Duration};

use annulus_ring::{Handle, Lookup, Slot};
use bytes::Bytes;
use smallvec::SmallVec;

use crate::gateway::{budget::Lease, failure::Failure, resp};

pub(super) const FENCE_CHANGED: &str = "it has lost or changed its fence";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Read,
    Write,
    /// A client's script that may write.
    Script,
    /// A call of the script in `lua/gateway`, without its last two arguments.
    Step,
}

/// What a connection does with a command besides passing it on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handling {
    Plain,
    /// Translates the cursor of an `SSCAN`, `HSCAN` or `ZSCAN`.
    Cursor,
    /// Translates the deadlines in the dumps that a step returns.
    ReadImages,
    /// Translates the deadlines in the dumps that a step stores.
    WriteImages,
    /// Translates the deadlines in the reply of `lua/rename.lua`. Keeps that even if the buffers are full,
    /// because it is the only copy of a key.
    Take,
    /// Translates the deadlines of a `RESTORE`.
    Restore,
}

#[derive(Clone, Debug)]
pub(crate) struct Command {
    pub bytes: Bytes,
    pub kind: Kind,
    pub handling: Handling,
    pub reply: Option<Result<Bytes, Failure>>,
    /// Whether the command did not run, and `reply` says why.
    pub is_rejected: bool,
    /// The reply of a former owner, if the command had to run again because its slot's new owner lacked the write.
    pub superseded: Option<Result<Bytes, Failure>>,
    /// The import that sent the command, if any. Its writes run only while it has the server's claim.
    pub import: Option<u64>,
}

impl Command {
    pub(crate) fn new(bytes: Bytes, kind: Kind) -> Self {
        Self {
            bytes,
            kind,
            handling: Handling::Plain,
            reply: None,
            is_rejected: false,
            superseded: None,
            import: None,
        }
    }

    pub(crate) fn with(self, handling: Handling) -> Self {
        Self { handling, ..self }
    }

    pub(crate) fn writes(&self) -> bool {
        matches!(self.kind, Kind::Write | Kind::Script)
    }

    pub(super) fn is_import_write(&self) -> bool {
        self.writes() && self.import.is_some()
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
    /// A write of a reserved key, which belongs to no slot.
    Reserved,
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
    /// The epoch since which the server must have owned the slot.
    pub owned_since: Option<u64>,
    /// The other nodes that must get the commands' images.
    pub peers: SmallVec<Handle, 2>,
    /// The keys whose versions each write must raise if it runs outside a transaction.
    pub versioned: Vec<Bytes>,
    /// Whether the commands are a client's transaction.
    pub is_atomic: bool,
    /// Whether the commands were sent outside a transaction, so that other clients' could run between them.
    pub is_interleaved: bool,
    /// How many restarts the server's entries had survived when the commands were sent.
    pub reloads: u64,
    /// The keys that count as load.
    pub keys: usize,
    pub commands: SmallVec<Command, 1>,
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
            owned_since: None,
            peers: SmallVec::new(),
            versioned: Vec::new(),
            is_atomic: false,
            is_interleaved: false,
            reloads: 0,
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

    /// Whether the commands need a transaction of their own if their batch has none.
    pub(super) fn needs_transaction(&self) -> bool {
        self.is_atomic && self.commands.len() > 1
    }

    /// Whether deadlines may leave or reach the server.
    pub(super) fn needs_clock(&self) -> bool {
        let renames =
            |command: &Command| matches!(command.handling, Handling::Take | Handling::Restore);
        !matches!(self.access, Access::Read | Access::Scan | Access::Write)
            || self.commands.iter().any(renames)
    }

    /// The commands to send.
    pub(crate) fn live(&mut self) -> impl Iterator<Item = &mut Command> {
        self.commands
            .iter_mut()
            .filter(|command| !command.is_rejected)
    }

    /// Gives up on all commands, with the server's `error`.
    pub(super) fn reject(&mut self, error: &Bytes) {
        self.live()
            .for_each(|command| command.reject(Ok(error.clone())));
        self.outcome = Outcome::Done;
    }
}

/// The outcome of a unit's commands that were sent outside a transaction while the fence changed.
///
/// Each write and step has checked the token itself, and a token never returns. So the fence held up to the
/// last one that succeeded, and those that failed had no effect.
pub(super) fn interrupted(commands: &mut [Command]) -> Outcome {
    let mut sent = Vec::from_iter(commands.iter_mut().filter(|command| !command.is_rejected));
    let (mut valid, mut unknown) = (0, 0);
    for (at, command) in sent.iter().enumerate() {
        match &command.reply {
            _ if command.kind == Kind::Read => {}
            Some(Ok(reply)) if resp::is_error(reply) => {}
            Some(Ok(_)) => valid = at + 1,
            // The reply was skipped.
            _ => unknown = at + 1,
        }
    }
    let (ran, rest) = sent.split_at_mut(valid);
    if unknown > valid {
        Outcome::Unknown(FENCE_CHANGED.into())
    } else if !rest.is_empty() && !ran.iter().any(|command| command.writes()) {
        // Steps can be repeated.
        Outcome::Pending
    } else if rest.iter().any(|command| command.kind == Kind::Step) {
        // A write without a version may never reach the slot's next owner.
        Outcome::Unknown(FENCE_CHANGED.into())
    } else {
        for command in rest {
            command.reject(Err(Failure::Unavailable(
                "its server's fence has changed".into(),
            )));
        }
        Outcome::Done
    }
}

/// One client's units for one server.
#[derive(Debug)]
pub(crate) struct Job {
    pub units: Vec<Unit>,
    /// Pays for the replies.
    pub lease: Lease,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A Read, Write or Step that succeeded, in lower case one that failed, or `?` for a write without a reply.
    fn command(letter: char) -> Command {
        let kind = match letter {
            'R' => Kind::Read,
            'S' | 's' => Kind::Step,
            _ => Kind::Write,
        };
        let mut command = Command::new(Bytes::new(), kind);
        command.reply = match letter {
            '?' => None,
            'w' | 's' => Some(Ok("-TRYAGAIN\r\n".into())),
            _ => Some(Ok(":1\r\n".into())),
        };
        command
    }

    #[test]
    fn a_unit_that_a_new_fence_interrupts_is_repeated_only_if_no_write_ran() {
        let unknown = || Outcome::Unknown(FENCE_CHANGED.into());
        for (letters, outcome, rejected) in [
            ("Rw", Outcome::Pending, 0),
            ("sws", Outcome::Pending, 0),
            ("Sws", Outcome::Pending, 0),
            ("S", Outcome::Done, 0),
            ("SwWRS", Outcome::Done, 0),
            ("?S", Outcome::Done, 0),
            ("RWRw", Outcome::Done, 2),
            ("Ws", unknown(), 0),
            ("?s", unknown(), 0),
        ] {
            let mut commands = Vec::from_iter(letters.chars().map(command));
            assert_eq!(interrupted(&mut commands), outcome, "{letters}");
            let last = commands
                .iter()
                .rev()
                .take_while(|command| command.is_rejected);
            assert_eq!(last.count(), rejected, "{letters}");
        }
    }
}
