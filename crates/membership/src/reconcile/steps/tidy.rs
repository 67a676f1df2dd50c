//! Background work: filling incomplete replica sets, and primary rebalancing.

use std::collections::BTreeSet;

use annulus_ring::{Handle, Slot, place};

use super::{balance, batch, repair};
use crate::{
    decide::{check_target, reordered},
    health::Purpose,
    model::{HandOver, RingCommand, RingState},
    reports::{
        Reports, Tidied,
        gaps::{RingGaps, bars_handover},
    },
    rules::{fold, strategy::PreferredOwners},
};

/// Fills incomplete replica sets, and then rebalances owners. Both depend only on the layout and on which
/// members are available, so the check is skipped until one of those changes.
pub(super) fn tidy(ring: &RingState, reports: &mut Reports, now_ms: u64) -> Option<RingCommand> {
    if !ring.founded || reports.is_tidy(ring) || !batch::should_start_round(ring, reports, now_ms) {
        return None;
    }
    match complete_replica_sets(ring) {
        Some(start) => ring.batches.is_empty().then_some(start),
        None if reports.is_comparing() => None,
        None => {
            let batches = rebalance_owners(ring, reports, now_ms);
            repair::balance(ring, reports, batches)
        }
    }
}

/// Starts a transition that fixes replica sets which break the placement rules, once all target nodes are
/// up. Such sets arise when a slot was recreated with fewer than rf nodes, or a pin was left unsatisfied.
/// O(slots x rf) if no set needs fixing.
pub(super) fn complete_replica_sets(ring: &RingState) -> Option<RingCommand> {
    if !ring.capabilities().writes_to_quorum || ring.chain.is_some() {
        return None;
    }
    let fold = fold::fold_only(ring, &[]);
    if check_target(ring, &fold, &[]).is_ok() {
        return None;
    }
    let target = fold.target(ring).ok()?;
    let is_up = |handle: &Handle| ring.is_up(*handle);
    let all_up = target.iter().all(|change| change.to.iter().all(is_up));
    let is_good = !target.is_empty() && all_up && check_target(ring, &fold, &target).is_ok();
    is_good.then(|| RingCommand::Start {
        changes: Vec::new(),
        base_layout_epoch: ring.layout_epoch,
        assigner_version: annulus_ring::ASSIGNER_VERSION,
        target,
    })
}

/// [`owners_by_count`], or while the load balancer is on, only the handovers that are needed whatever the
/// load.
pub(super) fn balanced_owners(ring: &RingState, reports: &mut Reports) -> Vec<(Slot, Handle)> {
    if reports.loads.replaces_counts(ring) {
        let mut handovers = balance::forced_handovers(ring, reports);
        handovers.retain(|(slot, next)| !bars_handover(ring, reports, *slot, *next));
        return handovers;
    }
    owners_by_count(ring, reports, &BTreeSet::new())
}

/// [`even_owners`] among the members that [receive slots](Purpose::ReceivingSlots), around the slots in
/// `fixed`.
pub(super) fn owners_by_count(
    ring: &RingState,
    reports: &mut Reports,
    fixed: &BTreeSet<Slot>,
) -> Vec<(Slot, Handle)> {
    let members = ring.members.values();
    let takers =
        members.filter(|member| reports.health(ring, member).allows(Purpose::ReceivingSlots));
    let takers: BTreeSet<Handle> = takers.map(|member| member.handle).collect();
    // Balance is not worth the misses on a replica that lacks keys.
    let mut kept = RingGaps::new(ring, reports).uncopied_from_owner();
    kept.retain(|slot| {
        ring.sets(*slot)
            .owner()
            .is_some_and(|handle| takers.contains(&handle))
    });
    let pinned: BTreeSet<_> = ring.rules().owners.iter().map(|pin| pin.slot).collect();
    let fixed: BTreeSet<_> = kept.difference(&pinned).chain(fixed).copied().collect();
    let preferred = &mut reports.preferred_owners;
    let mut handovers = even_among(ring, preferred, &fixed, |handle| takers.contains(&handle));
    handovers.retain(|(slot, next)| {
        !fixed.contains(slot) && !bars_handover(ring, reports, *slot, *next)
    });
    handovers
}

/// The (slot, successor) handovers that balance the owners, or restore those that the layout prefers. A
/// member that is down or in maintenance keeps only slots that no other replica can take.
pub(crate) fn even_owners(
    ring: &RingState,
    preferred: &mut PreferredOwners,
) -> Vec<(Slot, Handle)> {
    let away = |handle: Handle| {
        let member = ring.by_handle(handle);
        member.is_some_and(|member| ring.maintenance.contains_key(&member.node_id))
    };
    even_among(ring, preferred, &BTreeSet::new(), |handle| {
        ring.is_up(handle) && !away(handle)
    })
}

fn even_among(
    ring: &RingState,
    preferred: &mut PreferredOwners,
    fixed: &BTreeSet<Slot>,
    available: impl Fn(Handle) -> bool,
) -> Vec<(Slot, Handle)> {
    if let Some(preferred) = preferred.of(ring) {
        let successor = |slot| {
            let list = ring.slots.list(slot);
            let first = preferred
                .list(slot)
                .iter()
                .filter(|handle| list.contains(handle));
            let owner = first.chain(list).find(|handle| available(**handle))?;
            (*owner != list[0]).then_some((slot, *owner))
        };
        return ring.slots.slots().filter_map(successor).collect();
    }
    let mut candidates = ring.candidates();
    candidates.retain(|candidate| available(candidate.handle));
    let mut pinned = ring.rules().owners;
    pinned.retain(|pin| !fixed.contains(&pin.slot));
    pinned.extend(fixed.iter().filter_map(|&slot| {
        let handle = *ring.slots.list(slot).first()?;
        Some(place::Pin { slot, handle })
    }));
    pinned.retain(|pin| available(pin.handle));
    // Count running batches as done, or their successors would be given too much.
    let mut table = ring.slots.clone();
    for batch in ring.batches.values() {
        let Some(successor) = ring.members.get(&batch.successor) else {
            continue;
        };
        for slot in &batch.slots {
            table.set(*slot, &reordered(ring, *slot, successor.handle).1);
        }
    }
    place::even_owners(&table, &candidates, &pinned)
}

/// The next batches of primary rebalancing, which changes owners but not replicas.
fn rebalance_owners(ring: &RingState, reports: &mut Reports, now_ms: u64) -> Vec<HandOver> {
    let handovers = balanced_owners(ring, reports);
    if handovers.is_empty() && ring.batches.is_empty() {
        reports.note_tidied(ring, Tidied::Fully);
    }
    round(ring, reports, handovers, now_ms)
}

/// The batches for those of `handovers` whose successor may be given slots for the sake of balance.
pub(super) fn round(
    ring: &RingState,
    reports: &Reports,
    mut handovers: Vec<(Slot, Handle)>,
    now_ms: u64,
) -> Vec<HandOver> {
    handovers.retain(|(_, successor)| {
        ring.by_handle(*successor)
            .is_some_and(|member| !reports.is_damped(&member.node_id))
    });
    batch::round(ring, reports, handovers, now_ms)
}
