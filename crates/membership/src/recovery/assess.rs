//! Chooses the newest state of a ring in recovery, and builds the commands that install it. Runs on the
//! proposer only.

use std::collections::BTreeSet;

use annulus_ring::{
    Checksum, Epoch, Generation, Incarnation, Member, NodeId, RingName, SessionId, Slot, Step,
    TransitionId,
};

use super::{
    Entries, HeldView, MAX_COUNTER, Standing, ViewId, cannot_adopt, clock_generation, entries,
};
use crate::{
    decide::recovery as commit,
    model::{BatchId, Rejection, RingCommand, RingState, State},
    reconcile::handshake::Hello,
};

/// A recovery advances epochs and IDs by this much, to skip values that clients and operators may have
/// seen although no node has.
const MARGIN: u64 = 1_000;
/// How far a recovery advances counters if nodes are absent. It always applies to batch IDs, of which one
/// entry can use thousands.
pub(super) const WIDE_MARGIN: u64 = 1_000_000;
/// A node that was absent from more recoveries than this is refused.
const MAX_ANCESTORS: usize = 64;

/// What a node reports during recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeState {
    /// The node's handshake.
    pub hello: Hello,
    /// The node's newest persisted view. After reporting it, the node must not adopt a newer view of the
    /// lost history.
    pub view_id: ViewId,
    /// See [`State::standing`].
    pub published: Option<Checksum>,
    /// The highest batch ID that it has seen.
    pub last_batch: BatchId,
    /// The highest session that it has seen.
    pub last_session: SessionId,
}

/// What completing the recovery would do, given the nodes' reports so far.
#[derive(Clone, Debug)]
pub struct Assessment {
    /// The node from whose view the ring is recovered; `None` if the servers' state is the newest.
    pub source: Option<NodeId>,
    /// The servers' state. Its epoch is 0 if they never knew the ring.
    pub servers: ViewId,
    /// The generation and epoch of the state to recover.
    pub newest: ViewId,
    /// The members of the recovered state that have reported.
    pub reported: Vec<NodeId>,
    /// The members of the recovered state that have not reported, except those declared dead.
    pub absent: Vec<NodeId>,
    /// Members that the servers' state lacks.
    pub added: Vec<NodeId>,
    /// Members that only the servers' state has.
    pub removed: Vec<NodeId>,
    /// Slots with other replicas than in the servers' state.
    pub slots_changed: usize,
    /// Slots with another owner than in the servers' state.
    pub owners_changed: usize,
    /// The transition that continues when the ring is resumed.
    pub transition: Option<(TransitionId, Step)>,
    /// Slots for which absent nodes alone form a write quorum.
    pub slots_at_risk: usize,
    /// What happens to the entries, if the ring is a plain cache.
    pub entries: Option<Entries>,
    /// One sentence for each member whose state, zone or weight differs.
    changed_members: Vec<String>,
    /// The state to recover, with its counters at the highest known values.
    ring: RingState,
}

/// The node whose view [`assess`] needs; `None` if the servers' state is the newest.
///
/// If the histories have forked, the nodes' history wins even with a lower epoch, because the data
/// follows it.
#[must_use]
pub fn newest<'a>(state: &State, name: &RingName, nodes: &'a [NodeState]) -> Option<&'a NodeState> {
    let is_ahead = |node: &&NodeState| {
        state.standing(name, &node.hello, node.view_id, node.published) == Standing::Ahead
    };
    // A node without a checksum has no persisted view to offer.
    nodes
        .iter()
        .filter(is_ahead)
        .max_by_key(|node| (node.view_id.order(), node.view_id.checksum.is_some()))
}

