//! Combines queued changes into one transition: which of them pass preflight together, and the resulting
//! members. The proposer computes a target from the result, and `decide` derives it again to check that
//! target.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{
    Availability, Candidate, Handle, List, Member, MemberState, NodeId, Slot, SlotChange,
    SlotTable, Step, Weight, Zone,
    place::{self, Rules},
    placement::diff,
};

use crate::{
    Afterwards, Change, ChangeId, ChangePhase, ChangeRecord, LayoutFault, MAX_MEMBERS, Registered,
    Rejection, Requorum, RingState, TransitionState, burial, expected::Expected,
    preflight as rules, strategy, view,
};

/// The combined effect of the queued changes that can run together, and the changes that can no longer
/// run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fold {
    /// The changes that pass preflight, in order of acceptance.
    pub accepted: Vec<ChangeId>,
    /// The changes that fail preflight, each with its reason.
    pub refused: Vec<(ChangeId, Rejection)>,
    /// The joining members with their final handles, sorted by node ID.
    pub joiners: Vec<Member>,
    /// The leaving members, sorted.
    pub leavers: Vec<NodeId>,
    /// Each replaced member, and the node that takes over exactly its slots.
    pub replacements: Vec<(NodeId, NodeId)>,
    /// New weights of members that stay, by id.
    pub weights: BTreeMap<NodeId, Weight>,
    /// The other settings that the changes make.
    pub afterwards: Afterwards,
    /// The members that may hold slots afterward.
    pub candidates: Vec<Candidate>,
}

/// Combines all queued changes.
#[must_use]
pub fn fold(ring: &RingState) -> Fold {
    let (mut queued, mut broken) = (Vec::new(), Vec::new());
    for (id, record) in &ring.changes {
        if record.phase != ChangePhase::Queued {
            continue;
        }
        // A step of a gradual change waits for the previous step, and fails if that one failed.
        match record.after.and_then(|before| ring.changes.get(&before)) {
            Some(before) if !before.phase.ended() => {}
            Some(before) if before.phase != ChangePhase::Done => {
                let change = record.after.unwrap_or(*id);
                broken.push((*id, Rejection::RowBroken { change }));
            }
            // There is no previous step, or it is done, or it ended so long ago that its record is gone.
            Some(_) | None => queued.push((*id, &record.change)),
        }
    }
    let mut fold = fold_of(ring, queued.into_iter());
    fold.refused.extend(broken);
    fold.refused.sort_by_key(|(id, _)| *id);
    fold
}

/// Combines only the given changes.
#[must_use]
pub(crate) fn fold_only(ring: &RingState, some: &[ChangeId]) -> Fold {
    let changes = some
        .iter()
        .filter_map(|id| Some((*id, ring.changes.get(id)?)));
    fold_of(ring, changes.map(|(id, record)| (id, &record.change)))
}

