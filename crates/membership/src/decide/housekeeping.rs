//! Deleting a ring, forgetting a node, and changing soak and grace.

use annulus_ring::{NodeId, RingName};

use super::Decision;
use crate::model::{Event, Rejection, RingState};

/// The longest soak or grace: 100 years, which keeps deadlines far from overflow.
const MAX_TIME_MS: u64 = 100 * 365 * 24 * 60 * 60 * 1000;

pub(super) fn delete(
    name: &RingName,
    ring: &RingState,
    force: bool,
) -> Result<Decision, Rejection> {
    if !force && !ring.members.is_empty() {
        return Err(Rejection::RingHasMembers {
            ring: name.clone(),
            members: ring.members.len(),
        });
    }
    let generation = match &ring.recovery {
        None => ring.generation,
        Some(recovery) if force => recovery.generation.max(ring.generation),
        // A ring in recovery may have members that the servers do not know.
        Some(_) => return Err(Rejection::Recovering { ring: name.clone() }),
    };
    Ok(vec![Event::RingDeleted { generation }].into())
}

pub(super) fn forget(ring: &RingState, node: &NodeId) -> Result<Decision, Rejection> {
    let node = node.clone();
    if ring.members.contains_key(&node) || ring.joins(&node) {
        return Err(Rejection::StillMember { node });
    }
    if !ring.roster.contains_key(&node) {
        return Err(Rejection::UnknownNode { node });
    }
    Ok(vec![Event::NodeForgotten { node }].into())
}

pub(super) fn set_times(
    ring: &RingState,
    soak_ms: Option<u64>,
    grace_ms: Option<u64>,
) -> Result<Decision, Rejection> {
    for (setting, time) in [("soak", soak_ms), ("grace", grace_ms)] {
        if let Some(found_ms) = time.filter(|ms| *ms > MAX_TIME_MS) {
            return Err(Rejection::TimeTooLong {
                setting: setting.to_owned(),
                found_ms,
                limit_ms: MAX_TIME_MS,
            });
        }
    }
    Ok(vec![Event::TimesSet {
        soak_ms: soak_ms.unwrap_or(ring.config.soak_ms),
        grace_ms: grace_ms.unwrap_or(ring.config.grace_ms),
    }]
    .into())
}
