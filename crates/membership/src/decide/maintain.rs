//! Starting and ending maintenance, a period in which a member is expected to be stopped.

use annulus_ring::NodeId;

use super::Decision;
use crate::{
    model::{Event, MAX_MAINTENANCE_MS, MAX_RESTART_MS, Rejection, RingState, State},
    rules::restart,
};

pub(super) fn decide(
    state: &State,
    ring: &RingState,
    now_ms: u64,
    node: &NodeId,
    for_ms: Option<u64>,
    accept: bool,
) -> Result<Decision, Rejection> {
    ring.member(node)?;
    let Some(for_ms) = for_ms else {
        if !ring.maintenance.contains_key(node) {
            return Err(Rejection::NotMaintained { node: node.clone() });
        }
        return Ok(set(node, None, false, false).into());
    };
    if for_ms == 0 || for_ms > MAX_MAINTENANCE_MS {
        return Err(Rejection::MaintenanceTime {
            found: for_ms,
            limit: MAX_MAINTENANCE_MS,
        });
    }
    // Use only committed availability. The leader alone knows which members are unresponsive right now.
    let up = |other: &NodeId| !ring.is_down(other) && !ring.maintenance.contains_key(other);
    let blocked = restart::without(ring, up, node);
    let mut notes = Vec::new();
    if let Some(blocked) = blocked {
        let refused = Rejection::TooManyAway {
            node: blocked.node,
            slot: blocked.slot,
            up: blocked.up,
            need: blocked.need,
        };
        if !accept {
            return Err(refused);
        }
        notes.push(refused.to_string());
    }
    let note = match ring.replication().rf {
        1 => "the node keeps its slots, because they have no other replica",
        _ => {
            "the node hands over its slots first; `annulus status RING` shows when it can be stopped"
        }
    };
    notes.push(note.to_owned());
    let keeps_keys = !accept && state.rules().aborts_for_drops && ring.refills_replicas();
    let events = set(node, Some(now_ms + for_ms), false, keeps_keys);
    Ok(Decision { events, notes })
}

/// The member stops whatever the quorums, so nothing is rejected for their sake.
pub(super) fn restart(
    ring: &RingState,
    now_ms: u64,
    node: &NodeId,
    for_ms: Option<u64>,
) -> Result<Decision, Rejection> {
    ring.member(node)?;
    if ring
        .maintenance
        .get(node)
        .is_some_and(|maintenance| !maintenance.by_node)
    {
        return Ok(Decision::default());
    }
    let until_ms = for_ms.map(|for_ms| now_ms + for_ms.clamp(1, MAX_RESTART_MS));
    Ok(set(node, until_ms, true, false).into())
}

fn set(node: &NodeId, until_ms: Option<u64>, by_node: bool, keeps_keys: bool) -> Vec<Event> {
    vec![Event::MaintenanceSet {
        node: node.clone(),
        until_ms,
        by_node,
        keeps_keys,
    }]
}
