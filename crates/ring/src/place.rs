//! The assigner of the `slots` layout: computes replica sets from members, zones and weights.
//!
//! Its goals, in order of priority:
//!
//! 1. Every replica set has min(rf, members with a nonzero weight) distinct members.
//! 2. Replica sets span as many zones as the zones' sizes allow (`spread.rs`).
//! 3. Replicas and owners are balanced by weight, to within one slot of each member's share under the
//!    zone constraints (`quota.rs`).
//! 4. As few replicas as possible move, from members above their share to those below (`balance.rs`).
//! 5. Owners stay in place. A member gives up slots that it does not own, so a join needs no handover. If
//!    an owner leaves, a replica that stays succeeds it, not an incoming one (`owners.rs`).
//!
//! The result depends only on the current table and the *set* of candidates, not on their order or the
//! machine. Because movement is minimized, two histories may lead to different, equally balanced tables.
//!
//! A member whose share is below one slot (weight 1 next to 1,000,000) may hold none.
//!
//! Six nodes in three zones, rf 3, and what one more node in `z1` does:
//!
//! ```text
//!    zone   before        after
//!    z1     a1 a2         a1 a2 x     x takes a third of a1's and a2's slots,
//!    z2     b1 b2         b1 b2       only ones that they do not own;
//!    z3     c1 c2         c1 c2       no other replica moves
//! ```

use std::collections::BTreeMap;

use crate::{Handle, List, Member, Slot, SlotTable, Weight, Zone};

mod balance;
mod order;
mod owners;
mod pins;
mod quota;
mod spread;
mod work;

pub use balance::MAX_STEPS;
use pins::Pins;
use spread::Spread;
use work::{Node, Work};

/// The version of this algorithm. It is recorded with every computed slot table, for information only.
pub const ASSIGNER_VERSION: u32 = 1;

/// A member that may be assigned slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The member's handle.
    pub handle: Handle,
    /// The member's failure domain.
    pub zone: Zone,
    /// The member's relative share. With weight 0 it holds nothing.
    pub weight: Weight,
}

impl From<&Member> for Candidate {
    fn from(member: &Member) -> Self {
        Self {
            handle: member.handle,
            zone: member.zone.clone(),
            weight: member.weight,
        }
    }
}

/// Why no slot table can be computed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AssignError {
    /// No candidate has a nonzero weight.
    #[error("no eligible node: every weight is 0; join a node with a nonzero weight")]
    NoEligibleNode,
    /// A pin cannot be satisfied: its slot does not exist, its node is not a candidate with a nonzero
    /// weight, the slot's other pins leave no room in its zone, or another node is pinned as the owner.
    #[error(
        "slot {slot} cannot be pinned to handle {handle}: the slot does not exist, the node is \
         missing or has weight 0, or the pin conflicts with the slot's other pins"
    )]
    Pin {
        /// The pinned slot.
        slot: Slot,
        /// The pinned node.
        handle: u16,
    },
    /// Two candidates share a handle, or one has the reserved [`Handle::NONE`].
    #[error("handle {handle} is reserved or assigned to two candidates")]
    Handle {
        /// The offending handle.
        handle: u16,
    },
}

/// The operator's placement constraints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// What to prefer when zones are too few or too small for rf.
    pub spread: ZoneSpread,
    /// Nodes that must hold a slot. Order and duplicates are ignored. Quotas adjust to the pins.
    pub pins: Vec<Pin>,
    /// Pinned owners, at most one per slot. Each also counts as an entry of `pins`. Only a node that already
    /// holds a slot can own it, so [`assign`] applies such a pin only if the slot's current owner
    /// leaves. Otherwise [`even_owners`] proposes a handover.
    pub owners: Vec<Pin>,
    /// The new table's replication factor, 1 to [`crate::slots::MAX_RF`]. `None` keeps the current one.
    pub rf: Option<u8>,
}

/// What to prefer when zones are too few or too small for rf.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ZoneSpread {
    /// Prefer full replica sets, even with several replicas in one zone.
    #[default]
    Soft,
    /// Never put two replicas in one zone, even if that leaves replica sets short. [`Shortfall::short`]
    /// counts those.
    Hard,
}