/// Combines these changes as if they were the whole queue, in this order.
pub(crate) fn fold_of<'a>(
    ring: &RingState,
    changes: impl Iterator<Item = (ChangeId, &'a Change)>,
) -> Fold {
    let changes: Vec<(ChangeId, &Change)> = changes.collect();
    let mut fold = Fold::default();
    let mut expected = current(ring);
    // Dead members' slots are rebuilt first. A node that holds a slot's last live replica leaves later.
    let buried: BTreeSet<&NodeId> = changes
        .iter()
        .filter_map(|(_, change)| Some(change.buries()?.0))
        .collect();
    let mut joining = BTreeSet::new();
    let mut leaving = BTreeSet::new();
    // The nodes that give up all their slots, by leaving or by getting weight 0.
    let mut vacating = BTreeSet::new();
    let mut is_closed = false;
    for (id, change) in changes.iter().copied() {
        let alone = ring.runs_alone(change);
        if is_closed || (alone && !(fold.accepted.is_empty() && buried.is_empty())) {
            continue;
        }
        // A node cannot join and also leave or change in one transition, so later changes to a joining
        // node wait for the next one.
        let vacated = vacated(&expected, change);
        let mut concerned = change.node().into_iter().chain(&vacated);
        if concerned.any(|node| joining.contains(node)) {
            continue;
        }
        // One replica of each slot must stay, to take over ownership and serve the copy.
        let dead = buried.iter().copied().filter(|_| change.buries().is_none());
        let all = vacating.iter().chain(&vacated).chain(dead);
        if !vacated.is_empty() && emptied(ring, all).is_some() {
            // The change that this one waits for may have been aborted. Reject it then, or it would wait
            // forever.
            let rf = expected.replication.rf;
            let widens = changes.iter().any(|(_, other)| match other {
                Change::Replication { to, .. } => to.rf > rf,
                _ => false,
            });
            if !widens && let Err(rejection) = preflight(ring, &expected, change) {
                fold.refused.push((id, rejection));
            }
            continue;
        }
        match preflight(ring, &expected, change) {
            Ok(()) => {
                apply(ring, &mut expected, change);
                fold.accepted.push(id);
                is_closed = alone;
                vacating.extend(vacated.iter().cloned());
                joining.extend(change.joiner().cloned());
                match change {
                    Change::Join { .. }
                    | Change::Pin { .. }
                    | Change::Unpin { .. }
                    | Change::Layout { .. }
                    | Change::Replication { .. } => {}
                    Change::Drain { .. } | Change::DrainZone { .. } | Change::Remove { .. } => {
                        for node in vacated {
                            fold.weights.remove(&node);
                            fold.afterwards.zones.remove(&node);
                            leaving.insert(node);
                        }
                    }
                    Change::Zone { node, zone, .. } => {
                        fold.afterwards.zones.insert(node.clone(), zone.clone());
                    }
                    Change::Weight { node, weight } => {
                        fold.weights.insert(node.clone(), *weight);
                    }
                    Change::Replace { node, by, .. } => {
                        fold.weights.remove(node);
                        fold.afterwards.zones.remove(node);
                        leaving.insert(node.clone());
                        fold.replacements.push((node.clone(), by.clone()));
                    }
                }
            }
            Err(rejection) => fold.refused.push((id, rejection)),
        }
    }
    fold.joiners = new_members(ring, &joining, MemberState::Joining);
    fold.leavers = leaving.into_iter().collect();
    let to = expected.replication;
    fold.afterwards.replication = (to != ring.config.replication).then_some(to);
    fold.afterwards.pins = (expected.pins != ring.pins).then_some(expected.pins);
    fold.afterwards.strategy = Some(expected.strategy).filter(|to| *to != ring.config.strategy);
    fold.afterwards.buckets = Some(expected.buckets).filter(|to| *to != ring.buckets);
    let stays = |member: &&Member| {
        member.state != MemberState::Draining && !fold.leavers.contains(&member.node_id)
    };
    fold.candidates = ring
        .members
        .values()
        .filter(stays)
        .chain(&fold.joiners)
        .map(|member| Candidate {
            handle: member.handle,
            zone: fold
                .afterwards
                .zones
                .get(&member.node_id)
                .unwrap_or(&member.zone)
                .clone(),
            weight: *fold.weights.get(&member.node_id).unwrap_or(&member.weight),
        })
        .collect();
    fold
}

impl Fold {
    /// Computes the replica sets that carry out the accepted changes. O(slots x rf) plus the cost of
    /// placement.
    ///
    /// # Errors
    /// Placement errors, which preflight should have ruled out.
    pub fn target(&self, ring: &RingState) -> Result<Vec<SlotChange>, Rejection> {
        if self.is_prescribed(ring) {
            return self.prescribed_target(ring);
        }
        let rules = self.rules(ring);
        let assign = |base: &SlotTable| place::assign_with(base, &self.candidates, &rules);
        let mut table = assign(&self.base(ring))?.table;
        if !self.lead_by_holders(ring, &rules, &mut table) {
            // Other changes left a replacement's slot with no current replica, so treat it as a join and
            // a drain.
            table = assign(&ring.slots)?.table;
            let all = self.lead_by_holders(ring, &rules, &mut table);
            if !all && self.pins_yield() {
                self.lead_by_holders(ring, &Rules::default(), &mut table);
            }
        }
        Ok(self.changes(ring, &table))
    }

