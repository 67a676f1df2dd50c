//! Projects a ring's members and settings past its running and queued changes.

use std::collections::BTreeMap;

use annulus_ring::{Member, MemberState, NodeId, Step, Weight, Zone};

use crate::{
    model::{Change, ChangeId, ChangePhase, ChangeRecord, PendingSettings, RingState},
    rules::{expected::Expected, strategy},
};

/// The projected ring after the running transition completes or finishes rolling back.
#[must_use]
pub fn current(ring: &RingState) -> Expected {
    // No change of a transition that is rolling back will take effect.
    let rolling_back = ring.transition_at(Step::FlippingBack);
    let stays = |member: &&Member| match rolling_back {
        Some(back) if back.joining.contains(&member.node_id) => false,
        Some(back) if back.draining.contains(&member.node_id) => true,
        Some(_) | None => member.state != MemberState::Draining,
    };
    let mut members: BTreeMap<NodeId, (Zone, Weight)> = ring
        .members
        .values()
        .filter(stays)
        .map(|member| (member.node_id.clone(), (member.zone.clone(), member.weight)))
        .collect();
    let mut replication = ring.config.replication;
    let mut pins = &ring.pins;
    let (mut strategy, mut buckets) = (ring.config.strategy, &ring.buckets);
    if let Some(transition) = ring.transition.as_ref().filter(|_| rolling_back.is_none()) {
        for (node, weight) in &transition.weights {
            if let Some(known) = members.get_mut(node) {
                known.1 = *weight;
            }
        }
        let PendingSettings {
            zones,
            replication: to,
            pins: set,
            strategy: converted,
            buckets: renumbered,
            transitions_left: _,
        } = &transition.afterwards;
        replication = to.unwrap_or(replication);
        for (node, zone) in zones {
            if let Some(known) = members.get_mut(node) {
                known.0 = zone.clone();
            }
        }
        pins = set.as_ref().unwrap_or(pins);
        strategy = converted.unwrap_or(strategy);
        buckets = renumbered.as_ref().unwrap_or(buckets);
    }
    Expected {
        members,
        replication,
        pins: pins.clone(),
        strategy,
        buckets: buckets.clone(),
    }
}

/// The queued changes, including those that the running rollback will requeue.
pub(crate) fn queued(ring: &RingState) -> impl Iterator<Item = &ChangeRecord> {
    let rolling_back = ring.transition_at(Step::FlippingBack);
    let queued = move |(id, record): &(&ChangeId, &ChangeRecord)| match record.phase {
        ChangePhase::Queued => true,
        ChangePhase::Running(_) if record.is_chained() || record.unreadable_on.is_some() => false,
        ChangePhase::Running(_) => rolling_back.is_some_and(|back| back.withdrawn != Some(**id)),
        ChangePhase::Done | ChangePhase::Aborted | ChangePhase::Refused(_) => false,
    };
    ring.changes.iter().filter(queued).map(|(_, record)| record)
}

/// The projected ring after every accepted change has completed.
#[must_use]
pub fn after_queue(ring: &RingState) -> Expected {
    let mut expected = current(ring);
    for record in queued(ring) {
        apply(ring, &mut expected, &record.change);
    }
    expected
}

/// Applies `change` to the projected ring, without checking it.
pub(crate) fn apply(ring: &RingState, expected: &mut Expected, change: &Change) {
    match change {
        Change::Join { node, .. } => {
            if let Some(registered) = ring.registered(node) {
                expected
                    .members
                    .insert(node.clone(), (registered.zone.clone(), registered.weight));
            }
        }
        Change::Drain { node } | Change::Remove { node, .. } => {
            expected.members.remove(node);
        }
        Change::Replication { to, .. } => expected.replication = *to,
        Change::DrainZone { zone, .. } => {
            expected.members.retain(|_, member| member.0 != *zone);
        }
        Change::Zone { node, zone, .. } => {
            if let Some(known) = expected.members.get_mut(node) {
                known.0 = zone.clone();
            }
        }
        Change::Replace { node, by, .. } => {
            if let Some(registered) = ring.registered(by) {
                expected.members.remove(node);
                expected.pins.hand_on(node, by);
                expected
                    .members
                    .insert(by.clone(), (registered.zone.clone(), registered.weight));
            }
        }
        Change::Weight { node, weight } => {
            if let Some(known) = expected.members.get_mut(node) {
                known.1 = *weight;
            }
        }
        Change::Pin { node, slots, kind } => {
            expected.pins.add(node, slots, *kind);
        }
        Change::Unpin { node, slots } => {
            expected.pins.remove(node, slots.as_ref());
        }
        Change::Layout { to } => expected.strategy = *to,
    }
    strategy::renumber(ring, expected, change);
}
