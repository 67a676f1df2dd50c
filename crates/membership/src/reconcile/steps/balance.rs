//! The load balancer's commands: starting a round, carrying out its moves, and giving way to other work.

use std::collections::{BTreeMap, BTreeSet};

use annulus_balance::{Node, Plan, Ring};
use annulus_ring::{Handle, List, Member, MemberState, Slot};

use super::{batch, cache_round, repair};
use crate::{
    health::Purpose,
    model::{
        RingCommand, RingState,
        balance::{Moves, Transfer},
    },
    reconcile::loads::{Activity, Wait},
    reports::{
        Reports,
        gaps::{RingGaps, bars_handover},
    },
    rules::balancing,
};

/// An exclusive ring's round ends after this many batches of one owner have failed in a row. Each attempt pauses
/// slots, and no move for balance is worth a longer pause.
const MAX_FAILED_BATCHES: u32 = 3;

/// Plans once after each measured round, and then starts the handovers that the plan needs. The caller has
/// found no other work.
pub(super) fn next_step(
    ring: &RingState,
    reports: &mut Reports,
    now_ms: u64,
) -> Option<RingCommand> {
    if let Activity::Off | Activity::Unsupported(_) | Activity::Waiting(_) =
        reports.loads.activity()
    {
        return None;
    }
    if reports.is_comparing() {
        return None;
    }
    if reports.loads.is_due && ring.batches.is_empty() {
        return start_round(ring, reports);
    }
    let is_own = reports.loads.own_round == Some(ring.balance.last_round);
    if !is_own || !ring.balances_load() || !batch::should_start_round(ring, reports, now_ms) {
        return None;
    }
    let handovers = pending_handovers(ring, reports);
    if handovers.is_empty() {
        reports.loads.own_round = None;
        return None;
    }
    let batches = batch::round(ring, reports, handovers, now_ms);
    repair::balance(ring, reports, batches)
}

fn start_round(ring: &RingState, reports: &mut Reports) -> Option<RingCommand> {
    let plan = match ring.balances_by_copying() {
        true => cache_round::plan(ring, reports)?,
        false => with_measured_view(ring, reports, |view| reports.loads.planner.plan(view)),
    };
    let moves = (ring.balances_load() && !plan.moves.is_empty()).then(|| moves_of(ring, &plan));
    let loads = &mut reports.loads;
    // This plan replaces the moves that could not start.
    loads.own_round = None;
    if moves.is_some() {
        loads.planner.started(&plan);
        // With one replica, the round's transition makes the moves.
        loads.own_round = (ring.config.replication.rf > 1).then_some(ring.balance.last_round + 1);
    }
    (loads.is_due, loads.plan) = (false, Some(plan));
    Some(RingCommand::Balance {
        base_layout_epoch: ring.layout_epoch,
        moves: moves?,
    })
}

pub(super) fn moves_of(ring: &RingState, plan: &Plan) -> Moves {
    let permille: BTreeMap<_, _> = plan
        .nodes
        .iter()
        .map(|node| {
            let permille = (u128::from(node.before) * 1_000).checked_div(node.share.into());
            let permille = u64::try_from(permille.unwrap_or(0)).unwrap_or(u64::MAX);
            (node.handle, permille)
        })
        .collect();
    let mut by_pair: BTreeMap<(Handle, Handle), Vec<Slot>> = BTreeMap::new();
    for planned in &plan.moves {
        by_pair
            .entry((planned.from, planned.to))
            .or_default()
            .push(planned.slot);
    }
    let transfers = by_pair.into_iter().filter_map(|((from, to), slots)| {
        Some(Transfer {
            from: ring.by_handle(from)?.node_id.clone(),
            to: ring.by_handle(to)?.node_id.clone(),
            from_permille: permille.get(&from).copied().unwrap_or(0),
            to_permille: permille.get(&to).copied().unwrap_or(0),
            slots,
        })
    });
    Moves {
        skew_permille: plan.before_permille,
        expected_permille: plan.after_permille,
        transfers: transfers.collect(),
    }
}

/// The last round's moves that have not happened and are still possible, in slot order.
fn pending_handovers(ring: &RingState, reports: &Reports) -> Vec<(Slot, Handle)> {
    let Some(round) = ring.balance.rounds.back() else {
        return Vec::new();
    };
    let mut handovers = Vec::new();
    for transfer in &round.moves.transfers {
        let from = ring.handle(&transfer.from);
        let to = ring.members.get(&transfer.to);
        let Some(to) = to.filter(|to| reports.health(ring, to).allows(Purpose::ReceivingSlots))
        else {
            continue;
        };
        let pending = transfer.slots.iter().filter(|slot| {
            !round.moved.contains_key(slot) && ring.slots.list(**slot).first() == from.as_ref()
        });
        handovers.extend(pending.map(|slot| (*slot, to.handle)));
    }
    let kept = RingGaps::new(ring, reports).uncopied_from_owner();
    handovers
        .retain(|(slot, next)| !kept.contains(slot) && !bars_handover(ring, reports, *slot, *next));
    handovers.sort_unstable();
    handovers
}

