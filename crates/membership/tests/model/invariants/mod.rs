//! The invariants, one per file, checked after every entry against what the nodes really hold. The
//! checkers are independent of `decide` and never call it.

mod abort_clean;
pub mod auto_removal;
pub mod balance;
mod cutover;
mod edges;
mod epoch_chain;
mod evidence;
mod exactly_once;
pub mod last_copy;
pub mod layout;
mod loss_reports;
mod no_lost_write;
mod nothing_else;
mod one_owner;
mod one_transition;
mod place_distinct;
mod queue;
mod salvage;
mod silence;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use annulus_membership::{
    Command, Effect, Entry, HandOver, HandoverBatch, Outcome, RequestId, RingCommand, RingState,
    State, TransitionState,
};
use annulus_ring::{Handle, Incarnation, List, NodeId, Position, RingName, Slot};

use super::node::Node;

/// One entry, and the state before and after it.
pub struct Seen<'a> {
    pub ring: &'a RingName,
    pub before: &'a State,
    pub after: &'a State,
    pub entry: &'a Entry,
    pub effect: &'a Effect,
    /// The nodes' real state.
    pub nodes: &'a BTreeMap<NodeId, Node>,
    /// The last write of each slot that was acknowledged to a client.
    pub acknowledged: &'a BTreeMap<Slot, Position>,
}

impl<'a> Seen<'a> {
    fn salvages(&self) -> bool {
        matches!(self.done(), Some(RingCommand::Salvage { .. }))
    }

    /// The ring before and after the entry, if it exists in both states.
    pub fn rings(&self) -> Option<(&'a RingState, &'a RingState)> {
        let before = self.before.rings.get(self.ring)?;
        Some((before, self.after.rings.get(self.ring)?))
    }

    pub fn is_applied(&self) -> bool {
        matches!(self.effect.outcome, Outcome::Applied(_))
    }

    /// Whether the entry repeats a request ID whose response is stored.
    pub fn is_repeated(&self) -> bool {
        self.entry
            .request_id
            .is_some_and(|id| self.before.answer(id).is_some())
    }

    /// The command, if it is for this ring and this entry applied it.
    pub fn done(&self) -> Option<&'a RingCommand> {
        if !self.is_applied() || self.is_repeated() {
            return None;
        }
        match &self.entry.command {
            Command::Ring { ring, command } if ring == self.ring => Some(command),
            _ => None,
        }
    }

    /// The real state of a member's current incarnation.
    pub fn node(&self, ring: &RingState, id: &NodeId) -> Option<&'a Node> {
        let member = ring.members.get(id)?;
        self.nodes.get(id)?.life(member.incarnation)
    }

    /// Like [`Self::node`], but by handle.
    pub fn holder(&self, ring: &RingState, handle: Handle) -> Option<&'a Node> {
        let member = ring.by_handle(handle)?;
        self.nodes.get(&member.node_id)?.life(member.incarnation)
    }
}

/// The history that the checkers need for later entries.
#[derive(Clone, Default)]
pub struct Memory {
    /// The replica sets at the start of the running transition.
    pub lists: Vec<List>,
    /// Incarnations that were removed or aborted, and must never return.
    pub over: BTreeMap<NodeId, BTreeSet<Incarnation>>,
    /// The first response to each request ID.
    pub answers: BTreeMap<RequestId, Outcome>,
}

impl Memory {
    /// Forgets what a restore has undone.
    pub fn rewind(&mut self, ring: &RingState) {
        self.lists = ring
            .slots
            .slots()
            .map(|slot| List::from(ring.slots.list(slot)))
            .collect();
        for (node, over) in &mut self.over {
            if let Some(registered) = ring.registered(node) {
                over.remove(&registered.incarnation);
            }
        }
    }

    pub fn note(&mut self, seen: &Seen<'_>) {
        if let Some(id) = seen.entry.request_id {
            let answer = || seen.effect.outcome.clone();
            self.answers.entry(id).or_insert_with(answer);
        }
        let Some((before, after)) = seen.rings() else {
            return;
        };
        let id = |ring: &RingState| ring.transition.as_ref().map(|transition| transition.id);
        if id(after).is_some() && id(before) != id(after) {
            let slots = before.slots.slots();
            self.lists = slots
                .map(|slot| List::from(before.slots.list(slot)))
                .collect();
        }
        for (node, member) in &before.members {
            if !after.members.contains_key(node) && after.registered(node).is_none() {
                let over = self.over.entry(node.clone()).or_default();
                over.insert(member.incarnation);
            }
        }
    }
}

