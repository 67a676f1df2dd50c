//! Starting a transition that combines queued changes into one target.

use annulus_ring::{Epoch, RingName, SlotChange};

use super::Decision;
use crate::{
    model::{ChangeId, Event, Rejection, RingState},
    rules::{
        chain,
        fold::{self, Fold},
        target,
    },
};

pub(super) fn decide(
    name: &RingName,
    ring: &RingState,
    changes: &[ChangeId],
    base_layout_epoch: Epoch,
    lists: &[SlotChange],
) -> Result<Decision, Rejection> {
    may_start_changes(name, ring, changes)?;
    let all = fold::fold(ring);
    let fold = match changes {
        [] if !lists.is_empty() && all.accepted.is_empty() && all.refused.is_empty() => {
            let fold = fold::fold_only(ring, &[]);
            // A transition without changes is allowed only to fix replica sets that break the placement
            // rules.
            if check_target(ring, &fold, &[]).is_ok() {
                return Err(Rejection::StaleTarget);
            }
            Some(fold)
        }
        [] => None,
        some if all.accepted == some => Some(all.clone()),
        some => Some(fold::fold_only(ring, some)),
    };
    // A command that starts nothing is valid only if no change can run, or if it records rejections.
    let starts = match &fold {
        None => all.accepted.is_empty() || !all.refused.is_empty(),
        Some(fold) => {
            let may_go_on = |id: &ChangeId| all.accepted.contains(id);
            fold.accepted == changes && changes.iter().all(may_go_on)
        }
    };
    if base_layout_epoch != ring.layout_epoch || !starts {
        return Err(Rejection::StaleTarget);
    }
    let mut events: Vec<Event> = all
        .refused
        .into_iter()
        .map(|(id, rejection)| Event::ChangeRefused { id, rejection })
        .collect();
    if let Some(fold) = fold {
        events.push(started(ring, fold, changes, lists)?);
    }
    Ok(events.into())
}

/// Starts the next transition of a chain, or ends a chain that has nothing left to move.
pub(super) fn realign(
    name: &RingName,
    ring: &RingState,
    base_layout_epoch: Epoch,
    lists: &[SlotChange],
) -> Result<Decision, Rejection> {
    may_start(name, ring)?;
    if ring.chain.is_none() || base_layout_epoch != ring.layout_epoch {
        return Err(Rejection::StaleTarget);
    }
    let start = started(ring, fold::fold_only(ring, &[]), &[], lists)?;
    if lists.is_empty() {
        return Ok(vec![Event::ChainEnded].into());
    }
    Ok(vec![start].into())
}

/// Checks that the ring is bootstrapped, not paused, and has no running transition or batch.
pub(super) fn may_start(name: &RingName, ring: &RingState) -> Result<(), Rejection> {
    may_start_changes(name, ring, &[])
}

/// As [`may_start`], but `changes` may pass the pause.
pub(super) fn may_start_changes(
    name: &RingName,
    ring: &RingState,
    changes: &[ChangeId],
) -> Result<(), Rejection> {
    if !ring.founded {
        return Err(Rejection::NotFounded { ring: name.clone() });
    }
    if !ring.pass_pause(changes) {
        super::suspension::moves(ring)?;
    }
    if let Some(transition) = &ring.transition {
        return Err(Rejection::TransitionRuns {
            transition: transition.id,
        });
    }
    match ring.batches.first() {
        None => Ok(()),
        Some(batch) => Err(Rejection::WaveRuns { batch: batch.id }),
    }
}

/// The event that starts the transition for `fold`, after validating the proposed replica sets.
pub(super) fn started(
    ring: &RingState,
    mut fold: Fold,
    changes: &[ChangeId],
    lists: &[SlotChange],
) -> Result<Event, Rejection> {
    let (target, transitions_left) = checked_link(ring, &fold, lists)?;
    fold.afterwards.transitions_left = transitions_left;
    let requorum = fold.requorum(ring);
    Ok(Event::TransitionStarted {
        id: ring.last_transition.next(),
        changes: changes.to_vec(),
        joiners: fold.joiners,
        leavers: fold.leavers,
        weights: fold.weights,
        afterwards: fold.afterwards,
        requorum,
        target,
    })
}

/// Checks that the proposed replica sets are a valid target for `fold`.
pub(crate) fn check_target(
    ring: &RingState,
    fold: &Fold,
    lists: &[SlotChange],
) -> Result<(), Rejection> {
    checked_link(ring, fold, lists).map(|_| ())
}

fn checked_link(
    ring: &RingState,
    fold: &Fold,
    goal: &[SlotChange],
) -> Result<(Vec<SlotChange>, u8), Rejection> {
    let (lists, transitions_left) = chain::next_link(ring, fold, goal)?;
    let options = (fold.requorum(ring).is_some(), fold.pins_yield());
    target::check(ring, &fold.candidates, &fold.rules(ring), options, &lists)?;
    Ok((lists, transitions_left))
}
