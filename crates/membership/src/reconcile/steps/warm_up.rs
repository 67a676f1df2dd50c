//! A cache's warm-up that falls short: the leader repeats it while time remains, and otherwise records what is
//! missing.
//!
//! A purge also deletes the fields that keep a copied entry from undoing a client's write. Only a new session
//! rejects every entry that was read before the purge, so the whole transition starts again.

use annulus_ring::{NodeId, Step};

use super::current;
use crate::{
    model::{ChangePhase, ColdMove, RingCommand, RingState, TransitionState},
    reports::{Reports, WarmUpLoss},
    rules::evidence,
};

fn loss(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
    node: &NodeId,
) -> Option<WarmUpLoss> {
    let loss = current(ring, reports, node)?.warm_up_loss?;
    (loss.session == transition.session()).then_some(loss)
}

fn applies(ring: &RingState, reports: &Reports) -> bool {
    reports.recovers_cache && !ring.config.warm_up.is_none()
}

/// The purged members for whose sake the transition will start again, and so must not switch.
pub(super) fn purged<'a>(
    ring: &'a RingState,
    transition: &TransitionState,
    reports: &Reports,
    now_ms: u64,
) -> Vec<&'a NodeId> {
    // The slots of a dead member are unavailable until the switch.
    let is_removal = |id| {
        ring.changes
            .get(id)
            .is_some_and(|one| one.removal().is_some())
    };
    if !applies(ring, reports)
        || transition.step >= Step::Switched
        || transition.changes.iter().any(is_removal)
        || !reports.warm_up.may_repeat(ring, transition, now_ms)
    {
        return Vec::new();
    }
    let is_purged =
        |node: &&NodeId| loss(ring, transition, reports, node).is_some_and(|it| it.purged);
    ring.members.keys().filter(is_purged).collect()
}

/// Starts the transition again once all purged members are up.
pub(super) fn repeat(ring: &RingState, reports: &mut Reports, now_ms: u64) -> Option<RingCommand> {
    let transition = ring.transition.as_ref().filter(|_| ring.paused.is_none())?;
    let purged = purged(ring, transition, reports, now_ms);
    let is_up =
        |node: &&NodeId| !ring.is_down(node) && reports.store_down_ms(node, now_ms).is_none();
    if purged.is_empty() || !purged.iter().all(is_up) {
        return None;
    }
    reports.warm_up.note_repeat(transition, now_ms);
    Some(RingCommand::Requeue {
        transition: transition.id,
    })
}

/// The command that must precede the switch if that leaves entries behind. O(moving slots x rf).
pub(super) fn record_cold(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
) -> Option<RingCommand> {
    if !applies(ring, reports) || transition.step != Step::Joint {
        return None;
    }
    let mut running = ring
        .changes
        .values()
        .filter(|one| matches!(one.phase, ChangePhase::Running(_)));
    running.find(|record| record.cold.is_none())?;
    let (session, mut cold) = (transition.session(), ColdMove::default());
    let required = ring.config.warm_up.hit_ratio_permille();
    for (node, sources) in evidence::barrier(ring, transition).copies {
        let Some(report) = current(ring, reports, &node) else {
            continue;
        };
        let is_purged = loss(ring, transition, reports, &node).is_some_and(|it| it.purged);
        let has_hits = (report.hits.zip(required))
            .is_some_and(|((of, hits), required)| of == session && hits >= required);
        let alive = sources
            .iter()
            .filter(|(source, _)| !ring.is_force_removed(source));
        for slot in alive.flat_map(|(_, slots)| slots) {
            let progress = report.slots.get(&(session, *slot));
            let is_copied = has_hits || progress.is_some_and(|one| one.copied.is_some());
            cold.of += 1;
            cold.purged += u32::from(is_purged);
            cold.unfinished += u32::from(!is_purged && !is_copied);
        }
    }
    let losses = (ring.members.keys()).filter_map(|node| loss(ring, transition, reports, node));
    let skipped = losses.filter(|it| !it.purged).map(|it| it.skipped_entries);
    cold.skipped_entries = skipped.fold(0, u64::saturating_add);
    (!cold.is_empty()).then_some(RingCommand::RecordCold {
        transition: transition.id,
        cold,
    })
}
