//! What the leader remembers of refills, so that each planned change of owner waits for at most one.

use std::collections::BTreeSet;

use annulus_ring::{Handle, Slot, Step, TransitionId};

use crate::model::RingState;

/// How long after its refill a replica counts as complete whatever it reports, in ms. A Redis agent lets gateways
/// drop a large key again only after a longer time.
const FRESH_MS: u64 = 10_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct Repairs {
    /// The running or last refill, and the replicas that it copies to.
    refill: TransitionId,
    refilled: BTreeSet<(Handle, Slot)>,
    fresh_until_ms: u64,
    /// Whether a transition was last seen in its first step, and how many refills in a row have interrupted one there.
    is_prepared: bool,
    delays: u8,
    /// When the running transition first kept a leaving owner from its refill.
    blocked_since_ms: Option<u64>,
}

impl Repairs {
    pub(crate) fn see(&mut self, ring: &RingState, now_ms: u64) {
        self.blocked_since_ms.take_if(|_| ring.transition.is_none());
        let step = ring.transition.as_ref().map(|transition| transition.step);
        let was_prepared = std::mem::replace(&mut self.is_prepared, step == Some(Step::Prepared));
        let Some(refill) = ring.running_refill() else {
            if now_ms >= self.fresh_until_ms {
                self.refilled.clear();
            }
            let is_idle = ring.open_changes().next().is_none() && !self.is_recent();
            if step.map_or(is_idle, |step| step > Step::Prepared) {
                self.delays = 0;
            }
            return;
        };
        if std::mem::replace(&mut self.refill, refill.id) != refill.id {
            self.delays = self.delays.saturating_add(was_prepared.into());
            self.refilled.clear();
            for slot in refill.target.keys() {
                self.refilled
                    .extend(ring.sets(*slot).gainers().map(|handle| (handle, *slot)));
            }
        }
        self.fresh_until_ms = now_ms + FRESH_MS;
    }

    /// How many refills have kept the next transition from leaving its first step.
    pub(crate) fn delays(&self) -> u8 {
        self.delays
    }

    /// Whether a refill is running, or has just ended.
    pub(crate) fn is_recent(&self) -> bool {
        !self.refilled.is_empty()
    }

    pub(crate) fn is_fresh(&self, member: Handle, slot: Slot) -> bool {
        self.refilled.contains(&(member, slot))
    }

    /// The time since the first call during the running transition.
    pub(crate) fn blocked_ms(&mut self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(*self.blocked_since_ms.get_or_insert(now_ms))
    }
}