    /// Puts a current replica first in every new set, preferring the owner. Placement may not have done
    /// so: it mistakes a replacement for a current replica, and may move a small set entirely. Returns
    /// whether this succeeded for every slot.
    fn lead_by_holders(&self, ring: &RingState, rules: &Rules, table: &mut SlotTable) -> bool {
        let mut all = true;
        let may_replace_all = ring.may_replace_all(table.rf());
        for slot in ring.slots.slots() {
            let old = ring.slots.list(slot);
            let mut list = List::from_slice(table.list(slot));
            let is_led_by_a_holder = match (old.first(), list.first()) {
                _ if may_replace_all && !old.iter().any(|held| list.contains(held)) => true,
                (Some(owner), Some(first)) if list.contains(owner) => first == owner,
                (Some(_), Some(first)) => old.contains(first),
                _ => true,
            };
            if is_led_by_a_holder {
                continue;
            }
            let place = |list: &List| {
                let place = |held: &Handle| list.iter().position(|one| one == held);
                old.iter().find_map(place)
            };
            let holder = place(&list).or_else(|| {
                list = self.with_a_holder(old, &list, rules, slot)?;
                place(&list)
            });
            match holder {
                Some(at) => {
                    list[..=at].rotate_right(1);
                    table.set(slot, &list);
                }
                None => all = false,
            }
        }
        all
    }

    /// `list` with one member swapped for a replica from `old`, keeping its zone spread at the cost of
    /// balance. `None` if pins or zones allow no swap.
    fn with_a_holder(
        &self,
        old: &[Handle],
        list: &List,
        rules: &Rules,
        slot: Slot,
    ) -> Option<List> {
        let candidate = |handle: Handle| self.candidates.iter().find(|one| one.handle == handle);
        let spread = |list: &List| {
            let zones = list.iter().filter_map(|one| Some(&candidate(*one)?.zone));
            zones.collect::<BTreeSet<&Zone>>().len()
        };
        let pins = rules.pins.iter().chain(&rules.owners);
        let pinned: BTreeSet<Handle> = pins
            .filter(|pin| pin.slot == slot)
            .map(|pin| pin.handle)
            .collect();
        let may_hold = |held: &&Handle| candidate(**held).is_some_and(|one| one.weight.get() > 0);
        old.iter().filter(may_hold).find_map(|held| {
            let places = (0..list.len())
                .rev()
                .filter(|at| !pinned.contains(&list[*at]));
            let mut lists = places.map(|at| {
                let mut changed = list.clone();
                changed[at] = *held;
                changed
            });
            lists.find(|changed| spread(changed) >= spread(list))
        })
    }

    /// Whether a pin may be left unsatisfied so that a slot keeps a current replica. It may not when a
    /// pin change is combined with other changes, because those can run separately instead.
    #[must_use]
    pub fn pins_yield(&self) -> bool {
        self.afterwards.pins.is_none() || self.accepted.len() == 1
    }

    /// The difference between the current replica sets and `table`. It lists every slot if the quorums
    /// change.
    fn changes(&self, ring: &RingState, table: &SlotTable) -> Vec<SlotChange> {
        if self.requorum(ring).is_none() {
            return diff(&ring.slots, table);
        }
        let change = |slot| SlotChange {
            slot,
            to: List::from_slice(table.list(slot)),
        };
        table.slots().map(change).collect()
    }

    /// The published replication settings before and after the changes, if they differ.
    #[must_use]
    pub fn requorum(&self, ring: &RingState) -> Option<Requorum> {
        let configured = self
            .afterwards
            .replication
            .unwrap_or(ring.config.replication);
        let from = ring.replication();
        let to = view::with_nodes(configured, view::weighty(&self.candidates));
        (from != to).then_some(Requorum { from, to })
    }

    /// The pins and replication factor that the new replica sets must satisfy.
    #[must_use]
    pub fn rules(&self, ring: &RingState) -> Rules {
        let pins = self.afterwards.pins.as_ref().unwrap_or(&ring.pins);
        let joiner = |node: &NodeId| self.joiners.iter().find(|joiner| joiner.node_id == *node);
        let pins = pins.rules(|node| {
            let member = ring.members.get(node).or_else(|| joiner(node));
            member.map(|member| member.handle)
        });
        let rf = self.afterwards.replication.map(|to| to.rf);
        Rules { rf, ..pins }
    }

