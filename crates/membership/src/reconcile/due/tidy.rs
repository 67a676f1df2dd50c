//! What is tidied when nothing else is due: lists that lack members, owners that are not even, and ranges of
//! who is in maintenance.

use std::collections::BTreeSet;

use annulus_ring::{Availability, Handle, Slot, place};

use super::{start_batches, wave};
use crate::{
    HandOver, Reports, RingCommand, RingState, State,
    decide::{may_be_target, reordered},
    fold,
    strategy::PreferredOwners,
};

/// What lists still lack when nothing else is due: members, then owners that are as even as they can be. Both
/// follow from the lists and from who is there, so that is looked at once.
pub(super) fn tidy(
    state: &State,
    ring: &RingState,
    reports: &mut Reports,
    now_ms: u64,
) -> Option<RingCommand> {
    if !ring.founded || reports.is_tidy(ring) || !wave::round_is_due(ring, reports, now_ms) {
        return None;
    }
    match fill_up(ring) {
        Some(start) => ring.waves.is_empty().then_some(start),
        None => start_batches(state, ring, evening(ring, reports, now_ms)),
    }
}

/// Lists that are not as the last change should have left them get what they lack, once everybody is up who
/// would have it: a range may have begun anew when fewer nodes were there than rf, or a pin have given way.
/// O(slots x rf) where they are as they should be.
fn fill_up(ring: &RingState) -> Option<RingCommand> {
    if ring.config.is_cache() || ring.chain.is_some() {
        return None;
    }
    let fold = fold::fold_only(ring, &[]);
    if may_be_target(ring, &fold, &[]).is_ok() {
        return None;
    }
    let target = fold.target(ring).ok()?;
    let is_up = |handle: &Handle| {
        let member = ring.by_handle(*handle);
        member.is_some_and(|member| member.availability == Availability::Up)
    };
    let all_up = target.iter().all(|change| change.to.iter().all(is_up));
    let is_good = !target.is_empty() && all_up && may_be_target(ring, &fold, &target).is_ok();
    is_good.then(|| RingCommand::Start {
        changes: Vec::new(),
        base_layout_epoch: ring.layout_epoch,
        assigner_version: annulus_ring::ASSIGNER_VERSION,
        target,
    })
}

/// Handovers that balance the owners, or restore the strategy's: (slot, successor).
/// Who is in maintenance owns nothing where
/// its lists name anybody else.
pub(crate) fn even_owners(
    ring: &RingState,
    preferred: &mut PreferredOwners,
) -> Vec<(Slot, Handle)> {
    let away = |handle: Handle| {
        let member = ring.by_handle(handle);
        member.is_some_and(|member| ring.maintenance.contains_key(&member.node_id))
    };
    // Whoever is down is given nothing; once it is up again, owners are evened out anew.
    let up = |handle: Handle| {
        let member = ring.by_handle(handle);
        member.is_some_and(|member| member.availability == Availability::Up)
    };
    if let Some(preferred) = preferred.of(ring) {
        let available = |handle: &&Handle| up(**handle) && !away(**handle);
        let successor = |slot| {
            let list = ring.slots.list(slot);
            let first = preferred.list(slot).iter().filter(|one| list.contains(one));
            let owner = first.chain(list).find(available)?;
            (*owner != list[0]).then_some((slot, *owner))
        };
        return ring.slots.slots().filter_map(successor).collect();
    }
    let mut candidates = ring.candidates();
    candidates.retain(|candidate| !away(candidate.handle) && up(candidate.handle));
    let mut pinned = ring.rules().owners;
    pinned.retain(|pin| !away(pin.handle) && up(pin.handle));
    // Count running batches as done, or their successors would be given too much.
    let mut table = ring.slots.clone();
    for wave in ring.waves.values() {
        let Some(successor) = ring.members.get(&wave.successor) else {
            continue;
        };
        for slot in &wave.slots {
            table.set(*slot, &reordered(ring, *slot, successor.handle).1);
        }
    }
    place::even_owners_with(&table, &candidates, &pinned)
}

/// The next wave that takes ranges from a member in maintenance: it does not wait for a transition,
/// but leaves alone what that moves.
pub(super) fn maintenance_wave(
    ring: &RingState,
    reports: &mut Reports,
    now_ms: u64,
) -> Vec<HandOver> {
    if ring.maintenance.is_empty() || !ring.founded || !wave::round_is_due(ring, reports, now_ms) {
        return Vec::new();
    }
    let leads = |slot: Slot| ring.slots.list(slot).first().copied();
    let maintained: BTreeSet<Handle> = ring
        .maintenance
        .keys()
        .filter_map(|node| Some(ring.members.get(node)?.handle))
        .collect();
    let leaves = |slot: Slot| {
        let owned = leads(slot).is_some_and(|owner| maintained.contains(&owner));
        owned && ring.sets(slot).step.is_none()
    };
    // Cheap, and all that is looked at while the rest moves.
    if !ring.slots.slots().any(leaves) {
        return Vec::new();
    }
    let hand_overs = even_owners(ring, &mut reports.preferred_owners)
        .into_iter()
        .filter(|(slot, _)| leaves(*slot));
    wave::round(ring, reports, hand_overs, now_ms)
}

/// Evens the owners out when nothing else runs: hand-overs inside unchanged lists.
fn evening(ring: &RingState, reports: &mut Reports, now_ms: u64) -> Vec<HandOver> {
    let mut wanted = even_owners(ring, &mut reports.preferred_owners);
    if wanted.is_empty() && ring.waves.is_empty() {
        reports.note_tidy(ring);
    }
    wanted.retain(|(_, successor)| {
        (ring.by_handle(*successor)).is_some_and(|one| !reports.is_damped(&one.node_id))
    });
    wave::round(ring, reports, wanted, now_ms)
}
