//! Failover, as the leader drives it: whose ranges need another owner, who refuses the old one
//! already, and whether the successor holds their tails.

use std::collections::BTreeMap;

use annulus_ring::{Availability, Handle, Member, NodeId, SessionId, Slot, Step};

use super::current;
use crate::{
    HandOver, MAX_FAILOVER, MAX_WAVE, NodeEvidence, NodeReport, Reports, RingState, State, Wave,
    Word,
    batches::parties,
    decide::{needed, successors},
};

/// Ranges of one silent owner, by who could take them over; and those that nobody can, for now.
#[derive(Debug, Default)]
pub(crate) struct Orphans {
    /// By successor.
    pub by_successor: BTreeMap<Handle, Vec<Slot>>,
    /// Too few members of their lists are there.
    pub stuck: Vec<Slot>,
}

/// A batch for every pair of an owner that is down and a successor that can take over.
pub(super) fn due(
    state: &State,
    ring: &RingState,
    reports: &Reports,
    now_ms: u64,
) -> Vec<HandOver> {
    // A cache has nothing to fence or to read, so it fails over by a plain handover.
    let is_cache = ring.config.is_cache();
    // A handover that runs alone is refused during a pause, and for most moving slots.
    let restricted = is_cache && !state.rules().concurrent_batches;
    let mut steps = Vec::new();
    for (owner, orphans) in orphans(ring, reports, now_ms) {
        let mut groups = Vec::from_iter(orphans.by_successor);
        groups.sort_by_key(|(_, slots)| slots.len());
        for (handle, mut slots) in groups.into_iter().rev() {
            let Some(successor) = ring.by_handle(handle) else {
                continue;
            };
            if reports
                .batches
                .is_deferred(&owner.node_id, &successor.node_id)
            {
                continue;
            }
            if restricted {
                slots.retain(|slot| {
                    let sets = ring.sets(*slot);
                    ring.paused.is_none()
                        && sets
                            .step
                            .is_none_or(|step| step == Step::Prepared && sets.new[0] == handle)
                });
            }
            for slots in slots.chunks(if is_cache { MAX_WAVE } else { MAX_FAILOVER }) {
                let (owner, successor, slots) = (
                    owner.node_id.clone(),
                    successor.node_id.clone(),
                    slots.to_vec(),
                );
                steps.push(match is_cache {
                    true => HandOver::Begin {
                        owner,
                        successor,
                        slots,
                    },
                    false => HandOver::Intend {
                        owner,
                        successor,
                        slots,
                    },
                });
            }
        }
    }
    steps
}

/// Members that are committed as down, not heard again, and still own something: what. By node id.
/// O(slots x rf) if anybody is silent.
pub(crate) fn orphans<'a>(
    ring: &'a RingState,
    reports: &Reports,
    now_ms: u64,
) -> Vec<(&'a Member, Orphans)> {
    let is_silent = |member: &&Member| {
        member.availability == Availability::Down && reports.word(member, now_ms) == Word::Down
    };
    let silent = ring.members.values().filter(is_silent);
    let mut silent: BTreeMap<Handle, (&Member, Orphans)> = silent
        .map(|member| (member.handle, (member, Orphans::default())))
        .collect();
    if silent.is_empty() {
        return Vec::new();
    }
    // Who has come back a moment ago owns nothing yet, but refuses the old owner and tells its tail as well
    // as anybody: these ranges take no writes while they wait.
    let is_there = |member: &&Member| {
        let back = reports.word(member, now_ms) == Word::Recovering;
        member.availability == Availability::Up || back
    };
    let there: BTreeMap<Handle, &NodeReport> = ring
        .members
        .values()
        .filter(is_there)
        .filter_map(|member| Some((member.handle, current(ring, reports, &member.node_id)?)))
        .filter(|(_, report)| report.linked && report.unheld == 0)
        .collect();
    let w = ring.replication().w;
    // One walk through the ranges for all of them: a zone may fall silent at once.
    for slot in ring.slots.slots() {
        let list = ring.slots.list(slot);
        let Some((owner, orphans)) = list.first().and_then(|owner| silent.get_mut(owner)) else {
            continue;
        };
        if reports.batches.contains(slot) {
            continue;
        }
        let present = list.iter().filter(|handle| there.contains_key(handle));
        let enough = present.count() >= needed(ring, w, slot);
        // Who lags, or is about to be stopped, takes over only where nobody else can; then who has been
        // given least.
        let leaves = |handle: &Handle| {
            let member = ring.by_handle(*handle);
            member.is_some_and(|member| ring.maintenance.contains_key(&member.node_id))
        };
        let is_up = |handle: &Handle| {
            let member = ring.by_handle(*handle);
            member.is_some_and(|member| member.availability == Availability::Up)
        };
        let choice = successors(ring, slot)
            .filter(|handle| there.contains_key(handle) && is_up(handle))
            .min_by_key(|handle| {
                let given = orphans.by_successor.get(handle).map_or(0, Vec::len);
                let failed = ring
                    .by_handle(*handle)
                    .is_some_and(|one| reports.batches.is_deferred(&owner.node_id, &one.node_id));
                (failed, there[handle].behind > 0, leaves(handle), given)
            });
        match choice {
            Some(successor) if enough => {
                orphans
                    .by_successor
                    .entry(successor)
                    .or_default()
                    .push(slot);
            }
            _ => orphans.stuck.push(slot),
        }
    }
    let mut owners: Vec<_> = silent.into_values().collect();
    owners.retain(|(_, of)| !of.by_successor.is_empty() || !of.stuck.is_empty());
    owners.sort_by_key(|(owner, _)| &owner.node_id);
    owners
}