/// Compares the servers' state with what the nodes hold. `view` is that of [`newest`]. O(slots x rf).
///
/// # Errors
/// [`Rejection::CannotAdopt`] if that view is missing or inconsistent, and [`Rejection::UnknownRing`].
pub fn assess(
    state: &State,
    name: &RingName,
    nodes: &[NodeState],
    view: Option<&HeldView>,
) -> Result<Assessment, Rejection> {
    let known = state.rings.get(name).filter(|ring| !ring.epoch.is_zero());
    if known.is_some_and(|ring| ring.capabilities().has_movers) {
        return Err(cannot_adopt(
            "an external ring needs the surveys of its stores",
        ));
    }
    let source = newest(state, name, nodes);
    let mut ring = match (source, known) {
        (Some(source), _) => ring_from_view(state, name, source, view)?,
        (None, Some(known)) => known.clone(),
        (None, None) if state.rings.contains_key(name) => {
            return Err(cannot_adopt("no node has reported a view yet"));
        }
        (None, None) => return Err(Rejection::UnknownRing { ring: name.clone() }),
    };
    let reported = take_reports(&mut ring, nodes);
    let absent: Vec<NodeId> = ring
        .members
        .keys()
        .filter(|node| !reported.contains(*node) && !ring.is_force_removed(node))
        .cloned()
        .collect();
    let newest = ViewId::of(&ring);
    let entries = entries::decide(&mut ring, nodes, &reported);
    raise_counters(&mut ring, known, nodes);
    ring.generation = ring.generation.max(state.generation_floor);
    let (slots_changed, owners_changed) = changed_slots(known, &ring);
    Ok(Assessment {
        source: source.map(|node| node.hello.registration.node.clone()),
        servers: known.map(ViewId::of).unwrap_or_default(),
        newest,
        reported: reported.into_iter().collect(),
        changed_members: known.map_or_else(Vec::new, |known| changed_members(known, &ring)),
        added: only_in(Some(&ring), known),
        removed: only_in(known, Some(&ring)),
        slots_changed,
        owners_changed,
        transition: ring
            .transition
            .as_ref()
            .map(|transition| (transition.id, transition.step)),
        slots_at_risk: slots_at_risk(&ring, &absent),
        entries,
        absent,
        ring,
    })
}

fn ring_from_view(
    state: &State,
    name: &RingName,
    source: &NodeState,
    view: Option<&HeldView>,
) -> Result<RingState, Rejection> {
    let (node, view_id) = (&source.hello.registration.node, source.view_id);
    let matches = |HeldView { snapshot, .. }: &&HeldView| {
        (snapshot.generation, snapshot.epoch) == view_id.order()
            && snapshot.ring == *name
            && Some(snapshot.cluster_id) == state.cluster_id
    };
    let missing = || {
        cannot_adopt(format!(
            "{node} is at epoch {}, but has not sent that view",
            view_id.epoch
        ))
    };
    let mut ring = view.filter(matches).ok_or_else(missing)?.to_ring()?;
    ring.checksum = view_id.checksum.unwrap_or_default();
    commit::check(state, name, &ring)?;
    Ok(ring)
}

/// Returns the members that reported with their registered directory and a view from this ring's history.
fn take_reports(ring: &mut RingState, nodes: &[NodeState]) -> BTreeSet<NodeId> {
    let mut reported = BTreeSet::new();
    for NodeState { hello, view_id, .. } in nodes {
        if ring.standing(hello, *view_id, None) != Standing::Known {
            continue;
        }
        ring.recognize(hello);
        let (node, birth) = (&hello.registration.node, hello.registration.birth);
        if ring.members.contains_key(node)
            && ring
                .registered(node)
                .is_some_and(|known| known.birth == birth)
        {
            reported.insert(node.clone());
        }
    }
    reported
}

