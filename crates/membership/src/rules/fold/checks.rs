//! The preflight check of one change, and the warnings about a change that passes it.

use annulus_ring::{NodeId, Weight, Zone};

use super::{projection::apply, slot_held_only_by};
use crate::{
    model::{Change, LayoutFault, MAX_MEMBERS, Registered, Rejection, RingState},
    rules::{exclusive, expected::Expected, external, preflight as rules, removal, strategy},
};

/// Warnings about the consequences of a change that passed preflight on `expected`, one sentence each.
#[must_use]
pub fn price(ring: &RingState, expected: &Expected, change: &Change) -> Vec<String> {
    let rf = expected.replication.rf;
    let mut after = expected.clone();
    apply(ring, &mut after, change);
    let mut notes = Vec::new();
    let (now, then) = (expected.spread(rf), after.spread(rf));
    if let Change::Replication { to, .. } = change {
        let zones = after.zones().len();
        if zones < usize::from(to.rf) {
            notes.push(format!(
                "{zones} zone(s) for rf {}: a zone failure may lose several replicas of a slot",
                to.rf
            ));
        }
        if let Err(error) = to.check() {
            notes.push(error.to_string());
        }
    } else if then < now {
        notes.push(format!(
            "replicas will span {then} zone(s) instead of {now}"
        ));
    }
    if let Change::Zone { node, .. }
    | Change::Join {
        node, accept: true, ..
    } = change
        && after.carries_all(node, rf)
        && !expected.carries_all(node, rf)
    {
        notes.push(format!("{node} will hold a replica of every slot"));
    }
    if !after.strategy.is_slots() && matches!(change, Change::Join { .. } | Change::Layout { .. }) {
        notes.extend(strategy::too_few_slots(
            ring,
            after.strategy,
            ring.config.slot_bits,
            after.weighted(),
        ));
    }
    notes
}

/// Checks that `change` can be applied to the projected ring `expected`.
///
/// # Errors
/// The rejection for the first constraint that the change would break.
pub fn preflight(ring: &RingState, expected: &Expected, change: &Change) -> Result<(), Rejection> {
    exclusive::check_change(ring, change)?;
    external::check_change(ring, change)?;
    allowed(ring, expected, change)?;
    let mut after = expected.clone();
    apply(ring, &mut after, change);
    strategy::preflight(ring, expected, change, &after)?;
    if ring.capabilities().has_leases && change.forced_removal().is_some() {
        // Its slots are unavailable until they are reassigned, which drops its pins.
        return Ok(());
    }
    let pinned = |then: &Expected| {
        let (bits, rf) = (ring.config.slot_bits, then.replication.rf);
        then.pins.check(bits, rf, &then.members)
    };
    // If the pins are unsatisfiable even without this change, an abort has invalidated another queued
    // change. That change will be rejected later, and must not block a forced removal until then.
    pinned(&after).or_else(|rejection| match pinned(expected) {
        Ok(()) => Err(rejection),
        Err(_) => Ok(()),
    })
}

