//! Ends a conversion once every member has stopped serving, or cancels it.

use annulus_ring::NodeId;

use crate::{
    model::{CONVERSION_BUDGET_MS, Conversion, NodeEvidence, RingCommand, RingState},
    reports::{NodeReport, Reports, current},
};

/// The command that finishes the conversion once all members have stopped, or cancels it on timeout.
pub(crate) fn next_step(
    ring: &RingState,
    conversion: &Conversion,
    reports: &Reports,
    now_ms: u64,
) -> Option<RingCommand> {
    let begun = conversion.begun;
    let (evidence, serving) = gather(ring, conversion, reports);
    if serving.is_empty() {
        return Some(RingCommand::FinishConversion { begun, evidence });
    }
    let over = reports.stops.running_ms(now_ms) > CONVERSION_BUDGET_MS;
    over.then_some(RingCommand::AbortConversion { begun })
}

/// The evidence from the connected members that have stopped serving, and the IDs of all other members.
/// In a repartition, a node must also have sent its last records to their new replicas.
pub(crate) fn gather(
    ring: &RingState,
    conversion: &Conversion,
    reports: &Reports,
) -> (Vec<NodeEvidence>, Vec<NodeId>) {
    let (mut evidence, mut serving) = (Vec::new(), Vec::new());
    let session = ring
        .repartition
        .as_ref()
        .map(|repartition| repartition.session);
    let stopped = |report: &NodeReport| {
        report.adopted >= conversion.begun
            && session.is_none_or(|session| report.is_synced(session, conversion.begun))
    };
    for node in ring.members.keys() {
        match current(ring, reports, node) {
            Some(report) if report.linked && stopped(report) => {
                evidence.push(report.evidence(node, session.unwrap_or_default()));
            }
            _ => serving.push(node.clone()),
        }
    }
    (evidence, serving)
}
