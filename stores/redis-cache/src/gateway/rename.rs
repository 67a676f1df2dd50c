//! `RENAME` across slots. Each step is an ordinary write of one key, so it also works while slots move.
//! See `docs/internals/gateway.md`.

use std::{ops::ControlFlow, sync::Arc};

use annulus_ring::{Lookup, Slot};
use bytes::Bytes;
use tracing::warn;

use super::{
    backend::{Access, Command, Handling, Kind, Outcome, Unit},
    failure::Failure,
    flight::Op,
    resp,
    ring::{Caller, Ring},
};
use crate::{
    deadline, entry::Entry, fence::FENCE_KEY, renames::RENAMES_KEY, request::MAX_ENTRY_BYTES,
    server::RESERVED_PREFIX,
};

const SCRIPT: &str = concat!(
    include_str!("../../lua/deadline.lua"),
    include_str!("../../lua/rename.lua")
);
/// The name in a trial `RESTORE`. Its deadline has passed, so the server loads the dump and stores nothing.
const TRIAL_KEY: &[u8] = b"annulus:rename";
/// How often the gateway tries to delete a finished command's record.
const CONFIRM_ATTEMPTS: usize = 3;

/// One command's progress. It does no I/O.
pub(crate) struct Rename {
    from: Bytes,
    to: Bytes,
    /// The command's field in [`RENAMES_KEY`].
    pub id: String,
    /// The largest dump, in bytes.
    limit: usize,
    stage: Stage,
    /// The source's deadline as last read.
    deadline: i64,
    /// The nodes whose servers have given up the key, as their fences name them. A handover can make that two.
    holders: Vec<String>,
}

/// The step whose reply is due.
#[derive(Clone, Copy)]
enum Stage {
    Read,
    Trial,
    ExactDeadline,
    Take,
    Restore,
}

/// Whether clients may use both keys, and their slots differ.
pub(super) fn crosses_slots(ring: &Ring, from: &[u8], to: &[u8]) -> bool {
    !from.starts_with(RESERVED_PREFIX)
        && !to.starts_with(RESERVED_PREFIX)
        && (ring.view()).is_ok_and(|view| view.lookup.slot(from) != view.lookup.slot(to))
}

impl Ring {
    /// After any failure but [`Failure::Unknown`], both keys are unchanged.
    pub(super) async fn rename(
        &self,
        from: &Bytes,
        to: &Bytes,
        caller: Caller<'_>,
    ) -> Result<Bytes, Failure> {
        let limit = self.context.budget.max_message.min(MAX_ENTRY_BYTES);
        let (mut rename, mut op) = Rename::start(from.clone(), to.clone(), limit);
        let mut lease = caller.lease.sibling();
        let result = loop {
            let size = op.command.bytes.len();
            match rename.stage {
                Stage::Trial => lease
                    .grow_to(size)
                    .map_err(|limit| Failure::Limit(limit, "request"))?,
                Stage::Restore => lease.set(size),
                _ => {}
            }
            self.serve(std::slice::from_mut(&mut op), false, caller)
                .await;
            match rename.feed(op) {
                ControlFlow::Continue(next) => op = next,
                ControlFlow::Break(result) => break result,
            }
        };
        if let Err(Failure::Unknown(reason)) = &result {
            warn!(ring = %self.client.ring(), reason, "a RENAME across slots may have lost its key");
            self.context.metrics.dropped_keys.inc();
            return result.map(|()| resp::OK);
        }
        for _ in 0..CONFIRM_ATTEMPTS {
            let Ok(view) = self.view() else { break };
            let (units, mut is_done) = (rename.confirmations(&view.lookup), true);
            let note = |unit: Unit| is_done &= matches!(unit.outcome, Outcome::Done);
            self.exchange(&view, units, (caller.protocol, &mut lease), note)
                .await;
            if is_done {
                break;
            }
        }
        result.map(|()| resp::OK)
    }
}

impl Rename {
    /// Also returns the first step. Even that goes as a write, to find out whether the slot takes one.
    pub(crate) fn start(from: Bytes, to: Bytes, limit: usize) -> (Self, Op) {
        let rename = Self {
            from,
            to,
            id: format!("{:016x}", fastrand::u64(..)),
            limit,
            stage: Stage::Read,
            deadline: -1,
            holders: Vec::new(),
        };
        let read = rename.dump("read", Handling::Plain);
        (rename, read)
    }

    /// Takes a step that has its reply, and returns the next one or the command's result.
    pub(crate) fn feed(&mut self, op: Op) -> ControlFlow<Result<(), Failure>, Op> {
        if let (Stage::Take, Some(Ok(reply))) = (&self.stage, op.command.superseded) {
            self.holders.extend(parse_dump(reply).map(|dump| dump.2));
        }
        let reply = op.command.reply.expect("the step has run");
        let reply = reply.and_then(|reply| match resp::is_error(&reply) {
            true => Err(Failure::Refused(resp::error_text(&reply))),
            false => Ok(reply),
        });
        match self.advance(reply) {
            Ok(Some((stage, next))) => {
                self.stage = stage;
                ControlFlow::Continue(next)
            }
            result => ControlFlow::Break(result.map(drop)),
        }
    }

