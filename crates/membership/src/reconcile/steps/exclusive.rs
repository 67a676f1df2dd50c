//! The leader's work on an exclusive ring: switching slots in batches, and reassigning a dead member's.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Candidate, Handle, List, MemberState, NodeId, Slot, SlotChange, place};

use super::{batch, current};
use crate::{
    decide::hand_over_passes,
    health::Purpose,
    model::{HandOver, HandoverBatch, MAX_SEALED, RingCommand, RingState, State, TransitionState},
    reports::{MoveProgress, Reports},
    rules::{balancing, exclusive::may_inherit},
};

/// The next batches. A service runs one hook at a time, so a member takes part in one batch at a time,
/// and no sealed slot waits in a queue.
pub(super) fn start(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
    now_ms: u64,
) -> Vec<HandOver> {
    let running = ring.batches.values();
    let mut busy: BTreeSet<_> = running
        .flat_map(|batch| [&batch.owner, &batch.successor])
        .collect();
    let mut room = MAX_SEALED.saturating_sub(ring.batches.sealed_slots());
    let mut by_pair: BTreeMap<(Handle, Handle), Vec<Slot>> = BTreeMap::new();
    for (slot, new) in &transition.target {
        let pair = (ring.slots.list(*slot)[0], new[0]);
        by_pair.entry(pair).or_default().push(*slot);
    }
    let next = |(pair, slots): (_, Vec<Slot>)| {
        let left = slots.len();
        let (failures, slots) = reports.pace.retries.next(slots, now_ms)?;
        Some(((failures, std::cmp::Reverse(left)), pair, slots))
    };
    // Retries go last. Otherwise the pairs with the most slots left go first, so that the shares stay even.
    let mut pairs: Vec<_> = by_pair.into_iter().filter_map(next).collect();
    pairs.sort_by_key(|(rank, ..)| *rank);
    let mut steps = Vec::new();
    for (_, (owner, successor), mut slots) in pairs {
        let (Some(owner), Some(successor)) = (ring.by_handle(owner), ring.by_handle(successor))
        else {
            continue;
        };
        let pair = [&owner.node_id, &successor.node_id];
        let limits = reports.pace.of(&owner.node_id);
        let is_free = |node| !busy.contains(node) && reports.allows(ring, node, Purpose::Switching);
        if room == 0 || now_ms < limits.not_before_ms || !pair.into_iter().all(is_free) {
            continue;
        }
        busy.extend(pair);
        slots.truncate(limits.slots.min(room));
        room -= slots.len();
        steps.push(HandOver::Begin {
            owner: owner.node_id.clone(),
            successor: successor.node_id.clone(),
            slots,
        });
    }
    steps
}

/// What `node` has reported about its hook for a batch.
pub(crate) fn progress<'a>(
    ring: &RingState,
    reports: &'a Reports,
    node: &NodeId,
    batch: &HandoverBatch,
) -> Option<&'a MoveProgress> {
    current(ring, reports, node)?.moves.get(&batch.id)
}

/// Commits the batches that have caught up, and aborts those that failed or timed out.
pub(super) fn finish(
    state: &State,
    ring: &RingState,
    reports: &mut Reports,
    now_ms: u64,
) -> Vec<HandOver> {
    let mut steps = Vec::new();
    for running in ring.batches.values() {
        let failed = [&running.owner, &running.successor]
            .into_iter()
            .any(|node| {
                ring.is_down(node)
                    || progress(ring, reports, node, running)
                        .is_some_and(|progress| progress.failed)
            });
        let age_ms = reports.batches.age_ms(running.id, now_ms);
        let commit = batch::commit(ring, running, reports);
        if let Some(commit) = commit.filter(|step| !failed && hand_over_passes(state, ring, step)) {
            let caught_up = progress(ring, reports, &running.successor, running);
            let took_ms = caught_up.map_or(0, |progress| progress.took_ms);
            let stopping_ms = reports.exits.age_ms(&running.owner, now_ms);
            reports.pace.succeeded(running, took_ms, stopping_ms);
            steps.push(commit);
        } else if failed || age_ms > reports.pace.budget_ms(running) {
            let release = progress(ring, reports, &running.owner, running);
            let MoveProgress {
                mut busy, grace_ms, ..
            } = release.cloned().unwrap_or_default();
            busy.retain(|slot| running.slots.binary_search(slot).is_ok());
            let is_released = current(ring, reports, &running.owner)
                .is_some_and(|owner| owner.sealed.contains_key(&running.id));
            if busy.is_empty() && (failed || is_released) {
                reports.pace.failed(running, !failed, now_ms);
            } else {
                reports
                    .pace
                    .unreleased(running, &busy, grace_ms, age_ms, now_ms);
                if reports.exits.seen_ms.contains_key(&running.owner) {
                    reports.pace.retries.hurry(&busy, now_ms);
                }
            }
            steps.push(HandOver::Abort { batch: running.id });
        }
    }
    steps
}

/// The reassignment of a dead member's slots, once its safety window has expired and another member is up.
pub(super) fn reassign(ring: &RingState, reports: &Reports) -> Option<RingCommand> {
    let mut expired = ring
        .changes
        .iter()
        .filter(|(_, record)| record.ran_out && ring.capabilities().has_leases);
    let (change, dead) =
        expired.find_map(|(id, record)| Some((*id, ring.handle(record.removal()?.0)?)))?;
    let mut heirs: Vec<_> = ring
        .members
        .values()
        .filter(|member| may_inherit(ring, member.handle))
        .collect();
    if heirs.iter().any(|heir| heir.state != MemberState::Draining) {
        heirs.retain(|heir| heir.state != MemberState::Draining);
    }
    let candidates: Vec<_> = heirs.into_iter().map(Candidate::from).collect();
    let placed = balancing::assign(ring, &ring.slots, &candidates, &place::Rules::default());
    let table = placed.ok()?.table;
    let lists = ring.owned_by(dead).map(|slot| SlotChange {
        slot,
        to: List::from(table.list(slot)),
    });
    let lists = lists.collect();
    let report = ring
        .by_handle(dead)
        .and_then(|member| reports.node(&member.node_id));
    let is_stateless = report.is_some_and(|report| report.service.is_stateless);
    Some(RingCommand::Reassign {
        change,
        lists,
        is_stateless,
    })
}

/// New terms for the first node whose restarted service waits for them.
pub(super) fn renew_terms(ring: &RingState, reports: &Reports) -> Option<RingCommand> {
    if !ring.capabilities().has_leases {
        return None;
    }
    reports.nodes.iter().find_map(|(node, report)| {
        let instance = report.service.restarted_as.as_ref()?;
        let incarnation = ring.registered(node)?.incarnation;
        let is_new = ring.sidecars.instances.get(node) != Some(instance);
        (is_new && report.incarnation == incarnation).then(|| RingCommand::RenewTerms {
            node: node.clone(),
            incarnation,
            instance: instance.clone(),
            loses_state: !report.service.is_stateless,
        })
    })
}
