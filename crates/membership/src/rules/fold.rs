//! Combines queued changes into one transition: which of them pass preflight together, and the resulting
//! members. The proposer computes a target from the result, and `decide` derives it again to check that
//! target.

mod checks;
mod projection;
mod target;

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Availability, Candidate, Handle, Member, MemberState, NodeId, Slot, Weight};

pub(crate) use self::{
    checks::{check_active, check_vacate},
    projection::{apply, queued},
};
pub use self::{
    checks::{preflight, price},
    projection::{after_queue, current},
};
use crate::{
    model::{Change, ChangeId, ChangePhase, PendingSettings, Rejection, RingState},
    rules::expected::Expected,
};

/// The combined effect of the queued changes that can run together, and the changes that can no longer
/// run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fold {
    /// The changes that pass preflight, in order of acceptance.
    pub accepted: Vec<ChangeId>,
    /// The changes that fail preflight, each with its reason.
    pub refused: Vec<(ChangeId, Rejection)>,
    /// The joining members with their final handles, sorted by node ID.
    pub joiners: Vec<Member>,
    /// The leaving members, sorted.
    pub leavers: Vec<NodeId>,
    /// Each replaced member, and the node that takes over exactly its slots.
    pub replacements: Vec<(NodeId, NodeId)>,
    /// New weights of members that stay, by id.
    pub weights: BTreeMap<NodeId, Weight>,
    /// The other settings that the changes make.
    pub afterwards: PendingSettings,
    /// The members that may hold slots afterward.
    pub candidates: Vec<Candidate>,
}

/// Combines all queued changes.
#[must_use]
pub fn fold(ring: &RingState) -> Fold {
    let (mut queued, mut broken) = (Vec::new(), Vec::new());
    for (id, record) in &ring.changes {
        if record.phase != ChangePhase::Queued {
            continue;
        }
        // A step of a gradual change waits for the previous step, and fails if that one failed.
        match record.after.and_then(|before| ring.changes.get(&before)) {
            Some(before) if !before.phase.ended() => {}
            Some(before) if before.phase != ChangePhase::Done => {
                let change = record.after.unwrap_or(*id);
                broken.push((*id, Rejection::RowBroken { change }));
            }
            // There is no previous step, or it is done, or it ended so long ago that its record is gone.
            Some(_) | None => queued.push((*id, &record.change)),
        }
    }
    let mut fold = fold_of(ring, queued.into_iter());
    fold.refused.extend(broken);
    fold.refused.sort_by_key(|(id, _)| *id);
    fold
}

/// Combines only the given changes.
#[must_use]
pub(crate) fn fold_only(ring: &RingState, some: &[ChangeId]) -> Fold {
    let changes = some
        .iter()
        .filter_map(|id| Some((*id, ring.changes.get(id)?)));
    fold_of(ring, changes.map(|(id, record)| (id, &record.change)))
}

