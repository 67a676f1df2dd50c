//! Whether a change fits on the disks of the nodes that it gives data to.
//!
//! The figures come from reports, so this check runs before a command is proposed and never in `decide`.
//! It counts keys and values only. A copy that takes more than that pauses at its node's reserve.

use std::{collections::BTreeMap, fmt};

use annulus_ring::{Handle, Member, MemberState, NodeId, Slot, SlotChange, Step};
use bytesize::ByteSize;

use crate::{
    model::{Change, ChangeId, ForcedRemoval, RingCommand, RingState, SLOT_BITS, plan::Holder},
    reports::Reports,
    rules::{chain::without, fold, planning::holders, totals::SlotTotals},
};

/// What is known of one node's disk, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Disk {
    /// The size of its live replicas.
    pub held: Option<u64>,
    /// The free space that incoming copies may use.
    pub room: Option<u64>,
}

/// The disks of a ring's nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Disks(pub BTreeMap<NodeId, Disk>);

/// A node that would receive more than it has room for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// The node.
    pub node: NodeId,
    /// The estimated bytes that it would receive.
    pub incoming: u64,
    /// The free bytes above its reserve.
    pub room: u64,
}

impl Shortage {
    /// The sentence for a store of an external ring.
    #[must_use]
    pub fn beyond_capacity(&self) -> String {
        let (node, incoming, room) = (&self.node, ByteSize(self.incoming), ByteSize(self.room));
        format!(
            "{node} would receive about {incoming}, but its declared capacity leaves room for {room}"
        )
    }

    /// The warning for a cache node whose `room` is memory.
    #[must_use]
    pub(crate) fn memory_warning(&self) -> String {
        let (node, room) = (&self.node, ByteSize(self.room));
        format!(
            "{node} has {room} of memory left for incoming keys, so the change is likely to drop or \
             evict some; raise its memory limit, or add nodes first"
        )
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (node, incoming, room) = (&self.node, ByteSize(self.incoming), ByteSize(self.room));
        write!(
            f,
            "{node} would receive about {incoming}, but has room for {room} above its disk reserve"
        )
    }
}

/// Whether `command` copies keys to the nodes of a cache, which may lack the memory for them.
#[must_use]
pub fn fills_memory(ring: &RingState, command: &RingCommand) -> bool {
    let has_source = match command {
        RingCommand::Change { change, .. } => {
            change.forced_removal().is_none() || ring.config.replication.rf > 1
        }
        RingCommand::ChangeBySteps { .. } | RingCommand::CommitPlan { .. } => true,
        _ => false,
    };
    has_source && !ring.config.warm_up.is_none() && ring.capabilities().may_drop_entries
}

/// The bytes that each node receives.
pub type Incoming = BTreeMap<NodeId, u64>;

impl Disks {
    /// The disks as last reported. The room of a node that is not connected is unknown.
    #[must_use]
    pub fn of(ring: &RingState, reports: &Reports) -> Self {
        let mut disks = Self::default();
        for (node, report) in reports.nodes() {
            if ring
                .registered(node)
                .is_some_and(|registration| registration.incarnation == report.incarnation)
            {
                let held = report.held.map(|held| held.bytes);
                let room = report.room().filter(|_| report.linked);
                disks.0.insert(node.clone(), Disk { held, room });
            }
        }
        disks
    }

    /// The stores of an external ring that movers have measured lately. Empty unless each slot's size is known.
    #[must_use]
    pub fn of_stores(
        ring: &RingState,
        totals: &SlotTotals,
        reports: &Reports,
        now_ms: u64,
    ) -> Self {
        let sizes = &reports.movers.sizes;
        let held = sizes
            .known(now_ms)
            .map(|bytes| totals.stored_bytes(ring, bytes));
        let held = held.unwrap_or_default();
        let disks = sizes
            .rooms(now_ms)
            .filter(|_| !held.is_empty())
            .map(|(node, room)| {
                let held = Some(held.get(node).copied().unwrap_or(0));
                (node.clone(), Disk { held, room })
            });
        Self(disks.collect())
    }

