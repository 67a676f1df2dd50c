//! A ring with known loads that follows the balancer's plans and checks each of them.

use std::collections::BTreeSet;

use annulus_balance::{Balancer, MAX_MOVES, Node, Plan, Ring, Sample};
use annulus_ring::{Handle, List, Slot, SlotTable};
use rand::{RngExt as _, SeedableRng, rngs::SmallRng, seq::index};

pub struct Cluster {
    pub table: SlotTable,
    /// Indexed by handle.
    pub nodes: Vec<Node>,
    pub pinned: BTreeSet<Slot>,
    pub copies: bool,
    pub balancer: Balancer,
    /// Requests per second, by slot.
    pub loads: Vec<u64>,
    /// Replica reads per second, by node.
    pub fixed: Vec<u64>,
    pub latency_us: Vec<u64>,
    pub rng: SmallRng,
}

impl Cluster {
    /// Owners take turns and the other replicas are random. With rf 1, the ring is exclusive.
    pub fn new(nodes: usize, bits: u8, rf: u8, seed: u64) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut table = SlotTable::empty(bits, rf);
        for slot in table.slots() {
            let others = index::sample(&mut rng, nodes - 1, usize::from(rf) - 1);
            let offsets = [0].into_iter().chain(others.iter().map(|other| other + 1));
            let list: List = offsets
                .map(|offset| Handle(((slot.index() + offset) % nodes) as u16))
                .collect();
            table.set(slot, &list);
        }
        let node = |handle| Node {
            handle: Handle(handle),
            weight: 100,
            receives: true,
        };
        Self {
            loads: vec![100; table.slot_count()],
            table,
            nodes: (0..nodes as u16).map(node).collect(),
            pinned: BTreeSet::new(),
            copies: rf == 1,
            balancer: Balancer::default(),
            fixed: vec![0; nodes],
            latency_us: vec![500; nodes],
            rng,
        }
    }

    pub fn ring(&self) -> Ring<'_> {
        Ring {
            table: &self.table,
            nodes: &self.nodes,
            pinned: &self.pinned,
            copies: self.copies,
        }
    }

    pub fn owner(&self, slot: Slot) -> usize {
        self.table.list(slot)[0].0.into()
    }

    pub fn owned(&self, node: usize) -> Vec<Slot> {
        self.table
            .slots()
            .filter(|slot| self.owner(*slot) == node)
            .collect()
    }

    pub fn set_owner(&mut self, slot: Slot, owner: Handle) {
        let mut list = List::from(self.table.list(slot));
        list.remove(list.iter().position(|handle| *handle == owner).unwrap_or(0));
        list.insert(0, owner);
        self.table.set(slot, &list);
    }

    /// Hands a node's slots to their next replicas, as a restart does.
    pub fn evacuate(&mut self, node: usize) {
        for slot in self.owned(node) {
            self.set_owner(slot, self.table.list(slot)[1]);
        }
    }

    pub fn multiply(&mut self, node: usize, percent: u64) {
        for slot in self.owned(node) {
            self.loads[slot.index()] = self.loads[slot.index()] * percent / 100;
        }
    }

    /// Gives `keys` keys in random slots loads that follow Zipf's law with an exponent of 1.
    pub fn set_zipf(&mut self, keys: u64) {
        self.loads.fill(0);
        for rank in 1..=keys {
            let slot = self.rng.random_range(0..self.loads.len());
            self.loads[slot] += 100 * keys / rank;
        }
    }

    /// Each node's true load in thousandths of its share.
    pub fn ratios(&self) -> Vec<u64> {
        let mut loads = self.fixed.clone();
        for slot in self.table.slots() {
            loads[self.owner(slot)] += self.loads[slot.index()];
        }
        let total: u64 = loads.iter().sum();
        let weights: u64 = self.nodes.iter().map(|node| u64::from(node.weight)).sum();
        let ratio = |(load, node): (u64, &Node)| {
            (load * 1000 * weights).checked_div(total * u64::from(node.weight))
        };
        loads
            .into_iter()
            .zip(&self.nodes)
            .map(|pair| ratio(pair).unwrap_or(0))
            .collect()
    }

    pub fn skew(&self) -> u64 {
        self.ratios().into_iter().max().unwrap_or(0)
    }

    /// Reports a minute of the true loads.
    pub fn report(&mut self) {
        let counts: Vec<u64> = self.loads.iter().map(|load| load * 60).collect();
        self.report_counts(&counts, 60_000);
    }

    /// Reports 2 s in which `requests` requests pick their slots at random, in proportion to the loads.
    pub fn report_random(&mut self, requests: u64) {
        let mut total = 0;
        let mut add = |load: &u64| {
            total += load;
            total
        };
        let ends: Vec<u64> = self.loads.iter().map(&mut add).collect();
        let mut counts = vec![0; ends.len()];
        for _ in 0..requests {
            let point = self.rng.random_range(0..total);
            counts[ends.partition_point(|end| *end <= point)] += 1;
        }
        self.report_counts(&counts, 2_000);
    }

    fn report_counts(&mut self, counts: &[u64], window_ms: u64) {
        let mut samples = vec![Sample::default(); self.nodes.len()];
        for (slot, &count) in self.table.slots().zip(counts) {
            if count > 0 {
                samples[self.owner(slot)].slots.push((slot, count));
            }
        }
        for (node, mut sample) in samples.into_iter().enumerate() {
            sample.window_ms = window_ms;
            sample.fixed = self.fixed[node] * window_ms / 1000;
            sample.requests =
                sample.fixed + sample.slots.iter().map(|(_, count)| count).sum::<u64>();
            sample.busy_us = sample.requests * self.latency_us[node];
            sample.truncate();
            self.balancer.record(self.nodes[node].handle, &sample);
        }
    }

    /// Measures a round without moving anything, and returns the plan.
    pub fn measure(&mut self) -> Plan {
        self.report();
        self.balancer.end_round(&self.table);
        self.balancer.plan(&self.ring())
    }

    /// Ends a round and makes its moves.
    pub fn step(&mut self) -> Plan {
        self.balancer.end_round(&self.table);
        let plan = self.balancer.plan(&self.ring());
        self.check(&plan);
        self.balancer.started(&plan);
        for step in &plan.moves {
            self.set_owner(step.slot, step.to);
        }
        plan
    }

    /// Runs a round of the true loads, and checks that its plan makes nothing worse.
    pub fn round(&mut self) -> Plan {
        self.report();
        let plan = self.step();
        let empties_a_node =
            (plan.moves.iter()).any(|step| self.nodes[usize::from(step.from.0)].weight == 0);
        assert!(
            empties_a_node || plan.after_permille <= plan.before_permille + 1,
            "{plan:?}"
        );
        plan
    }

    /// Runs rounds of the true loads, and returns the number of moves.
    pub fn run(&mut self, rounds: usize) -> usize {
        (0..rounds).map(|_| self.round().moves.len()).sum()
    }

    fn check(&self, plan: &Plan) {
        assert!(plan.moves.is_sorted_by(|a, b| a.slot < b.slot));
        let budget = (self.table.slot_count() / 100).max(8);
        assert!(plan.moves.len() <= if self.copies { budget } else { MAX_MOVES });
        for step in &plan.moves {
            let (list, to) = (self.table.list(step.slot), usize::from(step.to.0));
            assert!(step.from == list[0] && step.from != step.to, "{step:?}");
            assert!(self.copies || list.contains(&step.to), "{step:?}");
            assert!(!self.pinned.contains(&step.slot), "{step:?}");
            assert!(
                self.nodes[to].receives && self.nodes[to].weight > 0,
                "{step:?}"
            );
            assert!(!plan.nodes[to].is_slow, "{step:?}");
        }
    }
}