impl ZoneSpread {
    fn of(self, nodes: &[Node], rf: u8) -> Spread {
        match self {
            Self::Soft => Spread::of(nodes, usize::from(rf)),
            Self::Hard => Spread::hard(nodes, usize::from(rf)),
        }
    }
}

/// A rule that keeps a slot on a given node. It makes the node the owner only in [`Rules::owners`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pin {
    /// The pinned slot.
    pub slot: Slot,
    /// The node that must be in the slot's replica set.
    pub handle: Handle,
}

/// A computed slot table, and the cost of computing it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assigned {
    /// The replica set of every slot.
    pub table: SlotTable,
    /// The number of replica sets examined in the search for indirect moves, which is the cost beyond one
    /// pass over the table. At most [`MAX_STEPS`]; an ordinary join needs few or none.
    pub steps: u64,
}

/// Counts of the slots that lack replicas or zone spread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shortfall {
    /// Slots with fewer than rf replicas.
    pub short: u32,
    /// Slots that spread over fewer zones than min(rf, zones with weight).
    pub unspread: u32,
}

/// Assigns every slot a replica set from `candidates`, changing `current` as little as balance allows.
///
/// Replicas that stay keep their order and precede incoming ones. Costs O(slots x rf x log nodes) in
/// ordinary cases. The search for the last few replicas is bounded by steps, never by time.
///
/// # Errors
/// [`AssignError::NoEligibleNode`] when every weight is 0, [`AssignError::Handle`] when handles
/// are not unique, [`AssignError::Pin`] for a pin in `rules` that cannot be satisfied.
pub fn assign(
    current: &SlotTable,
    candidates: &[Candidate],
    rules: &Rules,
) -> Result<Assigned, AssignError> {
    let nodes = nodes(candidates)?;
    if nodes.is_empty() {
        return Err(AssignError::NoEligibleNode);
    }
    let spread = rules.spread.of(&nodes, rules.rf.unwrap_or(current.rf()));
    let pins = Pins::of(current.slot_count(), &nodes, &spread, rules)?;
    let mut work = Work::new(current, &nodes, &spread, &pins);
    work.strip();
    work.fill();
    let steps = balance::balance(&mut work);
    let table = owners::finish(current, &work);
    Ok(Assigned { table, steps })
}

/// Primary rebalancing: the (slot, successor) handovers that balance ownership without changing the
/// members of any replica set, in slot order.
///
/// Ownership is balanced by weight to within one slot, as far as the replica sets allow. Shortest
/// augmenting paths keep the number of handovers low. A node that has weight 0 or is not a candidate
/// hands over every slot that has an eligible replica.
///
/// A node in `pinned` owns its slot if it is in the replica set. The other slots are balanced around those.
#[must_use]
pub fn even_owners(
    table: &SlotTable,
    candidates: &[Candidate],
    pinned: &[Pin],
) -> Vec<(Slot, Handle)> {
    match nodes(candidates) {
        Ok(nodes) => owners::even(table, &nodes, pinned),
        Err(_) => Vec::new(),
    }
}

/// Checks that 2^`bits` slots with `rf` replicas can satisfy the pins. O(pins x rf + candidates).
///
/// # Errors
/// [`AssignError::Pin`] for the first unsatisfiable pin, or [`AssignError::Handle`] as in [`assign`].
pub fn check_pins(
    bits: u8,
    rf: u8,
    candidates: &[Candidate],
    rules: &Rules,
) -> Result<(), AssignError> {
    let nodes = nodes(candidates)?;
    let spread = rules.spread.of(&nodes, rf);
    Pins::of(1 << bits, &nodes, &spread, rules).map(|_| ())
}

/// Counts the slots that have fewer than rf replicas, or fewer zones than the candidates allow.
///
/// A candidate of weight 0, such as a draining node, counts in the replica sets that contain it, but does
/// not raise the number of zones expected. An unknown handle counts as a replica without a zone.
#[must_use]
pub fn shortfall(table: &SlotTable, candidates: &[Candidate]) -> Shortfall {
    let member = |candidate: &'_ Candidate| (candidate.handle, candidate.zone.clone());
    let zones = ZonesOf::members(candidates.iter().map(member));
    let weighty = candidates
        .iter()
        .filter(|candidate| candidate.weight.get() > 0);
    let rf = usize::from(table.rf());
    let best = rf.min(ZonesOf::members(weighty.map(member)).count());

    let mut found = Shortfall::default();
    for slot in table.slots() {
        let list = table.list(slot);
        if list.len() < rf {
            found.short += 1;
        }
        if zones.over(list) < best {
            found.unspread += 1;
        }
    }
    found
}

