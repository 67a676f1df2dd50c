//! Rules for external rings: what they support, how a slot approaches its target, and when a task may run.

use std::{collections::BTreeMap, fmt};

use annulus_ring::{Generation, Handle, List, Member, NodeId, Slot};

use super::modes::Mode;
use crate::{
    model::{
        Change, ForcedRemoval, Rejection, RingConfig, RingState, Spans, State,
        external::{CONCURRENT_MOVES, MAX_DELETIONS, Move, MoveId, Task, Token},
    },
    rules::{chain::without, preflight::checked_reason, time_left},
};

pub(crate) const NO_SOAK: &str = "a soak, because each switch is final";

pub(crate) fn unsupported<T>(what: &str) -> Result<T, Rejection> {
    let what = what.to_owned();
    Err(Rejection::NotForExternal { what })
}

/// Checks the settings of a new ring.
pub(crate) fn check(config: &RingConfig) -> Result<(), Rejection> {
    let mode = config.mode();
    if mode != Mode::External {
        Ok(())
    } else if !config.strategy.is_slots() {
        mode.require(|it| it.computed_layouts)
    } else if config.safety_window_ms.is_some() {
        mode.require(|it| it.safety_window)
    } else if config.soak_ms > 0 {
        unsupported(NO_SOAK)
    } else {
        Ok(())
    }
}

pub(crate) fn check_change(ring: &RingState, change: &Change) -> Result<(), Rejection> {
    match change {
        _ if ring.mode() != Mode::External => Ok(()),
        Change::Replication { .. } => ring.mode().require(|it| it.rf_changes),
        Change::Layout { .. } => ring.mode().require(|it| it.computed_layouts),
        _ => Ok(()),
    }
}

/// Checks a forced removal. The servers can neither fence the member nor elect its successors.
pub(crate) fn check_removal(
    ring: &RingState,
    member: &Member,
    removal: &ForcedRemoval,
) -> Result<(), Rejection> {
    if !removal.empty.is_empty() || !removal.lost.is_empty() {
        return unsupported("giving up slots in a removal; recover the ring without the member");
    }
    let node = member.node_id.clone();
    let slots = Spans::of(ring.owned_by(member.handle));
    if !slots.is_empty() {
        return Err(Rejection::StillOwner { node, slots });
    }
    checked_reason(
        removal
            .stopped
            .as_ref()
            .ok_or(Rejection::StopUnconfirmed { node })?,
    )
}

/// `list` with `owner` moved to its front.
pub(crate) fn with_owner(list: &[Handle], owner: Handle) -> List {
    let mut reordered = without(list, &[owner]);
    reordered.insert(0, owner);
    reordered
}

/// One move's change to a replica set: at most one member leaves, and at most one arrives.
pub(crate) struct Swap {
    pub outgoing: Option<Handle>,
    pub incoming: Option<Handle>,
    pub new: List,
}

/// The next step of `slot` toward `goal`. Members that are down leave first, and zones stay where they can.
pub(crate) fn next_swap(ring: &RingState, slot: Slot, goal: &[Handle]) -> Swap {
    let old = ring.slots.list(slot);
    let zone = |handle: Handle| ring.by_handle(handle).map(|member| &member.zone);
    let leaving = without(old, goal)
        .into_iter()
        .filter(|_| old.len() >= goal.len());
    let outgoing = leaving.min_by_key(|one| ring.is_up(*one));
    let arriving = without(goal, old).into_iter();
    let incoming = arriving.min_by_key(|one| zone(*one) != outgoing.and_then(zone));

    let mut new = without(old, outgoing.as_slice());
    new.extend(incoming);
    new.sort_by_key(|one| goal.iter().position(|it| it == one).unwrap_or(goal.len()));
    let rank = |one: &&Handle| {
        (
            old.first() != Some(*one),
            !ring.is_up(**one),
            !old.contains(one),
        )
    };
    if outgoing.or(incoming).is_some()
        && let Some(&owner) = new.iter().min_by_key(rank)
    {
        new = with_owner(&new, owner);
    }
    Swap {
        outgoing,
        incoming,
        new,
    }
}

