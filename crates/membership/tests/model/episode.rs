//! Runs: an episode is a world drawn from (seed, number), moved at random, then left alone until it
//! rests. Nothing else goes into it, so the two numbers replay it exactly.

pub mod level_two;

use std::panic::{AssertUnwindSafe, catch_unwind};

use annulus_membership::RingState;
use annulus_ring::NodeId;
use fastrand::Rng;

use super::{
    coverage::Coverage,
    moves::quotes,
    promises::Violation,
    verb::{self, Move},
    world::{Planted, World},
};

/// Random moves of one episode.
const MOVES: usize = 500;
/// Moves of a world at its limits.
const CROWDED_MOVES: usize = 45;
/// Each kind of rare world comes once in so many episodes.
const CROWDS: u64 = 600;
/// Episodes from this number on restore backups.
pub const FIRST_WITH_RESTORES: u64 = 1_000_000_000;
/// What every move costs, in ms of everybody's clock.
const MOVE_MS: u64 = 100;

/// What became of an episode.
pub struct Run {
    pub moves: Vec<Move>,
    pub violation: Option<Violation>,
    pub coverage: Coverage,
}

struct Episode {
    world: World,
    moves: Vec<Move>,
    chance: Rng,
}

impl Episode {
    fn go(&mut self, next: Move) {
        if self.world.violation.is_none() {
            self.moves.push(next.clone());
            self.world.step(&next);
        }
    }

    fn say(&mut self, line: &str) {
        self.go(Move::parse(line).expect("it is a move"));
    }

    fn draw(&mut self, moves: usize) {
        for _ in 0..moves {
            if self.world.violation.is_some() {
                return;
            }
            let next = verb::draw(&self.world, &mut self.chance);
            self.go(next);
        }
    }

    /// Moves of the one verb that its words can be drawn for.
    fn draw_only(&mut self, name: &str, moves: usize) {
        let verb = verb::by_name(name).expect("it is a verb");
        for _ in 0..moves {
            if let Some(words) = (verb.draw)(&self.world, &mut self.chance) {
                self.go(Move::new(verb, words));
            }
        }
    }

    /// A ring and its agents; mostly it is founded at once.
    fn begins(&mut self) {
        let chance = &mut self.chance;
        let rf: u8 = [3, 3, 3, 3, 3, 3, 2, 2, 2, 1, 5][chance.usize(..11)];
        let bits = [2, 2, 3, 3, 3, 4, 5, 1][chance.usize(..8)];
        let (w, r) = match chance.u8(..8) {
            0 | 1 => (rf, 1),
            2 => (1, rf),
            _ => (rf / 2 + 1, rf / 2 + 1),
        };
        let window = ["", "", " window=5000", " window=9000"][chance.usize(..4)];
        let soak = [500, 2_000, 4_000][chance.usize(..3)];
        let grace = [300, 2_500, 8_000, 30_000][chance.usize(..4)];
        let nodes = chance.usize(4..9);
        let zones = [3, 3, 2, 1][chance.usize(..4)];
        let weightless = chance.u8(..5) == 0;
        let early = chance.u8(..3) == 0;
        let is_founded = chance.u8(..4) > 0;
        let founders = chance.usize(3..=nodes.min(6));

        let ring = format!("bits={bits} rf={rf} w={w} r={r} soak={soak} grace={grace}{window}");
        if early {
            self.say(&format!("early {ring}"));
        }
        self.say(&format!("ring {ring}"));
        for at in 0..nodes {
            let weight = if weightless && at < 2 { 0 } else { 100 };
            self.say(&format!("agent n{at} z{} {weight}", at % zones + 1));
        }
        if weightless {
            self.say("found accept n0 n1");
        }
        if !is_founded {
            self.say("found strict n0 n1");
            self.draw(40);
        }
        if weightless && is_founded {
            // Joins are collected, and taken by a founding that names nobody.
            self.say("join n2");
            self.say("join n3");
            self.say("found strict");
        }
        let names: Vec<String> = (0..founders).map(|at| format!("n{at}")).collect();
        if zones < usize::from(rf) {
            self.say(&format!("found strict {}", names.join(" ")));
        }
        self.say(&format!("found accept {}", names.join(" ")));
    }

