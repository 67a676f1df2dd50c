//! The predicted effects of a plan. Slot counts are exact. Bytes, keys and times are estimates (see
//! `estimate.rs`), and are absent if nodes have not reported their sizes.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{
    Candidate, Handle, Incarnation, NodeId, Slot, SlotTable, Strategy, Zone, place,
};

use super::{
    Base, Plan, Undo,
    estimate::{Estimate, Facts, minus, share, sum},
    lists::{after, each},
    undo, warn,
};
use crate::{
    model::{MAX_HANDOVER_SLOTS, RingState},
    reports::Held,
    rules::chain::without,
};

/// The predicted effects of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outlook {
    /// The number of slots whose replica set changes.
    pub changed_ranges: u32,
    /// The number of copies to make, one per incoming replica and slot.
    pub copies: u32,
    /// The estimated total size of those copies.
    pub copied: Option<Held>,
    /// The copies between each pair of nodes, sorted by source and receiver.
    pub pairs: Vec<PairOutlook>,
    /// Every node that holds slots before or after the plan, sorted.
    pub nodes: Vec<NodeOutlook>,
    /// Their zones, sorted.
    pub zones: Vec<ZoneOutlook>,
    /// The size and zone spread of replica sets, before and after.
    pub spread: SpreadOutlook,
    /// Changes of owner.
    pub hand_overs: HandOvers,
    /// The minimum time for copying, in ms: that of the slowest receiver at its rate limit. `None` if any
    /// receiver has no limit or an unknown size.
    pub copy_ms: Option<u64>,
    /// The cost of undoing the plan at each step.
    pub undo: Vec<Undo>,
    /// The members that have not reported their data size, sorted.
    pub unknown: Vec<NodeId>,
    /// Sentences for the operator.
    pub warnings: Vec<String>,
}

/// The slots that one node copies from their owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PairOutlook {
    /// The owner.
    pub source: NodeId,
    /// The receiving node.
    pub gainer: NodeId,
    /// The number of slots.
    pub ranges: u32,
    /// The estimated size of those slots.
    pub estimate: Option<Held>,
    /// Whether the two nodes are in different zones.
    pub crosses_zones: bool,
}

/// One node before and after.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeOutlook {
    /// The node's ID.
    pub node: NodeId,
    /// Its zone after the plan.
    pub zone: Zone,
    /// Its current weight; `None` if it is not yet a member.
    pub weight_before: Option<u32>,
    /// Its weight after the plan; `None` if it leaves.
    pub weight_after: Option<u32>,
    /// Its load now.
    pub before: Load,
    /// Its load at the end.
    pub after: Load,
    /// The number of slots that it receives.
    pub gained: u32,
    /// The estimated size of the slots that it receives.
    pub gained_estimate: Option<Held>,
    /// The number of slots that it gives up. It retains their data for the grace period.
    pub lost: u32,
    /// The number of replicas that it still retains from earlier transitions.
    pub retained: u32,
    /// Its peak disk usage in bytes: live, retained and incoming replicas together.
    pub peak_bytes: Option<u64>,
    /// The free bytes on its disk now; `None` if unknown.
    pub free_bytes: Option<u64>,
    /// The incoming bytes that do not fit on its disk above its reserve.
    pub lacking_bytes: u64,
    /// Its copy rate limit, in bytes per second; 0 if unlimited.
    pub copy_bytes_per_second: u64,
    /// How long it copies at that limit, in ms.
    pub copy_ms: Option<u64>,
}

/// A node's load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The number of slots that it has a replica of.
    pub ranges: u32,
    /// The number of slots that it owns, before primary rebalancing matches ownership to weights.
    pub owned: u32,
    /// Its part of all replicas, in millionths.
    pub share_ppm: u32,
    /// The size of its replicas, if known.
    pub held: Option<Held>,
}

