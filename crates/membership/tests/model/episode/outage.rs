//! Episodes in which nodes lose the leader, restart and serve on their own, while the leader may go on
//! without them.

use annulus_ring::NodeId;

use super::Episode;

/// Episodes from this number on have outages.
pub const FIRST_WITH_OUTAGES: u64 = 3_000_000_000;

const NODES: usize = 6;

impl Episode {
    pub(super) fn has_outages(&mut self, number: u64) {
        let quorums = [
            "rf=3 w=2 r=2",
            "rf=3 w=2 r=2",
            "rf=2 w=2 r=1",
            "rf=3 w=2 r=2",
            "rf=3 w=1 r=3",
            "rf=1 w=1 r=1",
            "rf=5 w=3 r=3",
        ][(number % 7) as usize];
        self.run_line("keeps-views");
        self.run_line("upgrades");
        self.run_line(&format!("ring bits=3 {quorums} soak=500 grace=500"));
        (0..NODES).for_each(|at| self.run_line(&format!("agent n{at} z{} 100", at % 3 + 1)));
        self.run_line("found accept n0 n1 n2 n3 n4");
        self.run_line("everybody");
        if number.is_multiple_of(4) {
            self.restarts_without_a_drained_member();
        }
        for _ in 0..4 {
            self.run_line("saves-backup");
            let moves = self.rng.usize(..30);
            self.draw(moves);
            match self.rng.u8(..4) {
                0 => self.loses_all_servers(),
                _ => self.declares_nodes_that_return(),
            }
            if self.rng.u8(..4) == 0 {
                self.run_line("restores-backup");
                self.mingles(10);
            }
            self.run_line("deposes linked");
            self.mingles(10);
            self.run_line("confirms-stopped");
        }
        self.run_line("rests");
    }

    /// All other nodes resume without n4, and some are declared stopped by a leader that only n4 reaches.
    fn restarts_without_a_drained_member(&mut self) {
        let drained = NodeId::new("n4").unwrap();
        self.run_line("drain n4");
        for _ in 0..self.rng.u8(..60) {
            if !self.world.is_drained(&drained) {
                self.run_line("clock 200");
                self.run_line("goes");
            }
        }
        self.run_line("everybody");
        (0..4).for_each(|at| self.run_line(&format!("dies n{at}")));
        self.run_line("waits");
        self.draw_only("abort", 1);
        for node in self.some_nodes() {
            self.run_line(&format!("gives-up {node}"));
        }
        (0..6).for_each(|_| self.run_line("goes"));
        self.run_line("reboots n0 n1 n2 n3");
        self.run_line("confer n0 n1 n2 n3");
        self.run_line("follows n0");
        self.run_line("follows n4");
    }

    /// Between two and four nodes, in random order.
    fn some_nodes(&mut self) -> Vec<String> {
        let mut nodes: Vec<_> = (0..NODES).map(|at| format!("n{at}")).collect();
        self.rng.shuffle(&mut nodes);
        nodes.truncate(self.rng.usize(2..=4));
        nodes
    }

    /// The last epoch reaches only some nodes, and others restart.
    fn loses_all_servers(&mut self) {
        self.run_line("leads");
        self.draw_only("acts", 2);
        self.run_line("cuts-off");
        self.draw_only("client", 8);
        self.draw_only("asks", 6);
        self.draw_only("follows", 1);
        let restarted = self.some_nodes().join(" ");
        self.run_line(&format!("reboots {restarted}"));
        self.run_line("confer");
        self.draw_only("follows", 2);
    }

    /// Some nodes of a group die and are declared stopped or rebuilt, while the others are cut off. Then
    /// the dead ones return to the group, which hears nothing from the rest.
    fn declares_nodes_that_return(&mut self) {
        let group = self.some_nodes();
        let (dead, cut_off) = group.split_at(self.rng.usize(1..=group.len()));
        cut_off
            .iter()
            .for_each(|node| self.run_line(&format!("cuts-off {node}")));
        dead.iter()
            .for_each(|node| self.run_line(&format!("dies {node}")));
        let stay_away = self.rng.u8(..4) == 0;
        if stay_away {
            // The others still count as up, but learn of nothing.
            self.run_line("cuts-off");
            self.run_line("clock 6000");
            self.run_line("deposes linked");
        }
        self.run_line("waits");
        self.run_line("leads");
        for node in dead {
            let verb = ["gives-up", "gives-up", "gives-up", "rebuilds"][self.rng.usize(..4)];
            self.run_line(&format!("{verb} {node}"));
        }
        (0..self.rng.u8(..3) * 4).for_each(|_| self.run_line("goes"));
        for node in dead {
            if self.rng.bool() {
                self.run_line(&format!("restores {node}"));
            }
        }
        self.run_line(&format!("reboots {}", dead.join(" ")));
        self.run_line(&format!("confer {}", group.join(" ")));
        self.run_line(&format!("follows {}", group[0]));
        cut_off
            .iter()
            .for_each(|node| self.run_line(&format!("link {node}")));
        for _ in 0..self.rng.u8(..4) {
            self.run_line("waits");
            (0..4).for_each(|_| self.run_line("goes"));
            self.run_line(&format!("follows {}", group[0]));
            self.draw_only("follows", 1);
        }
    }

    /// Random moves of every kind, mixed with those of nodes without a leader.
    fn mingles(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.draw(2);
            let verb = ["asks", "asks", "confer", "follows", "reboots", "cuts-off"];
            let verb = verb[self.rng.usize(..verb.len())];
            self.draw_only(verb, 1);
        }
    }
}
