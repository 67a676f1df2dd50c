//! The leader's clocks for an external ring: leases, retry delays, and when each mover last called.

use std::collections::BTreeMap;

use annulus_ring::{Epoch, Generation, NodeId};

use super::{StoreProbes, StoreSizes, derived::Derived};
use crate::{
    model::{
        RingState, State,
        external::{DEFAULT_LEASE_MS, Move, MoveId, Task, Token},
    },
    rules::external::{Gate, Wait},
};

/// A mover counts as connected for this long after a call, in ms. An idle one calls at least twice as often.
pub(crate) const MOVER_TIMEOUT_MS: u64 = DEFAULT_LEASE_MS;
/// The most movers that are listed by name.
const MAX_MOVERS: usize = 64;
/// The delay after a task's first failure, in ms. It doubles with each further one.
const FIRST_DELAY_MS: u64 = 125;
const MAX_DELAY_MS: u64 = 10_000;
/// The longest delay while slots are fenced, in ms.
const MAX_FENCED_DELAY_MS: u64 = 500;

/// Changes whenever a move's claim begins or ends: its task, token and number of failures.
type Attempt = (Task, Option<Token>, u32);

fn attempt(slot_move: &Move) -> Attempt {
    let failures = slot_move
        .failure
        .as_ref()
        .map_or(0, |failure| failure.count);
    (
        slot_move.task,
        slot_move.claim.as_ref().map(|claim| claim.token),
        failures,
    )
}

/// What a mover found when it compared the stores with the map.
#[derive(Clone, Debug)]
pub(crate) struct Audit {
    pub generation: Generation,
    /// Whether the store contradicts the map, and the mover's text.
    pub findings: BTreeMap<NodeId, (bool, String)>,
    pub notices: Vec<String>,
}

/// A member that owns far more or fewer slots than it would if the owners were even.
#[derive(Clone, Debug)]
pub(crate) struct Unevenness {
    pub node: NodeId,
    pub owned: u64,
    pub share: u64,
}

/// What the leader keeps in memory about movers. A new leader starts every lease and delay again.
#[derive(Clone, Debug, Default)]
pub struct Movers {
    /// When each claimed or failed move's attempt was first seen or last renewed.
    timers: BTreeMap<MoveId, (Attempt, u64)>,
    called_ms: BTreeMap<String, u64>,
    /// When any mover last called, or else when this leader first examined the ring.
    quiet_since_ms: Option<u64>,
    pub(crate) derived: Derived,
    /// The last epoch in which the owners were compared with an even spread, and the result.
    pub(crate) uneven: (Epoch, Option<Unevenness>),
    pub(crate) audit: Option<Audit>,
    /// What movers have estimated of the stores' data.
    pub sizes: StoreSizes,
    /// Which stores the movers can connect to.
    pub probes: StoreProbes,
    /// What a mover last said about a move's task.
    progress: BTreeMap<MoveId, (Task, String)>,
    copy_advanced_ms: u64,
    /// When the last audit arrived, or else when this leader first examined the ring.
    unaudited_since_ms: Option<u64>,
}

impl Movers {
    pub(crate) fn see(&mut self, ring: &RingState, now_ms: u64) {
        self.quiet_since_ms.get_or_insert(now_ms);
        self.unaudited_since_ms.get_or_insert(now_ms);
        self.called_ms
            .retain(|_, at_ms| now_ms.saturating_sub(*at_ms) < MOVER_TIMEOUT_MS);
        let moves = ring.external.moves.active();
        let timed =
            moves.filter(|(_, slot_move)| slot_move.claim.is_some() || slot_move.failure.is_some());
        let timer = |(id, slot_move): (&MoveId, &Move)| {
            (
                *id,
                (
                    attempt(slot_move),
                    now_ms - self.age_ms(*id, slot_move, now_ms),
                ),
            )
        };
        self.timers = timed.map(timer).collect();
        let moves = &ring.external.moves;
        self.progress.retain(|id, (task, _)| {
            moves
                .get(id)
                .is_some_and(|slot_move| slot_move.task == *task)
        });
    }

    /// Notes a call of the mover with this name.
    pub fn heard(&mut self, mover: &str, now_ms: u64) {
        self.quiet_since_ms = Some(now_ms);
        if self.called_ms.len() < MAX_MOVERS || self.called_ms.contains_key(mover) {
            self.called_ms.insert(mover.to_owned(), now_ms);
        }
    }

    /// Replaces the last audit. Each finding says whether the store contradicts the map, and has a text.
    pub fn audited(
        &mut self,
        map: Token,
        findings: BTreeMap<NodeId, (bool, String)>,
        notices: Vec<String>,
        now_ms: u64,
    ) {
        self.unaudited_since_ms = Some(now_ms);
        self.audit = Some(Audit {
            generation: map.generation,
            findings,
            notices,
        });
    }