/// One zone before and after.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneOutlook {
    /// The zone's name.
    pub zone: Zone,
    /// The number of nodes with a nonzero weight before the plan.
    pub nodes_before: u32,
    /// The number of nodes with a nonzero weight after the plan.
    pub nodes_after: u32,
    /// Sum of weights before.
    pub weight_before: u64,
    /// Sum of weights after.
    pub weight_after: u64,
    /// The number of replicas in the zone before the plan.
    pub ranges_before: u32,
    /// The number of replicas in the zone after the plan.
    pub ranges_after: u32,
    /// Copies that come from another zone.
    pub copies_in: u32,
}

/// The slots that fall short of rf or of the possible zone spread, before and after a plan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpreadOutlook {
    /// The number of slots with fewer than rf replicas before the plan.
    pub short_before: u32,
    /// The number of slots with fewer than rf replicas after the plan.
    pub short_after: u32,
    /// The number of slots that span fewer zones than possible before the plan.
    pub unspread_before: u32,
    /// The number of slots that span fewer zones than possible after the plan.
    pub unspread_after: u32,
}

/// Changes of owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HandOvers {
    /// The number of slots whose owner leaves the replica set. They are handed over before copying
    /// starts.
    pub leaving: u32,
    /// The number of batches that those handovers need.
    pub leaving_waves: u32,
    /// The number of slots that primary rebalancing hands over afterward.
    pub evening: u32,
}

/// The number of replicas and owned slots per member.
#[derive(Debug, Default)]
struct Tally {
    ranges: BTreeMap<Handle, u32>,
    owned: BTreeMap<Handle, u32>,
    total: u64,
}

impl Tally {
    fn add(&mut self, list: &[Handle]) {
        for (at, handle) in list.iter().enumerate() {
            *self.ranges.entry(*handle).or_default() += 1;
            if at == 0 {
                *self.owned.entry(*handle).or_default() += 1;
            }
        }
        self.total += list.len() as u64;
    }

    fn load(&self, handle: Handle, held: Option<Held>) -> Load {
        let count = |map: &BTreeMap<Handle, u32>| map.get(&handle).copied().unwrap_or(0);
        let ranges = count(&self.ranges);
        let share = (u64::from(ranges) * 1_000_000).checked_div(self.total);
        Load {
            ranges,
            owned: count(&self.owned),
            share_ppm: u32::try_from(share.unwrap_or(0)).unwrap_or(u32::MAX),
            held,
        }
    }
}

/// Counts of the replicas and owners that a plan moves.
#[derive(Debug, Default)]
struct Moves {
    changed: u32,
    /// The number of copied slots, by (source, receiver).
    pairs: BTreeMap<(Handle, Handle), u32>,
    gained: BTreeMap<Handle, u32>,
    lost: BTreeMap<Handle, u32>,
    /// The number of slots handed over, by (outgoing owner, successor).
    leaving: BTreeMap<(Handle, Handle), usize>,
    /// The sizes of `pairs` and of `lost`, if each slot's size is known.
    pair_bytes: BTreeMap<(Handle, Handle), Held>,
    lost_bytes: BTreeMap<Handle, Held>,
}

impl Moves {
    fn add(&mut self, old: &[Handle], new: &[Handle], bytes: Option<u64>) {
        if old == new {
            return;
        }
        self.changed += 1;
        for gainer in without(new, old) {
            *self.gained.entry(gainer).or_default() += 1;
            if let Some(source) = old.first() {
                *self.pairs.entry((*source, gainer)).or_default() += 1;
                add_bytes(&mut self.pair_bytes, (*source, gainer), bytes);
            }
        }
        for outgoing in without(old, new) {
            *self.lost.entry(outgoing).or_default() += 1;
            add_bytes(&mut self.lost_bytes, outgoing, bytes);
        }
        if let (Some(owner), Some(successor)) = (old.first(), new.first())
            && owner != successor
            // Otherwise no replica stays to take over, and the switch itself changes the owner.
            && old.contains(successor)
        {
            *self.leaving.entry((*owner, *successor)).or_default() += 1;
        }
    }
}

