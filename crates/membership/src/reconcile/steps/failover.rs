//! The leader's side of failover: which slots need a new owner, which replicas have sealed the old
//! owner's term, and whether the successor has stored their tails.

use std::{cmp::Reverse, collections::BTreeMap};

use annulus_ring::{Handle, Member, NodeId, RangeSets, SessionId, Slot, Step};

use super::{current, salvage};
use crate::{
    decide::{may_succeed_while_moving, needed, successors},
    health::{
        Fault, LivenessState, Purpose,
        fleet::{Fleet, OutageCause, Replica, joint_blocker},
    },
    model::{
        HandOver, HandoverBatch, MAX_FAILOVER, MAX_HANDOVER_SLOTS, NodeEvidence, RingCommand,
        RingState,
    },
    reports::{Reports, batches::parties, gaps::RingGaps},
};

/// The slots that need a new owner and can get one.
#[derive(Debug, Default)]
pub(crate) struct Takeovers {
    /// The slots that can fail over now, by owner and successor.
    pub by_pair: BTreeMap<(Handle, Handle), Vec<Slot>>,
    /// Switched slots of a cache that another new replica can take over, by successor.
    pub by_promotion: BTreeMap<Handle, Vec<Slot>>,
    /// Only an outgoing replica can take these over, and may not at this step or level, so the transition must be undone first.
    pub after_rollback: Vec<Slot>,
    /// Slots of a full owner that will fail over unless a planned handover moves them first.
    pub awaiting_handover: Vec<Slot>,
}

/// The batches for every pair of a failed owner and a successor that can take over.
pub(super) fn next_step(ring: &RingState, reports: &Reports, now_ms: u64) -> Vec<HandOver> {
    // A cache has nothing to fence or to read, so it fails over by a plain handover.
    let fences = ring.capabilities().fences_failovers;
    let fleet = Fleet::of(ring, reports, now_ms);
    let mut pairs: Vec<_> = takeovers(ring, reports, &fleet)
        .by_pair
        .into_iter()
        .collect();
    pairs.sort_by_key(|((owner, successor), slots)| {
        let owner = ring.by_handle(*owner).map(|member| &member.node_id);
        (owner, Reverse((slots.len(), *successor)))
    });
    let mut steps = Vec::new();
    for ((owner, handle), slots) in pairs {
        let (Some(owner), Some(successor)) = (ring.by_handle(owner), ring.by_handle(handle)) else {
            continue;
        };
        if reports
            .batches
            .is_deferred(&owner.node_id, &successor.node_id)
        {
            continue;
        }
        // A node seals a whole batch or none of it, so slots in which it is untrusted get separate
        // batches. After a timeout any replica may be at fault, so each replica set gets its own batch.
        let isolates = reports.batches.has_timed_out(&owner.node_id);
        let mut groups: BTreeMap<Vec<Handle>, Vec<Slot>> = BTreeMap::new();
        for slot in slots {
            let is_suspect = |handle: &Handle| {
                isolates
                    || fleet
                        .get(*handle)
                        .is_some_and(|replica| replica.is_old(slot))
            };
            let suspects = ring.slots.list(slot).iter().copied().filter(is_suspect);
            groups.entry(suspects.collect()).or_default().push(slot);
        }
        let most = if fences {
            MAX_FAILOVER
        } else {
            MAX_HANDOVER_SLOTS
        };
        for slots in groups.values().flat_map(|slots| slots.chunks(most)) {
            let (owner, successor) = (owner.node_id.clone(), successor.node_id.clone());
            let slots = slots.to_vec();
            steps.push(match fences {
                false => HandOver::Begin {
                    owner,
                    successor,
                    slots,
                },
                true => HandOver::Intend {
                    owner,
                    successor,
                    slots,
                },
            });
        }
    }
    steps
}

/// Gives the switched slots of a cache's failed owners to one of their other new replicas.
pub(super) fn promote(ring: &RingState, reports: &Reports, now_ms: u64) -> Option<RingCommand> {
    ring.transition_at(Step::Switched)
        .filter(|_| !ring.capabilities().seals_handovers)?;
    let fleet = Fleet::of(ring, reports, now_ms);
    let (successor, mut slots) = takeovers(ring, reports, &fleet).by_promotion.pop_first()?;
    slots.truncate(MAX_FAILOVER);
    let successor = ring.by_handle(successor)?.node_id.clone();
    Some(RingCommand::PromoteIncoming { successor, slots })
}