/// Why a task cannot be claimed now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// A mover holds it.
    Claimed,
    /// Data movement is paused.
    Paused,
    /// It would erase a copy while deletion is on hold.
    Held,
    /// This much of the grace period is left, in ms.
    Grace(u64),
    /// This member has not confirmed its slots since the bootstrap or recovery.
    Unactivated(NodeId),
    /// It needs this member, which is marked down.
    Down(NodeId),
    /// This other move is fenced.
    Fenced(MoveId),
    /// Enough other copies are running.
    Copies,
    /// Enough other deletions are running.
    Deletions,
    /// It has failed, and is offered again in this many ms.
    Backoff(u64),
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Claimed => f.write_str("a mover has claimed the task"),
            Self::Paused => f.write_str("the ring is paused"),
            Self::Held => f.write_str("the task would erase a copy, and deletion is on hold"),
            Self::Grace(ms) => write!(f, "the grace period ends in {}", time_left(*ms)),
            Self::Unactivated(node) => write!(f, "{node} has not been activated yet"),
            Self::Down(node) => write!(f, "{node} is marked down"),
            Self::Fenced(id) => write!(f, "move {id} is fenced"),
            Self::Copies => write!(f, "{CONCURRENT_MOVES} other copies are running"),
            Self::Deletions => write!(f, "{MAX_DELETIONS} other deletions are running"),
            Self::Backoff(ms) => write!(f, "the next attempt is in {} s", ms.div_ceil(1_000)),
        }
    }
}

/// What all tasks of a ring may wait for. Building it is O(moves), so callers reuse it for every move.
pub(crate) struct Gate<'a> {
    ring: &'a RingState,
    unactivated: Option<&'a NodeId>,
    fenced: Option<(&'a MoveId, &'a Move)>,
    copies: usize,
    deletions: usize,
    grace_left_ms: BTreeMap<MoveId, u64>,
}

impl<'a> Gate<'a> {
    pub(crate) fn new(state: &State, ring: &'a RingState) -> Self {
        let moves = &ring.external.moves;
        let first = moves.values().filter(|one| one.is_first_activation());
        let mut unactivated = first.filter_map(|one| one.target.as_ref());
        let claimed = |task| {
            let is_claimed = |one: &&Move| one.task == task && one.claim.is_some();
            moves.values().filter(is_claimed).count()
        };
        let graces = ring
            .retained
            .iter()
            .filter(|one| !one.kept.is_empty())
            .map(|one| {
                let left_ms = one.grace_left_ms(ring.config.grace_ms, state.ring_time_ms);
                (MoveId(one.session.0), left_ms)
            });
        Self {
            ring,
            unactivated: unactivated.find(|node| !ring.is_force_removed(node)),
            fenced: ring
                .external
                .running()
                .find(|(_, one)| one.fenced_since_ms.is_some()),
            copies: claimed(Task::Copy),
            deletions: claimed(Task::Delete),
            grace_left_ms: graces.collect(),
        }
    }

    pub(crate) fn wait(&self, id: MoveId, one: &Move) -> Option<Wait> {
        let ring = self.ring;
        if one.claim.is_some() {
            return Some(Wait::Claimed);
        }
        if one.task.restores_service() {
            let dead = one
                .target
                .clone()
                .filter(|node| one.is_first_activation() && ring.is_force_removed(node));
            return dead.map(Wait::Down);
        }
        if let Some(&left_ms @ 1..) = self.grace_left_ms.get(&id) {
            return Some(Wait::Grace(left_ms));
        }
        if ring.paused.is_some() && one.task != Task::CatchUp {
            return Some(Wait::Paused);
        }
        // Until every member has accepted its slots, the map may be wrong.
        if let Some(node) = self.unactivated {
            return Some(Wait::Unactivated(node.clone()));
        }
        if ring.held.is_some() && self.erases(one) {
            return Some(Wait::Held);
        }
        if let Some(node) = self.needed(one).find(|node| ring.is_down(node)) {
            return Some(Wait::Down(node.clone()));
        }
        match (one.task, self.fenced) {
            (Task::Fence, Some((other, _))) => Some(Wait::Fenced(*other)),
            (Task::Delete, Some((other, fenced))) if one.overlaps(&fenced.slots) => {
                Some(Wait::Fenced(*other))
            }
            (Task::Delete, _) if self.deletions >= MAX_DELETIONS => Some(Wait::Deletions),
            (Task::Copy, _) if self.copies >= CONCURRENT_MOVES => Some(Wait::Copies),
            _ => None,
        }
    }

