//! Chooses which queued changes start together.

use std::collections::BTreeSet;

use annulus_ring::{Handle, List, SessionId, SlotChange, place};

use super::current;
use crate::{
    decide::check_target,
    model::{Change, ChangeId, ChangePhase, ChangeRecord, NodeEvidence, RingCommand, RingState},
    reports::Reports,
    rules::{chain, fold, removal},
};

/// When changes cannot run together, all subsets of one size are tried only if there are at most this
/// many.
const MAX_SUBSETS_PER_SIZE: usize = 8;

/// The queued changes that may start.
pub(super) fn waiting(ring: &RingState) -> fold::Fold {
    let mut fold = fold::fold(ring);
    if !removal::given_up(ring).is_empty() {
        // No transition could end before the abandoned slots are recreated.
        fold.accepted.clear();
    }
    fold
}

/// The queued changes that may start now although the ring is paused, if any.
pub(super) fn despite_pause(ring: &RingState) -> Option<fold::Fold> {
    let is_due = |record: &ChangeRecord| record.passes_pause && record.phase == ChangePhase::Queued;
    if ring.transition.is_some() || !ring.changes.values().any(is_due) {
        return None;
    }
    let mut passing = waiting(ring).accepted;
    passing.retain(|id| ring.pass_pause(&[*id]));
    // Some may depend on a change that has to wait.
    let passing = fold::fold_only(ring, &passing).accepted;
    (!passing.is_empty()).then(|| fold::fold_only(ring, &passing))
}

/// Whether [`waiting`] accepts or refuses any change. Every pass asks this, so an idle ring skips the projection.
pub(super) fn has_waiting(ring: &RingState) -> bool {
    let mut changes = ring.changes.values();
    changes.any(|record| record.phase == ChangePhase::Queued) && {
        let fold = waiting(ring);
        !fold.accepted.is_empty() || !fold.refused.is_empty()
    }
}

/// The command that starts as many queued changes as can run together, if any can. It reads only the
/// ring, so it needs no lock. It tries O(log(queued)) targets, each of which takes up to a second on the
/// largest rings.
#[must_use]
pub fn starting(ring: &RingState) -> Option<RingCommand> {
    let fold = match ring.paused {
        Some(_) => despite_pause(ring)?,
        None => waiting(ring),
    };
    if ring.chain.is_some() && fold.accepted.is_empty() && fold.refused.is_empty() {
        return realign(ring);
    }
    // Stopping members and dead owners do not wait for the other changes, unless they need them.
    let mut exits = super::exits::queued(ring, &fold.accepted);
    let removals = super::dead_owner::queued(ring).into_iter();
    exits.extend(removals.filter(|id| fold.accepted.contains(id)));
    let alone = fold::fold_only(ring, &exits);
    if !exits.is_empty()
        && alone.accepted == exits
        && let Some(command) = start(ring, &alone)
    {
        return Some(command);
    }
    // A change that cannot start in the middle of a chain can start after it, so continue the chain.
    start(ring, &fold).or_else(|| realign(ring))
}

/// The next transition of the ring's chain, if its nodes are up.
fn realign(ring: &RingState) -> Option<RingCommand> {
    if ring.chain.is_none() || chain::blocker(ring).is_some() {
        return None;
    }
    Some(RingCommand::Realign {
        base_layout_epoch: ring.layout_epoch,
        target: fold::fold_only(ring, &[]).target(ring).ok()?,
    })
}

/// Starts as many queued changes as one transition can carry out. Combined changes (say a pin, a zone
/// change and a lower rf) may leave a slot with no current replica, although they are safe in sequence. A
/// subset then runs, forced removals first, and the rest stay queued.
fn start(ring: &RingState, fold: &fold::Fold) -> Option<RingCommand> {
    let start = |changes: &[ChangeId], target| RingCommand::Start {
        changes: changes.to_vec(),
        base_layout_epoch: ring.layout_epoch,
        assigner_version: annulus_ring::ASSIGNER_VERSION,
        target,
    };
    let refusals_only = || start(&[], Vec::new());
    if fold.accepted.is_empty() {
        return Some(refusals_only());
    }
    let parts = parts(ring, &fold.accepted).into_iter().filter_map(|part| {
        let fold = fold::fold_only(ring, &part);
        (fold.accepted == part).then_some(fold)
    });
    for fold in std::iter::once(fold.clone()).chain(parts) {
        // Placement cannot fail here, because preflight keeps at least rf nodes with a nonzero weight.
        let target = fold.target(ring).ok()?;
        let (link, _) = chain::next_link(ring, &fold, &target).ok()?;
        if includes_dead_member(ring, &link) {
            continue;
        }
        if (fold.accepted.len() == 1 && ring.chain.is_none())
            || check_target(ring, &fold, &target).is_ok()
        {
            return Some(start(&fold.accepted, target));
        }
    }
    // The other changes may be waiting for a removal that fails preflight, so record its rejection.
    (!fold.refused.is_empty()).then(refusals_only)
}

