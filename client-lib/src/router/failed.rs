//! Tracks data nodes that recently failed to respond.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use annulus_ring::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Nodes that recently failed to respond, so that later requests try them last. This affects only the
/// order within a replica set, never its members.
#[derive(Debug, Default)]
pub(super) struct FailedNodes {
    /// Whether `nodes` is non-empty, so that the common case takes no lock.
    any: AtomicBool,
    nodes: Mutex<BTreeMap<NodeId, (u32, Instant)>>,
}

impl FailedNodes {
    /// Initial and maximum time for which a failed node is tried last.
    const FAILURE_PENALTY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
    /// The most nodes to track, which bounds memory in a mass failure.
    const MAX_TRACKED: usize = 1_024;

    pub(super) fn remember(&self, node: &NodeId) {
        let now = Instant::now();
        let mut nodes = self.nodes.lock();
        if nodes.len() >= Self::MAX_TRACKED {
            nodes.retain(|_, (_, until)| *until > now);
        }
        if nodes.len() < Self::MAX_TRACKED || nodes.contains_key(node) {
            let (times, until) = nodes.entry(node.clone()).or_insert((0, now));
            let (first, longest) = Self::FAILURE_PENALTY;
            *until = now + first.saturating_mul(1 << (*times).min(16)).min(longest);
            *times += 1;
            self.any.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn record_success(&self, node: &NodeId) {
        if self.any.load(Ordering::Relaxed) {
            let mut nodes = self.nodes.lock();
            nodes.remove(node);
            self.any.store(!nodes.is_empty(), Ordering::Relaxed);
        }
    }

    pub(super) fn now(&self) -> Vec<NodeId> {
        if !self.any.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let now = Instant::now();
        let nodes = self.nodes.lock();
        nodes
            .iter()
            .filter(|(_, (_, until))| *until > now)
            .map(|(node, _)| node.clone())
            .collect()
    }
}
