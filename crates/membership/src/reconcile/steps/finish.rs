//! Ends running batches: commits finished ones together, and aborts those that failed.

use std::collections::BTreeMap;

use annulus_ring::Availability;

use super::{FAILOVER_BUDGET_MS, SEAL_BUDGET_MS, batch, current, failover};
use crate::{
    decide::hand_over_passes,
    model::{HandOver, HandoverBatch, RingState, State},
    reports::{Reports, gaps::holds_handover},
};

/// The minimum and maximum time that a finished handover waits to share an epoch with others, in ms.
const HANDOVER_LINGER_MS: (u64, u64) = (5, 200);
/// The minimum and maximum wait of a finished failover, whose slots were already unavailable for the down
/// time.
const FAILOVER_LINGER_MS: (u64, u64) = (250, 1_000);

/// Whether a batch holds up requests. `None` if its owner does not report that.
fn is_busy(ring: &RingState, reports: &Reports, batch: &HandoverBatch) -> Option<bool> {
    let busy = current(ring, reports, &batch.owner)?.busy.as_ref()?;
    Some(busy.contains(&batch.id))
}

/// Whether to commit the `ready` batches now, instead of waiting for the `unfinished` ones of their rounds.
///
/// A finished batch waits about as long as it took itself. So a slow pair at most doubles the others'
/// pause, and the number of epochs does not grow with the number of pairs. There are two exceptions:
///
/// - An idle handover waits the maximum. Busy batches finish last, since they must drain, and would
///   queue behind its epoch.
/// - A busy handover does not wait for idle ones. Only a round's first commit may be that early, so this
///   costs at most one epoch per round.
fn should_commit(
    ring: &RingState,
    reports: &mut Reports,
    ready: &[&HandoverBatch],
    unfinished: &[&HandoverBatch],
    now_ms: u64,
) -> bool {
    let round = |reports: &Reports, batch: &HandoverBatch| {
        (batch.intent, reports.batches.age_ms(batch.id, now_ms))
    };
    // The rounds with unfinished batches, and whether any of those is busy.
    let mut open_rounds: BTreeMap<_, bool> = BTreeMap::new();
    for &batch in unfinished {
        let awaits_busy = open_rounds.entry(round(reports, batch)).or_default();
        *awaits_busy |= is_busy(ring, reports, batch) == Some(true);
    }
    let mut commits = false;
    for &batch in ready {
        let since_ms = reports.batches.ready_since(batch.id, now_ms);
        let Some(&awaits_busy) = open_rounds.get(&round(reports, batch)) else {
            commits = true;
            continue;
        };
        let may_hurry = !awaits_busy && !reports.batches.has_committed_during(batch.id);
        let (least, most) = match is_busy(ring, reports, batch) {
            _ if batch.intent.is_some() => FAILOVER_LINGER_MS,
            Some(false) => (HANDOVER_LINGER_MS.1, HANDOVER_LINGER_MS.1),
            Some(true) if may_hurry => (0, 0),
            Some(true) | None => HANDOVER_LINGER_MS,
        };
        let took_ms = reports.batches.age_ms(batch.id, since_ms);
        commits |= now_ms >= since_ms + took_ms.clamp(least, most);
    }
    commits
}

/// Whether a cache's successor has reported a dropped write since its handover began. That never stops a failover,
/// whose owner is marked down.
fn loses_writes(ring: &RingState, batch: &HandoverBatch, reports: &Reports) -> bool {
    ring.handle(&batch.successor).is_some_and(|next| {
        let mut slots = batch.slots.iter();
        slots.any(|slot| holds_handover(ring, reports, *slot, next))
    })
}

/// The batch commits and aborts to propose now.
pub(super) fn next_step(
    state: &State,
    ring: &RingState,
    reports: &mut Reports,
    now_ms: u64,
) -> Vec<HandOver> {
    let is_ready = |batch: &&HandoverBatch| match batch.intent {
        Some(_) => failover::stored(ring, batch, reports).is_some(),
        None => batch::commit(ring, batch, reports).is_some(),
    };
    let (ready, mut unfinished): (Vec<&HandoverBatch>, Vec<&HandoverBatch>) =
        ring.batches.values().partition(is_ready);
    let commits = should_commit(ring, reports, &ready, &unfinished, now_ms);
    if commits {
        reports.batches.note_commit(ring);
    }
    let mut steps = Vec::new();
    for batch in ready.into_iter().filter(|_| commits) {
        let step = match batch.intent {
            Some(_) => failover::commit(ring, batch, reports),
            None if loses_writes(ring, batch, reports) => Some(HandOver::Abort { batch: batch.id }),
            None => batch::commit(ring, batch, reports),
        };
        // One invalid step would get the whole entry rejected.
        match step.filter(|step| hand_over_passes(state, ring, step)) {
            Some(step) => steps.push(step),
            None => unfinished.push(batch),
        }
    }
    let is_down = |node| {
        ring.members
            .get(node)
            .is_none_or(|member| member.availability == Availability::Down)
    };
    let mut timed_out = BTreeMap::new();
    for batch in unfinished {
        let budget_ms = batch.intent.map_or(SEAL_BUDGET_MS, |_| {
            FAILOVER_BUDGET_MS << reports.batches.doublings(batch)
        });
        // Abort at once, so that these slots can fail over without waiting for the batch's timeout.
        if is_down(&batch.successor) || (batch.intent.is_none() && is_down(&batch.owner)) {
            steps.push(HandOver::Abort { batch: batch.id });
        } else if reports.batches.age_ms(batch.id, now_ms) > budget_ms {
            reports.batches.defer(batch, now_ms);
            if batch.intent.is_some() {
                let fetching = failover::tails(ring, reports, batch).is_some();
                reports.batches.note_seals(batch, fetching);
                *timed_out.entry(&batch.owner).or_default() |= fetching;
            }
            steps.push(HandOver::Abort { batch: batch.id });
        }
    }
    for (owner, fetching) in timed_out {
        reports.batches.note_timeout(owner, fetching, now_ms);
    }
    steps
}