/// Combines these changes as if they were the whole queue, in this order.
pub(crate) fn fold_of<'a>(
    ring: &RingState,
    changes: impl Iterator<Item = (ChangeId, &'a Change)>,
) -> Fold {
    let changes: Vec<(ChangeId, &Change)> = changes.collect();
    let mut fold = Fold::default();
    let mut expected = current(ring);
    // Dead members' slots are copied first. A node that holds a slot's last live replica leaves later.
    let is_force_removed: BTreeSet<&NodeId> = changes
        .iter()
        .filter_map(|(_, change)| Some(change.forced_removal()?.0))
        .collect();
    let mut joining = BTreeSet::new();
    let mut leaving = BTreeSet::new();
    // The nodes that give up all their slots, by leaving or by getting weight 0.
    let mut vacating = BTreeSet::new();
    let mut is_closed = false;
    for (id, change) in changes.iter().copied() {
        let alone = ring.runs_alone(change);
        if is_closed || (alone && !(fold.accepted.is_empty() && is_force_removed.is_empty())) {
            continue;
        }
        // A node cannot join and also leave or change in one transition, so later changes to a joining
        // node wait for the next one.
        let vacated = vacated(&expected, change);
        let mut concerned = change.node().into_iter().chain(&vacated);
        if concerned.any(|node| joining.contains(node)) {
            continue;
        }
        // One replica of each slot must stay, to take over ownership and serve the copy.
        let dead = is_force_removed
            .iter()
            .copied()
            .filter(|_| change.forced_removal().is_none());
        let all = vacating.iter().chain(&vacated).chain(dead);
        if !vacated.is_empty() && slot_held_only_by(ring, all).is_some() {
            // The change that this one waits for may have been aborted. Reject it then, or it would wait
            // forever.
            let rf = expected.replication.rf;
            let widens = changes.iter().any(|(_, other)| match other {
                Change::Replication { to, .. } => to.rf > rf,
                _ => false,
            });
            if !widens && let Err(rejection) = preflight(ring, &expected, change) {
                fold.refused.push((id, rejection));
            }
            continue;
        }
        match preflight(ring, &expected, change) {
            Ok(()) => {
                apply(ring, &mut expected, change);
                fold.accepted.push(id);
                is_closed = alone;
                vacating.extend(vacated.iter().cloned());
                joining.extend(change.joiner().cloned());
                match change {
                    Change::Join { .. }
                    | Change::Pin { .. }
                    | Change::Unpin { .. }
                    | Change::Layout { .. }
                    | Change::Replication { .. } => {}
                    Change::Drain { .. } | Change::DrainZone { .. } | Change::Remove { .. } => {
                        for node in vacated {
                            fold.weights.remove(&node);
                            fold.afterwards.zones.remove(&node);
                            leaving.insert(node);
                        }
                    }
                    Change::Zone { node, zone, .. } => {
                        fold.afterwards.zones.insert(node.clone(), zone.clone());
                    }
                    Change::Weight { node, weight } => {
                        fold.weights.insert(node.clone(), *weight);
                    }
                    Change::Replace { node, by, .. } => {
                        fold.weights.remove(node);
                        fold.afterwards.zones.remove(node);
                        leaving.insert(node.clone());
                        fold.replacements.push((node.clone(), by.clone()));
                    }
                }
            }
            Err(rejection) => fold.refused.push((id, rejection)),
        }
    }
    fold.joiners = new_members(ring, &joining, MemberState::Joining);
    fold.leavers = leaving.into_iter().collect();
    let to = expected.replication;
    fold.afterwards.replication = (to != ring.config.replication).then_some(to);
    fold.afterwards.pins = (expected.pins != ring.pins).then_some(expected.pins);
    fold.afterwards.strategy = Some(expected.strategy).filter(|to| *to != ring.config.strategy);
    fold.afterwards.buckets = Some(expected.buckets).filter(|to| *to != ring.buckets);
    let stays = |member: &&Member| {
        member.state != MemberState::Draining && !fold.leavers.contains(&member.node_id)
    };
    let zones = &fold.afterwards.zones;
    let candidate = |member: &Member| Candidate {
        handle: member.handle,
        zone: zones.get(&member.node_id).unwrap_or(&member.zone).clone(),
        weight: *fold.weights.get(&member.node_id).unwrap_or(&member.weight),
    };
    let members = ring.members.values().filter(stays).chain(&fold.joiners);
    fold.candidates = members.map(candidate).collect();
    fold
}

/// The nodes that `change` moves all slots off.
fn vacated(expected: &Expected, change: &Change) -> Vec<NodeId> {
    match change {
        Change::DrainZone { zone, .. } => expected.members_in(zone).cloned().collect(),
        other => other.vacates().into_iter().cloned().collect(),
    }
}

/// The first slot whose replicas are all in `leaving`. O(slots x rf).
fn slot_held_only_by<'a>(
    ring: &RingState,
    leaving: impl Iterator<Item = &'a NodeId>,
) -> Option<Slot> {
    if ring.may_replace_all(1) {
        // This ring may move a slot entirely to nodes that never held it.
        return None;
    }
    let handles: BTreeSet<Handle> = leaving.filter_map(|node| ring.handle(node)).collect();
    ring.slots.slots().find(|slot| {
        let list = ring.slots.list(*slot);
        !list.is_empty() && list.iter().all(|handle| handles.contains(handle))
    })
}

/// Builds members for the registered `nodes`, giving each the lowest free handle in node ID order.
#[must_use]
pub fn new_members(ring: &RingState, nodes: &BTreeSet<NodeId>, state: MemberState) -> Vec<Member> {
    let taken: BTreeSet<Handle> = ring.members.values().map(|member| member.handle).collect();
    // Scan the handles only once, because 10,000 nodes may join together.
    let mut free = (0..Handle::NONE.0)
        .map(Handle)
        .filter(|handle| !taken.contains(handle));
    let mut members = Vec::new();
    for node in nodes {
        let Some(registered) = ring.registered(node) else {
            continue;
        };
        let Some(handle) = free.next() else { break };
        members.push(Member {
            node_id: node.clone(),
            incarnation: registered.incarnation,
            handle,
            zone: registered.zone.clone(),
            weight: registered.weight,
            endpoint: registered.endpoint.clone(),
            state,
            availability: Availability::Up,
        });
    }
    members
}
