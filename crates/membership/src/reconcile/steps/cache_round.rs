//! The load balancer on a plain cache with one replica, where a round is an ordinary transition.
//!
//! No operator has agreed to lose entries for it. It is therefore planned within the receivers' memory, and
//! aborted at the first entry that it cannot move.

use std::collections::{BTreeMap, BTreeSet};

use annulus_balance::{Node, Plan, Ring, Room};
use annulus_ring::{Handle, Member, NodeId, Step};

use super::{balance::with_measured_view, gather, warm_up};
use crate::{
    health::{Purpose, risk::is_emptied},
    model::{
        ColdMove, DropCounts, RingCommand, RingState, State, TransitionState,
        balance::{Cause, Measure},
    },
    reports::{
        Reports, WarmUpLoss,
        loads::{EVEN_PERMILLE, Wait},
        sizes::{self, Sizes},
    },
    rules::{cache::warm_up_left_ms, transition::soak_left_ms},
};

/// A ring with less data per member is idle. An empty server's own memory would distort smaller sizes.
pub(super) const MIN_BYTES: u64 = 4 << 20;
const MIN_KEYS: u64 = 1_000;

/// The next plan. `None` while a member is still estimating the sizes of the slots that it now owns.
pub(super) fn plan(ring: &RingState, reports: &mut Reports) -> Option<Plan> {
    let estimate = |member: &Member| Some((member.handle, reports.loads.sizes(&member.node_id)?));
    let members: BTreeMap<Handle, &Sizes> = reports.serving(ring).filter_map(estimate).collect();
    let since = ring.layout_epoch.max(ring.converted);
    if members.values().any(|sizes| sizes.epoch < since) {
        return None;
    }
    // The other half covers errors of the estimates, and writes during the copy.
    let halves = members
        .iter()
        .filter_map(|(handle, sizes)| Some((*handle, sizes.room_bytes? / 2)));
    let room = Room {
        slot_bytes: sizes::by_slot(&ring.slots, &members, |size| size.bytes),
        free_bytes: halves.collect(),
        ..Room::default()
    };
    let count = members.len() as u64;
    match ring.balance_measure() {
        Measure::Requests => {}
        Measure::Bytes => reports
            .loads
            .planner
            .set_sizes(&room.slot_bytes, MIN_BYTES * count),
        Measure::Keys => {
            let keys = sizes::by_slot(&ring.slots, &members, |size| size.keys);
            reports.loads.planner.set_sizes(&keys, MIN_KEYS * count);
        }
    }
    Some(with_measured_view(ring, reports, |view| {
        restricted_plan(ring, reports, view, room)
    }))
}

/// Plans around the members that are full, hold foreign keys, are about to stop, or have made rounds fail.
fn restricted_plan(ring: &RingState, reports: &Reports, view: &Ring<'_>, room: Room) -> Plan {
    let (mut nodes, mut keepers) = (view.nodes.to_vec(), BTreeSet::new());
    for node in &mut nodes {
        let Some(member) = ring.by_handle(node.handle) else {
            continue;
        };
        node.receives &= !reports.foreign_keys.are_on(&member.node_id);
        let failures = ring.balance.failures.get(&member.node_id);
        node.receives &= !failures.is_some_and(|failure| failure.bars_receiving());
        node.receives &= !reports
            .loads
            .sizes(&member.node_id)
            .is_some_and(Sizes::is_full);
        if failures.is_some_and(|failure| failure.bars_giving()) || is_away(ring, reports, member) {
            keepers.insert(node.handle);
        }
    }
    let kept = ring.slots.slots().filter(|slot| {
        ring.slots
            .list(*slot)
            .iter()
            .any(|handle| keepers.contains(handle))
    });
    let pinned = &kept.chain(view.pinned.iter().copied()).collect();
    let plan_for = |nodes: &[Node], room| {
        reports.loads.planner.plan_within(
            &Ring {
                nodes,
                pinned,
                ..*view
            },
            room,
        )
    };
    let plan = plan_for(&nodes, room);
    if !plan.is_idle && plan.before_permille > EVEN_PERMILLE {
        return plan;
    }
    // Only an overloaded server is worth a copy, and a quiet night must not undo the day's moves.
    nodes.iter_mut().for_each(|node| node.receives = false);
    plan_for(&nodes, Room::default())
}

/// Whether a member may be about to restart, which would purge its moving slots.
fn is_away(ring: &RingState, reports: &Reports, member: &Member) -> bool {
    !reports.health(ring, member).allows(Purpose::ReceivingSlots)
}