fn add_bytes<K: Ord>(sums: &mut BTreeMap<K, Held>, key: K, bytes: Option<u64>) {
    if let Some(bytes) = bytes {
        let sum = sums.entry(key).or_default();
        sum.bytes = sum.bytes.saturating_add(bytes);
    }
}

/// A node that holds slots before or after the plan.
struct Party<'a> {
    node: &'a NodeId,
    incarnation: Incarnation,
    zone: &'a Zone,
    weight_before: Option<u32>,
    weight_after: Option<u32>,
}

fn parties<'a>(base: &Base<'a>, plan: &'a Plan) -> BTreeMap<Handle, Party<'a>> {
    let mut parties: BTreeMap<Handle, Party<'a>> = BTreeMap::new();
    for member in base.members.values() {
        let party = Party {
            node: &member.node_id,
            incarnation: member.incarnation,
            zone: &member.zone,
            weight_before: Some(member.weight.get()),
            weight_after: None,
        };
        parties.insert(member.handle, party);
    }
    for holder in &plan.holders {
        let before = parties
            .get(&holder.handle)
            .and_then(|party| party.weight_before);
        let party = Party {
            node: &holder.node,
            incarnation: holder.incarnation,
            zone: &holder.zone,
            weight_before: before,
            weight_after: Some(holder.weight.get()),
        };
        parties.insert(holder.handle, party);
    }
    parties
}

/// Predicts the effects of `plan` on the layout that it was made on. `ring` supplies the retained
/// replicas and current settings, and `facts` the nodes' sizes (`None` on a follower). `limit` overrides
/// each node's copy rate, in bytes per second. O(slots x rf) plus the cost of primary rebalancing.
#[must_use]
pub fn outlook(
    base: &Base<'_>,
    plan: &Plan,
    ring: &RingState,
    facts: Option<&Facts>,
    limit: Option<u64>,
) -> Outlook {
    let parties = parties(base, plan);
    let (mut before, mut end, mut moves) = (Tally::default(), Tally::default(), Moves::default());
    for (slot, old, new) in each(base, &plan.target) {
        before.add(old);
        end.add(new);
        moves.add(
            old,
            new,
            facts.and_then(|facts| facts.slot_bytes.get(slot.index()).copied()),
        );
    }
    let estimate = Estimate::new(base, &before.ranges, facts);
    let pairs = pairs(&parties, &moves, &estimate);
    let mut nodes: Vec<NodeOutlook> = parties
        .iter()
        .map(|(handle, party)| {
            node(
                *handle, party, ring, facts, limit, &before, &end, &moves, &pairs, &estimate,
            )
        })
        .collect();
    let table = after(base, plan);
    nodes.sort_by(|a, b| a.node.cmp(&b.node));
    let receivers = nodes.iter().filter(|node| node.gained > 0);
    let copy_ms = receivers
        .map(|node| node.copy_ms)
        .try_fold(0, |most, ms| Some(most.max(ms?)));
    let mut unknown: Vec<NodeId> = base
        .members
        .values()
        .filter(|member| before.ranges.contains_key(&member.handle))
        .filter(|member| estimate.held(&member.node_id).is_none())
        .map(|member| member.node_id.clone())
        .collect();
    unknown.sort();
    let mut outlook = Outlook {
        changed_ranges: moves.changed,
        copies: moves.pairs.values().sum(),
        copied: sum(pairs.iter().map(|pair| pair.estimate)),
        zones: zones(&parties, &nodes, &pairs),
        spread: spread(base, plan, &table),
        hand_overs: hand_overs(ring, plan, &moves, &table),
        copy_ms,
        undo: Vec::new(),
        unknown,
        warnings: Vec::new(),
        pairs,
        nodes,
    };
    outlook.undo = undo::ways(&outlook, ring.capabilities().rolls_back);
    outlook.warnings = warn::warnings(&outlook, base, plan, ring, facts);
    outlook
}

