//! What a cache's transition has copied. Its steps advance without the copies, so the step proves nothing.

use annulus_ring::Step;

use super::{Condition, Detail, Observed};
use crate::{
    model::{ChangePhase, ColdMove, Requester, RingState, TransitionState},
    reports::{Reports, current},
};

/// The incoming replicas of a cache's transition that have a live source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheCopies {
    /// Those that are completely copied.
    pub copied: u32,
    /// Those that switched without their planned copy, or wait for it on a node that reports a problem.
    pub missing: u32,
}

/// Counts the copies of a cache's transition. O(moving slots x rf).
#[must_use]
pub fn cache_copies(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
) -> CacheCopies {
    let (session, dead) = (transition.session(), ring.dead_handles());
    let is_overdue =
        transition.step >= Step::Switched && ring.config.warm_up.hit_ratio_permille().is_none();
    let (mut copies, mut total) = (CacheCopies::default(), 0_u32);
    for slot in transition.target.keys() {
        let sets = ring.sets(*slot);
        if sets.old.first().is_none_or(|source| dead.contains(source)) {
            continue;
        }
        for member in sets.gainers().filter_map(|handle| ring.by_handle(handle)) {
            total += 1;
            let report = current(ring, reports, &member.node_id);
            let Some(replica) = report.and_then(|report| report.slots.get(&(session, *slot)))
            else {
                continue;
            };
            let loss = report.and_then(|report| report.warm_up_loss);
            let is_purged = loss.is_some_and(|loss| loss.session == session && loss.purged);
            if replica.copied.is_some() && !is_purged {
                copies.copied += 1;
            } else if is_overdue || reports.problem(&member.node_id).is_some() {
                copies.missing += 1;
            }
        }
    }
    if let Some(cold) = recorded(ring, transition, reports) {
        copies.missing = cold.unfinished + cold.purged;
        copies.copied = total.saturating_sub(copies.missing + cold.cut_short);
    }
    copies
}

/// What the leader found missing at the switch, if it counted. Unlike reports, that survives a node's restart.
fn recorded(ring: &RingState, transition: &TransitionState, reports: &Reports) -> Option<ColdMove> {
    let record = ring.changes.get(transition.changes.first()?)?;
    let is_counted = transition.step >= Step::Switched
        && reports.recovers_cache
        && !ring.config.warm_up.is_none()
        && !record.is_chained();
    is_counted.then(|| record.cold.unwrap_or_default())
}

impl Observed<'_> {
    /// The copies that a plain cache lacks, while an abort can still keep their sources.
    pub(super) fn missing_copies(self, transition: &TransitionState) -> Option<Condition> {
        let (ring, step) = (self.ring, transition.step);
        let is_warmed = ring.capabilities().may_drop_entries && !ring.config.warm_up.is_none();
        if !is_warmed || !(Step::Copying..=Step::Switched).contains(&step) {
            return None;
        }
        let running = || {
            ring.open_changes()
                .filter(|(_, record)| matches!(record.phase, ChangePhase::Running(_)))
        };
        // A member that is dead or stopping cannot keep its slots.
        if running()
            .any(|(_, record)| record.by != Requester::Operator || record.removal().is_some())
        {
            return None;
        }
        let detail = Detail::CopiesMissing {
            change: *running().next()?.0,
            has_switched: step == Step::Switched,
        };
        let missing = cache_copies(ring, transition, self.reports).missing;
        (missing > 0).then(|| Condition::new(detail).with_count(missing as usize))
    }
}
