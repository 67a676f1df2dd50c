//! Planned restarts and rebuilds: the maintenance that a stopping member takes, the handover of its slots,
//! and its return.

use std::collections::BTreeMap;

use annulus_ring::{Handle, Slot, Step};

use super::{batch, current, repair, tidy};
use crate::{
    health::{Fault, Purpose},
    model::{MAX_RESTART_MS, RingCommand, RingState, State},
    reconcile::leaving::{self, Exit},
    reports::{Reports, gaps::RingGaps},
};

/// Starts the maintenance of a member that is stopping, or ends that of one that is back and has caught
/// up.
pub(super) fn maintenance(
    state: &State,
    ring: &RingState,
    reports: &Reports,
) -> Option<RingCommand> {
    ring.members.iter().find_map(|(node, member)| {
        let report = current(ring, reports, node).filter(|report| report.linked)?;
        let for_ms = reports.maintenance_ms(ring, member);
        let applies = match (report.stopping_ms, ring.maintenance.get(node)) {
            (Some(_), None) => for_ms.is_some(),
            (None, Some(known)) => known.by_node && reports.has_returned(ring, member),
            // A member that stops again before it has caught up needs a new period.
            (Some(_), Some(known)) => {
                let left_ms = known.until_ms.saturating_sub(state.ring_time_ms);
                known.by_node && for_ms.is_some_and(|ms| left_ms < ms.min(MAX_RESTART_MS) / 2)
            }
            (None, None) => false,
        };
        applies.then(|| RingCommand::Restart {
            node: node.clone(),
            for_ms,
        })
    })
}

/// Ends the rebuild of a member that reports all its replicas verified.
pub(super) fn finish_rebuild(ring: &RingState, reports: &Reports) -> Option<RingCommand> {
    ring.members.iter().find_map(|(node, member)| {
        let health = reports.health(ring, member);
        (health.has(Fault::Rebuilding) && health.is_complete()).then(|| {
            RingCommand::FinishRebuild {
                node: node.clone(),
                incarnation: member.incarnation,
            }
        })
    })
}

/// The next batches that hand over the slots of members that are full or about to be stopped. If only an outgoing
/// replica could take over from a stopping process, and the joint step has begun, undoes the transition,
/// as the failover after the stop would.
pub(super) fn hand_over(
    state: &State,
    ring: &RingState,
    reports: &mut Reports,
    now_ms: u64,
) -> Option<RingCommand> {
    if !ring.founded || !batch::should_start_round(ring, reports, now_ms) {
        return None;
    }
    let (mut choices, mut rolls_back) = (BTreeMap::new(), false);
    for member in ring.members.values() {
        let health = reports.health(ring, member);
        let is_leaving = health.is_leaving();
        if health.has(Fault::NotConnected) || !(is_leaving || health.has(Fault::DiskFull)) {
            continue;
        }
        for slot in ring.owned_by(member.handle) {
            match leaving::exit(ring, reports, slot) {
                Exit::HandOver(mut successors) => {
                    // A full owner keeps serving reads, so it gives up a slot only to a lasting successor.
                    successors.retain(|handle| {
                        let member = ring.by_handle(*handle);
                        let has_room = member.is_some_and(|member| {
                            !reports.health(ring, member).has(Fault::DiskFull)
                        });
                        is_leaving || (has_room && ring.sets(slot).new.contains(handle))
                    });
                    choices.extend((!successors.is_empty()).then_some((slot, successors)));
                }
                Exit::AfterRollback => rolls_back |= health.has(Fault::Stopping),
                Exit::Undecided | Exit::None => {}
            }
        }
    }
    let running = ring.transition.as_ref();
    if let Some(running) =
        running.filter(|transition| rolls_back && transition.step != Step::FlippingBack)
    {
        let transition = running.id;
        return Some(RingCommand::Requeue { transition });
    }
    if choices.is_empty() {
        return None;
    }
    let handovers = choose(ring, reports, choices);
    let batches = batch::round(ring, reports, handovers, now_ms);
    repair::leave(state, ring, reports, batches, now_ms)
}

/// Picks each slot's successor. It is the one that rebalancing would pick, unless another can start sooner, or
/// lacks fewer keys.
fn choose(
    ring: &RingState,
    reports: &mut Reports,
    choices: BTreeMap<Slot, Vec<Handle>>,
) -> Vec<(Slot, Handle)> {
    let balanced = BTreeMap::from_iter(tidy::balanced_owners(ring, reports));
    let gaps = RingGaps::new(ring, reports);
    let mut given: BTreeMap<Handle, usize> = BTreeMap::new();
    let choose = |(slot, successors): (Slot, Vec<Handle>)| {
        let owner = &ring.by_handle(ring.slots.list(slot)[0])?.node_id;
        let successor = successors.into_iter().min_by_key(|handle| {
            let must_wait = ring.by_handle(*handle).is_none_or(|member| {
                let health = reports.health(ring, member);
                !health.is_trusted(slot)
                    || health.has(Fault::LastCallFailed)
                    || !health.allows(Purpose::ReceivingSlots)
                    || reports.batches.is_deferred(owner, &member.node_id)
            });
            let count = given.get(handle).copied();
            let gap = gaps.worst(*handle, slot);
            (must_wait, gap, balanced.get(&slot) != Some(handle), count)
        })?;
        *given.entry(successor).or_default() += 1;
        Some((slot, successor))
    };
    choices.into_iter().filter_map(choose).collect()
}
