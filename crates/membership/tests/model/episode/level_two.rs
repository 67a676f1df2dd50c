//! Episodes for repartitions and for durable rings with one replica. Both need steady writes and
//! faults inside short steps, which the ordinary mix of moves rarely gives.

use annulus_membership::RingState;
use annulus_ring::Step;

use super::Episode;

/// Episodes with this remainder of [`PERIOD`] repartition their ring.
pub const REPARTITIONS: u64 = 5;
/// Episodes with this remainder move single replicas.
pub const SINGLE_REPLICAS: u64 = 21;
pub const PERIOD: u64 = 32;

fn is_idle(ring: &RingState) -> bool {
    ring.transition.is_none()
        && ring.chain.is_none()
        && ring.changes.values().all(|one| one.phase.ended())
}

fn is_stopped(ring: &RingState) -> bool {
    let is_joint = ring.transition.as_ref().map(|one| one.step) == Some(Step::Joint);
    ring.conversion.is_some() || is_joint
}

impl Episode {
    fn is(&self, check: impl Fn(&RingState) -> bool) -> bool {
        self.world.ring_state().is_some_and(check)
    }

    fn one_of(&mut self, verbs: &[&str]) {
        let verb = verbs[self.chance.usize(..verbs.len())];
        self.draw_only(verb, 1);
    }

    fn writes(&mut self) {
        let (client, key) = (self.chance.u8(..4), self.chance.u8(..64));
        self.say(&format!("client {client} writes k{key} hears"));
    }

    /// Makes progress under writes and without new faults, for at most `rounds`.
    fn runs_until(&mut self, rounds: usize, done: impl Fn(&RingState) -> bool) {
        for round in 1..=rounds {
            if self.is(&done) {
                return;
            }
            // `waits` outlasts the pause after a failed stop.
            self.say(if round % 8 == 0 { "waits" } else { "goes" });
            if self.chance.bool() {
                self.writes();
            }
        }
    }

    /// Traffic, single steps of nodes and leader, `own` verbs, and every ordinary move.
    fn disturbs(&mut self, own: &[&str], most: usize) {
        for _ in 0..self.chance.usize(..most) {
            match self.chance.u8(..20) {
                0..5 => self.draw(1),
                5..8 => self.writes(),
                8..10 => self.one_of(&["client", "client", "writes"]),
                10..14 => self.one_of(&["acts", "acts", "says", "delivers"]),
                14..16 => self.one_of(&["leads", "leads", "proposes", "commits"]),
                16..18 => self.one_of(own),
                18 => self.one_of(&["dies", "returns", "returns", "deposes", "drops", "clock"]),
                _ if self.chance.u8(..3) == 0 => self.restores_backup(),
                _ => self.say("goes"),
            }
        }
    }

    fn restores_backup(&mut self) {
        self.say("restores-backup");
        self.draw(2);
        self.say("resume");
        self.say("unhold");
    }

    /// A node dies and is marked down. It then returns, or is removed by force.
    fn loses_a_node(&mut self) {
        self.draw_only("dies", 1);
        self.say("waits");
        (0..self.chance.u8(..5)).for_each(|_| self.say("goes"));
        if self.chance.u8(..3) == 0 {
            self.draw_only("remove", 3);
        }
    }

    fn recovers(&mut self) {
        self.draw_only("returns", 3);
        self.draw_only("restores", 1);
        self.draw_only("link", 2);
        self.say("resume");
    }

    /// Lifts a seal by a pause or a timeout, and writes. The J of that joint step is then too old.
    fn seals_again(&mut self) {
        // The leader starts its timer before the nodes report.
        self.say("leads");
        self.say("everybody");
        let stall = ["pause a look", "clock 6000"][self.chance.usize(..2)];
        [stall, "leads", "resume", "everybody"]
            .iter()
            .for_each(|line| self.say(line));
        self.draw_only("writes", 4);
        self.runs_until(12, is_stopped);
    }

    pub(super) fn repartitions(&mut self) {
        const OWN: &[&str] = &[
            "repartition",
            "cutover",
            "cutover",
            "finishes-unflushed",
            "maintain",
            "join",
            "pause",
            "resume",
            "abort-repartition",
        ];
        self.say("upgrades");
        if self.chance.u8(..4) == 0 {
            // The layouts of durable rings that depend on the seed.
            let turn = [0, 3, 4][self.chance.usize(..3)];
            self.begins_in_layout(turn);
        } else {
            self.begins();
        }
        self.say("saves-backup");
        for _ in 0..3 {
            if self.chance.bool() {
                // Leaves retained replicas from before the cutover.
                self.one_of(&["join", "drain", "weight"]);
                self.runs_until(40, is_idle);
            }
            // A canceled attempt leaves staging and reports behind, which the next one must not use.
            self.say("repartition hash incapable");
            self.say("repartition both");
            (0..self.chance.u8(..5)).for_each(|_| self.say("goes"));
            self.say("abort-repartition");
            self.draw_only("repartition", 3);
            self.disturbs(OWN, 12);
            if self.chance.u8(..3) == 0 {
                self.loses_a_node();
            }
            for _ in 0..2 {
                self.recovers();
                self.runs_until(20, |ring| ring.repartition.is_none() || is_stopped(ring));
                self.disturbs(OWN, 14);
            }
            self.recovers();
            self.runs_until(20, |ring| ring.repartition.is_none());
            self.disturbs(&["discard", "tick", "convert", "abort-repartition"], 30);
            self.say("rests");
        }
    }

    pub(super) fn moves_single_replicas(&mut self) {
        const OWN: &[&str] = &["unseal", "unseal", "pause", "resume", "abort", "rolls-back"];
        let rf = [1, 1, 1, 2, 3][self.chance.usize(..5)];
        let (bits, zones) = (self.chance.u8(2..5), self.chance.usize(1..4));
        let window = ["", "", " window=5000"][self.chance.usize(..3)];
        let layout = ["slots", "slots", "tokens:4", "rendezvous"][self.chance.usize(..4)];
        let grace = [300, 8_000][self.chance.usize(..2)];
        self.say(&format!(
            "ring bits={bits} rf={rf} soak=2000 grace={grace}{window}"
        ));
        (0..6).for_each(|at| self.say(&format!("agent n{at} z{} 100", at % zones + 1)));
        self.say("found accept n0 n1 n2");
        // With rf 1, feature level 1 refuses this.
        self.say("join n3 accept");
        self.say("upgrades");
        self.say("saves-backup");
        self.say(&format!("layout {layout}"));
        for round in 0..6 {
            if self.is(|ring| ring.config.replication.rf > 1) {
                self.say("replication 1 1 1 accept");
            } else if self.chance.u8(..6) == 0 {
                self.say("replication 2 2 1 accept");
            }
            for _ in 0..2 {
                self.one_of(&["join", "join", "drain", "weight", "replace", "row"]);
            }
            for _ in 0..2 {
                self.runs_until(24, |ring| is_idle(ring) || is_stopped(ring));
                if self.is(is_stopped) && self.chance.u8(..3) > 0 {
                    self.seals_again();
                }
                self.disturbs(OWN, 16);
                if self.chance.u8(..6) == 0 {
                    self.loses_a_node();
                }
                self.recovers();
            }
            self.runs_until(12, |ring| {
                let step = ring.transition.as_ref().map(|one| one.step);
                step.is_none_or(|step| step == Step::Switched)
            });
            if self.chance.u8(..4) == 0 {
                self.loses_a_node();
            }
            self.disturbs(&["rolls-back", "settle", "unseal"], 20);
            if round % 2 == 1 {
                self.say("rests");
            }
        }
    }
}
