//! Which members can be stopped now, by the leader's reports.

use std::collections::BTreeSet;

use annulus_ring::{Handle, NodeId, Slot};

pub use crate::rules::restart::{Blocked, KeysAtRisk, Restart, batches, without};
use crate::{
    health::{Fault, Purpose},
    model::{Rejection, RingState, external::Move},
    reports::{
        PendingComparison, Reports,
        gaps::{self, Gap, RingGaps},
    },
};

/// Whether a member counts toward quorums while a peer is stopped: it is connected, responsive, caught up,
/// and neither stopping nor in maintenance.
pub fn up<'a>(
    ring: &'a RingState,
    reports: &'a Reports,
    now_ms: u64,
) -> impl Fn(&NodeId) -> bool + use<'a> {
    move |node| {
        let member = ring.members.get(node);
        member.is_some_and(|member| {
            reports
                .health(ring, member)
                .at(now_ms)
                .allows(Purpose::Covering)
        })
    }
}

/// [`batches`] by the leader's reports, without the members in maintenance that still own slots.
///
/// # Errors
/// [`Rejection::NotMember`].
pub fn assess(
    ring: &RingState,
    reports: &Reports,
    requested: &BTreeSet<NodeId>,
    now_ms: u64,
) -> Result<Restart, Rejection> {
    assess_without(ring, reports, requested, &BTreeSet::new(), now_ms)
}

/// Like [`assess`], but does not count on the `unchecked` members, whose reports may be outdated.
///
/// # Errors
/// [`Rejection::NotMember`].
pub fn assess_without(
    ring: &RingState,
    reports: &Reports,
    requested: &BTreeSet<NodeId>,
    unchecked: &BTreeSet<NodeId>,
    now_ms: u64,
) -> Result<Restart, Rejection> {
    if ring.capabilities().has_movers {
        return assess_external(ring, reports, requested, now_ms);
    }
    let is_running = |node: &NodeId| {
        ring.members
            .get(node)
            .is_some_and(|member| !reports.health(ring, member).has(Fault::NotConnected))
    };
    let up = up(ring, reports, now_ms);
    let counts = |node: &NodeId| up(node) && !unchecked.contains(node);
    // A cache's server keeps its entries while its agent is stopped.
    let serves =
        |node: &NodeId| is_running(node) || (ring.refills_replicas() && !ring.is_down(node));
    let mut answer = batches(ring, counts, serves, requested)?;
    for (node, member) in ring.members.iter().filter(|(node, _)| is_running(node)) {
        let health = reports.health(ring, member).at(now_ms);
        if health.has(Fault::DiskFull) {
            answer.disk_full.push(node.clone());
        } else if !health.allows(Purpose::StandingIn) {
            answer.catching_up.push(node.clone());
        }
        if ring.maintenance.contains_key(node)
            && (requested.is_empty() || requested.contains(node))
            && let slots @ 1.. = to_hand_over(ring, node)
        {
            answer.handing_over.push((node.clone(), slots));
            exclude(&mut answer, node);
        }
    }
    add_keys_at_risk(ring, reports, requested, &mut answer);
    for node in ring.members.keys() {
        if (requested.is_empty() || requested.contains(node))
            && !awaited_comparisons(ring, reports, node, now_ms).is_empty()
        {
            answer.awaiting_comparison.push(node.clone());
            exclude(&mut answer, node);
        }
    }
    answer.batches.retain(|batch| !batch.is_empty());
    Ok(answer)
}

/// The members that must compare their replicas after an upgrade before `node` gives up its slots, because it may have
/// served records that they lack. O(slots x rf) while any member compares.
///
/// A node that is faulty, or that those members cannot reach, waits for none, because they may need its restart.
#[must_use]
pub fn awaited_comparisons<'a>(
    ring: &RingState,
    reports: &'a Reports,
    node: &NodeId,
    now_ms: u64,
) -> Vec<&'a PendingComparison> {
    let is_at_risk = reports.is_comparing() && up(ring, reports, now_ms)(node);
    let Some(own) = ring.handle(node).filter(|_| is_at_risk) else {
        return Vec::new();
    };
    let mut replicas = BTreeSet::new();
    for slot in ring.owned_by(own) {
        replicas.extend(ring.sets(slot).write_set().iter().copied());
    }
    replicas.remove(&own);
    let is_replica = |pending: &&PendingComparison| {
        ring.handle(&pending.node)
            .is_some_and(|handle| replicas.contains(&handle))
    };
    let awaited: Vec<_> = reports
        .comparison
        .running
        .iter()
        .filter(is_replica)
        .collect();
    let is_cut_off = |pending: &&PendingComparison| {
        reports
            .node(&pending.node)
            .is_some_and(|report| report.cut_off.contains(node))
    };
    match awaited.iter().any(is_cut_off) {
        true => Vec::new(),
        false => awaited,
    }
}