    /// Whether every node has room for all of the ring's data, so that any change fits. O(nodes).
    #[must_use]
    pub fn fit_anything(&self) -> bool {
        let held = self.0.values().filter_map(|disk| disk.held);
        let all = held.fold(0, u64::saturating_add);
        let mut rooms = self.0.values().filter_map(|disk| disk.room);
        rooms.all(|room| room > all)
    }

    /// The nodes that lack room for `command` after the running and queued changes, the largest lack
    /// first. Empty if the command is invalid, or only earlier changes fill those nodes. It computes up
    /// to two placements, which take up to a second each on the largest rings.
    #[must_use]
    pub fn shortages(&self, ring: RingState, command: &RingCommand) -> Vec<Shortage> {
        self.lacks(self.incoming(ring, command, &[]))
    }

    /// The warnings about a command that [`fills_memory`], if each node's room is its free memory.
    #[must_use]
    pub fn memory_warnings(&self, ring: RingState, command: &RingCommand) -> Vec<String> {
        let shortages = match command {
            RingCommand::Change { change, .. } if change.forced_removal().is_some() => {
                self.removal_shortages(&ring, change)
            }
            _ => self.shortages(ring, command),
        };
        shortages.iter().map(Shortage::memory_warning).collect()
    }

    /// The bytes that `command` brings to each node, as in [`Self::shortages`]. `slot_bytes` has each slot's size,
    /// or is empty if only the nodes' totals are known.
    #[must_use]
    pub fn incoming(
        &self,
        mut ring: RingState,
        command: &RingCommand,
        slot_bytes: &[u64],
    ) -> Incoming {
        let sizes = match slot_bytes.len() == ring.slots.slot_count() {
            true => slot_bytes.iter().map(|bytes| (*bytes).max(1)).collect(),
            false => self.slot_sizes(&ring),
        };
        let found = match command {
            RingCommand::CommitPlan { plan } => ring
                .plans
                .get(plan)
                .filter(|plan| plan.base_layout_epoch == ring.layout_epoch)
                .map(|plan| incoming(&ring, &sizes, &plan.holders, &plan.target)),
            RingCommand::Change { change, .. } | RingCommand::ChangeBySteps { change, .. }
                if ring.founded && !is_urgent(&ring, change) =>
            {
                self.incoming_with(&mut ring, &sizes, change)
            }
            RingCommand::Convert { double: true, .. } if ring.founded => {
                realigned_after_doubling(&mut ring, &sizes)
            }
            _ => None,
        };
        found.unwrap_or_default()
    }

    /// All that the nodes which `change` gives more data to have yet to receive. Ends the running
    /// transition of `ring`.
    fn incoming_with(
        &self,
        ring: &mut RingState,
        sizes: &[u64],
        change: &Change,
    ) -> Option<Incoming> {
        let running = finish_transition(ring, sizes)?;
        let ring = &*ring;
        let mut earlier: Vec<_> = fold::queued(ring).map(|record| &record.change).collect();
        let mut after = placed(ring, sizes, &[&earlier[..], &[change]].concat());
        if after.is_none() && !earlier.is_empty() {
            // It needs a transition of its own.
            earlier.clear();
            after = placed(ring, sizes, &[change]);
        }
        let mut after = after?;
        for (node, bytes) in &mut after {
            *bytes = bytes.saturating_add(running.get(node).copied().unwrap_or(0));
        }
        if (!earlier.is_empty() || ring.chain.is_some()) && !self.lacks(after.clone()).is_empty() {
            let before = placed(ring, sizes, &earlier).unwrap_or_default();
            let of = |incoming: &Incoming, node: &NodeId| incoming.get(node).copied().unwrap_or(0);
            after.retain(|node, bytes| {
                *bytes > of(&before, node).saturating_add(of(&running, node))
            });
        }
        Some(after)
    }

    /// The nodes that lack room for a forced removal which [`Self::incoming`] leaves out because it is urgent.
    #[must_use]
    pub fn waived_shortages(&self, ring: &RingState, change: &Change) -> Vec<Shortage> {
        match is_urgent(ring, change) {
            true => self.removal_shortages(ring, change),
            false => Vec::new(),
        }
    }

