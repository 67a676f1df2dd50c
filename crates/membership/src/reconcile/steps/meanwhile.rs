//! Primary rebalancing while a transition or a repartition lasts long or is stuck.

use std::collections::BTreeSet;

use annulus_ring::{Handle, Slot};

use super::{repair, start_batches, tidy};
use crate::{
    model::{RingCommand, RingState, State},
    reports::{Reports, Tidied},
    rules::transition::soak_left_ms,
};

/// The next batches that even out the owners of the slots that stay where they are. Without them, a node
/// that has restarted would own nothing until the change ends.
pub(super) fn rebalance(
    state: &State,
    ring: &RingState,
    reports: &mut Reports,
    now_ms: u64,
) -> Option<RingCommand> {
    let soaks = |transition| soak_left_ms(ring, transition, state.ring_time_ms) > 0;
    if !reports.is_held_up(ring)
        || ring.capabilities().switches_by_batch
        || ring.paused.is_some()
        || ring.conversion.is_some()
        || reports.is_comparing()
        || ring.transition.as_ref().is_some_and(soaks)
        || reports.has_tidied(ring, Tidied::Meanwhile)
        || !ring.batches.is_empty()
    {
        return None;
    }
    let moving = ring
        .transition
        .iter()
        .flat_map(|transition| transition.target.keys());
    let mut handovers = tidy::owners_by_count(ring, reports, &moving.copied().collect());
    if reports.loads.replaces_counts(ring) {
        keep_refills(ring, &mut reports.loads.refilling, &mut handovers);
    }
    let is_even = handovers.is_empty();
    let batches = tidy::round(ring, reports, handovers, now_ms);
    // A refill for the sake of balance waits for the change's end.
    let (ready, lacking) = repair::split(ring, reports, batches);
    if is_even || (ready.is_empty() && !lacking.is_empty()) {
        reports.note_tidied(ring, Tidied::Meanwhile);
    }
    start_batches(ring, ready)
}

/// Keeps only the handovers to members that were found owning nothing. The others would undo the load
/// balancer's work, and it makes no plan during a change.
fn keep_refills(
    ring: &RingState,
    refilling: &mut BTreeSet<Handle>,
    handovers: &mut Vec<(Slot, Handle)>,
) {
    let successors: BTreeSet<_> = handovers.iter().map(|(_, successor)| *successor).collect();
    let owners = ring
        .slots
        .slots()
        .filter_map(|slot| ring.slots.list(slot).first().copied());
    refilling.retain(|member| successors.contains(member));
    refilling.extend(successors.difference(&owners.collect()));
    handovers.retain(|(_, successor)| refilling.contains(successor));
}