    fn advance(&mut self, reply: Result<Bytes, Failure>) -> Result<Option<(Stage, Op)>, Failure> {
        Ok(Some(match self.stage {
            Stage::Read => {
                let (at, dump, _) = reply.and_then(parse_dump).map_err(harmless)?;
                self.deadline = at;
                (
                    Stage::Trial,
                    self.restore(TRIAL_KEY, 1, &dump, Handling::Plain),
                )
            }
            Stage::Trial => {
                reply.map_err(explain_restore).map_err(harmless)?;
                if deadline::is_rounded(self.deadline) {
                    let bytes = resp::strings(&[&b"PEXPIRETIME"[..], &self.from[..]]);
                    (
                        Stage::ExactDeadline,
                        on(&self.from, Command::new(bytes, Kind::Read)),
                    )
                } else {
                    (Stage::Take, self.dump("take", Handling::Take))
                }
            }
            Stage::ExactDeadline => {
                // An ACL may forbid the command.
                let exact = reply.ok().as_ref().and_then(resp::decode);
                self.deadline = exact.unwrap_or(self.deadline);
                (Stage::Take, self.dump("take", Handling::Take))
            }
            Stage::Take => {
                let (at, dump, holder) = match reply.and_then(parse_dump) {
                    Err(failure @ Failure::Unknown(_)) => return Err(lost(failure)),
                    taken => taken?,
                };
                self.holders.push(holder);
                let at = match deadline::is_rounded(at) {
                    true => deadline::refine(at, self.deadline),
                    false => at.max(0),
                };
                (
                    Stage::Restore,
                    self.restore(&self.to, at, &dump, Handling::Restore),
                )
            }
            // The key is never put back, because that could undo another client's deletion of it.
            Stage::Restore => return reply.map(|_| None).map_err(explain_restore).map_err(lost),
        }))
    }

    /// Deletes the records of a command that has lost no key, on the servers that are still in the ring.
    pub(crate) fn confirmations(&self, lookup: &Arc<Lookup>) -> Vec<Unit> {
        let confirm = |holder: &String| {
            let (_, name) = holder.split_once('/')?;
            let mut members = lookup.snapshot().members.iter();
            let node = members.find(|node| node.node_id.as_str() == name)?;
            let mut unit = Unit::new(lookup.clone(), node.handle, Slot(0), Access::Reserved);
            let bytes = resp::strings(&["HDEL", RENAMES_KEY, &self.id]);
            unit.commands.push(Command::new(bytes, Kind::Write));
            Some(unit)
        };
        self.holders.iter().filter_map(confirm).collect()
    }

    fn dump(&self, operation: &str, handling: Handling) -> Op {
        let bytes = resp::strings(&[
            &b"EVAL"[..],
            SCRIPT.as_bytes(),
            b"3",
            &self.from,
            RENAMES_KEY.as_bytes(),
            FENCE_KEY.as_bytes(),
            operation.as_bytes(),
            &self.to,
            self.limit.to_string().as_bytes(),
            self.id.as_bytes(),
        ]);
        on(&self.from, Command::new(bytes, Kind::Script).with(handling))
    }

    /// Restores `dump` as `key` on the destination's server, with the deadline `at`, or 0 for none.
    fn restore(&self, key: &[u8], at: i64, dump: &[u8], handling: Handling) -> Op {
        let at = at.to_string();
        let bytes = resp::strings(&[
            &b"RESTORE"[..],
            key,
            at.as_bytes(),
            dump,
            b"ABSTTL",
            b"REPLACE",
        ]);
        on(&self.to, Command::new(bytes, Kind::Write).with(handling))
    }
}

fn on(key: &Bytes, command: Command) -> Op {
    Op {
        command,
        keys: [key.clone()].into(),
        miss: None,
    }
}

/// The script's result: a deadline, a dump and a holder.
fn parse_dump(reply: Bytes) -> Result<(i64, Bytes, String), Failure> {
    let (at, dump, holder): (i64, Vec<u8>, String) = resp::decode(&reply)
        .ok_or_else(|| Failure::Unknown("unexpected reply to the dump".into()))?;
    let entry = Entry {
        deadline: None,
        dump: dump.into(),
        recency: None,
    };
    // The other server may have an older dump format.
    Ok((at, entry.portable().unwrap_or(entry).dump, holder))
}

fn explain_restore(failure: Failure) -> Failure {
    match failure {
        Failure::Refused(text) if text.starts_with("ERR ") => Failure::Refused(format!(
            "ERR the new name's server cannot restore the key, and may run another version:{}",
            text.trim_start_matches("ERR")
        )),
        failure => failure,
    }
}

/// A failure after the source may have deleted the key.
fn lost(failure: Failure) -> Failure {
    let reason = match failure {
        Failure::Refused(why) | Failure::Unavailable(why) | Failure::Unknown(why) => why,
        Failure::Limit(limit, what) => limit.explain(what),
    };
    Failure::Unknown(format!("the key may exist under neither name: {reason}"))
}

/// The failure of a step that changes nothing, even if it has run.
fn harmless(failure: Failure) -> Failure {
    match failure {
        Failure::Unknown(why) => Failure::Unavailable(why),
        Failure::Limit(limit, _) => Failure::Limit(limit, "request"),
        failure => failure,
    }
}