/// Stops an exclusive ring's round where it stands if the balancer is off, must wait or gets nowhere. A pause
/// only suspends it.
pub(super) fn give_way(ring: &RingState, reports: &Reports, now_ms: u64) -> Option<RingCommand> {
    let transition = ring
        .transition
        .as_ref()
        .filter(|transition| transition.balances && ring.capabilities().switches_by_batch)?;
    let must_wait = reports
        .wait(ring, now_ms)
        .is_some_and(|wait| wait != Wait::Paused);
    let loses_receiver = || {
        let members = ring.members.values();
        let mut away =
            members.filter(|member| !reports.health(ring, member).allows(Purpose::ReceivingSlots));
        away.any(|member| transition.lists(member.handle))
    };
    let needs_faulty_member = || {
        let mut faulty = ring
            .members
            .values()
            .filter(|member| reports.is_set_aside(&member.node_id));
        let slots = transition.target.keys();
        let gives = |handle| slots.clone().any(|slot| ring.slots.list(*slot) == [handle]);
        faulty.any(|member| transition.lists(member.handle) || gives(member.handle))
    };
    let is_stuck = reports.pace.failures() >= MAX_FAILED_BATCHES || needs_faulty_member();
    (!ring.balances_load() || must_wait || is_stuck || loses_receiver()).then_some(
        RingCommand::Requeue {
            transition: transition.id,
        },
    )
}

/// The handovers that the ring needs whatever the load: to pinned owners, and away from members that should
/// own nothing. They replace balancing by count.
pub(super) fn forced_handovers(ring: &RingState, reports: &Reports) -> Vec<(Slot, Handle)> {
    let members = ring.members.values();
    let takers = members.filter(|member| {
        member.state != MemberState::Draining
            && member.weight.get() > 0
            && reports.health(ring, member).allows(Purpose::ReceivingSlots)
    });
    let takers: BTreeSet<Handle> = takers.map(|member| member.handle).collect();
    let (mut handovers, mut orphans) = (Vec::new(), Vec::new());
    for slot in ring.slots.slots() {
        let list = ring.slots.list(slot);
        let Some(owner) = list.first() else { continue };
        let pinned = ring.pins.owner(slot).and_then(|node| ring.handle(node));
        match pinned.filter(|handle| takers.contains(handle) && list.contains(handle)) {
            Some(pinned) if pinned != *owner => handovers.push((slot, pinned)),
            None if !takers.contains(owner) => {
                let others = list
                    .iter()
                    .copied()
                    .filter(|handle| takers.contains(handle));
                orphans.push((slot, others.collect()));
            }
            Some(_) | None => {}
        }
    }
    handovers.extend(spread(ring, reports, orphans));
    handovers.sort_unstable();
    handovers
}

/// Chooses each slot's next owner by load, among its candidates that lack the fewest keys.
pub(crate) fn spread(
    ring: &RingState,
    reports: &Reports,
    mut slots: Vec<(Slot, List)>,
) -> Vec<(Slot, Handle)> {
    if slots.is_empty() {
        return Vec::new();
    }
    let gaps = RingGaps::new(ring, reports);
    for (slot, candidates) in &mut slots {
        let least = candidates
            .iter()
            .map(|handle| gaps.worst(*handle, *slot))
            .min();
        candidates.retain(|handle| Some(gaps.worst(*handle, *slot)) == least);
    }
    with_view(
        ring,
        reports,
        |_| true,
        |view| reports.loads.planner.spread(view, slots),
    )
}

/// As [`with_view`], without the members that have a standing fault. The planner leaves their slots in place.
pub(super) fn with_measured_view<T>(
    ring: &RingState,
    reports: &Reports,
    work: impl FnOnce(&Ring<'_>) -> T,
) -> T {
    let is_seen = |member: &Member| !reports.is_set_aside(&member.node_id);
    // Balance is not worth the misses on a replica that lacks keys.
    let kept = RingGaps::new(ring, reports).uncopied_from_owner();
    with_view(ring, reports, is_seen, |view| {
        let pinned = &(view.pinned | &kept);
        work(&Ring { pinned, ..*view })
    })
}

/// Runs `work` on the ring as the planner sees it.
fn with_view<T>(
    ring: &RingState,
    reports: &Reports,
    is_seen: impl Fn(&Member) -> bool,
    work: impl FnOnce(&Ring<'_>) -> T,
) -> T {
    let members = ring.members.values().filter(|member| is_seen(member));
    let nodes: Vec<_> = members
        .map(|member| {
            let stays = member.state != MemberState::Draining;
            Node {
                handle: member.handle,
                weight: if stays { member.weight.get() } else { 0 },
                receives: member.state == MemberState::Active
                    && reports.health(ring, member).allows(Purpose::Rebalancing),
            }
        })
        .collect();
    work(&Ring {
        table: &ring.slots,
        nodes: &nodes,
        pinned: &balancing::pinned_slots(ring),
        copies: ring.config.replication.rf == 1,
    })
}
