//! Deleting a ring, forgetting a node, and changing soak, grace and warm-up.

use annulus_ring::{NodeId, RingName};

use super::Decision;
use crate::{
    model::{Event, Rejection, RingConfig, RingState, WarmUp},
    rules::{cache, exclusive},
};

/// The longest soak, grace or warm-up: 100 years, which keeps deadlines far from overflow.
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
    check_time("soak", soak_ms.unwrap_or(0))?;
    check_time("grace", grace_ms.unwrap_or(0))?;
    Ok(vec![Event::TimesSet {
        soak_ms: soak_ms.unwrap_or(ring.config.soak_ms),
        grace_ms: grace_ms.unwrap_or(ring.config.grace_ms),
    }]
    .into())
}

pub(super) fn set_warm_up(ring: &RingState, warm_up: WarmUp) -> Result<Decision, Rejection> {
    if !ring.capabilities().warms_up {
        let setting = "a warm-up".to_owned();
        return Err(Rejection::NotACache { setting });
    }
    if !ring.capabilities().may_drop_entries && warm_up.is_none() {
        let what = "moves without a warm-up".to_owned();
        return Err(Rejection::NotForExclusive { what });
    }
    let config = RingConfig {
        warm_up,
        ..ring.config.clone()
    };
    exclusive::check(&config)?;
    cache::check(&config)?;
    check_time("warm-up", warm_up.limit_ms())?;
    let toggles = warm_up.is_none() != ring.config.warm_up.is_none();
    // The leader counts missing copies only on a ring with a warm-up, so the transition's result would be wrong.
    if let Some(running) = ring.transition.as_ref().filter(|_| toggles) {
        let transition = running.id;
        return Err(Rejection::TransitionRuns { transition });
    }
    let affects_members = toggles && ring.founded;
    Ok(vec![Event::WarmUpSet {
        warm_up,
        affects_members,
    }]
    .into())
}

fn check_time(setting: &str, found_ms: u64) -> Result<(), Rejection> {
    if found_ms > MAX_TIME_MS {
        return Err(Rejection::TimeTooLong {
            setting: setting.to_owned(),
            found_ms,
            limit_ms: MAX_TIME_MS,
        });
    }
    Ok(())
}