    /// Bootstraps a ring in one of the layouts, and returns its kind.
    fn begins_in_layout(&mut self, turn: u64) -> &'static str {
        let (layout, kind, rfs) = [
            ("tokens:8", "durable", [2, 3]),
            ("slots", "durable", [2, 3]),
            ("jump", "cache", [1, 1]),
            ("rendezvous", "durable", [2, 3]),
            ("tokens:1", "durable", [2, 2]),
            ("tokens:8", "cache", [1, 2]),
            ("slots", "durable", [2, 2]),
        ][(turn % 7) as usize];
        let (rf, zones) = (rfs[self.chance.usize(..2)], self.chance.usize(1..4));
        let (bits, seed) = (self.chance.u8(3..5), self.chance.u8(..));
        self.say("upgrades");
        self.say(&format!(
            "ring layout={layout} kind={kind} bits={bits} rf={rf} seed={seed} soak=1500 grace=500"
        ));
        (0..8).for_each(|at| self.say(&format!("agent n{at} z{} 100", at % zones + 1)));
        self.draw_only("layout", 1);
        self.say("found accept n5 n1 n2 n3 n4 n0 n6");
        kind
    }

    /// A ring that starts in one layout and is converted to others. It has enough nodes for a
    /// conversion to replace whole replica sets.
    fn varies_layout(&mut self, turn: u64) {
        let kind = self.begins_in_layout(turn);
        if turn.is_multiple_of(2) {
            // Too many tokens.
            self.say("weight n0 10000");
            self.say("layout tokens:16384");
            self.say("abort 1");
            self.say("abort 2");
        }
        for to in ["tokens:3", "rendezvous", "tokens:2"] {
            if kind == "durable" {
                self.starts_chain(to);
            }
            self.draw(MOVES / 5);
            self.say("rests");
        }
    }

    /// Random moves, interrupted by restores of old and recent backups.
    fn restores(&mut self, number: u64) {
        self.say("upgrades");
        if number.is_multiple_of(4) {
            self.begins_in_layout(number / 4);
        } else {
            self.begins();
        }
        for round in 0..12 {
            if round == 0 || self.chance.u8(..4) == 0 {
                self.say("saves-backup");
            }
            self.draw_only("forgets", 1);
            self.draw_only("sets-times", 1);
            (0..self.chance.u8(..10)).for_each(|_| self.say("goes"));
            let moves = self.chance.usize(..60);
            self.draw(moves);
            self.say("restores-backup");
            self.draw(5);
            self.say("resume");
            self.say("unhold");
        }
        self.say("rests");
    }

    /// Runs a conversion into a later link, which random moves alone rarely reach.
    fn starts_chain(&mut self, layout: &str) {
        self.say(&format!("layout {layout}"));
        let is_first_link = |ring: &RingState| ring.chain.is_none() && ring.transition.is_some();
        for _ in 0..80 {
            self.say("goes");
            if !self.world.ring_state().is_some_and(is_first_link) {
                break;
            }
        }
        self.draw_only("forges", 2);
        (0..self.chance.u8(..40)).for_each(|_| self.say("goes"));
        self.say("forges step-too-early 0");
    }

    fn crowds(&mut self, kind: u64) {
        self.say("ring bits=2 rf=3 soak=500 grace=500");
        let zones = if kind == 3 { 2 } else { 3 };
        for at in 0..4 {
            self.say(&format!("agent n{at} z{} 100", at % zones + 1));
        }
        self.say("found accept n0 n1 n2 n3");
        self.say("agent n4 z3 100");
        match kind {
            0 => {
                self.say("crowds-members");
                self.draw_only("join", CROWDED_MOVES);
            }
            1 => {
                self.say("crowds-queue");
                self.draw_only("weight", CROWDED_MOVES);
            }
            2 => {
                self.say("crowds-rings");
                self.draw_only("another-ring", CROWDED_MOVES);
            }
            _ => self.thins_out(),
        }
    }
}

impl Episode {
    /// Plans that are committed, too late, twice, or after who they name has begun another life.
    fn plans(&mut self) {
        self.say("ring bits=3 rf=3 soak=300 grace=300");
        (0..6).for_each(|at| self.say(&format!("agent n{at} z{} 100", at % 3 + 1)));
        self.say("found accept n0 n1 n2 n3");
        for round in 0..24_usize {
            let other = format!("n{}", 4 + self.chance.usize(..2));
            let weight = [50, 100, 200][self.chance.usize(..3)];
            let member = format!("n{}", self.chance.usize(..4));
            match round % 6 {
                0 | 3 => self.say(&format!("plans join {other}, weight {member} {weight}")),
                1 | 4 => self.say(&format!("plans drain {other}")),
                _ => self.say(&format!("plans weight {member} {weight}")),
            }
            self.say("forges plan-that-splits 0");
            self.draw_only("plans", 1);
            match self.chance.u8(..4) {
                0 => self.say(&format!("empties {other}")),
                1 => self.draw_only("drops-plan", 1),
                _ => {}
            }
            self.draw_only("commits-plan", 3);
            (0..30).for_each(|_| self.say("goes"));
            self.say("tick 400");
            (0..6).for_each(|_| self.say("goes"));
            self.say(&format!("renews {other}"));
            self.draw_only("commits-plan", 2);
        }
        self.say("rests");
    }