/// Who refuses the silent owner of a failover already, as far as this leader has heard: linked, in
/// the member's life, since the intent. Sorted by node.
pub(crate) fn fenced(ring: &RingState, reports: &Reports, wave: &Wave) -> Vec<NodeEvidence> {
    let Some(intent) = wave.intent else {
        return Vec::new();
    };
    let refuses = |member: &Member| {
        let report = current(ring, reports, &member.node_id)?;
        let fenced = report.linked && report.fenced.contains(&wave.id) && report.adopted >= intent;
        fenced.then(|| NodeEvidence {
            node: member.node_id.clone(),
            incarnation: member.incarnation,
            session: SessionId(0),
            acked_epoch: report.adopted,
            hit_permille: None,
        })
    };
    let members = parties(ring, wave)
        .into_iter()
        .filter_map(|handle| ring.by_handle(handle));
    let mut fenced: Vec<NodeEvidence> = members.filter_map(refuses).collect();
    fenced.sort_by(|one, other| one.node.cmp(&other.node));
    fenced
}

/// Whose tails the successor should store: all that refuse, once they are enough for every range.
/// A node that reaches the leader, but that no peer can reach, cannot serve its tail.
pub(crate) fn tails(ring: &RingState, reports: &Reports, wave: &Wave) -> Option<Vec<NodeId>> {
    let mut fenced = fenced(ring, reports, wave);
    fenced.retain(|one| reports.down_ms(&one.node, 0).is_none());
    let handle = |node: &NodeId| ring.members.get(node).map(|member| member.handle);
    let handles: Vec<Handle> = fenced.iter().filter_map(|one| handle(&one.node)).collect();
    let w = ring.replication().w;
    let enough = wave.slots.iter().all(|slot| {
        let list = ring.slots.list(*slot);
        let found = list
            .iter()
            .filter(|handle| handles.contains(handle))
            .count();
        found >= needed(ring, w, *slot)
    });
    let ready = enough && fenced.iter().any(|one| one.node == wave.successor);
    let others = fenced.into_iter().map(|one| one.node);
    ready.then(|| others.filter(|node| *node != wave.successor).collect())
}

/// The nodes whose tails the successor has stored, once it has.
pub(super) fn stored<'a>(
    ring: &RingState,
    wave: &Wave,
    reports: &'a Reports,
) -> Option<&'a Vec<NodeId>> {
    current(ring, reports, &wave.successor)?
        .succeeded
        .get(&wave.id)
}

/// The commit of a failover. It is invalid if a node that was read has since disconnected.
pub(super) fn commit(ring: &RingState, wave: &Wave, reports: &Reports) -> Option<HandOver> {
    let read = stored(ring, wave, reports)?.clone();
    let mut fenced = fenced(ring, reports, wave);
    fenced.retain(|one| one.node == wave.successor || read.contains(&one.node));
    Some(HandOver::Succeed {
        wave: wave.id,
        fenced,
        read,
    })
}