    /// The nodes that lack room for the replicas of the member that `change` declares dead. It needs no placement.
    #[must_use]
    pub(crate) fn removal_shortages(&self, ring: &RingState, change: &Change) -> Vec<Shortage> {
        let dead = change.forced_removal().map(|(node, _)| node);
        match (
            dead.and_then(|node| ring.members.get(node)),
            change.joiner(),
        ) {
            (None, _) => Vec::new(),
            (Some(dead), None) => self.shortages_without(ring, dead),
            (Some(dead), Some(joiner)) => {
                let sizes = self.slot_sizes(ring);
                let held = ring.held_by(dead.handle).map(|slot| sizes[slot.index()]);
                self.lacks([(joiner.clone(), held.fold(0, u64::saturating_add))].into())
            }
        }
    }

    /// The nodes that lack room for the slots of `dead`. It needs no placement, and so may run under a
    /// lock: each slot is shared by weight among the nodes that keep its zone spread.
    /// O(slots x rf), plus O(members) for each distinct replica set of `dead`.
    pub(crate) fn shortages_without(&self, ring: &RingState, dead: &Member) -> Vec<Shortage> {
        if self.fit_anything() {
            return Vec::new();
        }
        let mut by_set: BTreeMap<&[Handle], u64> = BTreeMap::new();
        for (slot, size) in ring.slots.slots().zip(self.slot_sizes(ring)) {
            let list = ring.slots.list(slot);
            if list.contains(&dead.handle) {
                let bytes = by_set.entry(list).or_default();
                *bytes = bytes.saturating_add(size);
            }
        }
        let mut incoming = Incoming::new();
        for (list, bytes) in by_set {
            let stays = list.iter().filter(|handle| **handle != dead.handle);
            let zones: Vec<_> = stays
                .filter_map(|handle| Some(&ring.by_handle(*handle)?.zone))
                .collect();
            let mut receivers: Vec<_> = ring
                .members
                .values()
                .filter(|member| {
                    member.state == MemberState::Active
                        && member.weight.get() > 0
                        && !list.contains(&member.handle)
                })
                .collect();
            if receivers
                .iter()
                .any(|receiver| !zones.contains(&&receiver.zone))
            {
                receivers.retain(|receiver| !zones.contains(&&receiver.zone));
            }
            let weight = |member: &Member| u128::from(member.weight.get());
            let total: u128 = receivers.iter().copied().map(weight).sum();
            for receiver in receivers {
                let share = (u128::from(bytes) * weight(receiver)).div_ceil(total);
                add(
                    &mut incoming,
                    &receiver.node_id,
                    u64::try_from(share).unwrap_or(u64::MAX),
                );
            }
        }
        self.lacks(incoming)
    }

    /// The estimated size of each slot: its owner's mean, or else the ring's. It is at least 1, because a
    /// node without room copies not even an empty slot.
    fn slot_sizes(&self, ring: &RingState) -> Vec<u64> {
        let (mut means, mut all_bytes, mut all_slots) = (BTreeMap::new(), 0_u64, 0_u64);
        for (node, (slots, _)) in ring.shares() {
            let held = self.0.get(&node).and_then(|disk| disk.held);
            if let (Some(held), Some(handle), 1..) = (held, ring.handle(&node), slots) {
                means.insert(handle, held / u64::from(slots));
                all_bytes = all_bytes.saturating_add(held);
                all_slots += u64::from(slots);
            }
        }
        let size = |slot: Slot| {
            let owner = ring.slots.list(slot).first();
            let mean = owner.and_then(|owner| means.get(owner)).copied();
            mean.unwrap_or(all_bytes / all_slots.max(1)).max(1)
        };
        ring.slots.slots().map(size).collect()
    }

    /// A note for each node that receives data although its room is unknown.
    #[must_use]
    pub fn unchecked(&self, incoming: &Incoming) -> Vec<String> {
        let has_room = |node| {
            self.0
                .get(node)
                .is_some_and(|disk: &Disk| disk.room.is_some())
        };
        let notes = incoming
            .iter()
            .filter(|(node, _)| !has_room(*node))
            .map(|(node, bytes)| {
                let cause = match self.0.contains_key(node) {
                    true => "it has no declared capacity",
                    false => "no mover has measured it",
                };
                format!(
                    "{node} will receive about {}; its room was not checked, because {cause}",
                    ByteSize(*bytes)
                )
            });
        notes.collect()
    }