    /// One node has everything, and somebody else would take its place.
    fn replaces_the_only_one(&mut self) {
        self.say("ring bits=2 rf=3 soak=500 grace=500");
        (0..4).for_each(|at| self.say(&format!("agent n{at} z1 100")));
        self.say("found accept n0");
        (0..CROWDED_MOVES).for_each(|at| self.say(&format!("replace n0 n{}", at % 3 + 1)));
    }

    /// More pins than a ring has room for.
    fn pins_all(&mut self) {
        self.say("ring bits=14 rf=3 soak=500 grace=500");
        (0..3).for_each(|at| self.say(&format!("agent n{at} z{} 100", at + 1)));
        self.say("found accept n0 n1 n2");
        (0..CROWDED_MOVES).for_each(|at| self.say(&format!("pins-all n{}", at % 3)));
    }

    /// Handovers that would seal too many slots at once.
    fn exceeds_seal_limit(&mut self) {
        self.say("upgrades");
        self.say("ring bits=11 rf=3 soak=500 grace=500");
        (0..3).for_each(|at| self.say(&format!("agent n{at} z{} 100", at + 1)));
        self.say("found accept n0 n1 n2");
        (0..CROWDED_MOVES).for_each(|_| self.say("crowds-seals"));
    }

    /// Drained nodes die while they still retain copies, and are removed.
    fn removes_drained_nodes(&mut self) {
        self.say("ring bits=4 rf=3 soak=300 grace=3600000");
        (0..9).for_each(|at| self.say(&format!("agent n{at} z{} 100", at % 3 + 1)));
        self.say("found accept n0 n1 n2 n3 n4 n5 n6 n7 n8");
        for at in 3..9 {
            self.say(&format!("drain n{at}"));
            for pick in 0..40 {
                self.say("goes");
                if self
                    .world
                    .ring_state()
                    .is_some_and(|ring| !ring.waves.is_empty())
                {
                    self.say(&format!("forges wave-end-in-another-life {pick}"));
                }
            }
            self.say(&format!("dies n{at}"));
            self.say("waits");
            (0..3).for_each(|_| self.say("leads"));
            self.say(&format!("remove n{at} stopped=ops"));
        }
    }

    /// Owners fall silent one after the other, and their failovers are forged.
    fn fails_over(&mut self) {
        self.say("ring bits=3 rf=3 soak=300 grace=300");
        (0..4).for_each(|at| self.say(&format!("agent n{at} z{} 100", at % 3 + 1)));
        self.say("found accept n0 n1 n2 n3");
        for round in 0..16 {
            let node = format!("n{}", round % 4);
            self.say(&format!("dies {node}"));
            self.say("waits");
            for pick in 0..4 {
                self.say("leads");
                self.say(&format!("forges failover-on-too-few {pick}"));
                self.say(&format!("forges failover-of-the-living {pick}"));
                self.say("everybody");
            }
            self.say(&format!("returns {node}"));
            (0..12).for_each(|_| self.say("goes"));
        }
    }

    /// All members of some ranges die for good, again and again, and others take their places.
    fn begins_anew(&mut self) {
        self.say("ring bits=3 rf=3 soak=300 grace=300");
        (0..6).for_each(|at| self.say(&format!("agent n{at} z{} 100", at % 3 + 1)));
        self.say("found accept n0 n1 n2 n3 n4 n5");
        for round in 0..6 {
            let dead: Vec<String> = (0..3).map(|at| format!("n{}", (round + at) % 6)).collect();
            dead.iter()
                .for_each(|node| self.say(&format!("dies {node}")));
            self.say("waits");
            // Each of them is an entry.
            (0..3).for_each(|_| self.say("leads"));
            for node in &dead {
                let id = NodeId::new(node).expect("it is a name");
                let [lost, empty] = quotes(&self.world, &id);
                self.say(&format!("remove {node}{lost}{empty} stopped=ops"));
                self.draw_only("forges", 2);
            }
            (0..40).for_each(|_| self.say("goes"));
            self.say("tick 400");
            (0..10).for_each(|_| self.say("goes"));
            for node in &dead {
                self.say(&format!("returns {node}"));
                self.say(&format!("renews {node}"));
                self.say(&format!("join {node} accept"));
            }
            (0..40).for_each(|_| self.say("goes"));
            self.say("tick 400");
            // Until whoever was down is taken for up again.
            (0..8).for_each(|_| self.say("waits"));
        }
        self.say("rests");
    }

