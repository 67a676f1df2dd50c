//! A ring whose nodes report load and whose leader makes the planned moves at once.

use std::collections::BTreeSet;

use annulus_balance::{Balancer, Node, Plan, Ring, Sample};
use annulus_ring::{Handle, List, SlotTable};

use super::{MEASURING_ROUNDS, Round, options::Setup};
use crate::{InputError, layout::Map};

pub(super) struct SimulatedRing {
    /// Indexed by handle.
    nodes: Vec<Node>,
    by_count: SlotTable,
    table: SlotTable,
    exclusive: bool,
    window_ms: u64,
    balancer: Balancer,
    /// The requests per slot in this round.
    requests: Vec<u64>,
    /// The plan that this round scores.
    plan: Option<Plan>,
}

impl SimulatedRing {
    pub fn new(setup: &Setup) -> Result<Self, InputError> {
        let Map::Live(live) = Map::build(setup.settings, &setup.nodes, None)? else {
            unreachable!("a replay uses the layout of a running ring")
        };
        let nodes = setup.nodes.iter().map(|node| Node {
            handle: node.handle,
            weight: node.weight.get(),
            receives: true,
        });
        Ok(Self {
            nodes: nodes.collect(),
            by_count: live.table.clone(),
            table: live.table,
            exclusive: setup.exclusive,
            window_ms: setup.window_ms(),
            balancer: Balancer::default(),
            requests: vec![0; setup.slot_count()],
            plan: None,
        })
    }

    /// Reports one window's requests per slot as the nodes would.
    pub fn record(&mut self, requests: &[u64]) {
        let empty = Sample {
            window_ms: self.window_ms,
            ..Sample::default()
        };
        let mut samples = vec![empty; self.nodes.len()];
        for (slot, &count) in self.table.slots().zip(requests) {
            if count > 0 {
                let sample = &mut samples[usize::from(self.table.list(slot)[0].0)];
                sample.slots.push((slot, count));
                sample.requests += count;
                self.requests[slot.index()] += count;
            }
        }
        for (node, mut sample) in self.nodes.iter().zip(samples) {
            sample.truncate();
            self.balancer.record(node.handle, &sample);
        }
    }

    /// Scores the previous plan on this round's requests, and makes the next plan's moves.
    pub fn end_round(&mut self) -> Option<Round> {
        let scored = self.plan.take().map(|plan| self.score(&plan));
        self.requests.fill(0);
        self.balancer.end_round(&self.table);
        if self.balancer.rounds() >= MEASURING_ROUNDS {
            let plan = self.balancer.plan(&Ring {
                table: &self.table,
                nodes: &self.nodes,
                pinned: &BTreeSet::new(),
                copies: self.exclusive,
            });
            self.balancer.started(&plan);
            for step in &plan.moves {
                let mut list = List::from(self.table.list(step.slot));
                let position = list.iter().position(|handle| *handle == step.to);
                list.remove(position.unwrap_or(0));
                list.insert(0, step.to);
                self.table.set(step.slot, &list);
            }
            self.plan = Some(plan);
        }
        scored
    }

    fn score(&self, plan: &Plan) -> Round {
        let total: u64 = self.requests.iter().sum();
        let weights: u64 = self.nodes.iter().map(|node| u64::from(node.weight)).sum();
        let ratio = |load: u64, weight: u32| match (total, weight) {
            (0, _) | (_, 0) => 1.0,
            _ => load as f64 * weights as f64 / (total as f64 * f64::from(weight)),
        };
        let skew = |table: &SlotTable| {
            let mut loads = vec![0; self.nodes.len()];
            for (slot, requests) in table.slots().zip(&self.requests) {
                let Handle(owner) = table.list(slot)[0];
                loads[usize::from(owner)] += requests;
            }
            (self.nodes.iter().zip(loads))
                .map(|(node, load)| ratio(load, node.weight))
                .fold(1.0, f64::max)
        };
        let busiest = self.requests.iter().copied().max().unwrap_or(0);
        let largest = self.nodes.iter().map(|node| node.weight).max().unwrap_or(0);
        Round {
            round: self.balancer.rounds() + 1 - MEASURING_ROUNDS,
            moves: plan.moves.len(),
            idle: plan.is_idle,
            by_count: skew(&self.by_count),
            balanced: skew(&self.table),
            bound: ratio(busiest, largest).max(1.0),
        }
    }
}
