//! An episode builds a world from a seed and an episode number, makes random moves, and then runs until
//! the ring is idle. There is no other input, so the two numbers replay it exactly.

pub mod balance;
pub mod level_two;
pub mod outage;

use std::panic::{AssertUnwindSafe, catch_unwind};

use annulus_membership::RingState;
use annulus_ring::NodeId;
use fastrand::Rng;

use super::{
    coverage::Coverage,
    invariants::Violation,
    moves::quotes,
    suite::{Planted, World},
    verb::{self, Move},
};

/// The number of random moves in an episode.
const MOVES: usize = 500;
/// The number of random moves in an episode at the size limits.
const CROWDED_MOVES: usize = 45;
/// Each rare kind of episode occurs once in this many episodes.
const RARE_EPISODE_PERIOD: u64 = 600;
/// Episodes from this number on restore backups.
pub const FIRST_WITH_RESTORES: u64 = 1_000_000_000;
/// How far each move advances the clock, in ms.
const MOVE_MS: u64 = 100;

/// The result of an episode.
pub struct Run {
    pub moves: Vec<Move>,
    pub violation: Option<Violation>,
    pub coverage: Coverage,
}

struct Episode {
    world: World,
    moves: Vec<Move>,
    rng: Rng,
}

impl Episode {
    fn go(&mut self, next: Move) {
        if self.world.violation.is_none() {
            self.moves.push(next.clone());
            self.world.step(&next);
        }
    }

    fn run_line(&mut self, line: &str) {
        self.go(Move::parse(line).expect("it is a move"));
    }

    fn draw(&mut self, moves: usize) {
        for _ in 0..moves {
            if self.world.violation.is_some() {
                return;
            }
            let next = verb::draw(&self.world, &mut self.rng);
            self.go(next);
        }
    }

    /// Makes up to `moves` moves of the kind `name`, with random arguments.
    fn draw_only(&mut self, name: &str, moves: usize) {
        let verb = verb::by_name(name).expect("it is a verb");
        for _ in 0..moves {
            if let Some(words) = (verb.draw)(&self.world, &mut self.rng) {
                self.go(Move::new(verb, words));
            }
        }
    }

    /// Creates a ring and its agents, and usually bootstraps it at once.
    fn begins(&mut self) {
        let rng = &mut self.rng;
        let rf: u8 = [3, 3, 3, 3, 3, 3, 2, 2, 2, 1, 5][rng.usize(..11)];
        let bits = [2, 2, 3, 3, 3, 4, 5, 1][rng.usize(..8)];
        let (w, r) = match rng.u8(..8) {
            0 | 1 => (rf, 1),
            2 => (1, rf),
            _ => (rf / 2 + 1, rf / 2 + 1),
        };
        let window = ["", "", " window=5000", " window=9000"][rng.usize(..4)];
        let soak = [500, 2_000, 4_000][rng.usize(..3)];
        let grace = [300, 2_500, 8_000, 30_000][rng.usize(..4)];
        let nodes = rng.usize(4..9);
        let zones = [3, 3, 2, 1][rng.usize(..4)];
        let weightless = rng.u8(..5) == 0;
        let early = rng.u8(..3) == 0;
        let is_founded = rng.u8(..4) > 0;
        let founders = rng.usize(3..=nodes.min(6));

        let ring = format!("bits={bits} rf={rf} w={w} r={r} soak={soak} grace={grace}{window}");
        if early {
            self.run_line(&format!("early {ring}"));
        }
        self.run_line(&format!("ring {ring}"));
        for at in 0..nodes {
            let weight = if weightless && at < 2 { 0 } else { 100 };
            self.run_line(&format!("agent n{at} z{} {weight}", at % zones + 1));
        }
        if weightless {
            self.run_line("found accept n0 n1");
        }
        if !is_founded {
            self.run_line("found strict n0 n1");
            self.draw(40);
        }
        if weightless && is_founded {
            // Joins before the bootstrap are queued. A bootstrap that names no nodes uses them.
            self.run_line("join n2");
            self.run_line("join n3");
            self.run_line("found strict");
        }
        let names: Vec<String> = (0..founders).map(|at| format!("n{at}")).collect();
        if zones < usize::from(rf) {
            self.run_line(&format!("found strict {}", names.join(" ")));
        }
        self.run_line(&format!("found accept {}", names.join(" ")));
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
        let (rf, zones) = (rfs[self.rng.usize(..2)], self.rng.usize(1..4));
        let (bits, seed) = (self.rng.u8(3..5), self.rng.u8(..));
        self.run_line("upgrades");
        self.run_line(&format!(
            "ring layout={layout} kind={kind} bits={bits} rf={rf} seed={seed} soak=1500 grace=500"
        ));
        (0..8).for_each(|at| self.run_line(&format!("agent n{at} z{} 100", at % zones + 1)));
        self.draw_only("layout", 1);
        self.run_line("found accept n5 n1 n2 n3 n4 n0 n6");
        kind
    }

