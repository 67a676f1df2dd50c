//! Which follower takes a slot from an owner in maintenance. That follower is the slot's *heir*.

use annulus_ring::{Handle, List, Slot};

use crate::{
    model::{
        Maintenance, RingState,
        external::{Move, Task},
    },
    rules::chain::without,
};

/// The followers that may take `slot`. Empty unless its owner is running and in maintenance.
///
/// A follower whose handovers have failed may be unable to serve. If the slot needs it for a quorum, it remains the
/// heir, so that the owner cannot be stopped before it has recovered.
pub(crate) fn heirs(ring: &RingState, slot: Slot) -> List {
    let Some((maintenance, present)) = present_followers(ring, slot) else {
        return List::new();
    };
    let healthy = without_failed(ring, maintenance, &present);
    if healthy.len() == present.len() || is_quorum(ring, &healthy) {
        healthy
    } else {
        without(&present, &healthy)
    }
}

/// The new owner of a handover that keeps failing, while its slots serve.
pub(crate) fn failed_heir(running: &Move) -> Option<Handle> {
    let has_failed =
        running.is_handover && running.task == Task::CatchUp && running.keeps_failing();
    running.heir().filter(|_| has_failed)
}

/// Whether a move keeps slots on an owner in maintenance that a new handover could take.
pub(crate) fn blocks_maintenance(ring: &RingState, running: &Move) -> bool {
    if ring.maintenance.is_empty() || !running.task.precedes_switch() || running.is_fencing() {
        return false;
    }
    let mut slots = running.slots.iter().copied();
    if let Some(heir) = failed_heir(running) {
        return slots.any(|slot| has_quorum_without(ring, slot, heir));
    }
    // These were fencing when the maintenance began, and the fence has failed since.
    match running.is_handover {
        true => running
            .other_sets
            .iter()
            .any(|new| ring.is_maintained(new[0])),
        false => slots.any(|slot| ring.is_maintained(ring.slots.list(slot)[0])),
    }
}

fn has_quorum_without(ring: &RingState, slot: Slot, heir: Handle) -> bool {
    present_followers(ring, slot).is_some_and(|(maintenance, present)| {
        let healthy = without_failed(ring, maintenance, &present);
        is_quorum(ring, &without(&healthy, &[heir]))
    })
}

/// The maintenance of a slot's running owner, and the followers that are not away.
fn present_followers(ring: &RingState, slot: Slot) -> Option<(&Maintenance, List)> {
    let (&owner, followers) = ring.slots.list(slot).split_first()?;
    let maintenance = ring.maintenance.get(&ring.by_handle(owner)?.node_id)?;
    let present = followers
        .iter()
        .copied()
        .filter(|follower| !ring.is_away(*follower));
    ring.is_up(owner).then(|| (maintenance, present.collect()))
}

fn without_failed(ring: &RingState, maintenance: &Maintenance, followers: &[Handle]) -> List {
    let has_failed = |follower: Handle| {
        ring.by_handle(follower)
            .is_some_and(|member| maintenance.failed_heirs.contains(&member.node_id))
    };
    let followers = followers.iter().copied();
    followers
        .filter(|follower| !has_failed(*follower))
        .collect()
}

pub(super) fn is_quorum(ring: &RingState, replicas: &[Handle]) -> bool {
    let replication = ring.config.replication;
    replicas.len() >= usize::from(replication.w.max(replication.r))
}