/// A violated invariant, with a description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub promise: &'static str,
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.promise, self.what)
    }
}

type Check = fn(&Seen<'_>, &Memory) -> Result<(), String>;

/// The name and checker of every invariant.
const INVARIANTS: &[(&str, Check)] = &[
    ("NOTHING-ELSE", nothing_else::check),
    ("EXACTLY-ONCE", exactly_once::check),
    ("EPOCH-CHAIN", epoch_chain::check),
    ("PLACE-DISTINCT", place_distinct::check),
    ("LEGAL-EDGES", edges::check),
    ("ONE-TRANSITION", one_transition::check),
    ("EVIDENCE", evidence::check),
    ("SILENT-IS-SILENT", silence::check),
    ("NO-EARLY-READ", evidence::no_early_read),
    ("ONE-OWNER", one_owner::check),
    ("CUTOVER", cutover::check),
    ("NO-LOST-WRITE", no_lost_write::check),
    ("ABORT-CLEAN", abort_clean::check),
    ("CONTAINED", salvage::check),
    ("LAST-COPY", last_copy::check),
    ("QUEUE", queue::check),
    ("LAYOUT", layout::check),
    ("BALANCE", balance::check),
    ("TRUTHFUL", loss_reports::check),
];

/// The invariants about data, which a cache ring is allowed to lose.
const DURABLE_ONLY: &[&str] = &[
    "EVIDENCE",
    "ONE-OWNER",
    "CUTOVER",
    "NO-LOST-WRITE",
    "LAST-COPY",
];

/// The first invariant that the entry violates.
pub fn judge(seen: &Seen<'_>, memory: &Memory) -> Option<Violation> {
    let is_cache = seen
        .rings()
        .is_some_and(|(ring, _)| !ring.config.kind.is_durable());
    INVARIANTS.iter().find_map(|(promise, check)| {
        if is_cache && DURABLE_ONLY.contains(promise) {
            return None;
        }
        let what = check(seen, memory).err()?;
        Some(Violation { promise, what })
    })
}

/// Fails with the message from `what` unless `holds` is true.
pub fn ensure(holds: bool, what: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(what()) }
}

/// The transition that this entry ended as a whole, and whether its new replica sets took effect.
pub fn ended<'a>(
    before: &'a RingState,
    after: &RingState,
    command: Option<&RingCommand>,
) -> Option<(&'a TransitionState, bool)> {
    let was = before.transition.as_ref()?;
    let is_over = after.transition.as_ref().is_none_or(|is| is.id != was.id);
    let by_advance = matches!(command, Some(RingCommand::Advance { .. }));
    let well = was.step == annulus_ring::Step::Switched && by_advance;
    let is_whole = !matches!(command, Some(RingCommand::Salvage { .. }));
    (is_over && is_whole).then_some((was, well))
}

/// Whether a transition may replace a slot's only replica: rf is 1 and stays 1, from feature level 2 on.
pub fn is_single(seen: &Seen<'_>, ring: &RingState) -> bool {
    let quorums = ring.quorums();
    !seen.after.feature_level.is_first() && (quorums.old.rf, quorums.new.rf) == (1, 1)
}

/// A slot's replicas, ignoring their order.
pub fn as_set(list: &[Handle]) -> BTreeSet<Handle> {
    list.iter().copied().collect()
}

/// The slots whose replica sets differ between two states of one ring.
pub fn changed_replica_sets<'a>(
    before: &'a RingState,
    after: &'a RingState,
) -> impl Iterator<Item = (Slot, &'a [Handle], &'a [Handle])> {
    after.slots.slots().filter_map(|slot| {
        let (was, is) = (before.slots.list(slot), after.slots.list(slot));
        (was != is).then_some((slot, was, is))
    })
}

/// The batch steps of a command.
fn hand_overs(command: &RingCommand) -> &[HandOver] {
    match command {
        RingCommand::HandOver(step) => std::slice::from_ref(step),
        RingCommand::HandOvers(steps) => steps,
        _ => &[],
    }
}

/// The step of a command that commits the batch containing `slot`, and that batch.
fn commit_of<'a>(
    command: &'a RingCommand,
    before: &'a RingState,
    slot: Slot,
) -> Option<(&'a HandOver, &'a HandoverBatch)> {
    hand_overs(command).iter().find_map(|step| {
        let (HandOver::Commit { batch, .. } | HandOver::Succeed { batch, .. }) = step else {
            return None;
        };
        let batch = before.batches.get(batch)?;
        batch.slots.contains(&slot).then_some((step, batch))
    })
}
