//! Copies the members' reports of lost records into the state.

use crate::{
    model::{MAX_LOSSES, RingCommand, RingState, State},
    reports::Reports,
    rules::levels::KEEPS_LOSSES,
};

pub(super) fn next_step(state: &State, ring: &RingState, reports: &Reports) -> Option<RingCommand> {
    if state.feature_level < KEEPS_LOSSES {
        return None;
    }
    let mut reporting = reports.with_problems();
    let stored = reporting.find_map(|node| {
        let report = reports.problem(node)?.data_loss.as_deref()?;
        let birth = ring.registered(node)?.birth;
        let known = ring.loss(node, birth);
        let has_room = known.is_some() || ring.losses.len() < MAX_LOSSES;
        let is_member = ring.members.contains_key(node) && !ring.is_force_removed(node);
        (is_member && has_room && known != Some(report)).then(|| RingCommand::SetLoss {
            node: node.clone(),
            birth,
            report: Some(report.to_owned()),
        })
    });
    stored.or_else(|| cleared(ring, reports))
}

/// Clears a report that its own directory has withdrawn. A node that is not ready may not have read it yet.
fn cleared(ring: &RingState, reports: &Reports) -> Option<RingCommand> {
    let loss = ring.losses.iter().find(|loss| {
        let is_ready = reports.node(&loss.node).is_some_and(|node| node.is_ready());
        is_ready && !ring.is_orphaned(loss) && !reports.reports_loss(&loss.node)
    })?;
    Some(RingCommand::SetLoss {
        node: loss.node.clone(),
        birth: loss.birth,
        report: None,
    })
}