    /// A ring that starts in one layout and is converted to others. It has enough nodes for a
    /// conversion to replace whole replica sets.
    fn varies_layout(&mut self, turn: u64) {
        let kind = self.begins_in_layout(turn);
        if turn.is_multiple_of(2) {
            // This weight and token count together exceed the token limit.
            self.run_line("weight n0 10000");
            self.run_line("layout tokens:16384");
            self.run_line("abort 1");
            self.run_line("abort 2");
        }
        for to in ["tokens:3", "rendezvous", "tokens:2"] {
            if kind == "durable" {
                self.starts_chain(to);
            }
            self.draw(MOVES / 5);
            self.run_line("rests");
        }
    }

    /// Random moves, interrupted by restores of old and recent backups.
    fn restores(&mut self, number: u64) {
        self.run_line("upgrades");
        if number.is_multiple_of(4) {
            self.begins_in_layout(number / 4);
        } else {
            self.begins();
        }
        for round in 0..12 {
            if round == 0 || self.rng.u8(..4) == 0 {
                self.run_line("saves-backup");
            }
            self.draw_only("forgets", 1);
            self.draw_only("sets-times", 1);
            self.draw_only("reports-loss", 1);
            (0..self.rng.u8(..10)).for_each(|_| self.run_line("goes"));
            let moves = self.rng.usize(..60);
            self.draw(moves);
            self.run_line("restores-backup");
            self.draw(5);
            self.run_line("resume");
            self.run_line("unhold");
        }
        self.run_line("rests");
    }

    /// Advances a layout change past the first transition of its chain, which random moves rarely do.
    fn starts_chain(&mut self, layout: &str) {
        self.run_line(&format!("layout {layout}"));
        let is_first_link = |ring: &RingState| ring.chain.is_none() && ring.transition.is_some();
        for _ in 0..80 {
            self.run_line("goes");
            if !self.world.ring_state().is_some_and(is_first_link) {
                break;
            }
        }
        self.draw_only("forges", 2);
        (0..self.rng.u8(..40)).for_each(|_| self.run_line("goes"));
        self.run_line("forges step-too-early 0");
    }

    fn crowds(&mut self, kind: u64) {
        self.run_line("ring bits=2 rf=3 soak=500 grace=500");
        let zones = if kind == 3 { 2 } else { 3 };
        for at in 0..4 {
            self.run_line(&format!("agent n{at} z{} 100", at % zones + 1));
        }
        self.run_line("found accept n0 n1 n2 n3");
        self.run_line("agent n4 z3 100");
        match kind {
            0 => {
                self.run_line("crowds-members");
                self.draw_only("join", CROWDED_MOVES);
            }
            1 => {
                self.run_line("crowds-queue");
                self.draw_only("weight", CROWDED_MOVES);
            }
            2 => {
                self.run_line("crowds-rings");
                self.draw_only("another-ring", CROWDED_MOVES);
            }
            _ => self.thins_out(),
        }
    }
}

impl Episode {
    /// Commits plans in time, too late, twice, or after a node in the plan got a new incarnation.
    fn plans(&mut self) {
        self.run_line("ring bits=3 rf=3 soak=300 grace=300");
        (0..6).for_each(|at| self.run_line(&format!("agent n{at} z{} 100", at % 3 + 1)));
        self.run_line("found accept n0 n1 n2 n3");
        for round in 0..24_usize {
            let other = format!("n{}", 4 + self.rng.usize(..2));
            let weight = [50, 100, 200][self.rng.usize(..3)];
            let member = format!("n{}", self.rng.usize(..4));
            match round % 6 {
                0 | 3 => self.run_line(&format!("plans join {other}, weight {member} {weight}")),
                1 | 4 => self.run_line(&format!("plans drain {other}")),
                _ => self.run_line(&format!("plans weight {member} {weight}")),
            }
            self.run_line("forges plan-that-splits 0");
            self.draw_only("plans", 1);
            match self.rng.u8(..4) {
                0 => self.run_line(&format!("empties {other}")),
                1 => self.draw_only("drops-plan", 1),
                _ => {}
            }
            self.draw_only("commits-plan", 3);
            (0..30).for_each(|_| self.run_line("goes"));
            self.run_line("tick 400");
            (0..6).for_each(|_| self.run_line("goes"));
            self.run_line(&format!("renews {other}"));
            self.draw_only("commits-plan", 2);
        }
        self.run_line("rests");
    }