    /// The table that placement starts from, with each replaced node swapped for its replacement. Where
    /// the replaced node was the owner, the replacement goes last, because a new owner must already hold
    /// the slot.
    #[must_use]
    fn base(&self, ring: &RingState) -> SlotTable {
        let mut table = ring.slots.clone();
        for (node, by) in &self.replacements {
            let joiner = self.joiners.iter().find(|joiner| joiner.node_id == *by);
            let (Some(old), Some(new)) = (ring.members.get(node), joiner) else {
                continue;
            };
            for slot in ring.slots.slots() {
                let mut list = List::from_slice(table.list(slot));
                let Some(at) = list.iter().position(|handle| *handle == old.handle) else {
                    continue;
                };
                if at == 0 {
                    list.remove(0);
                    list.push(new.handle);
                } else {
                    list[at] = new.handle;
                }
                table.set(slot, &list);
            }
        }
        table
    }
}

/// The nodes that `change` moves all slots off.
fn vacated(expected: &Expected, change: &Change) -> Vec<NodeId> {
    match change {
        Change::DrainZone { zone, .. } => expected.standing_in(zone).cloned().collect(),
        other => other.vacates().into_iter().cloned().collect(),
    }
}

/// The first slot whose replicas are all in `leaving`. O(slots x rf).
fn emptied<'a>(ring: &RingState, leaving: impl Iterator<Item = &'a NodeId>) -> Option<Slot> {
    if ring.may_replace_all(1) {
        // This ring may move a slot entirely to nodes that never held it.
        return None;
    }
    let handles: BTreeSet<Handle> = leaving
        .filter_map(|node| ring.members.get(node))
        .map(|member| member.handle)
        .collect();
    ring.slots.slots().find(|slot| {
        let list = ring.slots.list(*slot);
        !list.is_empty() && list.iter().all(|handle| handles.contains(handle))
    })
}

/// Builds members for the registered `nodes`, giving each the lowest free handle in node ID order.
#[must_use]
pub fn new_members(ring: &RingState, nodes: &BTreeSet<NodeId>, state: MemberState) -> Vec<Member> {
    let taken: BTreeSet<Handle> = ring.members.values().map(|member| member.handle).collect();
    // Scan the handles only once, because 10,000 nodes may join together.
    let mut free = (0..Handle::NONE.0)
        .map(Handle)
        .filter(|handle| !taken.contains(handle));
    let mut members = Vec::new();
    for node in nodes {
        let Some(registered) = ring.registered(node) else {
            continue;
        };
        let Some(handle) = free.next() else { break };
        members.push(Member {
            node_id: node.clone(),
            incarnation: registered.incarnation,
            handle,
            zone: registered.zone.clone(),
            weight: registered.weight,
            endpoint: registered.endpoint.clone(),
            state,
            availability: Availability::Up,
        });
    }
    members
}

/// The running transition if it is rolling back, in which case none of its changes will take effect.
fn undone(ring: &RingState) -> Option<&TransitionState> {
    let transition = ring.transition.as_ref();
    transition.filter(|one| one.step == Step::FlippingBack)
}

/// The projected ring after the running transition completes or finishes rolling back.
#[must_use]
pub fn current(ring: &RingState) -> Expected {
    let undone = undone(ring);
    let stays = |member: &&Member| match undone {
        Some(back) if back.joining.contains(&member.node_id) => false,
        Some(back) if back.draining.contains(&member.node_id) => true,
        Some(_) | None => member.state != MemberState::Draining,
    };
    let mut members: BTreeMap<NodeId, (Zone, Weight)> = ring
        .members
        .values()
        .filter(stays)
        .map(|member| (member.node_id.clone(), (member.zone.clone(), member.weight)))
        .collect();
    let mut replication = ring.config.replication;
    let mut pins = &ring.pins;
    let (mut strategy, mut buckets) = (ring.config.strategy, &ring.buckets);
    if let Some(transition) = ring.transition.as_ref().filter(|_| undone.is_none()) {
        for (node, weight) in &transition.weights {
            if let Some(known) = members.get_mut(node) {
                known.1 = *weight;
            }
        }
        let Afterwards {
            zones,
            replication: to,
            pins: set,
            strategy: converted,
            buckets: renumbered,
            transitions_left: _,
        } = &transition.afterwards;
        replication = to.unwrap_or(replication);
        for (node, zone) in zones {
            if let Some(known) = members.get_mut(node) {
                known.0 = zone.clone();
            }
        }
        pins = set.as_ref().unwrap_or(pins);
        strategy = converted.unwrap_or(strategy);
        buckets = renumbered.as_ref().unwrap_or(buckets);
    }
    Expected {
        members,
        replication,
        pins: pins.clone(),
        strategy,
        buckets: buckets.clone(),
    }
}

