//! The load balancer's settings, and its record of recent rounds. Measurements never enter the state.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
};

use annulus_ring::{Epoch, NodeId, Slot, TransitionId};
use serde::{Deserialize, Serialize};

/// The allowed length of a round, in ms. Agents sample their load every two seconds.
pub const ROUND_MS: std::ops::RangeInclusive<u64> = 2_000..=60 * 60 * 1000;
const DEFAULT_ROUND_MS: u64 = 60_000;
/// The most rounds on record.
pub const MAX_ROUNDS: usize = 64;
/// The most slots in all rounds on record. A restart can cause several rounds of the largest size.
pub const MAX_RECORDED_SLOTS: usize = 4 * annulus_balance::MAX_MOVES;
/// A node is left out of the plans once it has made this many of its rounds fail in a row.
pub const MAX_FAILURES: u8 = 3;

/// What the balancer does with the measured load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Nothing. Each node owns a number of slots in proportion to its weight.
    #[default]
    Off,
    /// It plans moves, but makes none.
    Suggest,
    /// It moves slots, in place of balancing by count.
    On,
}

impl Mode {
    /// `off`, `suggest` or `on`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Suggest => "suggest",
            Self::On => "on",
        }
    }
}

/// What the balancer evens out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Measure {
    /// Requests, or the store's own unit of cost.
    #[default]
    Requests,
    /// The memory that keys and values use.
    Bytes,
    /// The number of keys.
    Keys,
}

/// How a node made a cache's round fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// It cannot read an incoming entry.
    Unreadable,
    /// It lacks the memory for the incoming entries.
    Full,
    /// An entry exceeds a size limit.
    TooLarge,
    /// It has lost or skipped moving entries for another reason.
    Lost,
    /// Its copy outlasted the warm-up.
    Slow,
    /// It is unresponsive, or reports a problem.
    Unhealthy,
    /// It would become the owner of a slot without keys that it has evicted or dropped, or that a refill could not copy.
    Lacking,
}

impl fmt::Display for Cause {
    /// Completes a sentence whose subject is the node.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unreadable => "could not read the format of an incoming key",
            Self::Full => "lacked the memory for the incoming keys",
            Self::TooLarge => "found a key that is too large to move",
            Self::Lost => "lost or skipped moving keys",
            Self::Slow => "did not finish its copy within the warm-up",
            Self::Unhealthy => "stopped responding or reported a problem",
            Self::Lacking => "lacked keys of a slot that it was about to own",
        })
    }
}

/// The rounds that one node has made fail since it last took part in a successful one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failures {
    /// Their number.
    pub count: u8,
    /// The cause of the last one.
    pub cause: Cause,
}

impl Failures {
    /// Whether the node gets no more slots. A format does not change by itself, so one such failure is enough.
    #[must_use]
    pub fn bars_receiving(self) -> bool {
        self.count >= MAX_FAILURES || self.cause == Cause::Unreadable
    }

    /// Whether the node also keeps the slots that it has.
    #[must_use]
    pub fn bars_giving(self) -> bool {
        self.bars_receiving() && !matches!(self.cause, Cause::Unreadable | Cause::Full)
    }
}

/// The operator's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The mode.
    pub mode: Mode,
    /// The length of a round, in ms of the leader's clock.
    pub every_ms: u64,
    /// Set only on a plain cache, from feature level 5. With one replica, such a ring is not balanced without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<Measure>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            mode: Mode::Off,
            every_ms: DEFAULT_ROUND_MS,
            by: None,
        }
    }
}

impl Settings {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The slots that a round moves from one owner to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    /// The owner.
    pub from: NodeId,
    /// The next owner.
    pub to: NodeId,
    /// The owner's load before the round, in thousandths of its share.
    pub from_permille: u64,
    /// The same for the next owner.
    pub to_permille: u64,
    /// The slots, sorted.
    pub slots: Vec<Slot>,
}

/// The moves of one round, as the leader proposes them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moves {
    /// The highest load of a node, in thousandths of its share.
    pub skew_permille: u64,
    /// The same after the moves.
    pub expected_permille: u64,
    /// The moves, by pair of nodes.
    pub transfers: Vec<Transfer>,
}

impl Moves {
    /// The number of slots to move.
    #[must_use]
    pub fn slot_count(&self) -> usize {
        self.transfers
            .iter()
            .map(|transfer| transfer.slots.len())
            .sum()
    }
}

