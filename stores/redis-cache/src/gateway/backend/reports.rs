//! Tells a server's agent which slots the gateway uses.

use std::{io, time::Instant};

use super::{
    Target,
    unit::{Access, Command, Kind, Unit},
    wire::Wire,
};
use crate::{
    gateway::resp,
    load::{CHANNEL, GATEWAY_PREFIX, Tally},
    session::DENIED_PAUSE,
};

#[derive(Debug, Default)]
pub(super) struct Reports {
    tally: Tally,
    denied: Option<Instant>,
}

/// Whether the agent finds the command among the server's calls of `EVALSHA` and `MGET`.
fn is_call(command: &Command) -> bool {
    const MGET: &[u8] = b"$4\r\nMGET\r\n";
    let mut name = command.bytes.iter().skip_while(|byte| **byte != b'$');
    command.kind == Kind::Step
        || (MGET.iter()).all(|expected| {
            name.next()
                .is_some_and(|word| word.eq_ignore_ascii_case(expected))
        })
}

impl Target {
    /// Counts the units' keys, and buffers the reports that are due. Returns their number.
    pub(super) fn put_reports<'a>(
        &self,
        wire: &mut Wire,
        units: impl Iterator<Item = &'a mut Unit>,
    ) -> usize {
        let (Reports { tally, denied }, mut due) = (&mut *self.reports.borrow_mut(), 0);
        if denied.is_some_and(|at| at.elapsed() < DENIED_PAUSE) {
            return 0;
        }
        let now = Instant::now();
        for unit in units {
            let snapshot = unit.lookup.snapshot();
            let header = || {
                let (generation, epoch) = (snapshot.generation.0, snapshot.epoch.0);
                format!("{GATEWAY_PREFIX}{} {generation} {epoch}", self.addressee)
            };
            // Other requests stay on this server after a handover.
            let follows_owner = matches!(unit.access, Access::Read | Access::Write)
                && unit.lookup.read_list(unit.slot).first() == Some(&unit.node);
            let mut calls = unit
                .commands
                .iter()
                .filter(|command| is_call(command))
                .count();
            // One key at a time, which bounds a report's size.
            for _ in 0..unit.keys.max(calls.min(1)) {
                let (key, calls) = (
                    follows_owner.then_some(unit.slot),
                    std::mem::take(&mut calls),
                );
                if let Some(report) = tally.count_at(now, header, calls, [key].into_iter()) {
                    wire.put(&["PUBLISH", CHANNEL, &report]);
                    due += 1;
                }
            }
        }
        due
    }

    pub(super) async fn read_reports(&self, wire: &mut Wire, count: usize) -> io::Result<()> {
        for _ in 0..count {
            if resp::error_code(&wire.reply().await?) == b"NOPERM" {
                self.reports.borrow_mut().denied = Some(Instant::now());
            }
        }
        Ok(())
    }
}