fn pairs(
    parties: &BTreeMap<Handle, Party<'_>>,
    moves: &Moves,
    estimate: &Estimate,
) -> Vec<PairOutlook> {
    let mut pairs: Vec<PairOutlook> = moves
        .pairs
        .iter()
        .filter_map(|((source, gainer), ranges)| {
            let (from, to) = (parties.get(source)?, parties.get(gainer)?);
            Some(PairOutlook {
                source: from.node.clone(),
                gainer: to.node.clone(),
                ranges: *ranges,
                estimate: moves
                    .pair_bytes
                    .get(&(*source, *gainer))
                    .copied()
                    .or_else(|| estimate.ranges(from.node, *ranges)),
                crosses_zones: from.zone != to.zone,
            })
        })
        .collect();
    pairs.sort_by(|a, b| (&a.source, &a.gainer).cmp(&(&b.source, &b.gainer)));
    pairs
}

#[allow(
    clippy::too_many_arguments,
    reason = "combines every tally for one node"
)]
fn node(
    handle: Handle,
    party: &Party<'_>,
    ring: &RingState,
    facts: Option<&Facts>,
    limit: Option<u64>,
    before: &Tally,
    end: &Tally,
    moves: &Moves,
    pairs: &[PairOutlook],
    estimate: &Estimate,
) -> NodeOutlook {
    let fact = facts.and_then(|facts| facts.get(party.node, party.incarnation));
    let count = |map: &BTreeMap<Handle, u32>| map.get(&handle).copied().unwrap_or(0);
    let (gained, lost) = (count(&moves.gained), count(&moves.lost));
    let mine = pairs.iter().filter(|pair| pair.gainer == *party.node);
    let gained_estimate = sum(mine.map(|pair| pair.estimate));
    // Zero slots hold no data, even if no node has reported a size.
    let size = |slots: u32| match slots {
        0 => Some(Held::default()),
        _ => estimate.ranges(party.node, slots),
    };
    let holds = count(&before.ranges);
    let reported = estimate.held(party.node).filter(|_| holds > 0);
    // A node without slots may hold keys of any slot. The slots that it receives replace theirs.
    let unassigned = fact.and_then(|fact| fact.usage()).filter(|_| holds == 0);
    let slots = ring.slots.slot_count() as u64;
    let kept = unassigned.map(|all| minus(all, share(all, gained, slots)));
    let held = reported.or(unassigned).or_else(|| size(holds));
    let total = sum([kept.or(held), gained_estimate].into_iter());
    let lost_size = moves
        .lost_bytes
        .get(&handle)
        .copied()
        .or_else(|| size(lost));
    let held_after = total.and_then(|total| Some(minus(total, lost_size?)));
    let retained: usize = ring
        .retained
        .iter()
        .filter(|copies| copies.node == *party.node)
        .map(|copies| copies.kept.len() + copies.permitted.len())
        .sum();
    let retained = u32::try_from(retained).unwrap_or(u32::MAX);
    // Outgoing replicas stay on disk for the grace period, so they do not lower the peak.
    let peak = sum([held, size(retained), gained_estimate].into_iter());
    let free_bytes = fact.and_then(|fact| fact.free_bytes);
    // A node without room copies not even an empty slot.
    let incoming = gained_estimate.unwrap_or_default().bytes.max(gained.into());
    let room = fact.and_then(|fact| fact.room_bytes);
    let lacking_bytes = room.map_or(0, |room| incoming.saturating_sub(room));
    let own_limit = fact.map_or(0, |fact| fact.copy_bytes_per_second);
    let copy_bytes_per_second = limit.unwrap_or(own_limit);
    let copy_ms = gained_estimate.and_then(|gained| {
        let ms = u128::from(gained.bytes) * 1_000;
        let ms = ms.checked_div(u128::from(copy_bytes_per_second))?;
        Some(u64::try_from(ms).unwrap_or(u64::MAX))
    });
    NodeOutlook {
        node: party.node.clone(),
        zone: party.zone.clone(),
        weight_before: party.weight_before,
        weight_after: party.weight_after,
        before: before.load(handle, held),
        after: end.load(handle, held_after),
        gained,
        gained_estimate,
        lost,
        retained,
        peak_bytes: peak.map(|peak| peak.bytes),
        free_bytes,
        lacking_bytes,
        copy_bytes_per_second,
        copy_ms,
    }
}