/// The queued changes, including those that the running rollback will requeue.
pub(crate) fn queued(ring: &RingState) -> impl Iterator<Item = &ChangeRecord> {
    let undone = undone(ring);
    let queued = move |(id, record): &(&ChangeId, &ChangeRecord)| match record.phase {
        ChangePhase::Queued => true,
        ChangePhase::Running(_) if record.is_chained() => false,
        ChangePhase::Running(_) => undone.is_some_and(|back| back.withdrawn != Some(**id)),
        ChangePhase::Done | ChangePhase::Aborted | ChangePhase::Refused(_) => false,
    };
    ring.changes.iter().filter(queued).map(|(_, record)| record)
}

/// The projected ring after every accepted change has completed.
#[must_use]
pub fn after_queue(ring: &RingState) -> Expected {
    let mut expected = current(ring);
    for record in queued(ring) {
        apply(ring, &mut expected, &record.change);
    }
    expected
}

fn apply(ring: &RingState, expected: &mut Expected, change: &Change) {
    match change {
        Change::Join { node, .. } => {
            if let Some(registered) = ring.registered(node) {
                expected
                    .members
                    .insert(node.clone(), (registered.zone.clone(), registered.weight));
            }
        }
        Change::Drain { node } | Change::Remove { node, .. } => {
            expected.members.remove(node);
        }
        Change::Replication { to, .. } => expected.replication = *to,
        Change::DrainZone { zone, .. } => {
            expected.members.retain(|_, one| one.0 != *zone);
        }
        Change::Zone { node, zone, .. } => {
            if let Some(known) = expected.members.get_mut(node) {
                known.0 = zone.clone();
            }
        }
        Change::Replace { node, by, .. } => {
            if let Some(registered) = ring.registered(by) {
                expected.members.remove(node);
                expected.pins.hand_on(node, by);
                expected
                    .members
                    .insert(by.clone(), (registered.zone.clone(), registered.weight));
            }
        }
        Change::Weight { node, weight } => {
            if let Some(known) = expected.members.get_mut(node) {
                known.1 = *weight;
            }
        }
        Change::Pin { node, slots, kind } => {
            expected.pins.add(node, slots, *kind);
        }
        Change::Unpin { node, slots } => {
            expected.pins.remove(node, slots.as_ref());
        }
        Change::Layout { to } => expected.strategy = *to,
    }
    strategy::renumber(ring, expected, change);
}

/// Warnings about the consequences of a change that passed preflight on `expected`, one sentence each.
#[must_use]
pub fn price(ring: &RingState, expected: &Expected, change: &Change) -> Vec<String> {
    let rf = expected.replication.rf;
    let mut after = expected.clone();
    apply(ring, &mut after, change);
    let mut notes = Vec::new();
    let (now, then) = (expected.spread(rf), after.spread(rf));
    if let Change::Replication { to, .. } = change {
        let zones = after.zones().len();
        if zones < usize::from(to.rf) {
            notes.push(format!(
                "{zones} zone(s) for rf {}: a zone failure may lose several replicas of a slot",
                to.rf
            ));
        }
        if let Err(error) = to.check() {
            notes.push(error.to_string());
        }
    } else if then < now {
        notes.push(format!(
            "replicas will span {then} zone(s) instead of {now}"
        ));
    }
    if let Change::Zone { node, .. }
    | Change::Join {
        node, accept: true, ..
    } = change
        && after.carries_all(node, rf)
        && !expected.carries_all(node, rf)
    {
        notes.push(format!("{node} will hold a replica of every slot"));
    }
    if !after.strategy.is_slots() && matches!(change, Change::Join { .. } | Change::Layout { .. }) {
        notes.extend(strategy::too_few_slots(
            after.strategy,
            ring.config.slot_bits,
            after.weighty(),
        ));
    }
    notes
}

