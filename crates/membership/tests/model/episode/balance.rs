//! Episodes with the load balancer on. It works only on a calm ring, which the ordinary mix of moves rarely
//! gives. So each phase lets it start, and then disturbs it.

use super::Episode;

/// Episodes from this number on run the balancer.
pub const FIRST_WITH_BALANCER: u64 = 2_000_000_000;
const PHASES: u64 = 4;

/// What happens just after a round has started. The phases take these in turn.
const INTERRUPTIONS: &[&str] = &[
    "balance suggest",
    "pause a look",
    "maintain NODE 20000 accept",
    "weight NODE 200",
    "misreports NODE hostile",
    "dies NODE; waits",
    "plans weight NODE 50",
    "balance off",
    "drain NODE",
    "misreports NODE unknown",
    "stops NODE 3",
    "repartition seed",
    "pin NODE owner 4+5+6",
    "misreports NODE immovable",
    "deposes linked; clock 2000; deposed",
    "join n5 accept",
    "misreports NODE missing; waits",
    "convert hash",
    "misreports NODE slow",
    "clock 2000; everybody; proposes; weight NODE 50; commits 0",
    "restores-backup; resume; unhold",
];

/// The moves that are mixed with the ordinary ones.
const OWN: &[&str] = &[
    "balance",
    "heats",
    "misreports",
    "measures",
    "forges-balance",
];

impl Episode {
    pub(super) fn balances(&mut self, number: u64) {
        let is_cache = number % 5 == 4;
        let kind = if is_cache { "cache" } else { "durable" };
        let (bits, rf) = (self.rng.u8(4..6), [3, 3, 2][self.rng.usize(..3)]);
        self.run_line(&format!(
            "ring kind={kind} bits={bits} rf={rf} soak=500 grace=500"
        ));
        (0..7).for_each(|at| self.run_line(&format!("agent n{at} z{} 100", at % 3 + 1)));
        // Feature level 1 refuses the first setting.
        self.run_lines("found accept n0 n1 n2 n3 n4; balance on; upgrades; saves-backup");
        self.run_lines("pin n0 owner 0+1; pin n1 member 2+3");
        for phase in 0..PHASES {
            self.calms_down();
            self.draw_only("heats", 1);
            (0..4).for_each(|_| self.balances_once());

            self.draw_only("heats", 1);
            self.run_line("measures");
            let turn = (number * PHASES + phase) % INTERRUPTIONS.len() as u64;
            let node = format!("n{}", self.rng.u8(..5));
            self.run_lines(&INTERRUPTIONS[turn as usize].replace("NODE", &node));
            self.draw_only("forges-balance", 2);
            (0..3).for_each(|_| self.balances_once());

            if is_cache {
                // The clients of `disturbs` expect durable reads.
                self.draw(15);
            } else {
                self.disturbs(OWN, 30);
            }
        }
        self.run_line("rests");
    }

    fn run_lines(&mut self, lines: &str) {
        lines.split("; ").for_each(|line| self.run_line(line));
    }

    /// Undoes whatever keeps the balancer from working.
    fn calms_down(&mut self) {
        self.run_line("rests");
        let plans = self.world.ring_state().map(|ring| ring.plans.keys());
        for plan in plans
            .into_iter()
            .flatten()
            .map(|id| id.0)
            .collect::<Vec<_>>()
        {
            self.run_line(&format!("drops-plan {plan}"));
        }
        if self.is(|ring| !ring.config.strategy.is_slots()) {
            self.run_lines("layout slots; rests");
        }
        if self.is(|ring| ring.config.replication.rf == 1) {
            self.run_lines("replication 2 2 1 accept; rests");
        }
        self.run_line("balance on 2000");
    }

    /// One round, with time for its handovers, under requests and forged commands.
    fn balances_once(&mut self) {
        self.run_line("measures");
        for _ in 0..4 {
            self.one_of(&["client", "client", "writes", "forges-balance"]);
            self.run_line("goes");
        }
    }
}
