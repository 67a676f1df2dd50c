//! LAST-COPY: a retained replica is deleted only under a permit. A permit requires that the grace period
//! is over or waived, that no pause or deletion hold is set, that the slot is not moving, and that every
//! current replica really holds the slot.

use std::collections::{BTreeMap, BTreeSet};

use annulus_membership::{CopySet, RetainedCopies, RingCommand, RingState, SlotEvidence};
use annulus_ring::{NodeId, Slot, Zone};

use super::{Memory, Seen, ensure};
use crate::node::Node;

pub fn check(seen: &Seen<'_>, _: &Memory) -> Result<(), String> {
    let Some((before, after)) = seen.rings() else {
        return Ok(());
    };
    let Some(command) = seen.done() else {
        return Ok(());
    };
    // A forced removal drops the dead node's retained replicas, which are unreachable anyway.
    let taken_out = match command {
        RingCommand::Change { change, .. } | RingCommand::Requested { change, .. } => {
            change.forced_removal().map(|(dead, _)| dead)
        }
        // So does a rebuild.
        RingCommand::Register(registration) => Some(&registration.node),
        _ => None,
    };
    let reached = |ring: &RingState, count: fn(&RetainedCopies) -> usize| -> usize {
        let all = ring.retained.iter();
        let is_out = |node| before.is_force_removed(node) || taken_out == Some(node);
        let of_living = all.filter(|copies| !is_out(&copies.node));
        of_living.map(count).sum()
    };
    let kept = |ring: &RingState| reached(ring, |copies| copies.kept.len());
    let may_go = |ring: &RingState| reached(ring, |copies| copies.permitted.len());
    match command {
        RingCommand::Permit { copies, evidence } => permitted(seen, before, copies, evidence),
        RingCommand::Released { copies } => {
            let known = of(before, copies);
            let had_leave = known.is_some_and(|known| {
                copies
                    .slots
                    .iter()
                    .all(|slot| known.permitted.contains(slot))
            });
            ensure(had_leave, || {
                format!("{} deleted without leave", copies.node)
            })?;
            truly_deleted(seen, copies)
        }
        _ => {
            // Doubling the slot count turns each retained replica into two.
            let parts = 1 << (after.slots.bits() - before.slots.bits());
            let same =
                kept(after) >= parts * kept(before) && may_go(after) == parts * may_go(before);
            ensure(same, || "copies went without a permit".to_owned())
        }
    }
}

/// Checks that a replica recorded as deleted is gone from the disk. Otherwise it would leak.
fn truly_deleted(seen: &Seen<'_>, copies: &CopySet) -> Result<(), String> {
    let node = seen.nodes.get(&copies.node);
    let kept = node
        .and_then(|node| node.life(copies.incarnation))
        .and_then(|node| node.kept.get(&copies.session));
    let mut slots = copies.slots.iter();
    let still = slots.find(|slot| kept.is_some_and(|kept| kept.contains(slot)));
    ensure(still.is_none(), || {
        format!(
            "{} still keeps slot {still:?}, taken for deleted",
            copies.node
        )
    })
}

fn of<'a>(ring: &'a RingState, copies: &CopySet) -> Option<&'a RetainedCopies> {
    ring.retained.iter().find(|known| {
        (&known.node, known.incarnation, known.session)
            == (&copies.node, copies.incarnation, copies.session)
    })
}

fn permitted(
    seen: &Seen<'_>,
    ring: &RingState,
    copies: &CopySet,
    evidence: &[SlotEvidence],
) -> Result<(), String> {
    let Some(known) = of(ring, copies) else {
        return Err(format!("{} keeps no such copies", copies.node));
    };
    let braked = ring.paused.is_some() || ring.held.is_some();
    ensure(!braked, || {
        "deleted while the ring is paused or held".to_owned()
    })?;
    let over_at = known.since_ms + ring.config.grace_ms;
    let is_over = known.discarded || seen.before.ring_time_ms >= over_at;
    ensure(is_over, || "deleted in its grace".to_owned())?;
    ensure(evidence.len() == copies.slots.len(), || {
        "a proof is missing".to_owned()
    })?;
    for (slot, proof) in copies.slots.iter().zip(evidence) {
        ensure(proof.slot == *slot && known.kept.contains(slot), || {
            format!("slot {slot} is not kept, or its proof is another's")
        })?;
        ensure(ring.sets(*slot).step.is_none(), || {
            format!("slot {slot} moves")
        })?;
        proven(ring, known, proof)?;
        enough(ring, *slot)?;
        for handle in ring.slots.list(*slot) {
            let holder = seen.holder(ring, *handle);
            let holds = holder.is_some_and(|node| node.live.contains_key(slot));
            ensure(holds, || {
                format!(
                    "handle {} lacks slot {slot}, and a copy may be deleted",
                    handle.0
                )
            })?;
        }
    }
    Ok(())
}

