//! Which stores of an external ring its movers can connect to.

use std::{collections::BTreeMap, sync::Arc};

use annulus_ring::{Endpoint, Member, NodeId};

use crate::{
    model::RingState,
    rules::totals::{OwnedSlots, SlotTotals},
};

/// A mover's results count for this long, in ms. It renews them every 15 s.
pub const STORE_PROBE_TTL_MS: u64 = 60_000;
/// The most movers whose results are kept.
const MAX_MOVERS: usize = 64;

/// One attempt to connect to a store.
#[derive(Clone, Debug)]
pub struct StoreProbe {
    /// The address that the mover tried.
    pub address: Endpoint,
    /// Why the connection failed, if it did.
    pub error: Option<String>,
}

/// A member that owns slots and is not marked down, but that no probing mover reaches.
#[derive(Clone, Debug)]
pub struct UnreachableOwner<'a> {
    /// The owner.
    pub member: &'a Member,
    /// Its slots.
    pub slots: Arc<OwnedSlots>,
    /// The error of one of the movers.
    pub error: &'a str,
}

#[derive(Clone, Debug)]
struct Round {
    at_ms: u64,
    results: BTreeMap<NodeId, StoreProbe>,
}

/// Each mover's latest round of probes, by the mover's random ID.
#[derive(Clone, Debug, Default)]
pub struct StoreProbes(BTreeMap<u128, Round>);

impl StoreProbes {
    /// Replaces a mover's results.
    pub fn record(
        &mut self,
        ring: &RingState,
        mover: u128,
        mut results: BTreeMap<NodeId, StoreProbe>,
        at_ms: u64,
    ) {
        results.retain(|node, _| ring.members.contains_key(node));
        self.0.insert(mover, Round { at_ms, results });
        if self.0.len() > MAX_MOVERS
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, round)| round.at_ms)
        {
            self.0.remove(&oldest);
        }
    }

    /// The owners for which there are current results, all of them failures.
    pub fn unreachable_owners<'a>(
        &'a self,
        ring: &'a RingState,
        totals: &'a SlotTotals,
        now_ms: u64,
    ) -> impl Iterator<Item = UnreachableOwner<'a>> {
        let members = ring.members.values();
        members
            .filter(|member| !ring.is_down(&member.node_id))
            .filter_map(move |member| {
                let error = self.error(member, now_ms)?;
                let slots = totals.owned(ring, member.handle);
                (!slots.spans.is_empty()).then_some(UnreachableOwner {
                    member,
                    slots,
                    error,
                })
            })
    }

    /// Whether a mover has recently connected to `member`.
    #[must_use]
    pub fn has_reached(&self, member: &Member, now_ms: u64) -> bool {
        self.current(member, now_ms)
            .any(|probe| probe.error.is_none())
    }

    /// One of the failures to reach `member`, unless a mover has reached it.
    pub(crate) fn error(&self, member: &Member, now_ms: u64) -> Option<&str> {
        let probes = self.current(member, now_ms);
        let errors: Option<Vec<&str>> = probes.map(|probe| probe.error.as_deref()).collect();
        errors?.first().copied()
    }

    fn current<'a>(&'a self, member: &Member, now_ms: u64) -> impl Iterator<Item = &'a StoreProbe> {
        self.0
            .values()
            .filter(move |round| now_ms.saturating_sub(round.at_ms) < STORE_PROBE_TTL_MS)
            .filter_map(|round| round.results.get(&member.node_id))
            .filter(|probe| probe.address == member.endpoint)
    }
}
