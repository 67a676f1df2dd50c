//! The load on a ring's slots, and the samples in which nodes report it to the leader.

use std::collections::{BTreeMap, BTreeSet};

use annulus_balance::Sample;
use annulus_membership::{Reports, RingState, loads::LoadReport};
use annulus_ring::{NodeId, Slot};
use fastrand::Rng;

/// The interval between a node's samples, which is also the shortest round, in ms.
pub const SAMPLE_MS: u64 = 2_000;
/// The age at which a sample no longer describes a node, in ms.
const STALE_MS: u64 = 10_000;
/// The requests for a slot in one sample, enough that the planner does not take the skew for noise.
const COLD_REQUESTS: u64 = 5_000;
const HOT_REQUESTS: u64 = 10 * COLD_REQUESTS;

/// How a node's samples go wrong.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    Missing,
    Unknown,
    Immovable,
    Slow,
    Hostile,
}

pub const FAULTS: [(&str, Fault); 5] = [
    ("missing", Fault::Missing),
    ("unknown", Fault::Unknown),
    ("immovable", Fault::Immovable),
    ("slow", Fault::Slow),
    ("hostile", Fault::Hostile),
];

#[derive(Clone, Default)]
pub struct Traffic {
    /// The busy slots. Nodes send no samples until this is set.
    hot: Option<BTreeSet<Slot>>,
    pub fault: Option<(NodeId, Fault)>,
    elected_ms: u64,
    /// When the current leader last got a usable sample from each node.
    sampled_ms: BTreeMap<NodeId, u64>,
}

fn owned(ring: &RingState, node: &NodeId) -> Vec<Slot> {
    let handle = ring.members.get(node).map(|member| member.handle);
    let owns = |slot: &Slot| ring.slots.list(*slot).first().copied() == handle;
    ring.slots.slots().filter(owns).collect()
}

impl Traffic {
    /// Makes the slots that `node` owns now the only busy ones.
    pub fn heat(&mut self, ring: &RingState, node: &NodeId) {
        self.hot = Some(BTreeSet::from_iter(owned(ring, node)));
    }

    pub fn note_election(&mut self, now_ms: u64) {
        self.elected_ms = now_ms;
        self.sampled_ms.clear();
    }

    /// Whether the current leader has led for two rounds, and has a recent sample of the node.
    pub fn is_measured(&self, node: &NodeId, now_ms: u64) -> bool {
        let sampled_ms = self.sampled_ms.get(node);
        now_ms >= self.elected_ms + 2 * SAMPLE_MS
            && sampled_ms.is_some_and(|at_ms| now_ms - at_ms <= STALE_MS)
    }

    /// Gives the leader the node's current sample, as a heartbeat does.
    pub fn deliver(&mut self, reports: &mut Reports, ring: &RingState, node: &NodeId, now_ms: u64) {
        let Some(hot) = &self.hot else { return };
        let mut report = LoadReport {
            sequence: now_ms / SAMPLE_MS,
            sample: sample(ring, node, hot),
            ..LoadReport::default()
        };
        let own = self.fault.as_ref().filter(|(faulty, _)| faulty == node);
        match own.map(|(_, fault)| *fault) {
            None => {}
            Some(Fault::Missing) => return,
            Some(Fault::Unknown) => report.unknown = true,
            Some(Fault::Immovable) => report.immovable = true,
            Some(Fault::Slow) => report.sample.busy_us *= 100,
            Some(Fault::Hostile) => report.sample = hostile(&mut Rng::with_seed(now_ms)),
        }
        if !report.unknown {
            self.sampled_ms.insert(node.clone(), now_ms);
        }
        reports.take_load(ring, node, &report, now_ms);
    }
}

fn sample(ring: &RingState, node: &NodeId, hot: &BTreeSet<Slot>) -> Sample {
    let cost = |slot: Slot| match hot.contains(&slot) {
        true => (slot, HOT_REQUESTS),
        false => (slot, COLD_REQUESTS),
    };
    let slots: Vec<_> = owned(ring, node).into_iter().map(cost).collect();
    let requests: u64 = slots.iter().map(|(_, requests)| requests).sum();
    Sample {
        window_ms: SAMPLE_MS,
        slots,
        requests,
        busy_us: 100 * requests,
        ..Sample::default()
    }
}

/// A sample with extreme numbers, and with slots that repeat, belong to other nodes or do not exist.
fn hostile(rng: &mut Rng) -> Sample {
    let slots = [0, 0, rng.u32(..64), rng.u32(..64), u32::MAX];
    let mut extreme = || [0, 1, SAMPLE_MS, 1 << 32, u64::MAX][rng.usize(..5)];
    Sample {
        slots: Vec::from(slots.map(|slot| (Slot(slot), extreme()))),
        window_ms: extreme(),
        rest: extreme(),
        fixed: extreme(),
        requests: extreme(),
        busy_us: extreme(),
    }
}
