//! Takes a client's commands on one slot to their replies. It does no I/O: [`Flight::next`] returns units
//! to send, and [`Flight::feed`] takes them back. See `docs/internals/gateway.md`.

mod carry;
mod replay;
mod write;

use std::{sync::Arc, time::Duration};

use annulus_ring::{Epoch, Generation, Handle, Lookup, Slot};
use bytes::Bytes;
use smallvec::SmallVec;

pub(super) use self::carry::CARRIED_MIB;
#[cfg(test)]
pub(crate) use self::replay::REPLAYED;
use self::write::Shared;
use super::{
    backend::{Access, Command, Outcome, Unit},
    commands::Keys,
    failure::Failure,
    steps::{MAX_IMAGE_BYTES, MIN_REPLAY_BYTES},
};
use crate::client::{is_down, member};

/// How long reads that can miss wait for a fence. An agent restores a lost one within 500 ms.
const MISS_AFTER: Duration = Duration::from_secs(1);
/// How often commands that did not run are sent again after a lost connection.
const MAX_LOSSES: u8 = 5;

/// One command whose keys share a slot.
#[derive(Clone, Debug)]
pub(crate) struct Op {
    pub command: Command,
    pub keys: Keys,
    /// The reply if no server can give one.
    pub miss: Option<Bytes>,
}

/// The time that requests may take.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    pub timeout: Duration,
    pub elapsed: Duration,
}

#[derive(Debug)]
pub(crate) struct Flight {
    slot: Slot,
    /// The snapshot that numbered the slot.
    grouped_at: (Generation, Epoch),
    /// The positions of its commands, in the client's order.
    pub ops: SmallVec<usize, 2>,
    is_atomic: bool,
    /// The state of a write to a shared slot.
    shared: Option<Box<Shared>>,
    /// How many replicas have failed to serve a read.
    passed: usize,
    /// Whether one of them may serve it soon.
    has_hope: bool,
    losses: u8,
    /// Whether the last step made no progress, and whether a newer snapshot would help.
    pub waits: bool,
    pub is_stale: bool,
    pub is_done: bool,
    /// The keys that another server deleted instead of storing.
    pub dropped: u64,
    /// Whether a large key has reached another server since this was cleared.
    pub has_carried: bool,
    /// Keys above this size count as large.
    pub max_image_bytes: usize,
    /// Keys with a smaller dump are always sent as images. At least 1.
    pub min_replay_bytes: usize,
}

impl Flight {
    /// Groups the commands at `positions` by slot. A command whose keys no longer share one fails.
    pub(crate) fn group(
        lookup: &Lookup,
        ops: &mut [Op],
        positions: impl Iterator<Item = usize>,
        is_atomic: bool,
        flights: &mut Vec<Self>,
    ) {
        let slot_of = |at: usize| {
            let Op { keys, command, .. } = &mut ops[at];
            let slot = lookup.slot(&keys[0]);
            if keys[1..].iter().any(|key| lookup.slot(key) != slot) {
                let why = "the ring's slots were renumbered".to_owned();
                command.reject(Err(Failure::Unavailable(why)));
                return None;
            }
            Some((slot, at))
        };
        let mut sorted: SmallVec<_, 16> = positions.filter_map(slot_of).collect();
        sorted.sort_unstable();
        flights.extend(sorted.chunk_by(|a, b| a.0 == b.0).map(|run| Self {
            slot: run[0].0,
            grouped_at: (lookup.snapshot().generation, lookup.epoch()),
            ops: run.iter().map(|(_, at)| *at).collect(),
            is_atomic,
            shared: None,
            passed: 0,
            has_hope: false,
            losses: 0,
            waits: false,
            is_stale: false,
            is_done: false,
            dropped: 0,
            has_carried: false,
            max_image_bytes: MAX_IMAGE_BYTES,
            min_replay_bytes: MIN_REPLAY_BYTES,
        }));
    }

    /// Whether its commands must be grouped again, because `lookup` may number the slots differently.
    pub(crate) fn is_outdated(&self, lookup: &Lookup) -> bool {
        self.can_restart() && self.grouped_at != (lookup.snapshot().generation, lookup.epoch())
    }

    /// Whether it has sent nothing that matters.
    pub(crate) fn can_restart(&self) -> bool {
        self.shared.as_ref().is_none_or(|shared| shared.is_fresh())
    }

    /// Whether its next step may fetch or carry images.
    pub(crate) fn needs_images(&self, lookup: &Lookup, ops: &[Op]) -> bool {
        !self.can_restart() || (self.writes(ops) && lookup.sets(self.slot).write_set().len() > 1)
    }

    fn writes(&self, ops: &[Op]) -> bool {
        self.ops.iter().any(|at| ops[*at].command.writes())
    }