    /// Pins that a forged target passes over.
    fn pins_and_unpins(&mut self) {
        self.say("ring bits=3 rf=2 soak=300 grace=300");
        (0..6).for_each(|at| self.say(&format!("agent n{at} z{} 100", at % 2 + 1)));
        self.say("found accept n0 n1 n2 n3 n4 n5");
        for round in 0..12 {
            let node = format!("n{}", self.chance.usize(..6));
            self.say(&format!(
                "pin {node} member {}+{}",
                round % 8,
                (round + 3) % 8
            ));
            (0..4)
                .for_each(|pick| self.say(&format!("forges target-that-passes-over-a-pin {pick}")));
            // Whether who is being looked after has died, nobody can know.
            self.say(&format!("maintain {node} 1000 accept"));
            (0..4).for_each(|_| self.say(&format!("remove {node}")));
            self.say(&format!("maintain {node} 0"));
            (0..30).for_each(|_| self.say("goes"));
            self.say("tick 400");
            (0..6).for_each(|_| self.say("goes"));
            self.say(&format!("unpin {node}"));
        }
    }

    /// Lists are as short as no rule leaves them, and somebody would delete another copy.
    fn thins_out(&mut self) {
        ["hold", "drain n3"].iter().for_each(|line| self.say(line));
        (0..40).for_each(|_| self.say("goes"));
        ["unhold", "tick 9000", "thins"]
            .iter()
            .for_each(|line| self.say(line));
        (0..CROWDED_MOVES).for_each(|pick| self.say(&format!("forges permit-of-the-last {pick}")));
    }
}

impl World {
    /// One move, and what it costs in time.
    pub fn step(&mut self, next: &Move) {
        let accepted = self.coverage.accepted;
        self.now_ms += MOVE_MS;
        next.act(self);
        let is_accepted = self.coverage.accepted > accepted;
        self.coverage.moves += 1;
        self.coverage.accepted_moves += u64::from(is_accepted);
        let verb = self.coverage.verbs.entry(next.verb().name).or_default();
        verb.0 += 1;
        verb.1 += u64::from(is_accepted);
    }
}

/// One whole episode.
pub fn play(seed: u64, number: u64, planted: Option<Planted>) -> Run {
    let mut episode = Episode {
        world: World::new(),
        moves: Vec::new(),
        chance: Rng::with_seed(
            seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .wrapping_add(number),
        ),
    };
    episode.world.planted = planted;
    let panicked = catch_unwind(AssertUnwindSafe(|| match number % CROWDS {
        _ if number >= FIRST_WITH_RESTORES => episode.restores(number),
        kind @ 11..15 => episode.crowds(kind - 11),
        115 => episode.replaces_the_only_one(),
        116 => episode.pins_all(),
        117 => episode.exceeds_seal_limit(),
        128..130 => {
            episode.say("upgrades");
            episode.fails_over();
        }
        130..136 => episode.removes_drained_nodes(),
        118 => episode.pins_and_unpins(),
        119..124 => episode.fails_over(),
        124..128 => episode.begins_anew(),
        _ if number % level_two::PERIOD == level_two::REPARTITIONS => episode.repartitions(),
        _ if number % level_two::PERIOD == level_two::SINGLE_REPLICAS => {
            episode.moves_single_replicas();
        }
        kind if kind % 16 == 1 && kind > 1 => episode.plans(),
        kind if kind % 4 == 2 => episode.varies_layout(number / 4),
        _ => {
            episode.begins();
            episode.draw(MOVES);
            episode.say("rests");
        }
    }));
    Run {
        moves: episode.moves,
        violation: broken(episode.world.violation, panicked),
        coverage: episode.world.coverage,
    }
}

/// The same moves again, or some of them.
pub fn replay(moves: &[Move], planted: Option<Planted>) -> (World, Option<Violation>) {
    let mut world = World::new();
    world.planted = planted;
    let panicked = catch_unwind(AssertUnwindSafe(|| {
        for next in moves {
            if world.violation.is_some() {
                return;
            }
            world.step(next);
        }
    }));
    let violation = broken(world.violation.take(), panicked);
    (world, violation)
}

fn broken(
    violation: Option<Violation>,
    panicked: Result<(), Box<dyn std::any::Any + Send>>,
) -> Option<Violation> {
    let Err(panic) = panicked else {
        return violation;
    };
    let text = panic.downcast_ref::<String>().cloned();
    let what = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
    Some(Violation {
        promise: "NO-PANIC",
        what: what.unwrap_or_default(),
    })
}
