//! Rules for external rings: what they support, how a slot approaches its target, and when a task may run.

mod gate;
mod goals;
pub(crate) mod heirs;
pub(crate) mod maintenance;
mod swap;

use std::collections::BTreeMap;

use annulus_ring::{Generation, Handle, List, Member, NodeId, Slot};

pub use self::gate::Wait;
pub(crate) use self::{
    gate::Gate,
    goals::GoalRules,
    swap::{Swap, next_swap},
};
use super::modes::{Mode, Operation};
use crate::{
    model::{
        Change, ForcedRemoval, Rejection, RingConfig, RingState, Spans, State,
        external::{Move, Origin, Task, Token},
    },
    rules::{chain::without, preflight::checked_reason, strategy::MIN_SLOTS_PER_NODE},
};

/// A ring has too few slots if rounding alone gives a node more than this percentage of an even share.
const MAX_SKEW_PERCENT: usize = 125;

pub(crate) const NO_SOAK: &str = "a soak, because each switch is final";

pub(crate) fn unsupported<T>(what: &str) -> Result<T, Rejection> {
    let what = what.to_owned();
    Err(Rejection::NotForExternal { what })
}

/// Checks the settings of a new ring.
pub(crate) fn check(state: &State, config: &RingConfig) -> Result<(), Rejection> {
    if config.mode() != Mode::External {
        return Ok(());
    }
    state.require(config, Operation::Layout(config.strategy))?;
    if config.safety_window_ms.is_some() {
        state.require(config, Operation::SafetyWindow)?;
    }
    if config.soak_ms > 0 {
        return unsupported(NO_SOAK);
    }
    Ok(())
}

pub(crate) fn check_change(ring: &RingState, change: &Change) -> Result<(), Rejection> {
    match change {
        _ if ring.mode() != Mode::External => Ok(()),
        Change::Replication { .. } => ring.config.require(Operation::ChangeRf),
        Change::Layout { .. } => ring.config.require(Operation::ChangeLayout),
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

/// A warning, if the slots of an external ring are too few to balance this many nodes.
pub(crate) fn too_few_slots(config: &RingConfig, nodes: usize) -> Option<String> {
    let slots = 1_usize << config.slot_bits;
    let skew = (100 * slots.div_ceil(nodes.max(1)) * nodes).div_ceil(slots);
    let (effect, needed) = match config.strategy.is_slots() {
        true if skew > MAX_SKEW_PERCENT => (format!("some own {skew}% of their share"), 4 * nodes),
        false if slots < MIN_SLOTS_PER_NODE * nodes => (
            "their shares can differ widely".to_owned(),
            MIN_SLOTS_PER_NODE * nodes,
        ),
        _ => return None,
    };
    Some(format!(
        "{slots} slots are too few for {nodes} nodes, so {effect}; the number is fixed, and a new ring would need \
         `--slot-bits {}` or more",
        needed.next_power_of_two().ilog2()
    ))
}

pub(crate) fn has_same_members(a: &[Handle], b: &[Handle]) -> bool {
    a.len() == b.len() && without(a, b).is_empty()
}

/// The member of a switched slot's new set that its activation should make the owner. The current choice stays
/// unless it is down or `deposed`. Otherwise a member of the old set has the best chance of holding every write.
pub(crate) fn successor(ring: &RingState, slot: Slot, deposed: Option<Handle>) -> Handle {
    let (new, old) = (ring.slots.list(slot), ring.external.unactivated_set(slot));
    let rank = |handle: &Handle| {
        let is_incoming = old.is_some_and(|old| !old.contains(handle));
        (
            !ring.is_up(*handle),
            Some(*handle) == deposed,
            *handle != new[0],
            ring.is_away(*handle),
            is_incoming,
        )
    };
    let best = new.iter().copied().min_by_key(rank);
    best.filter(|handle| ring.is_up(*handle)).unwrap_or(new[0])
}

/// Whether a move would give slots to an owner that is down, although another member could take them.
pub(crate) fn is_misdirected(ring: &RingState, slot_move: &Move) -> bool {
    let has_choice =
        |new: &[Handle]| !ring.is_up(new[0]) && new.iter().any(|handle| ring.is_up(*handle));
    let mut sets = slot_move
        .slots
        .iter()
        .map(|slot| ring.slots.list(*slot))
        .zip(&slot_move.other_sets);
    match slot_move.task {
        _ if slot_move.origin != Origin::Transition => false,
        Task::Activate => sets.any(|(new, _)| has_choice(new)),
        // The owners that a transition has planned change with its goals.
        _ if slot_move.source.is_none() && slot_move.target.is_none() && !slot_move.is_handover => {
            false
        }
        task => {
            task.precedes_switch() && sets.any(|(old, new)| old[0] != new[0] && has_choice(new))
        }
    }
}

/// `list` with `owner` moved to its front.
pub(crate) fn with_owner(list: &[Handle], owner: Handle) -> List {
    let mut reordered = without(list, &[owner]);
    reordered.insert(0, owner);
    reordered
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
    pub fn slot_groups(&self, slot_move: &Move) -> Vec<SlotGroup> {
        let mut groups: BTreeMap<(&[Handle], &[Handle]), Vec<Slot>> = BTreeMap::new();
        for (at, slot) in slot_move.slots.iter().enumerate() {
            let current = self.slots.list(*slot);
            let other = slot_move.other_sets.get(at).map_or(&[][..], |set| set);
            let sets = match slot_move.task {
                Task::Activate => (other, current),
                Task::Delete => (current, current),
                _ => (current, other),
            };
            groups.entry(sets).or_default().push(*slot);
        }
        let names = |set: &[Handle]| {
            set.iter()
                .filter_map(|handle| self.node_of(*handle))
                .collect()
        };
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
        token > self.newest_token()
    }

    pub(crate) fn newest_token(&self) -> Token {
        Token {
            generation: self.generation,
            counter: self.external.counter,
        }
    }

    /// Whether a member is marked down or in maintenance.
    pub(crate) fn is_away(&self, member: Handle) -> bool {
        !self.is_up(member) || self.is_maintained(member)
    }

    pub(crate) fn is_maintained(&self, member: Handle) -> bool {
        self.by_handle(member)
            .is_some_and(|member| self.maintenance.contains_key(&member.node_id))
    }

    /// The old and new owners of a move's slots, with repetitions.
    pub(crate) fn owners_of<'a>(&'a self, slot_move: &'a Move) -> impl Iterator<Item = Handle> {
        self.sets_of(slot_move)
            .filter_map(|set| set.first().copied())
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
    pub(crate) fn involves(&self, slot_move: &Move, node: &NodeId) -> bool {
        let is_listed = |handle| self.sets_of(slot_move).any(|set| set.contains(&handle));
        slot_move
            .source
            .iter()
            .chain(&slot_move.target)
            .any(|named| named == node)
            || self.handle(node).is_some_and(is_listed)
    }

    fn sets_of<'a>(&'a self, slot_move: &'a Move) -> impl Iterator<Item = &'a [Handle]> {
        let current = slot_move.slots.iter().map(|slot| self.slots.list(*slot));
        current.chain(slot_move.other_sets.iter().map(List::as_slice))
    }
}