/// The new replica that should replace the failed owner of a switched cache slot, unless a handover can.
fn incoming_successor(
    fleet: &Fleet<'_>,
    gaps: &RingGaps<'_>,
    slot: Slot,
    sets: RangeSets<'_>,
) -> Option<Handle> {
    let (owner, others) = sets.new.split_first()?;
    fleet.get(*owner).filter(|replica| replica.has_failed())?;
    let able = |handle: &Handle| {
        fleet
            .get(*handle)
            .is_some_and(|replica| replica.can_take_over(slot))
    };
    // Unless it reports a gap, a replica that stays is the warmer one.
    let able = others.iter().copied().filter(able);
    let next = able.min_by_key(|handle| (gaps.worst(*handle, slot), !sets.old.contains(handle)))?;
    (sets.old.first() != Some(owner) || !sets.old.contains(&next)).then_some(next)
}

/// Undoes a transition that keeps slots from taking writes, if the old replica sets would take them.
pub(super) fn requeue(ring: &RingState, reports: &Reports, now_ms: u64) -> Option<RingCommand> {
    let transition = ring.transition.as_ref()?;
    if transition.step == Step::FlippingBack || ring.seals_at_switch() {
        return None;
    }
    let fleet = Fleet::of(ring, reports, now_ms);
    let stopped = transition.step == Step::Joint && joint_blocker(ring, reports, now_ms).is_some();
    let blocks = stopped || !takeovers(ring, reports, &fleet).after_rollback.is_empty();
    if blocks && salvage::is_needed(ring, reports, &fleet) {
        return salvage::command(ring, reports, &fleet);
    }
    let transition = transition.id;
    blocks.then_some(RingCommand::Requeue { transition })
}

/// Chooses a successor for each slot whose owner cannot serve it, and that is in no batch.
/// O(slots x rf) while any member has a fault.
pub(crate) fn takeovers(ring: &RingState, reports: &Reports, fleet: &Fleet<'_>) -> Takeovers {
    let mut found = Takeovers::default();
    if fleet.is_healthy() {
        return found;
    }
    let gaps = RingGaps::new(ring, reports);
    let w = ring.replication().w;
    let fences = ring.capabilities().fences_failovers;
    for slot in ring.slots.slots() {
        let (sets, list) = (ring.sets(slot), ring.slots.list(slot));
        let Some(owner) = list.first().and_then(|owner| fleet.get(*owner)) else {
            continue;
        };
        if sets.step == Some(Step::Switched) && !ring.capabilities().seals_handovers {
            if let Some(next) = incoming_successor(fleet, &gaps, slot, sets) {
                found.by_promotion.entry(next).or_default().push(slot);
                continue;
            }
            // The old owner no longer serves, so its failure changes nothing.
            if fleet
                .next_cache_owner(sets)
                .is_some_and(|replica| !replica.has_failed())
            {
                continue;
            }
        }
        // A batch takes a slot from its old owner, so it takes a rollback to replace the new one.
        if sets.step == Some(Step::Switched)
            && fleet
                .next_cache_owner(sets)
                .is_some_and(Replica::has_failed)
            && owner.can_take_over(slot)
        {
            found.after_rollback.push(slot);
            continue;
        }
        let cause = fleet.fault(slot).filter(|_| fences);
        let cut_off = match cause.map(|(_, cause)| cause) {
            _ if owner.has_failed() => false,
            Some(OutageCause::OwnerDataOld) => false,
            Some(OutageCause::OwnerCutOff | OutageCause::OwnerDiskFull) => true,
            _ => continue,
        };
        // The state machine does not count on the seal of an owner that is marked down.
        let counted = usize::from(owner.has(Fault::MarkedDown));
        let fences = |handle: &Handle| {
            fleet
                .get(*handle)
                .is_some_and(|replica| replica.can_fence(slot))
        };
        let fencing = list[counted..].iter().filter(|handle| fences(handle));
        if reports.batches.contains(slot) || fencing.count() < needed(ring, w, slot) {
            continue;
        }
        let is_deferred = |replica: &Replica<'_>| {
            reports
                .batches
                .is_deferred(&owner.member.node_id, &replica.member.node_id)
        };
        let able = |replica: &&Replica<'_>| replica.can_take_over(slot);
        let from = owner.member.handle;
        let choice = successors(ring, slot)
            .filter_map(|handle| fleet.get(handle))
            .filter(able)
            .min_by_key(|replica| {
                let to = replica.member.handle;
                (
                    !fleet.reaches_quorum(slot, sets, to),
                    ring.awaits_refill(to, slot),
                    replica.has(Fault::DiskFull),
                    is_deferred(replica),
                    gaps.worst(to, slot),
                    replica.has(Fault::Behind),
                    !replica.allows(Purpose::ReceivingSlots),
                    found.by_pair.get(&(from, to)).map_or(0, Vec::len),
                )
            })
            // Replace an owner that still runs only with a live successor that can reach a write quorum.
            .filter(|replica| {
                !cut_off
                    || (replica.liveness == LivenessState::Up
                        && fleet.reaches_quorum(slot, sets, replica.member.handle))
            });
        if choice.is_some() && cut_off && owner.is_newly_full() {
            found.awaiting_handover.push(slot);
            continue;
        }
        if let Some(successor) = choice {
            let pair = (from, successor.member.handle);
            found.by_pair.entry(pair).or_default().push(slot);
            continue;
        }
        // A replica that stays is repaired only from an owner, so it needs one even without a write quorum.
        let mut staying = successors(ring, slot).filter_map(|handle| fleet.get(handle));
        let repairs = !cut_off
            && staying.any(|replica| replica.allows(Purpose::Fencing) && replica.is_old(slot));
        let mut outgoing = sets.losers().filter_map(|handle| fleet.get(handle));
        let helper = outgoing.find(|replica| {
            let to = replica.member.handle;
            to != from
                && able(replica)
                && !is_deferred(replica)
                && (repairs || fleet.reaches_quorum(slot, RangeSets::steady(list), to))
        });
        match helper.map(|replica| replica.member.handle) {
            // It hands the slot back before the joint step, so the copies need not be repeated.
            Some(to) if may_succeed_while_moving(sets, to) => {
                found.by_pair.entry((from, to)).or_default().push(slot);
            }
            Some(_) => found.after_rollback.push(slot),
            None => {}
        }
    }
    found
}