/// Maps members to zone numbers. Comparing numbers is much faster than names when scanning a whole table.
#[derive(Clone, Debug)]
pub struct ZonesOf {
    /// Zone numbers, indexed by handle.
    zone_of: Vec<Option<u16>>,
    zones: usize,
}

impl ZonesOf {
    /// Builds the map from the members' handles and zones.
    #[must_use]
    pub fn members(members: impl Iterator<Item = (Handle, Zone)>) -> Self {
        let mut numbers: BTreeMap<Zone, u16> = BTreeMap::new();
        let mut zone_of = Vec::new();
        for (handle, zone) in members {
            // The count fits, because zones cannot outnumber the 16-bit handles.
            let next = numbers.len() as u16;
            let number = *numbers.entry(zone).or_insert(next);
            if zone_of.len() <= handle.index() {
                zone_of.resize(handle.index() + 1, None);
            }
            zone_of[handle.index()] = Some(number);
        }
        Self {
            zone_of,
            zones: numbers.len(),
        }
    }

    /// How many zones there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.zones
    }

    /// A member's zone number. `None` for an unknown handle.
    #[must_use]
    pub fn zone(&self, handle: Handle) -> Option<u16> {
        self.zone_of.get(handle.index()).copied().flatten()
    }

    /// The number of zones that a replica set spans. Unknown handles are ignored.
    #[must_use]
    pub fn over(&self, list: &[Handle]) -> usize {
        let is_first = |(at, handle): &(usize, &Handle)| {
            let this = self.zone(**handle);
            this.is_some() && !list[..*at].iter().any(|before| self.zone(*before) == this)
        };
        list.iter().enumerate().filter(is_first).count()
    }
}

/// The candidates with a nonzero weight, sorted by handle. Zones are numbered in name order.
fn nodes(candidates: &[Candidate]) -> Result<Vec<Node>, AssignError> {
    let mut sorted: Vec<_> = candidates.iter().collect();
    sorted.sort_unstable_by_key(|candidate| candidate.handle);
    let twice = sorted
        .windows(2)
        .find(|pair| pair[0].handle == pair[1].handle);
    let last = sorted.last().filter(|last| last.handle == Handle::NONE);
    if let Some(bad) = twice.map(|pair| pair[0]).or(last.copied()) {
        return Err(AssignError::Handle {
            handle: bad.handle.0,
        });
    }
    sorted.retain(|candidate| candidate.weight.get() > 0);
    let mut zones: Vec<_> = sorted.iter().map(|candidate| &candidate.zone).collect();
    zones.sort_unstable();
    zones.dedup();
    let nodes = sorted.iter().map(|candidate| Node {
        handle: candidate.handle,
        zone: zones.partition_point(|zone| *zone < &candidate.zone),
        weight: candidate.weight.get().into(),
    });
    Ok(nodes.collect())
}

/// A deterministic pseudo-random number, used to break ties.
fn scatter(a: u32, b: u32) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(&a.to_le_bytes(), b.into())
}

/// The value of [`filled`] at which a node has reached its quota.
const FULL: u64 = 1 << 32;

/// `(count + jitter) / quota` in units of 2^-32, where the low 32 bits of `part` give a jitter below 1.
/// The result is below [`FULL`] exactly when `count < quota`. A node with quota 0 sorts last.
fn filled(count: u32, quota: u32, part: u64) -> u64 {
    let count = u64::from(count) << 32 | part & 0xffff_ffff;
    count.checked_div(quota.into()).unwrap_or(u64::MAX)
}

/// Converts a row of node indexes to handles.
fn handles(nodes: &[Node], row: &[u16]) -> List {
    row.iter()
        .map(|node| nodes[usize::from(*node)].handle)
        .collect()
}