fn zones(
    parties: &BTreeMap<Handle, Party<'_>>,
    nodes: &[NodeOutlook],
    pairs: &[PairOutlook],
) -> Vec<ZoneOutlook> {
    let names: BTreeSet<&Zone> = parties.values().map(|party| party.zone).collect();
    let outlook = |zone: &&Zone| {
        let here = || nodes.iter().filter(|node| node.zone == **zone);
        let weights = |weight: fn(&NodeOutlook) -> Option<u32>| {
            let weights: Vec<u64> = here()
                .filter_map(weight)
                .filter(|weight| *weight > 0)
                .map(u64::from)
                .collect();
            let count = u32::try_from(weights.len()).unwrap_or(u32::MAX);
            (count, weights.iter().sum())
        };
        // A drained member keeps its weight until its retained replicas are deleted.
        let (nodes_before, weight_before) = weights(|node| {
            let is_drained = node.before.ranges == 0 && node.weight_after.is_none();
            node.weight_before.filter(|_| !is_drained)
        });
        let (nodes_after, weight_after) = weights(|node| node.weight_after);
        let arrives =
            |pair: &&PairOutlook| pair.crosses_zones && here().any(|node| node.node == pair.gainer);
        ZoneOutlook {
            zone: (*zone).clone(),
            nodes_before,
            nodes_after,
            weight_before,
            weight_after,
            ranges_before: here().map(|node| node.before.ranges).sum(),
            ranges_after: here().map(|node| node.after.ranges).sum(),
            copies_in: pairs.iter().filter(arrives).map(|pair| pair.ranges).sum(),
        }
    };
    names.iter().map(outlook).collect()
}

fn spread(base: &Base<'_>, plan: &Plan, table: &SlotTable) -> SpreadOutlook {
    let members = base.members.values().copied();
    let candidates: Vec<Candidate> = members.map(Candidate::from).collect();
    let before = place::shortfall(base.slots, &candidates);
    let end = place::shortfall(table, &plan.candidates());
    SpreadOutlook {
        short_before: before.short,
        short_after: end.short,
        unspread_before: before.unspread,
        unspread_after: end.unspread,
    }
}

fn hand_overs(ring: &RingState, plan: &Plan, moves: &Moves, table: &SlotTable) -> HandOvers {
    let count = |value: usize| u32::try_from(value).unwrap_or(u32::MAX);
    let batches = moves
        .leaving
        .values()
        .map(|ranges| ranges.div_ceil(MAX_HANDOVER_SLOTS));
    let rebalanced = match plan.strategy(ring.config.strategy) {
        Strategy::Slots if ring.balances_load() => 0,
        Strategy::Slots => place::even_owners(table, &plan.candidates(), &[]).len(),
        Strategy::Jump => 0,
        strategy => {
            let nodes: Vec<_> = plan.holders.iter().map(Into::into).collect();
            let owners = strategy.table(ring.config.seed, table.bits(), 1, &nodes);
            owners.map_or(0, |owners| {
                let differs = |slot: &Slot| owners.list(*slot).first() != table.list(*slot).first();
                table.slots().filter(differs).count()
            })
        }
    };
    HandOvers {
        leaving: count(moves.leaving.values().sum()),
        leaving_waves: count(batches.sum()),
        evening: count(rebalanced),
    }
}