fn allowed(ring: &RingState, expected: &Expected, change: &Change) -> Result<(), Rejection> {
    let grows = matches!(change, Change::Replication { .. });
    let moves = ring.capabilities().switch_changes_owner || ring.moves_single_replicas;
    if expected.replication.rf == 1 && ring.founded && !grows && !moves {
        return Err(Rejection::SingleReplica);
    }
    match change {
        Change::Join {
            node,
            zone,
            weight,
            accept,
        } => {
            let registered = check_newcomer(ring, expected, node)?;
            if let Some(asked) = zone
                && *asked != registered.zone
            {
                return Err(Rejection::ZoneDiffers {
                    node: node.clone(),
                    registered: registered.zone.clone(),
                    asked: asked.clone(),
                });
            }
            if let Some(asked) = weight
                && *asked != registered.weight
            {
                return Err(Rejection::WeightDiffers {
                    node: node.clone(),
                    registered: registered.weight,
                    asked: *asked,
                });
            }
            if expected.members.len() >= MAX_MEMBERS {
                return Err(Rejection::TooManyMembers { limit: MAX_MEMBERS });
            }
            if *accept || !ring.founded {
                return Ok(());
            }
            rules::check_new_zone(expected, node, registered)
        }
        Change::Remove { node, removal } => match removal::leaver(ring, expected, node) {
            // The change that makes the member leave has already checked that the ring can do without it.
            Some(member) => removal::check_removal(ring, member, removal),
            None => {
                removal::check_staying_member(ring, expected, node, removal)?;
                match check_vacate(expected, node) {
                    Err(Rejection::EmptiesZone { .. }) if removal.accepts_zone_loss => Ok(()),
                    checked => checked,
                }
            }
        },
        Change::Replace {
            node, by, removal, ..
        } => {
            match removal {
                Some(removal) => removal::check_staying_member(ring, expected, node, removal)?,
                None => check_active(ring, expected, node)?,
            }
            let registered = check_newcomer(ring, expected, by)?;
            let (zone, weight) = &expected.members[node];
            if registered.zone != *zone {
                return Err(Rejection::ReplacementZone {
                    node: node.clone(),
                    zone: zone.clone(),
                    by: by.clone(),
                    other: registered.zone.clone(),
                });
            }
            if registered.weight.get() == 0 && weight.get() > 0 {
                return Err(Rejection::ReplacementWeight { by: by.clone() });
            }
            rules::check_other_holder(ring, expected, change)
        }
        Change::Drain { node } => {
            check_active(ring, expected, node)?;
            check_vacate(expected, node)
        }
        Change::Weight { node, weight } => {
            check_active(ring, expected, node)?;
            if expected.members[node].1 == *weight {
                return Err(Rejection::SameWeight {
                    node: node.clone(),
                    weight: *weight,
                });
            }
            if weight.get() == 0 {
                check_vacate(expected, node)?;
            }
            Ok(())
        }
        Change::Zone { node, zone, accept } => {
            check_active(ring, expected, node)?;
            rules::check_zone_change(expected, node, zone, *accept)
        }
        Change::Layout { to } if *to == expected.strategy => Err(Rejection::SameCoordinates),
        Change::Layout { .. } if !ring.founded => Err(LayoutFault::NotBootstrapped.into()),
        Change::Layout { .. } => Ok(()),
        Change::Replication { to, accept } => rules::replication(ring, expected, *to, *accept),
        Change::DrainZone { zone, accept } => {
            let inside: Vec<&NodeId> = expected.members_in(zone).collect();
            if inside.is_empty() {
                return Err(Rejection::UnknownZone { zone: zone.clone() });
            }
            for node in &inside {
                check_active(ring, expected, node)?;
            }
            if let Some(slot) = slot_held_only_by(ring, inside.into_iter()) {
                let zone = zone.clone();
                return Err(Rejection::ZoneHoldsAll { slot, zone });
            }
            rules::drain_zone(expected, zone, *accept)
        }
        Change::Pin { node, slots, kind } => {
            check_active(ring, expected, node)?;
            rules::pin(ring, expected, node, slots, *kind)
        }
        Change::Unpin { node, slots } => {
            if let Some(slots) = slots {
                rules::check_slots(ring, slots)?;
            }
            let mut left = expected.pins.clone();
            if !left.remove(node, slots.as_ref()) {
                return Err(Rejection::NotPinned { node: node.clone() });
            }
            Ok(())
        }
    }
}

/// Checks that the node is registered, has an unused address, and is neither a current nor a pending
/// member.
fn check_newcomer<'a>(
    ring: &'a RingState,
    expected: &Expected,
    node: &NodeId,
) -> Result<&'a Registered, Rejection> {
    if expected.members.contains_key(node) || ring.members.contains_key(node) {
        return Err(Rejection::AlreadyMember { node: node.clone() });
    }
    let registered = ring
        .registered(node)
        .ok_or_else(|| Rejection::NotRegistered { node: node.clone() })?;
    // Look for a current or pending member with the same address. Compare addresses first, because that
    // is cheaper than a membership lookup for each of 10,000 nodes.
    let taken = ring.roster.iter().find(|(other, entry)| {
        let known = entry.registered.as_ref();
        known.is_some_and(|known| known.endpoint == registered.endpoint)
            && (expected.members.contains_key(*other) || ring.members.contains_key(*other))
    });
    match taken {
        None => Ok(registered),
        Some((by, _)) => Err(Rejection::EndpointTaken {
            node: node.clone(),
            endpoint: registered.endpoint.clone(),
            by: by.clone(),
        }),
    }
}

/// Checks that the node is a current or pending member that is neither leaving nor down.
pub(crate) fn check_active(
    ring: &RingState,
    expected: &Expected,
    node: &NodeId,
) -> Result<(), Rejection> {
    if !expected.members.contains_key(node) {
        let known = ring.members.contains_key(node);
        return Err(if known {
            Rejection::AlreadyDraining { node: node.clone() }
        } else {
            Rejection::NotMember { node: node.clone() }
        });
    }
    if ring.is_down(node) {
        return Err(Rejection::NodeDown { node: node.clone() });
    }
    Ok(())
}

/// Checks that moving all slots off `node` neither shrinks replica sets nor reduces their zone spread.
pub(crate) fn check_vacate(expected: &Expected, node: &NodeId) -> Result<(), Rejection> {
    let members = &expected.members;
    let (zone, weight) = &members[node];
    if weight.get() == 0 {
        return Ok(());
    }
    let rf = expected.replication.rf;
    let weighted = |other: &&(Zone, Weight)| other.1.get() > 0;
    let now = members.values().filter(weighted).count();
    // A replica set has min(rf, eligible nodes) members, so it shrinks only if fewer than rf nodes
    // remain.
    if now - 1 < usize::from(rf) {
        return Err(Rejection::ShortensLists {
            node: node.clone(),
            left: now - 1,
            rf,
        });
    }
    let zones = expected.zones();
    let alone = !members
        .iter()
        .any(|(id, other)| id != node && other.0 == *zone && other.1.get() > 0);
    if alone && zones.len() <= usize::from(rf) {
        return Err(Rejection::EmptiesZone {
            node: node.clone(),
            zone: zone.clone(),
            left: zones.len() - 1,
            now: zones.len(),
        });
    }
    Ok(())
}
