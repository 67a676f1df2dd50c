//! Which rings the load balancer supports, and how other changes preserve its work.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use annulus_ring::{
    Candidate, Handle, NodeId, Slot, SlotTable, Weight,
    node::MAX_WEIGHT,
    place::{self, AssignError, Assigned, Rules},
};

use crate::model::{
    HandoverBatch, PinKind, Rejection, RingState, TransitionState,
    balance::{Cause, Measure, Mode},
};

/// The shortest round of a cache that copies slots by requests, in ms. Clients report their requests in batches, which
/// makes even servers differ by a tenth within two seconds.
const MIN_COPYING_ROUND_MS: u64 = 10_000;

/// Why a ring cannot be balanced by load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unsupported {
    /// The layout prescribes every slot's owner.
    Layout(&'static str),
    /// The ring has one replica, and no lossless moves.
    SingleReplica,
    /// The ring is a cache with one replica, whose moves copy nothing.
    NoWarmUp,
    /// The ring can be balanced only by requests.
    BySize,
    /// This member's store keeps state that a handover would leave behind.
    Immovable(NodeId),
    /// This member runs, but has not reported its load by slot for a long time.
    Unmeasured(NodeId),
}

impl Unsupported {
    /// The reason that follows from the ring's settings alone.
    pub(crate) fn of(ring: &RingState) -> Option<Self> {
        Self::with(ring, ring.balance.settings.by)
    }

    /// The same if the balancer had the setting `by`.
    pub(crate) fn with(ring: &RingState, by: Option<Measure>) -> Option<Self> {
        if !ring.config.strategy.is_slots() {
            return Some(Self::Layout(ring.config.strategy.name()));
        }
        match by {
            _ if ring.config.replication.rf > 1 || ring.capabilities().switches_by_batch => None,
            _ if ring.capabilities().has_movers => None,
            None => Some(Self::SingleReplica),
            Some(_) => ring.config.warm_up.is_none().then_some(Self::NoWarmUp),
        }
    }
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Layout(name) => write!(
                f,
                "the {name} layout prescribes each slot's owner; only the slots layout lets it move"
            ),
            Self::SingleReplica => f.write_str(
                "with one replica, no other node holds a slot's data; use more replicas or an exclusive ring",
            ),
            Self::NoWarmUp => f.write_str(
                "with one replica and no warm-up, a moved slot would lose its entries; set a warm-up first",
            ),
            Self::BySize => f.write_str("this ring can be balanced only by requests"),
            Self::Unmeasured(node) => write!(
                f,
                "node {node} does not report its load by slot, so slots are balanced by count until it does"
            ),
            Self::Immovable(node) => write!(
                f,
                "node {node} keeps state that a handover would lose; a service behind a sidecar needs an exclusive ring"
            ),
        }
    }
}

impl From<Unsupported> for Rejection {
    fn from(reason: Unsupported) -> Self {
        let reason = reason.to_string();
        Self::CannotBalance { reason }
    }
}

impl RingState {
    /// Whether the balancer is on, and the ring's settings support it.
    #[must_use]
    pub(crate) fn balances_load(&self) -> bool {
        self.balance.settings.mode == Mode::On && Unsupported::of(self).is_none()
    }

    /// Whether the ring is a plain cache or an external ring, on which the balancer's moves are copies.
    #[must_use]
    pub fn balances_by_copying(&self) -> bool {
        self.balance.settings.by.is_some() && self.config.replication.rf == 1
    }

    /// What the balancer evens out. Handovers between replicas move only requests, whatever the setting.
    #[must_use]
    pub fn balance_measure(&self) -> Measure {
        let by = self.balance.settings.by;
        by.filter(|_| self.balances_by_copying())
            .unwrap_or_default()
    }

    /// How long the balancer measures for each plan, in ms.
    pub(crate) fn balance_round_ms(&self) -> u64 {
        let every_ms = self.balance.settings.every_ms;
        match self.balances_by_copying() && self.balance_measure() == Measure::Requests {
            true => every_ms.max(MIN_COPYING_ROUND_MS),
            false => every_ms,
        }
    }

    /// The running transition, if it is the balancer's on a plain cache or an external ring.
    pub(crate) fn cache_round(&self) -> Option<&TransitionState> {
        self.transition
            .as_ref()
            .filter(|transition| transition.balances && !self.capabilities().switches_by_batch)
    }

