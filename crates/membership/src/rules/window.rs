//! The safety window: how long a member that hears nothing from the control plane may go on serving,
//! and when one that is taken for dead has surely stopped.
//!
//! A member counts from when it *sent* its last renewal that a majority confirmed. The leader counts
//! from its first look at the change that takes the member for dead: from then on nobody confirms a
//! renewal of that life. So a new leader waits for a whole window again.

use std::ops::RangeInclusive;

use annulus_ring::{NodeId, Replication, ReplicationError};

use crate::{
    ChangeId, Event, Rejection, Reports, RingCommand, RingConfig, RingState, decide::Decision,
};

/// The bounds of a ring's safety window, in ms. A shorter one would end at every election.
pub const SAFETY_WINDOW_MS: RangeInclusive<u64> = 5_000..=24 * 60 * 60 * 1_000;

/// How long the leader waits for a window of so many ms: longer, by a tenth and a second, which is
/// more than two clocks drift apart.
#[must_use]
pub fn run_out_ms(window_ms: u64) -> u64 {
    window_ms + window_ms / 10 + 1_000
}

/// That the ring may have this window.
pub(crate) fn check(config: &RingConfig) -> Result<(), Rejection> {
    match config.safety_window_ms {
        Some(_) if config.is_cache() => Err(Rejection::NotDurable {
            setting: "a safety window".to_owned(),
        }),
        Some(found_ms) if !SAFETY_WINDOW_MS.contains(&found_ms) => {
            Err(Rejection::SafetyWindow { found_ms })
        }
        Some(_) | None => Ok(()),
    }
}

/// That a durable ring may have these quorums. Where two owners could both gather w, a window is the
/// fence between them.
pub(crate) fn quorums(
    window_ms: Option<u64>,
    replication: Replication,
    accept: bool,
) -> Result<(), Rejection> {
    match replication.check() {
        Err(error @ ReplicationError::OutOfRange { .. }) => Err(error.into()),
        Err(ReplicationError::NoMajority { .. }) if window_ms.is_some() => Ok(()),
        Err(error) if !accept => Err(error.into()),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Members that are taken for dead and of which it is not known yet that they serve nothing, with
/// the change that says so and how much of their window is left, in ms.
pub(crate) fn awaited<'a>(
    ring: &'a RingState,
    reports: &'a Reports,
    now_ms: u64,
) -> impl Iterator<Item = (ChangeId, &'a NodeId, u64)> {
    let window_ms = ring.config.safety_window_ms;
    ring.changes.iter().filter_map(move |(change, record)| {
        let run_out_ms = run_out_ms(window_ms?);
        let (node, _) = record.burial()?;
        if ring.silenced(node) {
            return None;
        }
        let left_ms = run_out_ms.saturating_sub(reports.buried_ms(*change, now_ms));
        Some((*change, node, left_ms))
    })
}

/// The first window that has run out.
pub(crate) fn due(ring: &RingState, reports: &Reports, now_ms: u64) -> Option<RingCommand> {
    awaited(ring, reports, now_ms)
        .find(|(.., left_ms)| *left_ms == 0)
        .map(|(change, ..)| RingCommand::WindowRanOut { change })
}

/// Only the leader has a clock. That the member is taken for dead, and so was not heard since, is
/// checked here.
pub(crate) fn ran_out(ring: &RingState, change: ChangeId) -> Result<Decision, Rejection> {
    let awaits = ring.config.safety_window_ms.is_some()
        && ring
            .changes
            .get(&change)
            .is_some_and(|record| !record.ran_out && record.burial().is_some());
    if !awaits {
        return Err(Rejection::NoWindow { change });
    }
    Ok(vec![Event::WindowRanOut { change }].into())
}
