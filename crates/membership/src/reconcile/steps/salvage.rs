//! Chooses a [salvage](crate::rules::salvage) over a rollback that would cost working owners their entries.

use std::collections::BTreeSet;

use annulus_ring::Handle;

use super::current;
use crate::{
    health::{Fault, Purpose, fleet::Fleet, risk::is_emptied},
    model::{Evidence, RingCommand, RingState},
    reports::Reports,
    rules::salvage,
};

fn has_failed(fleet: &Fleet<'_>, member: Handle) -> bool {
    fleet
        .get(member)
        .is_some_and(|replica| replica.has_failed())
}

/// Whether a rollback would take a slot from a working owner to a source that may lack its entries.
/// O(moving slots).
pub(super) fn is_needed(ring: &RingState, reports: &Reports, fleet: &Fleet<'_>) -> bool {
    let Some(transition) = salvage::transition(ring).filter(|_| reports.recovers_cache) else {
        return false;
    };
    let served = transition
        .target
        .iter()
        .filter(|(_, new)| !has_failed(fleet, new[0]));
    let sources: BTreeSet<_> = served.map(|(slot, _)| ring.slots.list(*slot)[0]).collect();
    let mut sources = sources.into_iter().filter_map(|handle| fleet.get(handle));
    sources.any(|source| {
        !source.allows(Purpose::Restoring)
            || source.has(Fault::Unreported)
            || is_emptied(ring, reports, &source.member.node_id)
    })
}

/// The salvage, once every member that takes part and is up has acknowledged the switch.
pub(super) fn command(
    ring: &RingState,
    reports: &Reports,
    fleet: &Fleet<'_>,
) -> Option<RingCommand> {
    let transition = salvage::transition(ring)?;
    let required = salvage::barrier(ring, transition).nodes;
    let nodes = required.iter().map(|(node, epoch)| {
        let report = current(ring, reports, node).filter(|report| report.adopted >= *epoch)?;
        Some(report.evidence(node, transition.session()))
    });
    let failed = ring
        .members
        .values()
        .filter(|member| has_failed(fleet, member.handle));
    Some(RingCommand::Salvage {
        transition: transition.id,
        failed: failed.map(|member| member.node_id.clone()).collect(),
        evidence: Evidence {
            nodes: nodes.collect::<Option<_>>()?,
            copies: Vec::new(),
        },
    })
}