/// Checks that every replica's current incarnation gave evidence after the transition ended.
fn proven(ring: &RingState, known: &RetainedCopies, proof: &SlotEvidence) -> Result<(), String> {
    let slot = proof.slot;
    let listed: BTreeSet<&NodeId> = ring
        .slots
        .list(slot)
        .iter()
        .filter_map(|handle| ring.by_handle(*handle))
        .map(|member| &member.node_id)
        .collect();
    let spoke: BTreeSet<&NodeId> = proof.members.iter().map(|entry| &entry.node).collect();
    ensure(listed == spoke, || {
        format!("slot {slot}: {spoke:?} spoke, listed are {listed:?}")
    })?;
    for entry in &proof.members {
        let life = ring
            .members
            .get(&entry.node)
            .map(|member| member.incarnation);
        let young = entry.acked_epoch >= known.since_epoch;
        ensure(life == Some(entry.incarnation) && young, || {
            format!(
                "slot {slot}: {} spoke in another life, or before",
                entry.node
            )
        })?;
    }
    Ok(())
}

/// Checks that the slot has min(rf, nodes with weight) replicas, in as many zones as rf requires.
fn enough(ring: &RingState, slot: Slot) -> Result<(), String> {
    let candidates = ring.candidates();
    let weighty = || {
        candidates
            .iter()
            .filter(|candidate| candidate.weight.get() > 0)
    };
    let rf = usize::from(ring.config.replication.rf);
    let list = ring.slots.list(slot);
    let zones: BTreeSet<&Zone> = weighty().map(|candidate| &candidate.zone).collect();
    let members = list.iter().filter_map(|handle| ring.by_handle(*handle));
    let spread: BTreeSet<&Zone> = members.map(|member| &member.zone).collect();
    let good = list.len() >= rf.min(weighty().count()) && spread.len() >= rf.min(zones.len());
    ensure(good, || format!("slot {slot} has too few copies elsewhere"))
}

/// After a node deletes retained replicas, checks that every current replica really holds those slots.
/// Nodes that are being removed by force or rebuilt since the permit are exempt.
pub fn after_deletion(
    ring: &RingState,
    nodes: &BTreeMap<NodeId, Node>,
    deleter: &NodeId,
    deleted: &[Slot],
) -> Result<(), String> {
    for slot in deleted {
        let holds = |handle: &&annulus_ring::Handle| {
            let member = ring.by_handle(**handle);
            let node =
                member.and_then(|member| nodes.get(&member.node_id)?.life(member.incarnation));
            // A node that has not adopted the slot's empty restart yet has nothing to hold.
            let begun = ring.begun_empty.get(slot);
            let begins = |node: &Node| begun.is_some_and(|begun| node.adopted < *begun);
            node.is_some_and(|node| node.holds(*slot) || begins(node))
        };
        let is_force_removed = |handle: &&annulus_ring::Handle| {
            let member = ring.by_handle(**handle);
            let is_rebuilt = |member: &annulus_ring::Member| {
                let node = nodes.get(&member.node_id);
                let node = node.and_then(|node| node.life(member.incarnation));
                node.is_none_or(|node| node.awaits_refill(*slot))
                    && ring
                        .registered(&member.node_id)
                        .is_some_and(|registration| registration.rebuilding)
            };
            member
                .is_some_and(|member| ring.is_force_removed(&member.node_id) || is_rebuilt(member))
        };
        let list = ring.slots.list(*slot);
        let held = list.iter().filter(holds).count();
        let needed = list
            .iter()
            .filter(|handle| !is_force_removed(handle) || holds(handle))
            .count();
        ensure(held == needed && held > 0, || {
            format!("{deleter} deleted slot {slot}, and {held} of {needed} hold it")
        })?;
    }
    Ok(())
}
