//! The model's script language. A move is one line of text, so a run can be printed, shortened and
//! replayed.
//!
//! To model a new command or failure, add a [`Verb`] to one of the tables in `moves`.

use std::{fmt, sync::OnceLock};

use annulus_membership::{ChangeId, ChangePhase, ChangeRecord};
use annulus_ring::{NodeId, Step, Weight, Zone};
use fastrand::Rng;

use super::{moves, suite::World};

/// One kind of move.
pub struct Verb {
    /// The first word of the move's line.
    pub name: &'static str,
    /// The relative frequency in random draws. With 0, the verb is used only when an episode names it.
    pub weight: u32,
    /// Draws random arguments for the current state. Returns `None` if the verb does not apply.
    pub draw: fn(&World, &mut Rng) -> Option<String>,
    /// Performs the move. Does nothing if it no longer applies, as when shrinking removed an earlier
    /// move.
    pub act: fn(&mut World, Words<'_>),
}

/// One move of a run.
#[derive(Clone)]
pub struct Move {
    verb: &'static Verb,
    words: String,
}

impl Move {
    pub fn new(verb: &'static Verb, words: String) -> Self {
        Self { verb, words }
    }

    /// Parses one line of a scenario.
    pub fn parse(line: &str) -> Result<Self, String> {
        let (name, words) = line.trim().split_once(' ').unwrap_or((line.trim(), ""));
        let verb = by_name(name).ok_or_else(|| format!("there is no move {name:?}"))?;
        Ok(Self::new(verb, words.trim().to_owned()))
    }

    pub fn verb(&self) -> &'static Verb {
        self.verb
    }

    pub fn act(&self, world: &mut World) {
        (self.verb.act)(world, Words(&self.words));
    }
}

impl fmt::Display for Move {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.verb.name)?;
        if self.words.is_empty() {
            return Ok(());
        }
        write!(f, " {}", self.words)
    }
}

/// Parses a scenario with one move per line. Skips empty lines and `#` comments.
pub fn parse(text: &str) -> Result<Vec<Move>, String> {
    text.lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(Move::parse)
        .collect()
}

/// All verbs of all tables.
pub fn verbs() -> impl Iterator<Item = &'static Verb> {
    moves::TABLES.iter().flat_map(|table| table.iter())
}

pub fn by_name(name: &str) -> Option<&'static Verb> {
    verbs().find(|verb| verb.name == name)
}

/// Draws a random move that applies to the current state.
pub fn draw(world: &World, rng: &mut Rng) -> Move {
    static SUMS: OnceLock<Vec<(u32, &'static Verb)>> = OnceLock::new();
    let sums = SUMS.get_or_init(|| {
        let mut sum = 0;
        // Excluding kinds of move helps to find the one that causes a violation.
        let without = std::env::var("ANNULUS_MODEL_WITHOUT").unwrap_or_default();
        let included = |verb: &&Verb| !without.split(',').any(|name| name == verb.name);
        let weighty = verbs().filter(|verb| verb.weight > 0).filter(included);
        weighty
            .map(|verb| {
                sum += verb.weight;
                (sum, verb)
            })
            .collect()
    });
    let total = sums.last().expect("some verb has weight").0;
    loop {
        let at = rng.u32(..total);
        let (_, verb) = sums[sums.partition_point(|(sum, _)| *sum <= at)];
        if ["goes", "leads"].contains(&verb.name) && rng.u8(..slowdown(world)) > 0 {
            continue;
        }
        if let Some(words) = (verb.draw)(world, rng) {
            return Move::new(verb, words);
        }
    }
}

/// The factor by which to prolong the current state. Some states would otherwise pass too quickly for
/// failures and forged commands to hit them.
fn slowdown(world: &World) -> u8 {
    let Some(ring) = world.ring_state() else {
        return 1;
    };
    if ring.batches.values().any(|batch| batch.intent.is_some()) {
        return 4;
    }
    let waits = |record: &ChangeRecord| record.phase == ChangePhase::Queued;
    match &ring.transition {
        Some(transition) => match transition.step {
            Step::Switched | Step::FlippingBack => 10,
            Step::Verified => 5,
            Step::Copying | Step::CatchingUp => 4,
            Step::Joint => 3,
            Step::Prepared | Step::Writing => 1,
        },
        None if ring.chain.is_some() || ring.changes.values().any(waits) => 4,
        None => 1,
    }
}

/// The arguments of a move.
#[derive(Clone, Copy)]
pub struct Words<'a>(pub &'a str);

impl<'a> Words<'a> {
    pub fn all(self) -> &'a str {
        self.0
    }

    pub fn get(self, at: usize) -> Option<&'a str> {
        self.0.split_whitespace().nth(at)
    }

    pub fn number(self, at: usize) -> Option<u64> {
        self.get(at)?.parse().ok()
    }

    pub fn node(self, at: usize) -> Option<NodeId> {
        NodeId::new(self.get(at)?).ok()
    }

    pub fn weight(self, at: usize) -> Option<Weight> {
        Weight::new(u32::try_from(self.number(at)?).ok()?)
    }

    pub fn zone(self, at: usize) -> Option<Zone> {
        Zone::new(self.get(at)?).ok()
    }

    pub fn change(self, at: usize) -> Option<ChangeId> {
        self.number(at).map(ChangeId)
    }

    /// The value of `name=value`.
    pub fn option(self, name: &str) -> Option<&'a str> {
        let mut words = self.0.split_whitespace();
        words.find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
    }
}

/// Draws the arguments of a verb that takes none.
pub fn plain(_: &World, _: &mut Rng) -> Option<String> {
    Some(String::new())
}

/// A random element of `from`.
pub fn one_of<'a, T>(from: &'a [T], rng: &mut Rng) -> Option<&'a T> {
    (!from.is_empty()).then(|| &from[rng.usize(..from.len())])
}