    /// Replaces the only member of a ring.
    fn replaces_the_only_one(&mut self) {
        self.run_line("ring bits=2 rf=3 soak=500 grace=500");
        (0..4).for_each(|at| self.run_line(&format!("agent n{at} z1 100")));
        self.run_line("found accept n0");
        (0..CROWDED_MOVES).for_each(|at| self.run_line(&format!("replace n0 n{}", at % 3 + 1)));
    }

    /// Requests more pins than the limit allows.
    fn pins_all(&mut self) {
        self.run_line("ring bits=14 rf=3 soak=500 grace=500");
        (0..3).for_each(|at| self.run_line(&format!("agent n{at} z{} 100", at + 1)));
        self.run_line("found accept n0 n1 n2");
        (0..CROWDED_MOVES).for_each(|at| self.run_line(&format!("pins-all n{}", at % 3)));
    }

    /// Handovers that would seal too many slots at once.
    fn exceeds_seal_limit(&mut self) {
        self.run_line("upgrades");
        self.run_line("ring bits=11 rf=3 soak=500 grace=500");
        (0..3).for_each(|at| self.run_line(&format!("agent n{at} z{} 100", at + 1)));
        self.run_line("found accept n0 n1 n2");
        (0..CROWDED_MOVES).for_each(|_| self.run_line("crowds-seals"));
    }

    /// Drained nodes die while they still retain copies, and are removed.
    fn removes_drained_nodes(&mut self) {
        self.run_line("ring bits=4 rf=3 soak=300 grace=3600000");
        (0..9).for_each(|at| self.run_line(&format!("agent n{at} z{} 100", at % 3 + 1)));
        self.run_line("found accept n0 n1 n2 n3 n4 n5 n6 n7 n8");
        for at in 3..9 {
            self.run_line(&format!("drain n{at}"));
            for pick in 0..40 {
                self.run_line("goes");
                if self
                    .world
                    .ring_state()
                    .is_some_and(|ring| !ring.batches.is_empty())
                {
                    self.run_line(&format!("forges wave-end-in-another-life {pick}"));
                }
            }
            self.run_line(&format!("dies n{at}"));
            self.run_line("waits");
            (0..3).for_each(|_| self.run_line("leads"));
            self.run_line(&format!("remove n{at} stopped=ops"));
        }
    }

    /// Owners become unresponsive one after another, and forged failovers are proposed for them.
    fn fails_over(&mut self) {
        self.run_line("ring bits=3 rf=3 soak=300 grace=300");
        (0..4).for_each(|at| self.run_line(&format!("agent n{at} z{} 100", at % 3 + 1)));
        self.run_line("found accept n0 n1 n2 n3");
        for round in 0..16 {
            let node = format!("n{}", round % 4);
            self.run_line(&format!("dies {node}"));
            self.run_line("waits");
            for pick in 0..4 {
                self.run_line("leads");
                self.run_line(&format!("forges failover-on-too-few {pick}"));
                self.run_line(&format!("forges failover-of-the-living {pick}"));
                self.run_line("everybody");
            }
            self.run_line(&format!("returns {node}"));
            (0..12).for_each(|_| self.run_line("goes"));
        }
    }

    /// Repeatedly kills every replica of some slots, which then restart empty on other nodes.
    fn restarts_slots_empty(&mut self) {
        self.run_line("ring bits=3 rf=3 soak=300 grace=300");
        (0..6).for_each(|at| self.run_line(&format!("agent n{at} z{} 100", at % 3 + 1)));
        self.run_line("found accept n0 n1 n2 n3 n4 n5");
        for round in 0..6 {
            let dead: Vec<String> = (0..3).map(|at| format!("n{}", (round + at) % 6)).collect();
            dead.iter()
                .for_each(|node| self.run_line(&format!("dies {node}")));
            self.run_line("waits");
            // The leader needs one entry per dead node.
            (0..3).for_each(|_| self.run_line("leads"));
            for node in &dead {
                let id = NodeId::new(node).expect("it is a name");
                let [lost, empty] = quotes(&self.world, &id);
                self.run_line(&format!("remove {node}{lost}{empty} stopped=ops"));
                self.draw_only("forges", 2);
            }
            (0..40).for_each(|_| self.run_line("goes"));
            self.run_line("tick 400");
            (0..10).for_each(|_| self.run_line("goes"));
            for node in &dead {
                self.run_line(&format!("returns {node}"));
                self.run_line(&format!("renews {node}"));
                self.run_line(&format!("join {node} accept"));
            }
            (0..40).for_each(|_| self.run_line("goes"));
            self.run_line("tick 400");
            // Wait until the nodes that were down are marked up again.
            (0..8).for_each(|_| self.run_line("waits"));
        }
        self.run_line("rests");
    }

