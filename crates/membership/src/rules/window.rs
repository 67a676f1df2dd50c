//! The safety window: how long a member may serve without the control plane, and so when a member that
//! was declared dead has certainly stopped.
//!
//! A member counts from when it *sent* its last heartbeat that a Raft majority confirmed. The leader
//! counts from when it first sees the change that declares the member dead, because no heartbeat of that
//! incarnation is confirmed afterward. A new leader therefore waits a whole window again.

use std::ops::RangeInclusive;

use annulus_ring::{NodeId, Replication, ReplicationError};

use crate::{
    ChangeId, Event, Rejection, Reports, RingCommand, RingConfig, RingState, decide::Decision,
};

/// The bounds of a ring's safety window, in ms. A shorter window would expire during every election.
pub const SAFETY_WINDOW_MS: RangeInclusive<u64> = 5_000..=24 * 60 * 60 * 1_000;

/// How long the leader waits for a safety window to expire, in ms. It adds 10% and one second to allow
/// for clock drift.
#[must_use]
pub fn run_out_ms(window_ms: u64) -> u64 {
    window_ms + window_ms / 10 + 1_000
}

/// Checks that a safety window is within bounds and is set only on a durable or exclusive ring.
pub(crate) fn check(config: &RingConfig) -> Result<(), Rejection> {
    match config.safety_window_ms {
        Some(_) if !config.seals_handovers() => Err(Rejection::NotDurable {
            setting: "a safety window".to_owned(),
        }),
        Some(found_ms) if !SAFETY_WINDOW_MS.contains(&found_ms) => {
            Err(Rejection::SafetyWindow { found_ms })
        }
        Some(_) | None => Ok(()),
    }
}

/// Checks a ring's quorums. A write quorum below a majority lets two owners both reach w, so it needs a
/// safety window to fence the old owner, or the operator's acceptance.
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

/// The members that were declared dead but may still be serving, each with the declaring change and the
/// time left in its safety window, in ms.
pub(crate) fn awaited<'a>(
    ring: &'a RingState,
    reports: &'a Reports,
    now_ms: u64,
) -> impl Iterator<Item = (ChangeId, &'a NodeId, u64)> {
    let window_ms = ring.config.safety_window_ms;
    ring.changes.iter().filter_map(move |(change, record)| {
        let run_out_ms = run_out_ms(window_ms?);
        let (node, _) = record.removal()?;
        if ring.is_known_stopped(node) {
            return None;
        }
        let left_ms = run_out_ms.saturating_sub(reports.declared_dead_ms(*change, now_ms));
        Some((*change, node, left_ms))
    })
}

/// The command that records the first expired safety window.
pub(crate) fn next_step(ring: &RingState, reports: &Reports, now_ms: u64) -> Option<RingCommand> {
    awaited(ring, reports, now_ms)
        .find(|(.., left_ms)| *left_ms == 0)
        .map(|(change, ..)| RingCommand::WindowRanOut { change })
}

/// Decides [`RingCommand::WindowRanOut`]. Only the leader can time the window, so this checks just that
/// the member is still declared dead, which means that its heartbeats were not confirmed.
pub(crate) fn ran_out(ring: &RingState, change: ChangeId) -> Result<Decision, Rejection> {
    let awaits = ring.config.safety_window_ms.is_some()
        && ring
            .changes
            .get(&change)
            .is_some_and(|record| !record.ran_out && record.removal().is_some());
    if !awaits {
        return Err(Rejection::NoWindow { change });
    }
    Ok(vec![Event::WindowRanOut { change }].into())
}