/// Subsets of the changes, in the order to try them. Subsets with the forced removals come first. Within
/// each half, changes that add capacity are kept while the others shrink, and then all shrink.
fn parts(ring: &RingState, accepted: &[ChangeId]) -> Vec<Vec<ChangeId>> {
    let change = |id: &&ChangeId| ring.changes.get(id).map(|record| &record.change);
    let forced_removal =
        |id: &&ChangeId| change(id).is_some_and(|change| change.forced_removal().is_some());
    let eases = |id: &&ChangeId| match change(id) {
        Some(Change::Join { .. } | Change::Unpin { .. }) => true,
        Some(Change::Weight { weight, .. }) => weight.get() > 0,
        _ => false,
    };
    let (forced_removals, others): (Vec<ChangeId>, Vec<ChangeId>) =
        accepted.iter().partition(forced_removal);
    let (easing, taking): (Vec<ChangeId>, Vec<ChangeId>) = others.iter().partition(eases);
    let mut parts: Vec<Vec<ChangeId>> = Vec::new();
    for first in [&forced_removals[..], &[]] {
        parts.extend(pieces(&taking).map(|piece| [first, &easing, piece].concat()));
        parts.extend(pieces(&others).map(|piece| [first, piece].concat()));
    }
    for part in &mut parts {
        part.sort_unstable();
    }
    let mut tried = BTreeSet::from([accepted.to_vec(), Vec::new()]);
    parts.retain(|part| tried.insert(part.clone()));
    parts
}

/// Yields all changes, then each half, quarter and eighth, then ever shorter prefixes, and finally none.
fn pieces(changes: &[ChangeId]) -> impl Iterator<Item = &[ChangeId]> {
    let halved = |size: &usize| (*size > 1).then_some(size.div_ceil(2));
    let sizes = std::iter::successors(Some(changes.len().max(1)), halved);
    let of_size = move |size: usize| {
        let all = changes.len().div_ceil(size) <= MAX_SUBSETS_PER_SIZE;
        changes
            .chunks(size)
            .take(if all { MAX_SUBSETS_PER_SIZE } else { 1 })
    };
    sizes.flat_map(of_size).chain([&changes[..0]])
}

/// Whether a new replica set contains a member that was declared dead, which would force a replan.
fn includes_dead_member(ring: &RingState, target: &[SlotChange]) -> bool {
    let dead = ring.dead_handles();
    let mut lists = target.iter().map(|change| &change.to);
    lists.any(|list| list.iter().any(|handle| dead.contains(handle)))
}

/// The command that recreates abandoned slots, once their new replicas have acknowledged the last change.
pub(super) fn begin_empty(ring: &RingState, reports: &Reports) -> Option<RingCommand> {
    let slots = removal::recreatable(ring);
    if slots.is_empty() {
        // Some of the slots' dead replicas may still be serving.
        return None;
    }
    let rules = place::Rules::default();
    let table = place::assign(&ring.slots, &removal::live_candidates(ring), &rules);
    // Placement fails if no node with a nonzero weight is up.
    let table = table.ok()?.table;
    let lists: Vec<SlotChange> = slots
        .into_iter()
        .map(|slot| SlotChange {
            slot,
            to: List::from(table.list(slot)),
        })
        .collect();
    let listed: BTreeSet<Handle> = lists
        .iter()
        .flat_map(|change| change.to.iter().copied())
        .collect();
    let members = ring.members.values();
    let evidence = members
        .filter(|member| listed.contains(&member.handle))
        .filter_map(|member| {
            let report = current(ring, reports, &member.node_id)?;
            Some(report.evidence(&member.node_id, SessionId::default()))
        });
    let evidence: Vec<NodeEvidence> = evidence.collect();
    let newest = lists
        .iter()
        .map(|change| ring.last_changes[change.slot.index()]);
    let newest = newest.max()?;
    let all_acked = evidence
        .iter()
        .all(|node_evidence| node_evidence.acked_epoch >= newest);
    (all_acked && evidence.len() == listed.len()).then_some(RingCommand::BeginEmpty {
        base_layout_epoch: ring.layout_epoch,
        lists,
        evidence,
    })
}