    /// Adds and removes pins, and forges targets that ignore them.
    fn pins_and_unpins(&mut self) {
        self.run_line("ring bits=3 rf=2 soak=300 grace=300");
        (0..6).for_each(|at| self.run_line(&format!("agent n{at} z{} 100", at % 2 + 1)));
        self.run_line("found accept n0 n1 n2 n3 n4 n5");
        for round in 0..12 {
            let node = format!("n{}", self.rng.usize(..6));
            self.run_line(&format!(
                "pin {node} member {}+{}",
                round % 8,
                (round + 3) % 8
            ));
            (0..4).for_each(|pick| {
                self.run_line(&format!("forges target-that-passes-over-a-pin {pick}"))
            });
            // Try to remove a node in maintenance, whose absence does not show that it is dead.
            self.run_line(&format!("maintain {node} 1000 accept"));
            (0..4).for_each(|_| self.run_line(&format!("remove {node}")));
            self.run_line(&format!("maintain {node} 0"));
            (0..30).for_each(|_| self.run_line("goes"));
            self.run_line("tick 400");
            (0..6).for_each(|_| self.run_line("goes"));
            self.run_line(&format!("unpin {node}"));
        }
    }

    /// Makes replica sets shorter than the rules allow, then tries to delete a retained replica.
    fn thins_out(&mut self) {
        ["hold", "drain n3"]
            .iter()
            .for_each(|line| self.run_line(line));
        (0..40).for_each(|_| self.run_line("goes"));
        // A drained member has nothing to rebuild.
        self.run_line("upgrades");
        self.run_line("maintain n3 1000 accept");
        (0..CROWDED_MOVES).for_each(|_| self.run_line("declares n3"));
        ["maintain n3 0", "unhold", "tick 9000", "thins"]
            .iter()
            .for_each(|line| self.run_line(line));
        (0..CROWDED_MOVES)
            .for_each(|pick| self.run_line(&format!("forges permit-of-the-last {pick}")));
    }
}

impl World {
    /// Makes one move and advances the clock.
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

/// Runs one episode.
pub fn play(seed: u64, number: u64, planted: Option<Planted>) -> Run {
    let mut episode = Episode {
        world: World::new(),
        moves: Vec::new(),
        rng: Rng::with_seed(
            seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .wrapping_add(number),
        ),
    };
    episode.world.planted = planted;
    let panicked = catch_unwind(AssertUnwindSafe(|| match number % RARE_EPISODE_PERIOD {
        _ if number >= outage::FIRST_WITH_OUTAGES => episode.has_outages(number),
        _ if number >= balance::FIRST_WITH_BALANCER => episode.balances(number),
        _ if number >= FIRST_WITH_RESTORES => episode.restores(number),
        kind @ 11..15 => episode.crowds(kind - 11),
        115 => episode.replaces_the_only_one(),
        116 => episode.pins_all(),
        117 => episode.exceeds_seal_limit(),
        128..130 => {
            episode.run_line("upgrades");
            episode.fails_over();
        }
        130..136 => episode.removes_drained_nodes(),
        118 => episode.pins_and_unpins(),
        119..124 => episode.fails_over(),
        124..128 => episode.restarts_slots_empty(),
        _ if number % level_two::PERIOD == level_two::REPARTITIONS => episode.repartitions(),
        _ if number % level_two::PERIOD == level_two::SINGLE_REPLICAS => {
            episode.moves_single_replicas();
        }
        kind if kind % 16 == 1 && kind > 1 => episode.plans(),
        kind if kind % 4 == 2 => episode.varies_layout(number / 4),
        _ => {
            episode.begins();
            if number % 8 == 7 {
                episode.run_line("pages");
            }
            episode.draw(MOVES);
            episode.run_line("rests");
        }
    }));
    Run {
        moves: episode.moves,
        violation: broken(episode.world.suite.violation, panicked),
        coverage: episode.world.suite.coverage,
    }
}

/// Replays `moves` on a new world.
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