/// Checks that `change` can be applied to the projected ring `expected`.
///
/// # Errors
/// The rejection for the first constraint that the change would break.
pub fn preflight(ring: &RingState, expected: &Expected, change: &Change) -> Result<(), Rejection> {
    allowed(ring, expected, change)?;
    let mut after = expected.clone();
    apply(ring, &mut after, change);
    strategy::preflight(ring, expected, change, &after)?;
    let pinned = |then: &Expected| {
        let (bits, rf) = (ring.config.slot_bits, then.replication.rf);
        then.pins.check(bits, rf, &then.members)
    };
    // If the pins are unsatisfiable even without this change, an abort has invalidated another queued
    // change. That change will be rejected later, and must not block a forced removal until then.
    pinned(&after).or_else(|rejection| match pinned(expected) {
        Ok(()) => Err(rejection),
        Err(_) => Ok(()),
    })
}

fn allowed(ring: &RingState, expected: &Expected, change: &Change) -> Result<(), Rejection> {
    let grows = matches!(change, Change::Replication { .. });
    let moves = ring.config.is_cache() || ring.moves_single_replicas;
    if expected.replication.rf == 1 && ring.founded && !grows && !moves {
        return Err(Rejection::SingleReplica);
    }
    match change {
        Change::Join {
            node,
            zone,
            weight,
            accept,
        } => {
            let registered = newcomer(ring, expected, node)?;
            if let Some(asked) = zone
                && *asked != registered.zone
            {
                return Err(Rejection::ZoneDiffers {
                    node: node.clone(),
                    registered: registered.zone.clone(),
                    asked: asked.clone(),
                });
            }
            if let Some(asked) = weight
                && *asked != registered.weight
            {
                return Err(Rejection::WeightDiffers {
                    node: node.clone(),
                    registered: registered.weight,
                    asked: *asked,
                });
            }
            if expected.members.len() >= MAX_MEMBERS {
                return Err(Rejection::TooManyMembers { limit: MAX_MEMBERS });
            }
            if *accept || !ring.founded {
                return Ok(());
            }
            rules::opens_a_zone(expected, node, registered)
        }
        Change::Remove { node, burial } => match burial::leaver(ring, expected, node) {
            // The change that makes the member leave has already checked that the ring can do without it.
            Some(member) => burial::is_true(ring, member, burial),
            None => {
                burial::lies(ring, expected, node, burial)?;
                vacate(expected, node)
            }
        },
        Change::Replace { node, by, burial } => {
            match burial {
                Some(burial) => burial::lies(ring, expected, node, burial)?,
                None => stands(ring, expected, node)?,
            }
            let registered = newcomer(ring, expected, by)?;
            let (zone, weight) = &expected.members[node];
            if registered.zone != *zone {
                return Err(Rejection::ReplacementZone {
                    node: node.clone(),
                    zone: zone.clone(),
                    by: by.clone(),
                    other: registered.zone.clone(),
                });
            }
            if registered.weight.get() == 0 && weight.get() > 0 {
                return Err(Rejection::ReplacementWeight { by: by.clone() });
            }
            rules::leaves_a_holder(ring, expected, change)
        }
        Change::Drain { node } => {
            stands(ring, expected, node)?;
            vacate(expected, node)
        }
        Change::Weight { node, weight } => {
            stands(ring, expected, node)?;
            if expected.members[node].1 == *weight {
                return Err(Rejection::SameWeight {
                    node: node.clone(),
                    weight: *weight,
                });
            }
            if weight.get() == 0 {
                vacate(expected, node)?;
            }
            Ok(())
        }
        Change::Zone { node, zone, accept } => {
            stands(ring, expected, node)?;
            rules::rezone(expected, node, zone, *accept)
        }
        Change::Layout { to } if *to == expected.strategy => Err(Rejection::SameCoordinates),
        Change::Layout { .. } if !ring.founded => Err(LayoutFault::NotBootstrapped.into()),
        Change::Layout { .. } => Ok(()),
        Change::Replication { to, accept } => rules::replication(ring, expected, *to, *accept),
        Change::DrainZone { zone, accept } => {
            let inside: Vec<&NodeId> = expected.standing_in(zone).collect();
            if inside.is_empty() {
                return Err(Rejection::UnknownZone { zone: zone.clone() });
            }
            for node in &inside {
                stands(ring, expected, node)?;
            }
            if let Some(slot) = emptied(ring, inside.into_iter()) {
                let zone = zone.clone();
                return Err(Rejection::ZoneHoldsAll { slot, zone });
            }
            rules::drain_zone(expected, zone, *accept)
        }
        Change::Pin { node, slots, kind } => {
            stands(ring, expected, node)?;
            rules::pin(ring, expected, node, slots, *kind)
        }
        Change::Unpin { node, slots } => {
            if let Some(slots) = slots {
                rules::of_ring(ring, slots)?;
            }
            let mut left = expected.pins.clone();
            if !left.remove(node, slots.as_ref()) {
                return Err(Rejection::NotPinned { node: node.clone() });
            }
            Ok(())
        }
    }
}