    fn erases(&self, one: &Move) -> bool {
        let mut retained =
            (self.ring.retained.iter()).filter(|it| Some(&it.node) == one.target.as_ref());
        one.task == Task::Delete
            || retained.any(|it| one.slots.iter().any(|slot| it.kept.contains(slot)))
    }

    /// A deletion needs its node and every replica. Other tasks need the target, and the old and new owners.
    fn needed(&self, one: &'a Move) -> impl Iterator<Item = &'a NodeId> {
        let ring = self.ring;
        let (node, per_set) = match one.task {
            Task::Delete => (&one.source, usize::MAX),
            _ => (&one.target, 1),
        };
        let handles = ring
            .sets_of(one)
            .flat_map(move |set| set.iter().take(per_set));
        let members = handles.filter_map(move |handle| ring.by_handle(*handle));
        node.iter().chain(members.map(|member| &member.node_id))
    }
}

/// Slots of one task that have the same old and new replica sets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotGroup {
    /// The slots, sorted.
    pub slots: Vec<Slot>,
    /// The set before the switch, owner first. Empty in a first activation.
    pub old: Vec<NodeId>,
    /// The set after the switch. In a deletion, both are the current set.
    pub new: Vec<NodeId>,
}

impl RingState {
    /// The old and new replica sets of a move's slots.
    #[must_use]
    pub fn slot_groups(&self, one: &Move) -> Vec<SlotGroup> {
        let mut groups: BTreeMap<(&[Handle], &[Handle]), Vec<Slot>> = BTreeMap::new();
        for (at, slot) in one.slots.iter().enumerate() {
            let current = self.slots.list(*slot);
            let other = one.other_sets.get(at).map_or(&[][..], |set| set);
            let sets = match one.task {
                Task::Activate => (other, current),
                Task::Delete => (current, current),
                _ => (current, other),
            };
            groups.entry(sets).or_default().push(*slot);
        }
        let names = |set: &[Handle]| set.iter().filter_map(|it| self.node_of(*it)).collect();
        let group = |((old, new), slots)| SlotGroup {
            slots,
            old: names(old),
            new: names(new),
        };
        groups.into_iter().map(group).collect()
    }

    /// Whether `token` is newer than any that these servers gave out, so that they have lost history.
    #[must_use]
    pub fn is_behind(&self, token: Token) -> bool {
        (token.generation, token.counter) > (self.generation, self.external.counter)
    }

    /// The token of the running recovery's survey. It exceeds every token of the lost history, whose
    /// generations are at most the wall-clock time of their own recoveries.
    #[must_use]
    pub fn survey_token(&self) -> Option<Token> {
        let recovery = self.recovery.as_ref()?;
        let used = recovery
            .generation
            .max(self.generation)
            .max(Generation(recovery.since_ms));
        Some(Token {
            generation: used.next(),
            counter: 0,
        })
    }

    pub(crate) fn node_of(&self, handle: Handle) -> Option<NodeId> {
        Some(self.by_handle(handle)?.node_id.clone())
    }

    /// The slots of which `member` is a replica. O(slots x rf).
    pub(crate) fn held_by(&self, member: Handle) -> impl Iterator<Item = Slot> {
        self.slots
            .slots()
            .filter(move |slot| self.slots.list(*slot).contains(&member))
    }

    /// Whether a move's task names `node`.
    pub(crate) fn involves(&self, one: &Move, node: &NodeId) -> bool {
        let is_listed = |handle| self.sets_of(one).any(|set| set.contains(&handle));
        one.source.iter().chain(&one.target).any(|it| it == node)
            || self.handle(node).is_some_and(is_listed)
    }

    fn sets_of<'a>(&'a self, one: &'a Move) -> impl Iterator<Item = &'a [Handle]> {
        let current = one.slots.iter().map(|slot| self.slots.list(*slot));
        current.chain(one.other_sets.iter().map(List::as_slice))
    }
}
