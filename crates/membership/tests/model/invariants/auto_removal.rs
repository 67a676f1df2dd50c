//! CONTAINED: the leader removes no node whose store is busy or loading, and no two of a zone in quick succession.

use annulus_membership::{Change, Reports, RingCommand, RingState, reports::Severity};

use super::ensure;

pub fn check_proposal(
    ring: &RingState,
    reports: &Reports,
    command: &RingCommand,
    ring_time_ms: u64,
) -> Result<(), String> {
    let RingCommand::Requested {
        change: Change::Remove { node, .. },
        ..
    } = command
    else {
        return Ok(());
    };
    let severity = reports.problem(node).map(|problem| problem.severity);
    ensure(
        !matches!(severity, Some(Severity::Busy | Severity::Loading)),
        || format!("{node} is removed although its store runs"),
    )?;
    let recent = ring.auto_removals.iter().find(|removal| {
        removal.counts_until_ms > ring_time_ms
            && removal.zone == ring.members[node].zone
            && !ring.members.contains_key(&removal.node)
    });
    ensure(recent.is_none(), || {
        format!("{node} is removed right after {recent:?}")
    })
}
