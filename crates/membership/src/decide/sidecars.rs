//! What follows when the process of a service restarts or is about to stop.

use annulus_ring::{Epoch, Incarnation, NodeId, RingName, SlotChange};

use super::{Decision, change, register::registered, start::may_start_changes};
use crate::{
    model::{Change, ChangeId, ChangePhase, Event, Rejection, Requester, RingState, State},
    rules::{exclusive::check_heirs, fold},
};

/// Decides [`crate::RingCommand::Requested`].
pub(super) fn requested(
    state: &State,
    ring: &RingState,
    by: Requester,
    requested: &Change,
    expected_layout_epoch: Option<Epoch>,
) -> Result<Decision, Rejection> {
    let mut decision = change::decide(ring, requested, expected_layout_epoch)?;
    let id = ring.next_change;
    decision.events.push(Event::ChangeAttributed { id, by });
    if by == Requester::Node
        && matches!(requested, Change::Drain { .. })
        && has_deploys(state, ring)
    {
        decision.events.push(Event::PausePassed(id));
    }
    if by == Requester::Leader
        && state.rules().records_removals
        && let Some((node, _)) = requested.forced_removal()
    {
        decision
            .events
            .push(Event::AutoRemovalRecorded(node.clone()));
    }
    Ok(decision)
}

/// Lets the join that `decision` accepts pass a pause, if its node left because it was stopping.
pub(super) fn mark_rejoin(
    state: &State,
    ring: &RingState,
    change: &Change,
    decision: Decision,
) -> Decision {
    let Change::Join { node, .. } = change else {
        return decision;
    };
    let mut newest_first = ring.changes.values().rev();
    let departure = newest_first.find(|record| {
        record.change.vacates() == Some(node)
            && (record.phase == ChangePhase::Done || !record.phase.ended())
    });
    match has_deploys(state, ring) && departure.is_some_and(|record| record.passes_pause) {
        true => change::mark(decision, Event::PausePassed),
        false => decision,
    }
}

fn has_deploys(state: &State, ring: &RingState) -> bool {
    state.rules().deploys_pass_pause && ring.capabilities().has_leases
}

/// Decides [`crate::RingCommand::RenewTerms`].
pub(super) fn renew_terms(
    ring: &RingState,
    node: &NodeId,
    incarnation: Incarnation,
    instance: &str,
    loses_state: bool,
) -> Result<Decision, Rejection> {
    registered(ring, node, incarnation)?;
    let is_done = ring
        .sidecars
        .instances
        .get(node)
        .is_some_and(|known| known == instance);
    if is_done || !ring.capabilities().has_leases {
        return Ok(Decision::default());
    }
    // Its batches rely on the earlier process's state, and on seals of the earlier terms.
    let batches = ring.batches.values();
    let own = batches.filter(|batch| batch.owner == *node || batch.successor == *node);
    let mut events: Vec<_> = own
        .map(|batch| Event::BatchAborted { batch: batch.id })
        .collect();
    if loses_state {
        events.extend(state_lost(ring, node, false));
    }
    let (node, instance) = (node.clone(), instance.to_owned());
    events.push(Event::TermsRenewed { node, instance });
    Ok(events.into())
}

/// The loss of the state of all slots that `node` owns, if it owns any.
pub(super) fn state_lost(ring: &RingState, node: &NodeId, is_removal: bool) -> Option<Event> {
    let slots = ring.owned_count(node);
    (slots > 0).then(|| Event::StateLost {
        node: node.clone(),
        slots,
        is_removal,
    })
}

/// Decides [`crate::RingCommand::Evacuate`].
pub(super) fn evacuate(
    name: &RingName,
    ring: &RingState,
    changes: &[ChangeId],
    lists: &[SlotChange],
) -> Result<Decision, Rejection> {
    may_start_changes(name, ring, changes)?;
    let is_queued_exit = |id: &ChangeId| {
        let record = ring.changes.get(id);
        record.is_some_and(|record| {
            record.phase == ChangePhase::Queued && ring.exiting(record).is_some()
        })
    };
    let fold = fold::fold_only(ring, changes);
    let leavers: Vec<_> = fold
        .leavers
        .iter()
        .filter_map(|node| ring.handle(node))
        .collect();
    let leaves = |list: &[_]| list.iter().any(|handle| leavers.contains(handle));
    let owned = ring
        .slots
        .slots()
        .filter(|slot| leaves(ring.slots.list(*slot)));
    if changes.is_empty()
        || !changes.iter().all(is_queued_exit)
        || fold.accepted != changes
        || !owned.eq(lists.iter().map(|change| change.slot))
    {
        return Err(Rejection::StaleTarget);
    }
    check_heirs(ring, lists, |heir| !leavers.contains(&heir))?;
    Ok(vec![Event::TransitionStarted {
        id: ring.last_transition.next(),
        changes: changes.to_vec(),
        joiners: Vec::new(),
        leavers: fold.leavers,
        weights: fold.weights,
        afterwards: fold.afterwards,
        requorum: None,
        target: lists.to_vec(),
    }]
    .into())
}