/// The connected replicas, with neither old nor missing data, that have reported sealing the owner's term
/// since this failover began, sorted by node.
pub(crate) fn fenced(
    ring: &RingState,
    reports: &Reports,
    batch: &HandoverBatch,
) -> Vec<NodeEvidence> {
    let Some(intent) = batch.intent else {
        return Vec::new();
    };
    let refuses = |member: &Member| {
        let report = current(ring, reports, &member.node_id)?;
        let fenced = report.linked && report.fenced.contains(&batch.id) && report.adopted >= intent;
        let health = reports.health(ring, member);
        let trusted = || !batch.slots.iter().any(|slot| health.is_old(*slot));
        (fenced && trusted()).then(|| report.evidence(&member.node_id, SessionId(0)))
    };
    let members = parties(ring, batch)
        .into_iter()
        .filter_map(|handle| ring.by_handle(handle));
    let mut fenced: Vec<NodeEvidence> = members.filter_map(refuses).collect();
    fenced.sort_by(|a, b| a.node.cmp(&b.node));
    fenced
}

/// The sealed replicas whose tails the successor must store, once there are enough for every slot. It
/// excludes nodes that the successor cannot reach, even if they are connected to the leader.
pub(crate) fn tails(
    ring: &RingState,
    reports: &Reports,
    batch: &HandoverBatch,
) -> Option<Vec<NodeId>> {
    let mut fenced = fenced(ring, reports, batch);
    let failing = &current(ring, reports, &batch.successor)?.failing;
    fenced.retain(|replica| {
        reports.down_ms(&replica.node, 0).is_none() && !failing.contains_key(&replica.node)
    });
    let handles = fenced
        .iter()
        .filter_map(|replica| ring.handle(&replica.node));
    let handles: Vec<Handle> = handles.collect();
    let w = ring.replication().w;
    let enough = batch.slots.iter().all(|slot| {
        let list = ring.slots.list(*slot);
        let found = list
            .iter()
            .filter(|handle| handles.contains(handle))
            .count();
        found >= needed(ring, w, *slot)
    });
    let ready = enough && fenced.iter().any(|replica| replica.node == batch.successor);
    let others = fenced.into_iter().map(|replica| replica.node);
    ready.then(|| others.filter(|node| *node != batch.successor).collect())
}

/// The nodes whose tails the successor has stored; `None` until it has stored them all.
pub(super) fn stored<'a>(
    ring: &RingState,
    batch: &HandoverBatch,
    reports: &'a Reports,
) -> Option<&'a Vec<NodeId>> {
    current(ring, reports, &batch.successor)?
        .succeeded
        .get(&batch.id)
}

/// The commit of a failover. It is invalid if a node that supplied a tail has since disconnected.
pub(super) fn commit(
    ring: &RingState,
    batch: &HandoverBatch,
    reports: &Reports,
) -> Option<HandOver> {
    let read = stored(ring, batch, reports)?.clone();
    let mut fenced = fenced(ring, reports, batch);
    fenced.retain(|replica| replica.node == batch.successor || read.contains(&replica.node));
    Some(HandOver::Succeed {
        batch: batch.id,
        fenced,
        read,
    })
}
