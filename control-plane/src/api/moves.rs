//! Converts the moves of an external ring to status messages.

use annulus_membership::{
    Reports, RingState, Spans, State, Wait,
    external::{Move, MoveId},
    reports::Movers,
};
use annulus_proto::v1;
use annulus_ring::NodeId;

use super::{changes::span_messages, count, move_task};

/// The most moves in a ring's status. Thousands may wait for their grace period.
const MAX_LISTED: usize = 64;

/// Every move and connected mover. `reports` is `None` on a follower.
pub(super) fn list(
    state: &State,
    ring: &RingState,
    reports: Option<&Reports>,
    now_ms: u64,
    wall_ms: u64,
) -> v1::ListMovesResponse {
    v1::ListMovesResponse {
        moves: messages(state, ring, reports, now_ms, wall_ms).collect(),
        movers: connected(reports),
    }
}

/// The part of a ring's status that only an external ring has.
pub(super) fn status(
    state: &State,
    ring: &RingState,
    reports: Option<&Reports>,
    now_ms: u64,
    wall_ms: u64,
) -> v1::ExternalStatus {
    let moves = &ring.external.moves;
    let fenced = moves.values().filter(|one| one.fenced_since_ms.is_some());
    v1::ExternalStatus {
        moves: messages(state, ring, reports, now_ms, wall_ms)
            .take(MAX_LISTED)
            .collect(),
        move_count: count(moves.len()),
        movers: connected(reports),
        fenced_slots: count(fenced.map(|one| one.slots.len()).sum()),
        concurrent_moves: count(ring.external.concurrent_moves()),
        slot_bytes: reports.map_or_else(Vec::new, |it| it.movers.sizes.slot_bytes(now_ms).to_vec()),
        evens_owners: ring.external.evens_owners,
        switched_slots: ring.external.switched,
        remaining_slots: count(ring.transition.as_ref().map_or(0, |one| one.target.len())),
    }
}

fn connected(reports: Option<&Reports>) -> Vec<String> {
    let names = reports.into_iter().flat_map(|one| one.movers.connected());
    names.map(str::to_owned).collect()
}

/// The fenced moves first, then the failing ones, and then the others by the urgency of their tasks.
fn messages(
    state: &State,
    ring: &RingState,
    reports: Option<&Reports>,
    now_ms: u64,
    wall_ms: u64,
) -> impl Iterator<Item = v1::MoveStatus> {
    let no_clocks = Movers::default();
    let movers = reports.map(|one| &one.movers);
    let waits = movers.unwrap_or(&no_clocks).waits(state, ring, now_ms);
    let mut moves =
        Vec::from_iter(waits.map(|(id, _, wait)| (id, &ring.external.moves[&id], wait)));
    moves.sort_by_key(|(_, one, _)| {
        (
            one.fenced_since_ms.is_none(),
            one.failure.is_none(),
            one.task,
        )
    });
    moves
        .into_iter()
        .map(move |(id, one, wait)| v1::MoveStatus {
            lease_left_ms: movers.and_then(|movers| movers.lease_left_ms(id, one, now_ms)),
            progress: movers
                .and_then(|movers| movers.progress(id))
                .unwrap_or_default()
                .to_owned(),
            ..message(id, one, wait, wall_ms)
        })
}

fn message(id: MoveId, one: &Move, wait: Option<Wait>, wall_ms: u64) -> v1::MoveStatus {
    let name = |node: Option<&NodeId>| node.map(ToString::to_string).unwrap_or_default();
    let (claim, failure) = (one.claim.as_ref(), one.failure.as_ref());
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
        origin: one.origin.as_str().to_owned(),
        task: one.task.to_string(),
        source: name(one.source.as_ref()),
        target: name(one.target.as_ref()),
        slots: span_messages(&Spans::of(one.slots.iter().copied())),
        state: state.to_owned(),
        waiting_for: wait.map(|wait| wait.to_string()).unwrap_or_default(),
        mover: claim.map(|claim| claim.mover.clone()).unwrap_or_default(),
        token: claim.map(|claim| move_task::token(claim.token)),
        lease_left_ms: None,
        progress: String::new(),
        failures: failure.map_or(0, |failure| failure.count),
        failed_task: failure
            .map_or("", |failure| failure.task.as_str())
            .to_owned(),
        error: failure.map_or("", |failure| failure.text()).to_owned(),
        since_ms: one.since_ms,
        fenced_ms: one.fenced_ms(wall_ms),
    }
}