fn raise_counters(ring: &mut RingState, known: Option<&RingState>, nodes: &[NodeState]) {
    ring.incarnation_floor = ring.highest_incarnation();
    if let Some(known) = known {
        ring.next_change = ring.next_change.max(known.next_change);
        ring.last_plan = ring.last_plan.max(known.last_plan);
    }
    let servers = known.map(|known| {
        (
            ViewId::of(known),
            known.last_batch,
            known.last_transition.0,
            known.highest_incarnation(),
        )
    });
    let nodes = nodes.iter().map(|node| {
        (
            node.view_id,
            node.last_batch,
            node.last_session.0,
            node.hello.incarnation,
        )
    });
    for (view_id, batch, transition, incarnation) in nodes.chain(servers) {
        ring.generation = ring.generation.max(view_id.generation);
        ring.epoch = ring.epoch.max(view_id.epoch);
        ring.last_batch = ring.last_batch.max(batch);
        ring.last_transition = ring.last_transition.max(TransitionId(transition));
        ring.incarnation_floor = ring.incarnation_floor.max(incarnation);
    }
}

fn only_in(ring: Option<&RingState>, other: Option<&RingState>) -> Vec<NodeId> {
    let incarnation = |node| Some(other?.members.get(node)?.incarnation);
    let members = ring.into_iter().flat_map(|ring| &ring.members);
    members
        .filter(|(node, member)| incarnation(*node) != Some(member.incarnation))
        .map(|(node, _)| node.clone())
        .collect()
}

pub(super) fn changed_members(known: &RingState, ring: &RingState) -> Vec<String> {
    let facts = |member: &Member| {
        [
            member.state.to_string(),
            format!("in zone {}", member.zone),
            format!("at weight {}", member.weight),
        ]
    };
    let mut lines = Vec::new();
    for (node, new) in &ring.members {
        if let Some(old) = known.members.get(node)
            && old.incarnation == new.incarnation
        {
            let changed = facts(old)
                .into_iter()
                .zip(facts(new))
                .filter(|(old, new)| old != new);
            lines.extend(changed.map(|(old, new)| format!("{node} was {old} and is now {new}")));
        }
    }
    lines
}

/// How many slots have other replicas, and how many another owner.
pub(super) fn changed_slots(known: Option<&RingState>, ring: &RingState) -> (usize, usize) {
    // Handles are reused, so they cannot be compared across epochs.
    fn replicas(ring: &RingState, slot: Slot) -> Vec<&NodeId> {
        ring.sets(slot)
            .read_set()
            .iter()
            .filter_map(|handle| Some(&ring.by_handle(*handle)?.node_id))
            .collect()
    }
    let Some(known) = known.filter(|known| known.coordinates() == ring.coordinates()) else {
        return (ring.slots.slot_count(), ring.slots.slot_count());
    };
    let (mut slots, mut owners) = (0, 0);
    for slot in ring.slots.slots() {
        let (old, new) = (replicas(known, slot), replicas(ring, slot));
        owners += usize::from(old.first() != new.first());
        slots += usize::from(old.len() != new.len() || old.iter().any(|node| !new.contains(node)));
    }
    (slots, owners)
}

fn slots_at_risk(ring: &RingState, absent: &[NodeId]) -> usize {
    let absent: BTreeSet<_> = absent
        .iter()
        .map(|node| ring.members[node].handle)
        .collect();
    let quorums = ring.quorums();
    let at_risk = |slot: &Slot| {
        let groups = ring.sets(*slot).groups(quorums);
        groups.iter().any(|group| {
            group
                .list
                .iter()
                .filter(|handle| absent.contains(handle))
                .count()
                >= group.need
        })
    };
    ring.slots.slots().filter(at_risk).count()
}

impl Assessment {
    /// One sentence for each difference from the servers' state, and for work that will continue.
    #[must_use]
    pub fn differences(&self) -> Vec<String> {
        let removed = self.removed.iter();
        let mut lines: Vec<_> = removed.map(|node| format!("{node} was removed")).collect();
        lines.extend(self.added.iter().map(|node| format!("{node} was added")));
        lines.extend_from_slice(&self.changed_members);
        for (count, what) in [
            (self.slots_changed, "have other replicas"),
            (self.owners_changed, "have another owner"),
            (
                self.slots_at_risk,
                "may have writes that only absent nodes hold",
            ),
        ] {
            lines.extend((count > 0).then(|| format!("{count} slot(s) {what}")));
        }
        lines.extend(
            self.transition
                .map(|(id, step)| format!("transition {id} is at step {step}")),
        );
        for (id, record) in self.ring.open_changes() {
            let change = &record.change;
            let object = change
                .node()
                .map_or_else(|| change.about(), ToString::to_string);
            lines.push(format!(
                "change {id} ({} {object}) continues when the ring is resumed",
                change.kind()
            ));
        }
        lines
    }

