//! Converts the moves of an external ring to status messages.

use annulus_membership::{
    Reports, Wait,
    external::{MAX_MOVE_SLOTS, Move, MoveId},
    reports::Movers,
};
use annulus_proto::v1;
use annulus_ring::{NodeId, Slot};

use super::{ListLimits, count, move_task};
use crate::context::view::RingView;

/// The most moves in a ring's status. Thousands may wait for their grace period.
const MAX_LISTED: usize = 64;
/// A move lists this many spans even if its ring's limit is used up.
const MIN_SPANS: usize = 8;

/// Every move and connected mover.
pub(super) fn list(view: &RingView, now_ms: u64, wall_ms: u64) -> v1::ListMovesResponse {
    v1::ListMovesResponse {
        moves: messages(view, now_ms, wall_ms, usize::MAX, |_| true).collect(),
        movers: connected(view.reports()),
    }
}

/// The moves that include `slot`.
pub(super) fn of_slot(
    view: &RingView,
    slot: Slot,
    now_ms: u64,
    wall_ms: u64,
) -> Vec<v1::MoveStatus> {
    let has_slot = |candidate: &Move| candidate.slots.binary_search(&slot).is_ok();
    messages(view, now_ms, wall_ms, usize::MAX, has_slot).collect()
}

/// The part of a ring's status that only an external ring has.
pub(super) fn status(
    view: &RingView,
    limits: ListLimits,
    now_ms: u64,
    wall_ms: u64,
) -> v1::ExternalStatus {
    let (ring, reports) = (view.ring(), view.reports());
    let moves = &ring.external.moves;
    let fenced = moves
        .values()
        .filter(|slot_move| slot_move.fenced_since_ms.is_some());
    let sizes = reports.map(|reports| reports.movers.sizes.slot_bytes(now_ms));
    let sizes = sizes.unwrap_or_default();
    v1::ExternalStatus {
        moves: messages(view, now_ms, wall_ms, limits.move_spans, |_| true)
            .take(MAX_LISTED)
            .collect(),
        move_count: count(moves.len()),
        movers: connected(reports),
        fenced_slots: count(fenced.map(|slot_move| slot_move.slots.len()).sum()),
        concurrent_moves: count(ring.external.concurrent_moves()),
        slot_bytes: if limits.lists_sizes {
            sizes.to_vec()
        } else {
            Vec::new()
        },
        omits_slot_bytes: !limits.lists_sizes && !sizes.is_empty(),
        evens_owners: ring.external.evens_owners,
        switched_slots: ring.external.switched,
        remaining_slots: count(
            ring.transition
                .as_ref()
                .map_or(0, |transition| transition.target.len()),
        ),
    }
}

fn connected(reports: Option<&Reports>) -> Vec<String> {
    let names = reports
        .into_iter()
        .flat_map(|reports| reports.movers.connected());
    names.map(str::to_owned).collect()
}

/// The fenced moves first, then the failing ones, and then the others by the urgency of their tasks. The moves that are
/// larger than a transition's, such as a member's first activation, share `spans_left` in that order.
fn messages(
    view: &RingView,
    now_ms: u64,
    wall_ms: u64,
    mut spans_left: usize,
    is_wanted: impl Fn(&Move) -> bool,
) -> impl Iterator<Item = v1::MoveStatus> {
    let (ring, no_clocks) = (view.ring(), Movers::default());
    let movers = view.reports().map(|reports| &reports.movers);
    let mut moves: Vec<_> = movers
        .unwrap_or(&no_clocks)
        .waits(&view.state, ring, now_ms)
        .filter(|(_, candidate, _)| is_wanted(candidate))
        .map(|(id, _, wait)| (id, &ring.external.moves[&id], wait))
        .collect();
    moves.sort_by_key(|(_, slot_move, _)| {
        (
            slot_move.fenced_since_ms.is_none(),
            slot_move.failure.is_none(),
            slot_move.task,
        )
    });
    moves.into_iter().map(move |(id, slot_move, wait)| {
        let is_large = slot_move.slots.len() > MAX_MOVE_SLOTS;
        let limit = if is_large {
            spans_left.max(MIN_SPANS)
        } else {
            MAX_MOVE_SLOTS
        };
        let (slots, omitted) = first_spans(&slot_move.slots, limit);
        if is_large {
            spans_left = spans_left.saturating_sub(slots.len());
        }
        v1::MoveStatus {
            slots,
            omitted_slots: count(omitted),
            lease_left_ms: movers.and_then(|movers| movers.lease_left_ms(id, slot_move, now_ms)),
            progress: movers
                .and_then(|movers| movers.progress(id))
                .unwrap_or_default()
                .to_owned(),
            ..message(id, slot_move, wait, wall_ms)
        }
    })
}

/// At most `limit` spans of sorted and distinct slots, and how many slots follow them. O(log length) for each span.
fn first_spans(mut slots: &[Slot], limit: usize) -> (Vec<v1::SlotSpan>, usize) {
    let mut spans = Vec::new();
    while spans.len() < limit
        && let Some(&first) = slots.first()
    {
        let continues = |at: usize| {
            slots
                .get(at)
                .is_some_and(|slot| slot.index() == first.index() + at)
        };
        let (mut end, mut step) = (0, 1);
        while step > 0 {
            if continues(end + step) {
                end += step;
                step *= 2;
            } else {
                step /= 2;
            }
        }
        spans.push(v1::SlotSpan {
            first: first.0,
            last: slots[end].0,
        });
        slots = &slots[end + 1..];
    }
    (spans, slots.len())
}

fn message(id: MoveId, slot_move: &Move, wait: Option<Wait>, wall_ms: u64) -> v1::MoveStatus {
    let name = |node: Option<&NodeId>| node.map(ToString::to_string).unwrap_or_default();
    let (claim, failure) = (slot_move.claim.as_ref(), slot_move.failure.as_ref());
    let state = match wait {
        None => "ready",
        Some(Wait::Claimed) => "claimed",
        Some(Wait::Paused) => "paused",
        Some(Wait::Held) => "held",
        Some(Wait::Grace(_)) => "grace",
        Some(Wait::Unactivated(_)) => "unactivated",
        Some(Wait::Down(_)) => "down",
        Some(Wait::Maintenance(_)) => "maintenance",
        Some(Wait::Fenced(_) | Wait::Copies(_) | Wait::Deletions) => "queued",
        Some(Wait::Backoff(_)) => "backoff",
    };
    let wait = wait.filter(|wait| *wait != Wait::Claimed);
    v1::MoveStatus {
        id: id.0,
        origin: slot_move.origin.as_str().to_owned(),
        task: slot_move.task.to_string(),
        source: name(slot_move.source.as_ref()),
        target: name(slot_move.target.as_ref()),
        state: state.to_owned(),
        waiting_for: wait.map(|wait| wait.to_string()).unwrap_or_default(),
        mover: claim.map(|claim| claim.mover.clone()).unwrap_or_default(),
        token: claim.map(|claim| move_task::token(claim.token)),
        failures: failure.map_or(0, |failure| failure.count),
        failed_task: failure
            .map_or("", |failure| failure.task.as_str())
            .to_owned(),
        error: failure.map_or("", |failure| failure.text()).to_owned(),
        since_ms: slot_move.since_ms,
        fenced_ms: slot_move.fenced_ms(wall_ms),
        ..v1::MoveStatus::default()
    }
}
