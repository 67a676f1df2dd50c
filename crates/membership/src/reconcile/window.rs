//! Times the safety windows of members that were declared dead.

use annulus_ring::NodeId;

use crate::{
    model::{ChangeId, RingCommand, RingState},
    reports::Reports,
};

/// How long the leader waits for a safety window to expire, in ms. It adds 10% and one second to allow
/// for clock drift.
fn run_out_ms(window_ms: u64) -> u64 {
    window_ms + window_ms / 10 + 1_000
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