    /// Whether a node's safety window may be renewed before the recovery is complete. While a member is
    /// absent, it may have taken over from this node in an epoch that no other node has seen.
    #[must_use]
    pub fn may_renew(&self, node: &NodeId, incarnation: Incarnation) -> bool {
        self.absent.is_empty()
            && self.ring.has_incarnation(node, incarnation)
            && !self.ring.is_force_removed(node)
    }

    /// The commands that end the recovery, in order. Only the last one changes the ring.
    /// `confirmed_absent` are nodes that the operator knows to be stopped; `now_ms` is the wall clock.
    ///
    /// # Errors
    /// [`Rejection::NodesAbsent`] unless every absent node is confirmed, [`Rejection::UnknownNode`] for a
    /// confirmed node that the ring never had, and [`Rejection::CannotAdopt`] for a counter out of range.
    pub fn adopt(
        self,
        confirmed_absent: &[NodeId],
        now_ms: u64,
    ) -> Result<Vec<RingCommand>, Rejection> {
        let mut ring = self.ring;
        let confirmed = BTreeSet::from_iter(confirmed_absent);
        if let Some(node) = confirmed_absent
            .iter()
            .find(|node| !ring.roster.contains_key(*node) && !self.removed.contains(node))
        {
            return Err(Rejection::UnknownNode { node: node.clone() });
        }
        if self.absent.iter().any(|node| !confirmed.contains(node)) {
            return Err(Rejection::NodesAbsent { nodes: self.absent });
        }
        let margin = if self.absent.is_empty() {
            MARGIN
        } else {
            WIDE_MARGIN
        };
        ring.generation = ring.generation.max(clock_generation(now_ms));
        advance_counters(&mut ring, margin)?;
        continue_from(&mut ring, self.newest.order());
        Ok(commit::split(&ring))
    }
}

/// Skips the values that the lost history may have used.
pub(super) fn advance_counters(ring: &mut RingState, margin: u64) -> Result<(), Rejection> {
    for (counter, jump) in [
        (&mut ring.generation.0, 1),
        (&mut ring.epoch.0, margin),
        (&mut ring.last_transition.0, margin),
        (&mut ring.last_batch.0, WIDE_MARGIN),
        (&mut ring.next_change.0, margin),
        (&mut ring.last_plan.0, margin),
        (&mut ring.incarnation_floor.0, margin),
    ] {
        if *counter > MAX_COUNTER - jump {
            return Err(cannot_adopt(format!(
                "the reported counter {counter} is out of range"
            )));
        }
        *counter += jump;
    }
    Ok(())
}

/// Drops the decisions that the lost history may have reversed without publishing an epoch.
pub(super) fn continue_from(ring: &mut RingState, (generation, epoch): (Generation, Epoch)) {
    ring.ancestors.insert(generation, epoch);
    if ring.ancestors.len() > MAX_ANCESTORS {
        ring.ancestors.pop_first();
    }
    ring.previous_checksum = ring.checksum;
    ring.layout_epoch = ring.epoch;
    ring.recovery = None;
    ring.batches.0.clear();
    ring.plans.clear();
    ring.maintenance.clear();
    for record in ring.changes.values_mut() {
        record.ran_out = false;
    }
    for copies in &mut ring.retained {
        copies.kept.append(&mut copies.permitted);
        copies.discarded = false;
    }
}
