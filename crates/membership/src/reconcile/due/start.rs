//! Which of the waiting changes begin, together.

use std::collections::BTreeSet;

use annulus_ring::{Handle, List, SessionId, SlotChange, place};

use super::current;
use crate::{
    Change, ChangeId, NodeEvidence, Reports, RingCommand, RingState, burial, chain,
    decide::may_be_target, fold,
};

/// Waiting changes that do not go together are tried in up to so many pieces of a size.
const ALL_PIECES: usize = 8;

/// The waiting changes that may begin.
pub(super) fn waiting(ring: &RingState) -> fold::Fold {
    let mut fold = fold::fold(ring);
    if !burial::given_up(ring).is_empty() {
        // Nothing else could end before such ranges begin anew.
        fold.accepted.clear();
    }
    fold
}

/// The command that begins as many of the waiting changes as go together, if any can. It follows from the ring
/// alone, and needs no lock: O(log(waiting)) targets are tried, each of which takes the assigner up to a second
/// for the largest rings.
#[must_use]
pub fn starting(ring: &RingState) -> Option<RingCommand> {
    let fold = waiting(ring);
    if ring.chain.is_some() && fold.accepted.is_empty() && fold.refused.is_empty() {
        return realign(ring);
    }
    // A change that cannot start in the middle of a chain can at its end.
    start(ring, &fold).or_else(|| realign(ring))
}

/// The next link of the ring's chain, if its nodes are up.
fn realign(ring: &RingState) -> Option<RingCommand> {
    if ring.chain.is_none() || chain::blocker(ring).is_some() {
        return None;
    }
    Some(RingCommand::Realign {
        base_layout_epoch: ring.layout_epoch,
        target: fold::fold_only(ring, &[]).target(ring).ok()?,
    })
}

/// As many of the waiting changes as one transition can carry out. Together they may leave a range
/// without a member that held it (a pin, a zone and a smaller rf); one after the other they do not,
/// the dead first, and the rest waits.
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
        // No table at all cannot be: preflight keeps at least rf nodes with weight.
        let target = fold.target(ring).ok()?;
        let (link, _) = chain::next_link(ring, &fold, &target).ok()?;
        if keeps_the_dead(ring, &link) {
            continue;
        }
        if (fold.accepted.len() == 1 && ring.chain.is_none())
            || may_be_target(ring, &fold, &target).is_ok()
        {
            return Some(start(&fold.accepted, target));
        }
    }
    // A removal that is refused is what the others wait for.
    (!fold.refused.is_empty()).then(refusals_only)
}

/// Parts of these changes in the order in which they are tried: with the dead before without them;
/// what makes room beside less and less of what takes it, before less and less of all.
fn parts(ring: &RingState, accepted: &[ChangeId]) -> Vec<Vec<ChangeId>> {
    let change = |id: &&ChangeId| ring.changes.get(id).map(|record| &record.change);
    let buries = |id: &&ChangeId| change(id).is_some_and(|change| change.buries().is_some());
    let eases = |id: &&ChangeId| match change(id) {
        Some(Change::Join { .. } | Change::Unpin { .. }) => true,
        Some(Change::Weight { weight, .. }) => weight.get() > 0,
        _ => false,
    };
    let (burials, others): (Vec<ChangeId>, Vec<ChangeId>) = accepted.iter().partition(buries);
    let (easing, taking): (Vec<ChangeId>, Vec<ChangeId>) = others.iter().partition(eases);
    let mut parts: Vec<Vec<ChangeId>> = Vec::new();
    for first in [&burials[..], &[]] {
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

/// All, both halves, all quarters, all eighths, then the first of less and less, at last none.
fn pieces(changes: &[ChangeId]) -> impl Iterator<Item = &[ChangeId]> {
    let halved = |size: &usize| (*size > 1).then_some(size.div_ceil(2));
    let sizes = std::iter::successors(Some(changes.len().max(1)), halved);
    let of_size = move |size: usize| {
        let all = changes.len().div_ceil(size) <= ALL_PIECES;
        changes.chunks(size).take(if all { ALL_PIECES } else { 1 })
    };
    sizes.flat_map(of_size).chain([&changes[..0]])
}

/// Whether somebody who is taken for dead would be in a new list: all would be planned anew.
fn keeps_the_dead(ring: &RingState, target: &[SlotChange]) -> bool {
    let dead: BTreeSet<Handle> = ring
        .burials()
        .filter_map(|(node, _)| Some(ring.members.get(node)?.handle))
        .collect();
    let mut lists = target.iter().map(|change| &change.to);
    lists.any(|list| list.iter().any(|handle| dead.contains(handle)))
}

/// New lists for the ranges that are to begin anew, once everybody in them has acked what was before.
pub(super) fn begin_empty(ring: &RingState, reports: &Reports) -> Option<RingCommand> {
    let slots = burial::extinct(ring);
    if slots.is_empty() {
        // Some of their members may serve yet.
        return None;
    }
    let rules = place::Rules::default();
    let table = place::assign_with(&ring.slots, &burial::living(ring), &rules);
    // Nobody with weight may be up.
    let table = table.ok()?.table;
    let lists: Vec<SlotChange> = slots
        .into_iter()
        .map(|slot| SlotChange {
            slot,
            to: List::from_slice(table.list(slot)),
        })
        .collect();
    let listed: BTreeSet<Handle> = lists
        .iter()
        .flat_map(|one| one.to.iter().copied())
        .collect();
    let members = ring.members.values();
    let evidence = members
        .filter(|member| listed.contains(&member.handle))
        .filter_map(|member| {
            let report = current(ring, reports, &member.node_id)?;
            Some(NodeEvidence {
                node: member.node_id.clone(),
                incarnation: member.incarnation,
                session: SessionId::default(),
                acked_epoch: report.adopted,
                hit_permille: None,
            })
        });
    let evidence: Vec<NodeEvidence> = evidence.collect();
    let newest = lists.iter().map(|one| ring.last_changes[one.slot.index()]);
    let newest = newest.max()?;
    let all_acked = evidence.iter().all(|one| one.acked_epoch >= newest);
    (all_acked && evidence.len() == listed.len()).then_some(RingCommand::BeginEmpty {
        base_layout_epoch: ring.layout_epoch,
        lists,
        evidence,
    })
}