/// A round that set out to move slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// The round's ID, counted from 1.
    pub id: u64,
    /// When it started, as Unix time in ms, for display.
    pub at_ms: u64,
    /// What it planned.
    pub moves: Moves,
    /// The planned slots that have moved, each with the epoch in which it did.
    pub moved: BTreeMap<Slot, Epoch>,
    /// On a plain cache: the transition that copies the slots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transition: Option<TransitionId>,
    /// The node that made that transition fail, and how.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<(NodeId, Cause)>,
    /// The keys that the transition has lost, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped_keys: Option<u64>,
}

/// One ring's balancer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Balance {
    /// The operator's settings.
    pub settings: Settings,
    /// The ID of the last round.
    pub last_round: u64,
    /// How many slots all rounds have moved.
    pub moved: u64,
    /// The newest rounds, oldest first: at most [`MAX_ROUNDS`], with at most
    /// [`MAX_RECORDED_SLOTS`] slots in all.
    pub rounds: VecDeque<Round>,
    /// The members that made rounds fail since the balancer was last configured.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failures: BTreeMap<NodeId, Failures>,
}

impl Balance {
    pub(crate) fn is_unused(&self) -> bool {
        self.settings.is_default() && self.last_round == 0 && self.failures.is_empty()
    }

    /// The round and transfer that gave `slot` a new owner in `epoch`, if they are still on record.
    #[must_use]
    pub fn cause(&self, slot: Slot, epoch: Epoch) -> Option<(&Round, &Transfer)> {
        let mut rounds = self.rounds.iter();
        let round = rounds.find(|round| round.moved.get(&slot) == Some(&epoch))?;
        let mut transfers = round.moves.transfers.iter();
        Some((
            round,
            transfers.find(|transfer| transfer.slots.contains(&slot))?,
        ))
    }

    /// The round of a plain cache that `transition` carries out, if it is still on record.
    #[must_use]
    pub fn round_of(&self, transition: TransitionId) -> Option<&Round> {
        self.rounds
            .iter()
            .rfind(|round| round.transition == Some(transition))
    }

    pub(crate) fn note_drops(&mut self, transition: TransitionId, keys: u64) {
        if let Some(round) = self
            .rounds
            .iter_mut()
            .rfind(|round| round.transition == Some(transition))
        {
            round.dropped_keys = Some(keys);
        }
    }

    pub(crate) fn note_failure(&mut self, node: &NodeId, cause: Cause) {
        let count = match self.failures.get(node) {
            Some(earlier) if earlier.bars_receiving() => MAX_FAILURES,
            earlier => earlier.map_or(0, |failure| failure.count) + 1,
        };
        self.failures
            .insert(node.clone(), Failures { count, cause });
        if let Some(round) = self.rounds.back_mut() {
            round.failure = Some((node.clone(), cause));
        }
    }

    pub(crate) fn start_round(
        &mut self,
        moves: Moves,
        transition: Option<TransitionId>,
        at_ms: u64,
    ) {
        self.last_round += 1;
        self.rounds.push_back(Round {
            id: self.last_round,
            at_ms,
            moves,
            moved: BTreeMap::new(),
            transition,
            failure: None,
            dropped_keys: None,
        });
        let mut slots: usize = self
            .rounds
            .iter()
            .map(|round| round.moves.slot_count())
            .sum();
        while (self.rounds.len() > MAX_ROUNDS || slots > MAX_RECORDED_SLOTS)
            && let Some(oldest) = self.rounds.pop_front()
        {
            slots -= oldest.moves.slot_count();
        }
    }

    /// Credits the last round with those slots of a committed handover or a finished copy that it planned.
    pub(crate) fn note_handover(
        &mut self,
        from: &NodeId,
        to: &NodeId,
        slots: &[Slot],
        epoch: Epoch,
    ) {
        let Some(Round { moves, moved, .. }) = self.rounds.back_mut() else {
            return;
        };
        let of_pair = |transfer: &&Transfer| (&transfer.from, &transfer.to) == (from, to);
        for transfer in moves.transfers.iter().filter(of_pair) {
            for slot in slots {
                if transfer.slots.binary_search(slot).is_ok() && !moved.contains_key(slot) {
                    moved.insert(*slot, epoch);
                    self.moved += 1;
                    self.failures.retain(|node, failure| {
                        failure.bars_receiving() || (node != from && node != to)
                    });
                }
            }
        }
    }
}
