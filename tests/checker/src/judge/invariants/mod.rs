//! The invariant checks. Each file has one check, with histories that pass and fail it.

mod durable_ack;
mod epoch_chain;
mod epoch_committed;
mod epoch_unique;
mod exactly_once;
#[cfg(test)]
mod examples;
mod last_copy;
mod no_early_read;
mod no_lost_write;
mod no_resurrection;
mod one_owner;
mod removed_silent;
mod watch_monotone;

use super::{
    seen::Seen,
    verdict::{Report, Verdict},
};

/// The check of one invariant.
type Judge = fn(&Seen<'_>, &mut Report<'_>);

/// The name and check of every invariant that is observable from outside the servers.
const INVARIANTS: &[(&str, Judge)] = &[
    ("EPOCH-UNIQUE", epoch_unique::judge),
    ("EPOCH-CHAIN", epoch_chain::judge),
    ("EPOCH-COMMITTED", epoch_committed::judge),
    ("WATCH-MONOTONE", watch_monotone::judge),
    ("EXACTLY-ONCE", exactly_once::judge),
    ("NO-EARLY-READ", no_early_read::judge),
    ("NO-LOST-WRITE", no_lost_write::judge),
    ("NO-RESURRECTION", no_resurrection::judge),
    ("ONE-OWNER", one_owner::judge),
    ("REMOVED-SILENT", removed_silent::judge),
    ("LAST-COPY", last_copy::judge),
    ("DURABLE-ACK", durable_ack::judge),
];

pub(super) fn judge(seen: &Seen<'_>) -> Verdict {
    let mut verdict = Verdict::default();
    for (name, judge) in INVARIANTS {
        judge(seen, &mut Report::of(name, &mut verdict));
    }
    verdict
}
