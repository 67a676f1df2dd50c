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
        && ring.changes.values().all(|record| record.phase.ended())
}

fn is_stopped(ring: &RingState) -> bool {
    let is_joint = ring.transition.as_ref().map(|transition| transition.step) == Some(Step::Joint);
    ring.conversion.is_some() || is_joint
}

impl Episode {
    pub(super) fn is(&self, check: impl Fn(&RingState) -> bool) -> bool {
        self.world.ring_state().is_some_and(check)
    }

    pub(super) fn one_of(&mut self, verbs: &[&str]) {
        let verb = verbs[self.rng.usize(..verbs.len())];
        self.draw_only(verb, 1);
    }

    fn writes(&mut self) {
        let (client, key) = (self.rng.u8(..4), self.rng.u8(..64));
        self.run_line(&format!("client {client} writes k{key} hears"));
    }

    /// Makes progress under writes and without new faults, for at most `rounds`.
    fn runs_until(&mut self, rounds: usize, done: impl Fn(&RingState) -> bool) {
        for round in 1..=rounds {
            if self.is(&done) {
                return;
            }
            // The `waits` move outlasts the retry delay after a cutover or a sealed switch has timed out.
            self.run_line(if round % 8 == 0 { "waits" } else { "goes" });
            if self.rng.bool() {
                self.writes();
            }
        }
    }

    /// Makes a random mix of moves: traffic, single steps of nodes and leader, the kinds in `own`, and
    /// all ordinary ones.
    pub(super) fn disturbs(&mut self, own: &[&str], most: usize) {
        for _ in 0..self.rng.usize(..most) {
            match self.rng.u8(..20) {
                0..5 => self.draw(1),
                5..8 => self.writes(),
                8..10 => self.one_of(&["client", "client", "writes"]),
                10..14 => self.one_of(&["acts", "acts", "says", "delivers"]),
                14..16 => self.one_of(&["leads", "leads", "proposes", "commits"]),
                16..18 => self.one_of(own),
                18 => self.one_of(&["dies", "returns", "returns", "deposes", "drops", "clock"]),
                _ if self.rng.u8(..3) == 0 => self.restores_backup(),
                _ => self.run_line("goes"),
            }
        }
    }

    fn restores_backup(&mut self) {
        self.run_line("restores-backup");
        self.draw(2);
        self.run_line("resume");
        self.run_line("unhold");
    }

    /// A node dies and is marked down. It then returns, or is removed by force.
    fn loses_a_node(&mut self) {
        self.draw_only("dies", 1);
        self.run_line("waits");
        (0..self.rng.u8(..5)).for_each(|_| self.run_line("goes"));
        if self.rng.u8(..3) == 0 {
            self.draw_only("remove", 3);
        }
    }

    fn recovers(&mut self) {
        self.draw_only("returns", 3);
        self.draw_only("restores", 1);
        self.draw_only("link", 2);
        self.run_line("resume");
    }

    /// Unseals slots by a pause or a timeout and then writes, so the position that the owner reported at
    /// the joint step is stale.
    fn seals_again(&mut self) {
        // The leader starts its timer before the nodes report.
        self.run_line("leads");
        self.run_line("everybody");
        let stall = ["pause a look", "clock 6000"][self.rng.usize(..2)];
        [stall, "leads", "resume", "everybody"]
            .iter()
            .for_each(|line| self.run_line(line));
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
        self.run_line("upgrades");
        if self.rng.u8(..4) == 0 {
            // The layouts of durable rings that depend on the seed.
            let turn = [0, 3, 4][self.rng.usize(..3)];
            self.begins_in_layout(turn);
        } else {
            self.begins();
        }
        self.run_line("saves-backup");
        for _ in 0..3 {
            if self.rng.bool() {
                // Leaves retained replicas from before the cutover.
                self.one_of(&["join", "drain", "weight"]);
                self.runs_until(40, is_idle);
            }
            // A canceled attempt leaves staging and reports behind, which the next one must not use.
            self.run_line("repartition hash incapable");
            self.run_line("repartition both");
            (0..self.rng.u8(..5)).for_each(|_| self.run_line("goes"));
            self.run_line("abort-repartition");
            self.draw_only("repartition", 3);
            self.disturbs(OWN, 12);
            if self.rng.u8(..3) == 0 {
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
            self.run_line("rests");
        }
    }

    pub(super) fn moves_single_replicas(&mut self) {
        const OWN: &[&str] = &["unseal", "unseal", "pause", "resume", "abort", "rolls-back"];
        let rf = [1, 1, 1, 2, 3][self.rng.usize(..5)];
        let (bits, zones) = (self.rng.u8(2..5), self.rng.usize(1..4));
        let window = ["", "", " window=5000"][self.rng.usize(..3)];
        let layout = ["slots", "slots", "tokens:4", "rendezvous"][self.rng.usize(..4)];
        let grace = [300, 8_000][self.rng.usize(..2)];
        self.run_line(&format!(
            "ring bits={bits} rf={rf} soak=2000 grace={grace}{window}"
        ));
        (0..6).for_each(|at| self.run_line(&format!("agent n{at} z{} 100", at % zones + 1)));
        self.run_line("found accept n0 n1 n2");
        // With rf 1, feature level 1 refuses this.
        self.run_line("join n3 accept");
        self.run_line("upgrades");
        self.run_line("saves-backup");
        self.run_line(&format!("layout {layout}"));
        for round in 0..6 {
            if self.is(|ring| ring.config.replication.rf > 1) {
                self.run_line("replication 1 1 1 accept");
            } else if self.rng.u8(..6) == 0 {
                self.run_line("replication 2 2 1 accept");
            }
            for _ in 0..2 {
                self.one_of(&["join", "join", "drain", "weight", "replace", "row"]);
            }
            for _ in 0..2 {
                self.runs_until(24, |ring| is_idle(ring) || is_stopped(ring));
                if self.is(is_stopped) && self.rng.u8(..3) > 0 {
                    self.seals_again();
                }
                self.disturbs(OWN, 16);
                if self.rng.u8(..6) == 0 {
                    self.loses_a_node();
                }
                self.recovers();
            }
            self.runs_until(12, |ring| {
                let step = ring.transition.as_ref().map(|transition| transition.step);
                step.is_none_or(|step| step == Step::Switched)
            });
            if self.rng.u8(..4) == 0 {
                self.loses_a_node();
            }
            self.disturbs(&["rolls-back", "settle", "unseal"], 20);
            if round % 2 == 1 {
                self.run_line("rests");
            }
        }
    }
}
