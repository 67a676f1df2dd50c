//! Balancing an external ring by bytes. A round is an ordinary transition without changes.

use annulus_balance::{Node, Plan, Ring, Room};
use annulus_ring::MemberState;

use crate::{
    model::{RingCommand, RingState, TransitionState},
    reconcile::{
        loads::{Activity, EVEN_PERMILLE, Wait},
        steps::{balance::moves_of, cache_round::MIN_BYTES},
    },
    reports::Reports,
    rules::balancing::pinned_slots,
};

/// A round copies at most one in this many of the ring's bytes, or a single slot.
const ROUND_FRACTION: u64 = 10;

/// Plans once after each round, when every member has been measured by the current map.
pub(super) fn start_round(
    ring: &RingState,
    reports: &mut Reports,
    now_ms: u64,
) -> Option<RingCommand> {
    let is_idle = matches!(
        reports.loads.activity(),
        Activity::Off | Activity::Unsupported(_) | Activity::Waiting(_)
    );
    if is_idle || !reports.loads.is_due {
        return None;
    }
    let plan = plan(ring, reports, now_ms)?;
    let moves = (ring.balances_load() && !plan.moves.is_empty()).then(|| moves_of(ring, &plan));
    let loads = &mut reports.loads;
    if moves.is_some() {
        loads.planner.started(&plan);
    }
    (loads.is_due, loads.plan) = (false, Some(plan));
    Some(RingCommand::Balance {
        base_layout_epoch: ring.layout_epoch,
        moves: moves?,
    })
}

fn plan(ring: &RingState, reports: &mut Reports, now_ms: u64) -> Option<Plan> {
    let sizes = &reports.movers.sizes;
    let slot_bytes = sizes.slot_bytes(now_ms).to_vec();
    let total = slot_bytes.iter().copied().fold(0, u64::saturating_add);
    let mut room = Room {
        slot_bytes,
        plan_bytes: Some(total / ROUND_FRACTION),
        ..Room::default()
    };
    let mut nodes = Vec::new();
    for member in ring
        .members
        .values()
        .filter(|member| member.state == MemberState::Active && member.weight.get() > 0)
    {
        // An older estimate of the room would miss the copies that the last change has left.
        let size = sizes
            .current(&member.node_id, now_ms)
            .filter(|size| size.epoch >= ring.layout_epoch)?;
        // The other half covers errors of the estimates, and writes during the copy.
        room.free_bytes.insert(member.handle, size.room_bytes? / 2);
        nodes.push(Node {
            handle: member.handle,
            weight: member.weight.get(),
            receives: true,
        });
    }
    let planner = &mut reports.loads.planner;
    planner.set_sizes(&room.slot_bytes, MIN_BYTES * nodes.len() as u64);
    let pinned = &pinned_slots(ring);
    let plan_for = |nodes: &[Node], room| {
        planner.plan_within(
            &Ring {
                table: &ring.slots,
                nodes,
                pinned,
                copies: true,
            },
            room,
        )
    };
    let plan = plan_for(&nodes, room);
    if !plan.is_idle && plan.before_permille > EVEN_PERMILLE {
        return Some(plan);
    }
    // Only an overloaded store is worth a copy.
    nodes.iter_mut().for_each(|node| node.receives = false);
    Some(plan_for(&nodes, Room::default()))
}

/// Whether a round must stop where it stands. A pause only suspends it, and the mover checks the room for itself.
pub(super) fn gives_way(
    ring: &RingState,
    running: &TransitionState,
    reports: &Reports,
    now_ms: u64,
) -> bool {
    let must_wait = || {
        reports
            .wait(ring, now_ms)
            .is_some_and(|wait| wait != Wait::Paused)
    };
    running.balances && (!ring.balances_load() || must_wait())
}