    /// For how long this leader has received no audit, in ms.
    pub(crate) fn unaudited_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.unaudited_since_ms.unwrap_or(now_ms))
    }

    /// The names of the connected movers.
    pub fn connected(&self) -> impl Iterator<Item = &str> {
        self.called_ms.keys().map(String::as_str)
    }

    /// For how long no mover has called this leader, in ms.
    #[must_use]
    pub(crate) fn quiet_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.quiet_since_ms.unwrap_or(now_ms))
    }

    /// Starts a claim's lease again. Returns false if `token` is not current.
    pub fn renew(&mut self, ring: &RingState, token: Token, now_ms: u64) -> bool {
        let Some((id, slot_move)) = ring.external.claimed(|claim| claim.token == token) else {
            return false;
        };
        self.timers.insert(id, (attempt(slot_move), now_ms));
        if let Some(claim) = &slot_move.claim {
            self.heard(&claim.mover, now_ms);
        }
        true
    }

    /// Notes how far the task with this token has come.
    pub fn note_progress(&mut self, ring: &RingState, token: Token, text: &str, now_ms: u64) {
        let Some((id, claimed)) = ring.external.claimed(|claim| claim.token == token) else {
            return;
        };
        // A retry may repeat earlier work, and a catch-up can run forever without gaining on the writes.
        let is_first_copy = claimed.task == Task::Copy && claimed.failure.is_none();
        if is_first_copy && self.progress(id) != Some(text) {
            self.copy_advanced_ms = now_ms;
        }
        self.progress.insert(id, (claimed.task, text.to_owned()));
    }

    /// When a mover last reported a new position in a copy that has not failed, or 0.
    #[must_use]
    pub fn copy_advanced_ms(&self) -> u64 {
        self.copy_advanced_ms
    }

    /// How far a move's current task has come, also in an earlier attempt.
    #[must_use]
    pub fn progress(&self, id: MoveId) -> Option<&str> {
        self.progress.get(&id).map(|(_, text)| text.as_str())
    }

    /// The time until a move's claim expires, in ms, if it has one.
    #[must_use]
    pub fn lease_left_ms(&self, id: MoveId, slot_move: &Move, now_ms: u64) -> Option<u64> {
        Some(
            slot_move
                .claim
                .as_ref()?
                .lease_ms
                .saturating_sub(self.age_ms(id, slot_move, now_ms)),
        )
    }

    /// Every move, with the reason why its task is not on offer, if there is one.
    pub fn waits<'a>(
        &'a self,
        state: &State,
        ring: &'a RingState,
        now_ms: u64,
    ) -> impl Iterator<Item = (MoveId, &'a Move, Option<Wait>)> + use<'a> {
        let gate = Gate::new(state, ring);
        ring.external.moves.iter().map(move |(&id, slot_move)| {
            let left_ms =
                retry_delay_ms(slot_move).saturating_sub(self.age_ms(id, slot_move, now_ms));
            let backoff = (left_ms > 0).then_some(Wait::Backoff(left_ms));
            (id, slot_move, gate.wait(id, slot_move).or(backoff))
        })
    }

    /// The most urgent task that a mover may claim now.
    #[must_use]
    pub fn offer(&self, state: &State, ring: &RingState, now_ms: u64) -> Option<(MoveId, Task)> {
        let ready = self
            .waits(state, ring, now_ms)
            .filter(|(.., wait)| wait.is_none());
        // Tasks that keep failing go last among their kind, so that they cannot starve the others.
        let first = ready.min_by_key(|(id, slot_move, _)| (attempt(slot_move), *id));
        first.map(|(id, slot_move, _)| (id, slot_move.task))
    }

    fn age_ms(&self, id: MoveId, slot_move: &Move, now_ms: u64) -> u64 {
        let timer = self
            .timers
            .get(&id)
            .filter(|(seen, _)| *seen == attempt(slot_move));
        timer.map_or(0, |(_, since_ms)| now_ms.saturating_sub(*since_ms))
    }
}

fn retry_delay_ms(slot_move: &Move) -> u64 {
    let Some(failure) = &slot_move.failure else {
        return 0;
    };
    let limit_ms = match (slot_move.task, failure.task) {
        // After a failed fence, the delay comes before the catch-up, while the slots serve.
        (Task::Fence, _) | (Task::Unfence, Task::Fence) => 0,
        _ if slot_move.fenced_since_ms.is_some() => MAX_FENCED_DELAY_MS,
        _ => MAX_DELAY_MS,
    };
    limit_ms.min(FIRST_DELAY_MS << failure.count.saturating_sub(1).min(10))
}