/// Answers from the availability that operators have recorded, the movers' probes and the moves.
fn assess_external(
    ring: &RingState,
    reports: &Reports,
    requested: &BTreeSet<NodeId>,
    now_ms: u64,
) -> Result<Restart, Rejection> {
    let is_running = |node: &NodeId| !ring.is_down(node);
    let is_unreachable = |node: &NodeId| {
        let member = ring.members.get(node);
        member.is_some_and(|member| reports.movers.probes.error(member, now_ms).is_some())
    };
    let up = |node: &NodeId| {
        is_running(node) && !ring.maintenance.contains_key(node) && !is_unreachable(node)
    };
    let mut answer = batches(ring, up, is_running, requested)?;
    let asked = ring
        .members
        .keys()
        .filter(|node| requested.is_empty() || requested.contains(*node));
    for node in asked.filter(|node| is_running(node)) {
        // A fence and its activation reconfigure the store, which needs every replica that is up.
        let uses = |slot_move: &&Move| match slot_move.fenced_since_ms {
            Some(_) => ring.involves(slot_move, node),
            None => {
                slot_move.claim.is_some() && ring.needed(slot_move).any(|needed| needed == node)
            }
        };
        let moves = ring
            .external
            .running()
            .map(|(_, slot_move)| slot_move)
            .filter(uses);
        if ring.maintenance.contains_key(node)
            && let slots @ 1.. = to_hand_over(ring, node)
        {
            answer.handing_over.push((node.clone(), slots));
            exclude(&mut answer, node);
        } else if let slots @ 1.. = moves.map(|slot_move| slot_move.slots.len()).sum() {
            answer.moving.push((node.clone(), slots));
            exclude(&mut answer, node);
        }
    }
    answer.batches.retain(|batch| !batch.is_empty());
    Ok(answer)
}

fn exclude(answer: &mut Restart, node: &NodeId) {
    for batch in &mut answer.batches {
        batch.retain(|other| other != node);
    }
    answer.together = false;
}

/// Names the members whose restart can lose keys. Routine gaps block none, because a busy cache may always have some.
fn add_keys_at_risk(
    ring: &RingState,
    reports: &Reports,
    requested: &BTreeSet<NodeId>,
    answer: &mut Restart,
) {
    let gaps = RingGaps::new(ring, reports);
    for ((member, gap), slots) in gaps.at_risk() {
        let node = ring.by_handle(member).map(|member| &member.node_id);
        let Some(node) = node.filter(|node| requested.is_empty() || requested.contains(*node))
        else {
            continue;
        };
        let is_uncopied = gap == Gap::Uncopied;
        let has_dropping_peer = |slot| {
            let mut readers = gaps.readers(slot).into_iter();
            readers.any(|peer| peer != member && gaps::keeps_dropping(ring, reports, slot, peer))
        };
        answer.keys_at_risk.push(KeysAtRisk {
            node: node.clone(),
            slots: slots.len(),
            is_uncopied,
            is_evicted: slots
                .iter()
                .any(|slot| gaps.has_evicting_peer(member, *slot) || has_dropping_peer(*slot)),
        });
        if is_uncopied && answer.blocked.iter().all(|blocked| blocked.node != *node) {
            answer.blocked.push(Blocked {
                node: node.clone(),
                slot: slots[0],
                up: 0,
                need: 1,
            });
            exclude(answer, node);
        }
    }
}

/// Counts the slots in which another replica may lack keys of `node` that no refill will bring. O(slots x rf).
#[must_use]
pub fn slots_with_only_copies(ring: &RingState, reports: &Reports, node: &NodeId) -> usize {
    let Some(own) = ring.handle(node) else {
        return 0;
    };
    let ring_gaps = RingGaps::new(ring, reports);
    let is_at_risk = |slot: &Slot| {
        let lacks = |peer: &Handle| {
            let pair = gaps::of(ring, reports, *peer).zip(gaps::of(ring, reports, own));
            *peer != own
                && (pair.is_some_and(|(peer, own)| peer.lacks_for_good(own, *slot))
                    || gaps::keeps_dropping(ring, reports, *slot, *peer))
        };
        let readers = ring_gaps.readers(*slot);
        readers.contains(&own) && readers.iter().any(lacks)
    };
    ring.slots.slots().filter(is_at_risk).count()
}

/// The slots that a member owns beside other replicas, or is about to own. O(slots).
fn to_hand_over(ring: &RingState, node: &NodeId) -> usize {
    let handle = ring.handle(node);
    let lists = ring.slots.slots().map(|slot| ring.slots.list(slot));
    let owned = lists.filter(|list| list.len() > 1 && Some(list[0]) == handle);
    let gained = ring
        .batches
        .values()
        .filter(|batch| batch.successor == *node);
    owned.count() + gained.map(|batch| batch.slots.len()).sum::<usize>()
}
