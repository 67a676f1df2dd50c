//! ONE-TRANSITION: at most one transition runs, and none replaces another; only `HandOvers` starts a
//! batch beside others; a change runs exactly while its transition or its chain does.

use annulus_membership::{ChangePhase, HandOver, RingCommand};
use annulus_ring::Availability;

use super::{Memory, Seen, commit_of, ended, ensure};

pub fn check(seen: &Seen<'_>, _: &Memory) -> Result<(), String> {
    let Some((before, after)) = seen.rings() else {
        return Ok(());
    };
    let Some(command) = seen.done() else {
        return Ok(());
    };
    let succeeds = |slot| match commit_of(command, before, slot) {
        Some((HandOver::Succeed { .. }, _)) => true,
        // A cache fails over by a plain handover, and from level 3 any ring hands over moving slots.
        Some(_) => seen.before.feature_level.0 > 2 - u32::from(!before.config.kind.is_durable()),
        None => matches!(command, RingCommand::PromoteIncoming { .. }),
    };
    if let (Some(was), Some(is)) = (&before.transition, &after.transition) {
        // A failover may reorder a slot's target replicas, but not change them.
        let same = |(slot, list): (&annulus_ring::Slot, &annulus_ring::List)| {
            let then = was.target.get(slot);
            then.is_some_and(|then| {
                then == list || (succeeds(*slot) && super::as_set(then) == super::as_set(list))
            })
        };
        let kept = was.target.len() == is.target.len() && is.target.iter().all(same);
        ensure(was.id == is.id && kept, || {
            format!("transition {} in the place of {}", is.id, was.id)
        })?;
    }
    let may_start = matches!(command, RingCommand::HandOvers(_))
        || (before.batches.is_empty() && after.batches.len() == 1);
    for (id, is) in after.batches.iter() {
        let is_new = may_start && *id > before.last_batch && *id <= after.last_batch;
        ensure(
            before.batches.get(id).map_or(is_new, |was| was == is),
            || format!("batch {id} changed or started out of turn"),
        )?;
    }
    let running = after.transition.as_ref();
    for (id, record) in &after.changes {
        let runs = match &record.phase {
            ChangePhase::Running(transition) => Some(*transition),
            ChangePhase::Queued
            | ChangePhase::Done
            | ChangePhase::Aborted
            | ChangePhase::Refused(_) => None,
        };
        let named = running
            .filter(|transition| transition.changes.contains(id))
            .map(|transition| transition.id);
        let is_chained = after.chain.is_some() && record.undo.is_some() && named.is_none();
        ensure(runs == named || is_chained, || {
            format!("change {id} runs in {runs:?}, and {named:?} names it")
        })?;
        let was = before.changes.get(id).map(|record| &record.phase);
        let revived = was.is_some_and(|was| was.ended() && *was != record.phase);
        ensure(!revived, || format!("change {id} had ended"))?;
    }
    if let RingCommand::Change { .. } = command {
        let answered = after.changes.len() == before.changes.len() + 1;
        ensure(answered, || {
            "a change was taken without a number".to_owned()
        })?;
    }
    if before.paused.is_some() {
        paused(seen)?;
    }
    if let Some((was, _)) = ended(before, after, Some(command)) {
        let ended = was.id;
        let still = |record: &annulus_membership::ChangeRecord| matches!(record.phase, ChangePhase::Running(id) if id == ended);
        ensure(
            after.chain.is_some() || !after.changes.values().any(still),
            || format!("transition {ended} ended and its change runs"),
        )?;
    }
    Ok(())
}

/// Checks that a paused ring starts no movement and enters no step, except for a rollback.
fn paused(seen: &Seen<'_>) -> Result<(), String> {
    let Some((before, after)) = seen.rings() else {
        return Ok(());
    };
    let step = |ring: &annulus_membership::RingState| {
        ring.transition.as_ref().map(|transition| transition.step)
    };
    let (was, is) = (step(before), step(after));
    let goes_back = is.is_none()
        || is == Some(annulus_ring::Step::FlippingBack)
        || matches!(seen.done(), Some(RingCommand::Unseal { .. }));
    let ended_well = is.is_none() && was == Some(annulus_ring::Step::Switched) && !seen.salvages();
    ensure(was == is || (goes_back && !ended_well), || {
        format!("paused, and yet {was:?} -> {is:?}")
    })?;
    // A pause does not block failovers.
    let cache_fails_over = |owner| {
        !before.config.kind.is_durable()
            && matches!(seen.done(), Some(RingCommand::HandOvers(_)))
            && before
                .members
                .get(owner)
                .is_some_and(|member| member.availability == Availability::Down)
    };
    let began = after
        .batches
        .planned()
        .any(|batch| !before.batches.contains_key(&batch.id) && !cache_fails_over(&batch.owner));
    ensure(!began, || "paused, and yet a wave began".to_owned())
}
