//! The load balancer's settings, and its record of recent rounds. Measurements never enter the state.

use std::collections::{BTreeMap, VecDeque};

use annulus_ring::{Epoch, NodeId, Slot};
use serde::{Deserialize, Serialize};

/// The allowed length of a round, in ms. Agents sample their load every two seconds.
pub const ROUND_MS: std::ops::RangeInclusive<u64> = 2_000..=60 * 60 * 1000;
const DEFAULT_ROUND_MS: u64 = 60_000;
/// The most rounds on record.
pub const MAX_ROUNDS: usize = 64;
/// The most slots in all rounds on record. A restart can cause several rounds of the largest size.
pub const MAX_RECORDED_SLOTS: usize = 4 * annulus_balance::MAX_MOVES;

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

/// The operator's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The mode.
    pub mode: Mode,
    /// The length of a round, in ms of the leader's clock.
    pub every_ms: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            mode: Mode::Off,
            every_ms: DEFAULT_ROUND_MS,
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
        self.transfers.iter().map(|one| one.slots.len()).sum()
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
}

impl Balance {
    pub(crate) fn is_unused(&self) -> bool {
        self.settings.is_default() && self.last_round == 0
    }

    /// The round and transfer that gave `slot` a new owner in `epoch`, if they are still on record.
    #[must_use]
    pub fn cause(&self, slot: Slot, epoch: Epoch) -> Option<(&Round, &Transfer)> {
        let mut rounds = self.rounds.iter();
        let round = rounds.find(|round| round.moved.get(&slot) == Some(&epoch))?;
        let mut transfers = round.moves.transfers.iter();
        Some((round, transfers.find(|one| one.slots.contains(&slot))?))
    }

    pub(crate) fn start_round(&mut self, moves: Moves, at_ms: u64) {
        self.last_round += 1;
        self.rounds.push_back(Round {
            id: self.last_round,
            at_ms,
            moves,
            moved: BTreeMap::new(),
        });
        let mut slots: usize = self.rounds.iter().map(|one| one.moves.slot_count()).sum();
        while (self.rounds.len() > MAX_ROUNDS || slots > MAX_RECORDED_SLOTS)
            && let Some(oldest) = self.rounds.pop_front()
        {
            slots -= oldest.moves.slot_count();
        }
    }

    /// Credits the last round with those slots of a committed handover that it planned.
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
        let of_pair = |one: &&Transfer| (&one.from, &one.to) == (from, to);
        for transfer in moves.transfers.iter().filter(of_pair) {
            for slot in slots {
                if transfer.slots.binary_search(slot).is_ok() && !moved.contains_key(slot) {
                    moved.insert(*slot, epoch);
                    self.moved += 1;
                }
            }
        }
    }
}