/// Aborts a round that fails or holds up other work. After the switch, other work only ends the soak, and a new
/// owner's failure causes a rollback as in any transition.
pub(super) fn stop(
    state: &State,
    ring: &RingState,
    reports: &Reports,
    now_ms: u64,
) -> Option<RingCommand> {
    let round = ring.cache_round()?;
    let ends = round
        .target
        .iter()
        .flat_map(|(slot, new)| [ring.slots.list(*slot)[0], new[0]]);
    let handles: BTreeSet<Handle> = ends.collect();
    let members: Vec<_> = handles
        .into_iter()
        .filter_map(|handle| ring.by_handle(handle))
        .collect();
    let yields = !ring.balances_load()
        || matches!(
            reports.wait(ring, now_ms),
            Some(Wait::Change | Wait::Plan(_))
        )
        || members
            .iter()
            .any(|member| ring.is_up(member.handle) && is_away(ring, reports, member));
    let transition = round.id;
    if round.step >= Step::Switched {
        if let Some(node) = late_unreadable(ring, round, reports, &members) {
            return Some(RingCommand::AbortRound {
                transition,
                node,
                cause: Cause::Unreadable,
            });
        }
        let soaks = soak_left_ms(ring, round, state.ring_time_ms) > 0;
        return (yields && soaks).then_some(RingCommand::Settle);
    }
    if yields {
        return Some(RingCommand::Requeue { transition });
    }
    let failed = members.iter().find_map(|member| {
        Some((
            member.node_id.clone(),
            failure(ring, round, reports, member)?,
        ))
    });
    let (node, cause) =
        failed.or_else(|| Some((overdue(state, ring, round, reports)?, Cause::Slow)))?;
    Some(RingCommand::AbortRound {
        transition,
        node,
        cause,
    })
}

fn failure(
    ring: &RingState,
    round: &TransitionState,
    reports: &Reports,
    member: &Member,
) -> Option<Cause> {
    let node = &member.node_id;
    let loss = warm_up::loss(ring, round, reports, node).unwrap_or_default();
    let overflows =
        round.lists(member.handle) && reports.loads.sizes(node).is_some_and(Sizes::is_overflowing);
    let dropped = loss.dropped;
    let causes = [
        (dropped.unreadable > 0, Cause::Unreadable),
        (
            dropped.full > 0 || dropped.evicted > 0 || overflows,
            Cause::Full,
        ),
        (dropped.too_large > 0, Cause::TooLarge),
        // Helpers that write to a busy slot at the same time always invalidate some of those keys.
        (
            loss.purged || loss.skipped_entries > dropped.unordered,
            Cause::Lost,
        ),
        (
            !reports.health(ring, member).allows(Purpose::Balancing),
            Cause::Unhealthy,
        ),
    ];
    causes
        .into_iter()
        .find_map(|(applies, cause)| applies.then_some(cause))
}

/// A new owner that reports an unreadable entry after the switch, if a rollback would lose no others.
fn late_unreadable(
    ring: &RingState,
    round: &TransitionState,
    reports: &Reports,
    members: &[&Member],
) -> Option<NodeId> {
    let is_intact = |member: &&Member| {
        reports.health(ring, member).allows(Purpose::Witnessing)
            && !is_emptied(ring, reports, &member.node_id)
    };
    let member = members
        .iter()
        .find(|member| failure(ring, round, reports, member) == Some(Cause::Unreadable))?;
    (round.step == Step::Switched && ring.balances_load() && members.iter().all(is_intact))
        .then(|| member.node_id.clone())
}

/// A member that the copy still waits for after the warm-up's time limit.
fn overdue(
    state: &State,
    ring: &RingState,
    round: &TransitionState,
    reports: &Reports,
) -> Option<NodeId> {
    if round.step != Step::Copying
        || ring.paused.is_some()
        || warm_up_left_ms(ring, round, state.ring_time_ms) > 0
    {
        return None;
    }
    Some(gather(state, ring, round, reports).err()?.pop()?.node)
}

/// Records the entries that the last round has lost although it was aborted, or too late for an abort.
pub(super) fn record_drops(ring: &RingState, reports: &Reports) -> Option<RingCommand> {
    let round = ring.balance.rounds.back()?;
    let transition = round.transition.filter(|id| ring.running(*id).is_err())?;
    let lost = |loss: WarmUpLoss| match round.moved.is_empty() {
        true => loss.rollback_dropped,
        false => loss.dropped,
    };
    let losses = warm_up::losses(ring, reports).filter(|loss| loss.session.0 == transition.0);
    let dropped = losses
        .map(lost)
        .fold(DropCounts::default(), |sum, dropped| {
            sum.combine(dropped, u64::saturating_add)
        });
    let cold = ColdMove {
        skipped_entries: dropped.total(),
        dropped,
        is_recounted: true,
        ..ColdMove::default()
    };
    (dropped.total() > round.dropped_keys.unwrap_or(0))
        .then_some(RingCommand::RecordCold { transition, cold })
}
