//! Rebuilding a member that lost its directory. An operator declares the loss, and the next empty directory
//! to register under the member's name takes its place with a new incarnation. No replica set changes.

use annulus_ring::{Incarnation, NodeId};

use super::Decision;
use crate::{
    model::{Event, Registered, Registration, Rejection, RingState},
    rules::{preflight::checked_reason, removal::check_rebuild},
};

pub(super) fn allow(
    ring: &RingState,
    node: &NodeId,
    stopped: Option<&str>,
) -> Result<Decision, Rejection> {
    let member = ring.member(node)?;
    if !ring.is_down(node) && !ring.maintenance.contains_key(node) {
        return Err(Rejection::NodeUp { node: node.clone() });
    }
    stopped.map_or(Ok(()), checked_reason)?;
    check_rebuild(ring, member, stopped.is_some())?;
    let result = match ring.config.replication.rf {
        1 => "starts again without its entries",
        _ => "is rebuilt from the other replicas",
    };
    let note = format!(
        "{node} {result} when it connects with an empty directory; if its old directory connects \
         first, nothing changes"
    );
    Ok(Decision {
        events: set_lost(node, true),
        notes: vec![note],
    })
}

pub(super) fn cancel(ring: &RingState, node: &NodeId) -> Result<Decision, Rejection> {
    ring.member(node)?;
    Ok(set_lost(node, false).into())
}

pub(super) fn finish(
    ring: &RingState,
    node: &NodeId,
    incarnation: Incarnation,
) -> Result<Decision, Rejection> {
    let node = node.clone();
    if !ring.has_incarnation(&node, incarnation) {
        return Err(Rejection::NotMember { node });
    }
    Ok(vec![Event::RebuildFinished { node }].into())
}

/// Registers an empty directory in place of the `lost` one.
pub(super) fn replace(
    ring: &RingState,
    lost: &Registered,
    registration: &Registration,
    incarnation: Incarnation,
) -> Result<Decision, Rejection> {
    let node = registration.node.clone();
    if ring.conversion.is_some() {
        return Err(Rejection::Converting);
    }
    // Other replicas may have failed since the operator's command, which settled the fencing.
    check_rebuild(ring, ring.member(&node)?, true)?;
    let registered = Registered {
        birth: registration.birth,
        incarnation,
        endpoint: registration.endpoint.clone(),
        lost: false,
        rebuilding: true,
        ..lost.clone()
    };
    let rebuilt = Event::MemberRebuilt { node: node.clone() };
    Ok(vec![Event::Registered { node, registered }, rebuilt].into())
}

fn set_lost(node: &NodeId, lost: bool) -> Vec<Event> {
    let node = node.clone();
    vec![Event::DirectoryLost { node, lost }]
}
