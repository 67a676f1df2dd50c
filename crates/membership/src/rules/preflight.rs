//! Preflight checks for zones, quorums, pins and replacements.

use annulus_ring::{NodeId, Replication, Slot, Zone};

use crate::{
    model::{
        Change, MAX_PINS, MAX_REASON, PinKind, Registered, Rejection, RingState, Spans,
        spans::MAX_SPANS,
    },
    rules::{expected::Expected, window},
};

/// Checks that a zone change keeps the zone spread and, unless accepted, does not put every slot on one
/// node.
pub(crate) fn check_zone_change(
    expected: &Expected,
    node: &NodeId,
    zone: &Zone,
    accept: bool,
) -> Result<(), Rejection> {
    let (old, _) = &expected.members[node];
    if old == zone {
        return Err(Rejection::SameZone {
            node: node.clone(),
            zone: zone.clone(),
        });
    }
    let rf = expected.replication.rf;
    let mut after = expected.clone();
    if let Some(known) = after.members.get_mut(node) {
        known.0 = zone.clone();
    }
    if after.spread(rf) < expected.spread(rf) {
        return Err(Rejection::EmptiesZone {
            node: node.clone(),
            zone: old.clone(),
            left: after.zones().len(),
            now: expected.zones().len(),
        });
    }
    if !accept && after.carries_all(node, rf) && !expected.carries_all(node, rf) {
        return Err(Rejection::CarriesAll {
            node: node.clone(),
            zone: zone.clone(),
        });
    }
    Ok(())
}

/// Rejects a joining node that would hold every slot as the first node of a new zone. With at most rf
/// nodes, every node holds every slot anyway, so the join is allowed.
pub(crate) fn check_new_zone(
    expected: &Expected,
    node: &NodeId,
    registered: &Registered,
) -> Result<(), Rejection> {
    let rf = expected.replication.rf;
    let zone = &registered.zone;
    let mut after = expected.clone();
    let joined = (zone.clone(), registered.weight);
    after.members.insert(node.clone(), joined);
    let is_new = !expected.zones().contains(zone);
    if is_new && after.weighted() > usize::from(rf) && after.carries_all(node, rf) {
        return Err(Rejection::CarriesAll {
            node: node.clone(),
            zone: zone.clone(),
        });
    }
    Ok(())
}

/// Checks that another node will hold a replaced member's slots once all earlier changes are done. A
/// replica set has min(rf, eligible nodes) members, so this fails only if no other node has a nonzero
/// weight. A ring with rf 1 needs no other replica.
pub(crate) fn check_other_holder(
    ring: &RingState,
    expected: &Expected,
    change: &Change,
) -> Result<(), Rejection> {
    let Change::Replace { node, by, .. } = change else {
        return Ok(());
    };
    let known = expected.members.get(node);
    let alone = known.is_some_and(|member| member.1.get() > 0) && expected.weighted() == 1;
    let single = ring.moves_single_replicas && expected.replication.rf == 1;
    if alone && ring.founded && ring.capabilities().protects_writes && !single {
        return Err(Rejection::ReplacesOnlyHolder {
            node: node.clone(),
            by: by.clone(),
        });
    }
    Ok(())
}

/// Checks that draining a zone keeps the size of replica sets and, unless accepted, their zone spread.
pub(crate) fn drain_zone(expected: &Expected, zone: &Zone, accept: bool) -> Result<(), Rejection> {
    let rf = expected.replication.rf;
    let mut after = expected.clone();
    after.members.retain(|_, member| member.0 != *zone);
    let left = after.weighted();
    if left < usize::from(rf) {
        let zone = zone.clone();
        return Err(Rejection::ZoneShortens { zone, left, rf });
    }
    if !accept && after.spread(rf) < expected.spread(rf) {
        return Err(Rejection::ZoneLost {
            zone: zone.clone(),
            left: after.zones().len(),
            now: expected.zones().len(),
        });
    }
    Ok(())
}

/// Checks that the new quorums are valid, and that there are enough nodes for a higher rf.
pub(crate) fn replication(
    ring: &RingState,
    expected: &Expected,
    to: Replication,
    accept: bool,
) -> Result<(), Rejection> {
    window::quorums(ring.config.safety_window_ms, to, accept)?;
    if to == expected.replication {
        return Err(Rejection::SameReplication { to });
    }
    let found = expected.weighted();
    if to.rf > expected.replication.rf && found < usize::from(to.rf) {
        return Err(Rejection::RfNeedsNodes { rf: to.rf, found });
    }
    Ok(())
}

/// Checks that the slot set is well formed and within the ring.
pub(crate) fn check_slots(ring: &RingState, slots: &Spans) -> Result<(), Rejection> {
    let count = ring.slots.slot_count();
    if slots.check(count) {
        return Ok(());
    }
    Err(Rejection::BadSlots {
        slots: slots.clone(),
        limit: MAX_SPANS,
        last: Slot((count - 1) as u32),
    })
}

/// Checks that the node can hold slots, and that the new pins neither conflict nor exceed the limit.
pub(crate) fn pin(
    ring: &RingState,
    expected: &Expected,
    node: &NodeId,
    slots: &Spans,
    kind: PinKind,
) -> Result<(), Rejection> {
    check_slots(ring, slots)?;
    if expected.members[node].1.get() == 0 {
        return Err(Rejection::PinWeight { node: node.clone() });
    }
    let other = |slot: Slot| {
        let by = expected.pins.owner(slot).filter(|by| *by != node)?;
        Some((slot, by.clone()))
    };
    if kind == PinKind::Owner
        && let Some((slot, by)) = slots.slots().find_map(other)
    {
        return Err(Rejection::OwnerPinned { slot, by });
    }
    let mut pins = expected.pins.clone();
    if !pins.add(node, slots, kind) {
        return Err(Rejection::SamePins {
            node: node.clone(),
            slots: slots.clone(),
        });
    }
    if pins.len() > MAX_PINS {
        return Err(Rejection::TooManyPins {
            found: pins.len(),
            limit: MAX_PINS,
        });
    }
    Ok(())
}

/// Rejects a reason that is blank, too long or not printable.
pub(crate) fn checked_reason(text: &str) -> Result<(), Rejection> {
    let garbled = text.chars().any(char::is_control);
    if text.trim().is_empty() || text.len() > MAX_REASON || garbled {
        return Err(Rejection::BadReason { limit: MAX_REASON });
    }
    Ok(())
}