    /// Credits the last round with the move of `slot` from its owner in the table to `to`.
    pub(crate) fn credit_round(&mut self, slot: Slot, to: Handle) {
        let name = |handle| Some(self.by_handle(handle)?.node_id.clone());
        if let Some((from, to)) = name(self.slots.list(slot)[0]).zip(name(to)) {
            self.balance.note_handover(&from, &to, &[slot], self.epoch);
        }
    }

    /// Counts the rollback of a round against its receivers that are down. Their new slots may have stopped them.
    pub(crate) fn blame_rollback(&mut self) {
        let Some(round) = self.cache_round() else {
            return;
        };
        let members = self.members.values();
        let failed =
            members.filter(|member| !self.is_up(member.handle) && round.lists(member.handle));
        for node in failed
            .map(|member| member.node_id.clone())
            .collect::<Vec<_>>()
        {
            self.balance.note_failure(&node, Cause::Unhealthy);
        }
    }

    /// Whether a batch can be the balancer's, because no failure, restart or change explains it.
    pub(crate) fn may_be_balancing(&self, batch: &HandoverBatch) -> bool {
        if let Some(transition) = &self.transition {
            return transition.balances;
        }
        let owner = &batch.owner;
        batch.intent.is_none() && !self.is_down(owner) && !self.maintenance.contains_key(owner)
    }
}

/// The slots whose owner the balancer must not change. With one replica, every pin names the owner.
pub(crate) fn pinned_slots(ring: &RingState) -> BTreeSet<Slot> {
    let pins = ring.pins.iter();
    pins.filter(|(_, _, kind)| ring.config.replication.rf == 1 || *kind == PinKind::Owner)
        .map(|(slot, ..)| slot)
        .collect()
}

/// Places slots on `candidates`, starting from `table`.
///
/// Placement gives each node a slot count in proportion to its weight, which on a balanced ring with one
/// replica would move the balancer's slots back. There, only the slots that the change requires move.
pub(crate) fn assign(
    ring: &RingState,
    table: &SlotTable,
    candidates: &[Candidate],
    rules: &Rules,
) -> Result<Assigned, AssignError> {
    if ring.config.replication.rf > 1 || rules.rf > Some(1) || !ring.balances_load() {
        return place::assign(table, candidates, rules);
    }
    // Pinned slots move first, or as many others would move the opposite way.
    let mut table = table.clone();
    for pin in rules.pins.iter().chain(&rules.owners) {
        table.set(pin.slot, &[pin.handle]);
    }
    place::assign(&table, &weighted_by_count(ring, &table, candidates), rules)
}

/// The candidates, with each weight scaled by the slots that the node now has per unit of weight.
fn weighted_by_count(
    ring: &RingState,
    table: &SlotTable,
    candidates: &[Candidate],
) -> Vec<Candidate> {
    let mut counts: BTreeMap<Handle, u128> = BTreeMap::new();
    for owner in table.slots().filter_map(|slot| table.list(slot).first()) {
        *counts.entry(*owner).or_default() += 1;
    }
    let ring_weight: u128 = ring
        .candidates()
        .iter()
        .map(|candidate| u128::from(candidate.weight.get()))
        .sum();
    let wanted: Vec<_> = candidates
        .iter()
        .map(|candidate| {
            // A replacement has the slots of the node that it replaces, and no earlier weight.
            let before = ring
                .by_handle(candidate.handle)
                .map_or(candidate.weight, |member| member.weight);
            let (slots, weight) = match (counts.get(&candidate.handle), before.get()) {
                (Some(count), before @ 1..) => (*count, u128::from(before)),
                _ => (table.slot_count() as u128, ring_weight.max(1)),
            };
            ((u128::from(candidate.weight.get()) * slots) << 32) / weight
        })
        .collect();
    let most = wanted.iter().copied().max().unwrap_or(0).max(1);
    let scale = |(candidate, wanted): (&Candidate, u128)| {
        let scaled = u32::try_from((wanted * u128::from(MAX_WEIGHT)).div_ceil(most)).ok();
        Candidate {
            weight: scaled.and_then(Weight::new).unwrap_or(candidate.weight),
            ..candidate.clone()
        }
    };
    candidates.iter().zip(wanted).map(scale).collect()
}
