//! Drains of an exclusive ring's members whose processes are stopping. Their state is lost unless it moves
//! within a grace period, so they go before other changes, and around members that cannot take slots.

use annulus_ring::{Candidate, Handle, List, Member, MemberState, SlotChange, Step, place};

use super::start;
use crate::{
    health::Purpose,
    model::{ChangeId, ChangePhase, ChangeRecord, RingCommand, RingState, State, TransitionState},
    reports::Reports,
    rules::{balancing, exclusive::may_inherit, fold, transition::soak_left_ms},
};

/// How long a transition may hold up such a drain before it is stopped, in ms.
const OVERTAKE_AFTER_MS: u64 = 3_000;
/// How much of its soak a leaving member keeps while such a drain waits, in ms. It forwards requests meanwhile.
const KEPT_SOAK_MS: u64 = 10_000;
/// How long a member that held one up is given no slots by them, in ms.
const AVOID_MS: u64 = 30_000;

/// The queued drains of stopping members, among the changes that may start.
pub(super) fn queued(ring: &RingState, accepted: &[ChangeId]) -> Vec<ChangeId> {
    let is_exit = |id: &ChangeId| exiting(ring, &ring.changes[id]).is_some();
    accepted.iter().copied().filter(is_exit).collect()
}

/// The stopping member that `record` drains, unless a pause holds that drain.
fn exiting<'a>(ring: &'a RingState, record: &ChangeRecord) -> Option<&'a Member> {
    ring.exiting(record)
        .filter(|_| ring.paused.is_none() || record.passes_pause)
}

/// Stops a transition that holds up a stopping member, or starts its drain without the faulty members. The
/// ordinary plan serves while no member is faulty.
pub(super) fn next_step(
    state: &State,
    ring: &RingState,
    reports: &mut Reports,
    now_ms: u64,
) -> Option<RingCommand> {
    let held_since_ms = reports.exits.held_since_ms.take();
    let open = ring.open_changes().map(|(_, record)| record);
    let exits: Vec<_> = open
        .filter_map(|record| Some((&record.phase, exiting(ring, record)?)))
        .collect();
    let seen = |(_, member): &(_, &Member)| {
        let age_ms = reports.exits.age_ms(&member.node_id, now_ms);
        (member.node_id.clone(), now_ms - age_ms)
    };
    reports.exits.seen_ms = exits.iter().map(seen).collect();
    if exits.is_empty() {
        return None;
    }
    reports
        .exits
        .avoided
        .retain(|_, until_ms| now_ms < *until_ms);
    let stays = |member: &&Member| {
        member.state != MemberState::Draining
            && exits
                .iter()
                .all(|(_, exiting)| exiting.handle != member.handle)
    };
    let is_fit = |member: &Member| {
        !reports.exits.avoided.contains_key(&member.node_id)
            && reports.health(ring, member).can_take_slots_now()
    };
    let (fit, unfit): (Vec<&Member>, Vec<&Member>) = ring
        .members
        .values()
        .filter(stays)
        .partition(|member| is_fit(member));
    let is_heir =
        |member: &&Member| member.state == MemberState::Active && may_inherit(ring, member.handle);
    // A member whose hold-down was ended early may fail again, so it is the last resort.
    let (damped, steady): (Vec<&Member>, Vec<&Member>) = fit
        .into_iter()
        .filter(is_heir)
        .partition(|member| reports.is_damped(&member.node_id));
    let skips_damped = !damped.is_empty() && !steady.is_empty();
    let heirs = if steady.is_empty() { damped } else { steady };
    let heirs: Vec<_> = heirs.into_iter().map(Candidate::from).collect();
    if heirs.is_empty() {
        reports.exits.avoided.clear();
    }
    let can_move = |member: &Member| {
        reports.allows(ring, &member.node_id, Purpose::Switching)
            && ring.owned_by(member.handle).next().is_some()
    };
    let urgent: Vec<_> = exits
        .iter()
        .filter(|(_, member)| can_move(member))
        .collect();
    if heirs.is_empty() || urgent.is_empty() {
        return None;
    }
    let Some(transition) = &ring.transition else {
        let is_plain =
            unfit.is_empty() && !skips_damped && exits.iter().all(|(_, member)| can_move(member));
        let mut changes = queued(ring, &start::waiting(ring).accepted);
        changes.retain(|id| ring.exiting(&ring.changes[id]).is_some_and(can_move));
        return evacuate(ring, changes, &heirs).filter(|_| !is_plain);
    };
    let blockers: Vec<_> = unfit
        .iter()
        .filter(|member| transition.lists(member.handle))
        .collect();
    let waits = urgent
        .iter()
        .any(|(phase, _)| **phase == ChangePhase::Queued);
    // A source that has stopped keeps the transition from reaching its batches.
    let is_stuck = !blockers.is_empty()
        || exits
            .iter()
            .any(|(_, member)| !can_move(member) && is_source(ring, transition, member.handle));
    let is_soaking = soak_left_ms(ring, transition, state.ring_time_ms) > 0;
    let may_stop = transition.step < Step::Switched || ring.has_switched_slots();
    if !(waits || (is_stuck && !is_soaking)) || !(is_soaking || may_stop) {
        return None;
    }
    let since_ms = held_since_ms.unwrap_or(now_ms);
    let soaked_ms = state.ring_time_ms.saturating_sub(transition.step_since_ms);
    let keeps_soak = is_soaking && !transition.draining.is_empty() && soaked_ms < KEPT_SOAK_MS;
    if now_ms - since_ms < OVERTAKE_AFTER_MS || keeps_soak {
        reports.exits.held_since_ms = Some(since_ms);
        return None;
    }
    if is_soaking {
        return Some(RingCommand::Settle);
    }
    // A failing hook shows only while a transition calls it.
    let avoided = blockers
        .iter()
        .map(|member| (member.node_id.clone(), now_ms + AVOID_MS));
    reports.exits.avoided.extend(avoided.collect::<Vec<_>>());
    let transition = transition.id;
    Some(RingCommand::Requeue { transition })
}

fn is_source(ring: &RingState, transition: &TransitionState, member: Handle) -> bool {
    transition
        .target
        .keys()
        .any(|slot| ring.slots.list(*slot) == [member])
}

fn evacuate(ring: &RingState, changes: Vec<ChangeId>, heirs: &[Candidate]) -> Option<RingCommand> {
    let fold = fold::fold_only(ring, &changes);
    if changes.is_empty() || fold.accepted != changes || !ring.batches.is_empty() {
        return None;
    }
    let leavers: Vec<_> = fold
        .leavers
        .iter()
        .filter_map(|node| ring.handle(node))
        .collect();
    let placed = balancing::assign(ring, &ring.slots, heirs, &place::Rules::default());
    let table = placed.ok()?.table;
    let owned = ring
        .slots
        .slots()
        .filter(|slot| leavers.contains(&ring.slots.list(*slot)[0]));
    let target = owned.map(|slot| SlotChange {
        slot,
        to: List::from(table.list(slot)),
    });
    let target = target.collect();
    Some(RingCommand::Evacuate { changes, target })
}