    /// Sends the next units. All of them must come back before the next call.
    pub(crate) fn next(
        &mut self,
        lookup: &Arc<Lookup>,
        ops: &mut [Op],
        clock: Clock,
        send: &mut dyn FnMut(Unit),
    ) {
        (self.waits, self.is_stale) = (false, false);
        if !self.can_restart() {
            return self.continue_write(lookup, ops, clock, send);
        }
        let Some(&owner) = lookup.read_list(self.slot).first() else {
            return self.fail(
                ops,
                "the key's slot has no owner; bootstrap the ring".into(),
                false,
            );
        };
        self.shared = None;
        if !self.writes(ops) {
            let node = self.readers(lookup).nth(self.passed).unwrap_or(owner);
            send(self.unit(lookup, node, Access::Read, ops));
        } else if lookup.sets(self.slot).write_set().len() == 1 {
            send(self.unit(lookup, owner, Access::Write, ops));
        } else {
            self.begin_write(lookup, ops, send);
        }
    }

    /// The replicas that are up, and then the owner if it is down.
    fn readers<'a>(&self, lookup: &'a Lookup) -> impl Iterator<Item = Handle> + use<'a> {
        let replicas = lookup.read_list(self.slot);
        let up = replicas.iter().filter(|node| !is_down(lookup, **node));
        up.chain(replicas.first().filter(|node| is_down(lookup, **node)))
            .copied()
    }

    /// A unit with the client's commands.
    fn unit(&self, lookup: &Arc<Lookup>, node: Handle, access: Access, ops: &[Op]) -> Unit {
        let mut unit = Unit::new(lookup.clone(), node, self.slot, access);
        unit.is_atomic = self.is_atomic;
        for at in &self.ops {
            unit.keys += ops[*at].keys.len();
            unit.commands.push(ops[*at].command.clone());
        }
        unit
    }

    pub(crate) fn feed(&mut self, unit: Unit, ops: &mut [Op], clock: Clock) {
        if self.is_done {
            return;
        }
        let is_read = unit.access == Access::Read;
        let why = |reason: &str| {
            let node = &member(&unit.lookup, unit.node).node_id;
            format!("the server of node {node}: {reason}")
        };
        let (reason, may_wait) = match &unit.outcome {
            Outcome::Done if self.shared.is_some() => return self.finish_step(unit, ops, clock),
            Outcome::Done => {
                self.keep_replies(unit.commands.into_iter(), ops);
                self.is_done = true;
                return;
            }
            // An image can be repeated, but a command cannot.
            Outcome::Unknown(reason) if unit.access != Access::Store => {
                return self.give_up(ops, why(reason));
            }
            Outcome::Pending | Outcome::Unknown(_) if self.losses < MAX_LOSSES => {
                self.losses += 1;
                return;
            }
            Outcome::Pending => (why("it keeps closing the connection"), false),
            Outcome::Failed(reason) | Outcome::Unknown(reason) => (why(reason), false),
            Outcome::Refused {
                is_stale,
                reason,
                waited,
            } => {
                let can_miss = is_read && self.ops.iter().all(|at| ops[*at].miss.is_some());
                let limit = match can_miss && !is_stale {
                    true => MISS_AFTER.min(clock.timeout),
                    false => clock.timeout,
                };
                self.is_stale |= is_stale;
                // The agent of a node that is marked down is unlikely to update its fence soon.
                let has_hope = *is_stale || !is_down(&unit.lookup, unit.node);
                (why(reason), has_hope && clock.elapsed.max(*waited) < limit)
            }
        };
        if let Some(shared) = &mut self.shared {
            shared.note_refusal(self.is_stale);
        }
        if is_read && !self.is_stale && self.passed + 1 < self.readers(&unit.lookup).count() {
            (self.passed, self.has_hope) = (self.passed + 1, self.has_hope || may_wait);
        } else if may_wait || std::mem::take(&mut self.has_hope) {
            (self.passed, self.has_hope, self.waits) = (0, false, true);
        } else if self.shared.as_ref().is_some_and(|shared| shared.has_run()) {
            self.give_up(ops, reason);
        } else {
            self.fail(ops, reason, !self.is_stale);
        }
    }

    fn keep_replies(&self, commands: impl Iterator<Item = Command>, ops: &mut [Op]) {
        for (at, command) in self.ops.iter().zip(commands) {
            ops[*at].command = command;
        }
    }

    /// Ends commands that did not run.
    pub(crate) fn fail(&mut self, ops: &mut [Op], reason: String, may_miss: bool) {
        // A transaction's reads would hide that its writes failed.
        let may_miss = may_miss && !(self.is_atomic && self.writes(ops));
        for at in &self.ops {
            let Op { command, miss, .. } = &mut ops[*at];
            let miss = miss.clone().filter(|_| may_miss);
            command.reject(miss.ok_or_else(|| Failure::Unavailable(reason.clone())));
        }
        self.is_done = true;
    }

    /// Ends commands that may have run. A read's reply could show a write that is then lost.
    fn give_up(&mut self, ops: &mut [Op], reason: String) {
        for at in &self.ops {
            let command = &mut ops[*at].command;
            if !command.is_rejected {
                command.reply = Some(Err(match command.writes() {
                    true => Failure::Unknown(reason.clone()),
                    false => Failure::Unavailable(reason.clone()),
                }));
            }
        }
        self.is_done = true;
    }
}