/// Checks that the node is registered, has an unused address, and is neither a current nor a pending
/// member.
fn newcomer<'a>(
    ring: &'a RingState,
    expected: &Expected,
    node: &NodeId,
) -> Result<&'a Registered, Rejection> {
    if expected.members.contains_key(node) || ring.members.contains_key(node) {
        return Err(Rejection::AlreadyMember { node: node.clone() });
    }
    let registered = ring
        .registered(node)
        .ok_or_else(|| Rejection::NotRegistered { node: node.clone() })?;
    // Look for a current or pending member with the same address. Compare addresses first, because that
    // is cheaper than a membership lookup for each of 10,000 nodes.
    let taken = ring.roster.iter().find(|(other, entry)| {
        let known = entry.registered.as_ref();
        known.is_some_and(|known| known.endpoint == registered.endpoint)
            && (expected.members.contains_key(*other) || ring.members.contains_key(*other))
    });
    match taken {
        None => Ok(registered),
        Some((by, _)) => Err(Rejection::EndpointTaken {
            node: node.clone(),
            endpoint: registered.endpoint.clone(),
            by: by.clone(),
        }),
    }
}

/// Checks that the node is a current or pending member that is neither leaving nor down.
pub(crate) fn stands(
    ring: &RingState,
    expected: &Expected,
    node: &NodeId,
) -> Result<(), Rejection> {
    if !expected.members.contains_key(node) {
        let known = ring.members.contains_key(node);
        return Err(if known {
            Rejection::AlreadyDraining { node: node.clone() }
        } else {
            Rejection::NotMember { node: node.clone() }
        });
    }
    if ring
        .members
        .get(node)
        .is_some_and(|member| member.availability == Availability::Down)
    {
        return Err(Rejection::NodeDown { node: node.clone() });
    }
    Ok(())
}

/// Checks that moving all slots off `node` neither shrinks replica sets nor reduces their zone spread.
fn vacate(expected: &Expected, node: &NodeId) -> Result<(), Rejection> {
    let members = &expected.members;
    let (zone, weight) = &members[node];
    if weight.get() == 0 {
        return Ok(());
    }
    let rf = expected.replication.rf;
    let weighty = |other: &&(Zone, Weight)| other.1.get() > 0;
    let now = members.values().filter(weighty).count();
    // A replica set has min(rf, eligible nodes) members, so it shrinks only if fewer than rf nodes
    // remain.
    if now - 1 < usize::from(rf) {
        return Err(Rejection::ShortensLists {
            node: node.clone(),
            left: now - 1,
            rf,
        });
    }
    let zones: BTreeSet<&Zone> = members
        .values()
        .filter(weighty)
        .map(|other| &other.0)
        .collect();
    let alone = !members
        .iter()
        .any(|(id, other)| id != node && other.0 == *zone && other.1.get() > 0);
    if alone && zones.len() <= usize::from(rf) {
        return Err(Rejection::EmptiesZone {
            node: node.clone(),
            zone: zone.clone(),
            left: zones.len() - 1,
            now: zones.len(),
        });
    }
    Ok(())
}
