//! What operators declare about the members of an external ring.

use annulus_ring::{Availability, Endpoint, Incarnation, NodeId, Weight, Zone};

use super::{outdate, transition};
use crate::{
    model::{Birth, Event, MAX_MEMBERS, Registered, Registration, Rejection, RingState},
    rules::{preflight::checked_reason, removal::drained},
};

pub(super) fn declare(
    ring: &RingState,
    node: &NodeId,
    address: &Endpoint,
    zone: &Zone,
    weight: Weight,
) -> Result<Vec<Event>, Rejection> {
    let node = node.clone();
    let is_fixed = ring.members.contains_key(&node) || ring.joins(&node);
    match ring.registered(&node) {
        Some(known) if known.endpoint != *address => return Err(differs(&node, known, address)),
        Some(known) if known.zone == *zone && known.weight == weight => return Ok(Vec::new()),
        Some(_) if is_fixed => return Err(Rejection::AlreadyDeclared { node }),
        Some(_) => {}
        None if ring.roster.len() >= 2 * MAX_MEMBERS => {
            return Err(Rejection::TooManyMembers { limit: MAX_MEMBERS });
        }
        None => check_unused(ring, &node, address)?,
    }
    let last = ring
        .roster
        .get(&node)
        .map_or(Incarnation(0), |entry| entry.incarnation);
    let incarnation = last.max(ring.incarnation_floor).next();
    let registration = Registration {
        node: node.clone(),
        birth: Birth(incarnation.0.into()),
        endpoint: address.clone(),
        zone: zone.clone(),
        weight,
    };
    let registered = Registered::new(&registration, incarnation);
    Ok(vec![Event::Registered { node, registered }])
}

pub(super) fn set_address(
    ring: &RingState,
    node: &NodeId,
    old: &Endpoint,
    new: &Endpoint,
    stopped: &str,
) -> Result<Vec<Event>, Rejection> {
    let known = ring
        .registered(node)
        .ok_or_else(|| Rejection::UnknownNode { node: node.clone() })?;
    if known.endpoint == *new {
        return Ok(Vec::new());
    }
    if known.endpoint != *old {
        return Err(differs(node, known, old));
    }
    if stopped.is_empty() {
        return Err(Rejection::StopUnconfirmed { node: node.clone() });
    }
    checked_reason(stopped)?;
    check_unused(ring, node, new)?;
    let mut events = outdate(ring, |slot_move| ring.involves(slot_move, node));
    events.push(Event::EndpointChanged {
        node: node.clone(),
        endpoint: new.clone(),
    });
    Ok(events)
}

fn differs(node: &NodeId, known: &Registered, asked: &Endpoint) -> Rejection {
    Rejection::AddressDiffers {
        node: node.clone(),
        declared: known.endpoint.clone(),
        asked: asked.clone(),
    }
}

/// Two names for one store would let a move delete the rows that it has just copied.
fn check_unused(ring: &RingState, node: &NodeId, address: &Endpoint) -> Result<(), Rejection> {
    let user = ring.roster.iter().find(|(_, entry)| {
        let registered = entry.registered.as_ref();
        registered.is_some_and(|registered| registered.endpoint == *address)
    });
    match user {
        None => Ok(()),
        Some((by, _)) => Err(Rejection::EndpointTaken {
            node: node.clone(),
            endpoint: address.clone(),
            by: by.clone(),
        }),
    }
}

/// What follows from a forced removal at once, so that no later switch gives the member a slot.
pub(super) fn declare_dead(ring: &RingState, node: &NodeId) -> Vec<Event> {
    if drained(ring, node).is_some() {
        return Vec::new();
    }
    let mut events = outdate(ring, |slot_move| ring.involves(slot_move, node));
    events.extend(transition::stop(ring, None));
    events.push(Event::AvailabilityChanged {
        node: node.clone(),
        availability: Availability::Down,
    });
    events
}
