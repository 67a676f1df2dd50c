//! What the leader remembers of refills, so that a planned change of owner waits for only a few.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Handle, Slot, Step, TransitionId};

use super::gaps::RingGaps;
use crate::model::{ChangeId, RingState};

/// How long a refill counts as recent, in ms. A Redis agent lets gateways drop a large key again only after a longer
/// time.
const FRESH_MS: u64 = 10_000;
/// How many refills a change of owner waits for. A replica that is out of memory drops keys again after each.
const MAX_REFILLS: u8 = 3;
/// How long the ring must go without a refill before the leader retries those that it gave up, in ms.
const RETRY_MS: u64 = 600_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct Repairs {
    /// The running or last refill, when it last ran, and the replicas that it copies to while it is recent.
    refill: TransitionId,
    ran_at_ms: u64,
    refilled: BTreeSet<(Handle, Slot)>,
    /// The replicas that dropped a write again while their refill was recent: how often in a row, and after which
    /// refill last.
    relapses: BTreeMap<(Handle, Slot), (u8, TransitionId)>,
    /// Whether the last pass saw dropped writes during a transition that had not switched.
    may_delay: bool,
    /// The first change of the last transition, and how many refills have interrupted it for dropped writes.
    delayed: Option<ChangeId>,
    delays: u8,
    /// When the running transition first kept a leaving owner from its refill.
    blocked_since_ms: Option<u64>,
}

impl Repairs {
    pub(crate) fn see(&mut self, ring: &RingState, gaps: &RingGaps<'_>, now_ms: u64) {
        self.blocked_since_ms.take_if(|_| ring.transition.is_none());
        let may_delay = std::mem::take(&mut self.may_delay);
        let Some(refill) = ring.running_refill() else {
            self.count_relapses(ring, gaps, now_ms);
            return self.see_transition(ring, gaps);
        };
        if std::mem::replace(&mut self.refill, refill.id) != refill.id {
            self.delays = self.delays.saturating_add(may_delay.into());
            self.refilled.clear();
            for slot in refill.target.keys() {
                self.refilled
                    .extend(ring.sets(*slot).gainers().map(|handle| (handle, *slot)));
            }
        }
        self.ran_at_ms = now_ms;
    }

    /// A replica clears its reports when its refill begins, and the refill ends only after a later report.
    fn count_relapses(&mut self, ring: &RingState, gaps: &RingGaps<'_>, now_ms: u64) {
        if now_ms >= self.ran_at_ms + FRESH_MS {
            self.refilled.clear();
        }
        self.relapses.retain(|replica, _| {
            now_ms < self.ran_at_ms + RETRY_MS
                && (self.refilled.contains(replica) || gaps.has_dropped(replica.0, replica.1))
        });
        if !self.is_recent() {
            return;
        }
        for replica @ (member, slot) in gaps.dropped() {
            if self.refilled.contains(&replica) && !ring.awaits_refill(member, slot) {
                let (count, last) = self.relapses.entry(replica).or_default();
                if std::mem::replace(last, self.refill) != self.refill {
                    *count = count.saturating_add(1);
                }
            }
        }
    }

    fn see_transition(&mut self, ring: &RingState, gaps: &RingGaps<'_>) {
        let is_over = match &ring.transition {
            Some(transition) => {
                let first = transition.changes.first().copied();
                let has_switched = transition.step >= Step::Switched;
                self.may_delay = !has_switched && gaps.dropped().next().is_some();
                std::mem::replace(&mut self.delayed, first) != first || has_switched
            }
            None => ring.open_changes().next().is_none() && !self.is_recent(),
        };
        if is_over {
            self.delays = 0;
        }
    }

    /// Whether the running transition may wait for another refill.
    pub(crate) fn may_delay_transition(&self) -> bool {
        self.delays < MAX_REFILLS
    }

    /// Whether a refill is running, or has just ended.
    pub(crate) fn is_recent(&self) -> bool {
        !self.refilled.is_empty()
    }

    pub(crate) fn is_fresh(&self, member: Handle, slot: Slot) -> bool {
        self.refilled.contains(&(member, slot))
    }

    /// Whether the replica has dropped writes again after so many refills that another would not help.
    pub(crate) fn has_given_up(&self, member: Handle, slot: Slot) -> bool {
        let relapses = self.relapses.get(&(member, slot));
        relapses.is_some_and(|(count, _)| *count >= MAX_REFILLS)
    }

    /// The time since the first call during the running transition.
    pub(crate) fn blocked_ms(&mut self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(*self.blocked_since_ms.get_or_insert(now_ms))
    }
}