    /// The nodes that lack room for their incoming bytes, the largest lack first.
    #[must_use]
    pub fn lacks(&self, incoming: Incoming) -> Vec<Shortage> {
        let lack = |(node, incoming): (NodeId, u64)| {
            let room = self.0.get(&node)?.room?;
            (incoming > room).then_some(Shortage {
                node,
                incoming,
                room,
            })
        };
        let mut found: Vec<_> = incoming.into_iter().filter_map(lack).collect();
        found.sort_by_key(|shortage| std::cmp::Reverse(shortage.incoming - shortage.room));
        found
    }
}

/// Whether `change` is a forced removal that slots or other changes may be waiting for. It must go ahead
/// even if its copies will pause, and it could not be made into a plan.
fn is_urgent(ring: &RingState, change: &Change) -> bool {
    change.forced_removal().is_some_and(|(_, removal)| {
        *removal != ForcedRemoval::default() || ring.open_changes().next().is_some()
    })
}

/// What the nodes receive when the layout's table is recomputed for twice the slots. Doubles `ring`.
fn realigned_after_doubling(ring: &mut RingState, sizes: &[u64]) -> Option<Incoming> {
    // The `slots` layout keeps its table, and a cache starts cold.
    if ring.config.strategy.is_slots() || !ring.capabilities().rehashes_by_copying {
        return None;
    }
    // The state machine refuses to double a busy ring, or one that has the most slots.
    if ring.transition.is_some() || !SLOT_BITS.contains(&(ring.config.slot_bits + 1)) {
        return None;
    }
    ring.split();
    let halves: Vec<_> = sizes
        .iter()
        .flat_map(|size| [size.div_ceil(2); 2])
        .collect();
    placed(ring, &halves, &[])
}

/// Moves `ring` past its running transition. Returns what that has yet to copy, as far as the reported
/// free space does not reflect it. `None` during a rollback.
fn finish_transition(ring: &mut RingState, sizes: &[u64]) -> Option<Incoming> {
    let mut incoming = Incoming::new();
    let Some(transition) = &ring.transition else {
        return Some(incoming);
    };
    if transition.step == Step::FlippingBack {
        return None;
    }
    let is_pending = transition.step < Step::Copying || ring.capabilities().has_movers;
    for (slot, new) in transition.target.iter().filter(|_| is_pending) {
        for handle in without(new, ring.slots.list(*slot)) {
            add(
                &mut incoming,
                &ring.by_handle(handle)?.node_id,
                sizes[slot.index()],
            );
        }
    }
    for node in transition.joining.clone() {
        ring.members.get_mut(&node)?.state = MemberState::Active;
    }
    ring.settle(0);
    Some(incoming)
}

/// What the nodes receive if `changes` run together. `None` if the last one cannot run with the others.
fn placed(ring: &RingState, sizes: &[u64], changes: &[&Change]) -> Option<Incoming> {
    let ids = (ring.next_change.0..).map(ChangeId);
    let numbered: Vec<_> = ids.zip(changes.iter().copied()).collect();
    let fold = fold::fold_of(ring, numbered.iter().copied());
    if numbered
        .last()
        .is_some_and(|(id, _)| !fold.accepted.contains(id))
    {
        return None;
    }
    let target = fold.target(ring).ok()?;
    Some(incoming(ring, sizes, &holders(ring, &fold), &target))
}

fn incoming(
    ring: &RingState,
    sizes: &[u64],
    holders: &[Holder],
    target: &[SlotChange],
) -> Incoming {
    let nodes: BTreeMap<_, _> = holders
        .iter()
        .map(|holder| (holder.handle, &holder.node))
        .collect();
    let mut incoming = Incoming::new();
    for change in target {
        let added = without(&change.to, ring.slots.list(change.slot));
        for node in added.iter().filter_map(|handle| nodes.get(handle)) {
            add(&mut incoming, node, sizes[change.slot.index()]);
        }
    }
    incoming
}

fn add(incoming: &mut Incoming, node: &NodeId, bytes: u64) {
    match incoming.get_mut(node) {
        Some(sum) => *sum = sum.saturating_add(bytes),
        None => incoming.extend([(node.clone(), bytes)]),
    }
}
