//! Failover, as the leader drives it: whose ranges need another owner, who refuses the old one
//! already, and whether the successor holds their tails.

use std::collections::BTreeMap;

use annulus_ring::{Availability, Handle, Member, NodeId, SessionId, Slot, Step};

use super::{FAILOVER_BUDGET_MS, current};
use crate::{
    HandOver, MAX_FAILOVER, MAX_WAVE, NodeEvidence, NodeReport, Reports, RingCommand, RingState,
    Wave, Word,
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

/// The next failover, if an owner is down and enough others are there.
pub(super) fn due(ring: &RingState, reports: &Reports, now_ms: u64) -> Option<RingCommand> {
    // A cache fails over by an ordinary handover, which a pause or a moving slot forbids.
    let is_cache = ring.config.is_cache();
    if !reports.may_begin_wave(now_ms) || (is_cache && ring.paused.is_some()) {
        return None;
    }
    let orphans = orphans(ring, reports, now_ms);
    orphans.into_iter().find_map(|(owner, mut orphans)| {
        if is_cache {
            orphans.by_successor.retain(|successor, slots| {
                slots.retain(|slot| {
                    let sets = ring.sets(*slot);
                    sets.step
                        .is_none_or(|step| step == Step::Prepared && sets.new[0] == *successor)
                });
                !slots.is_empty()
            });
        }
        let most = |(_, slots): &(&Handle, &Vec<Slot>)| slots.len();
        let (successor, slots) = orphans.by_successor.iter().max_by_key(most)?;
        let (owner, successor) = (
            owner.node_id.clone(),
            ring.by_handle(*successor)?.node_id.clone(),
        );
        let up_to = |most| slots.iter().copied().take(most).collect();
        Some(RingCommand::HandOver(if is_cache {
            // Nobody is to refuse anything, and nothing is read: a change of order is all of it.
            HandOver::Begin {
                owner,
                successor,
                slots: up_to(MAX_WAVE),
            }
        } else {
            HandOver::Intend {
                owner,
                successor,
                slots: up_to(MAX_FAILOVER),
            }
        }))
    })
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
        let Some((_, orphans)) = list.first().and_then(|owner| silent.get_mut(owner)) else {
            continue;
        };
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
                (there[handle].behind > 0, leaves(handle), given)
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
        let fenced = report.linked && report.fenced == Some(wave.id) && report.adopted >= intent;
        fenced.then(|| NodeEvidence {
            node: member.node_id.clone(),
            incarnation: member.incarnation,
            session: SessionId(0),
            acked_epoch: report.adopted,
            hit_permille: None,
        })
    };
    ring.members.values().filter_map(refuses).collect()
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

pub(super) fn wave_due(
    ring: &RingState,
    wave: &Wave,
    reports: &mut Reports,
    now_ms: u64,
) -> Option<RingCommand> {
    let succeed = |read: &[NodeId]| {
        let mut fenced = fenced(ring, reports, wave);
        fenced.retain(|one| one.node == wave.successor || read.contains(&one.node));
        HandOver::Succeed {
            wave: wave.id,
            fenced,
            read: read.to_vec(),
        }
    };
    let stored = current(ring, reports, &wave.successor)
        .and_then(|report| report.succeeded.as_ref())
        .filter(|(id, _)| *id == wave.id);
    if let Some((_, read)) = stored {
        let hand_over = succeed(read);
        // What it read from may have been told to somebody who is gone since.
        if crate::decide::hand_over_passes(ring, &hand_over) {
            return Some(RingCommand::HandOver(hand_over));
        }
    }
    reports
        .wave_ran_out(wave.id, FAILOVER_BUDGET_MS, now_ms)
        .then_some(RingCommand::HandOver(HandOver::Abort { wave: wave.id }))
}
