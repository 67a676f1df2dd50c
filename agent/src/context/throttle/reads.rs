//! Per-slot reads that wait to share one RPC to a peer.

use std::collections::{BTreeMap, VecDeque};

use annulus_proto::v1::{slot_read::Read, slot_result::Outcome};
use annulus_ring::{Endpoint, NodeId};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::Status;

use super::StreamPermit;

/// Each kind is batched separately, so a tail never waits for a throttled copy or a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Copy,
    Tail,
    Digest,
}

/// Reads with the same route can share an RPC.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    pub node: NodeId,
    pub endpoint: Endpoint,
    pub kind: Kind,
}

/// Dropping this without a reply sends the caller to the per-slot RPC.
#[derive(Debug)]
pub(crate) struct Queued {
    pub read: Read,
    pub reply: oneshot::Sender<Result<(Outcome, Option<StreamPermit>), Status>>,
}

#[derive(Debug, Default)]
struct Queue {
    reads: VecDeque<Queued>,
    senders: usize,
}

#[derive(Debug, Default)]
struct State {
    /// A queue exists exactly while it has a sender task.
    queues: BTreeMap<Route, Queue>,
}

#[derive(Debug, Default)]
pub(crate) struct ReadQueues(Mutex<State>);

impl ReadQueues {
    /// Queues a read. Returns whether to start a sender task.
    pub(crate) fn push(&self, route: &Route, read: Queued, max_senders: usize) -> bool {
        let mut state = self.0.lock();
        let queue = state.queues.entry(route.clone()).or_default();
        queue.reads.push_back(read);
        let start = queue.senders < max_senders;
        queue.senders += usize::from(start);
        start
    }

    /// Tops `batch` up to `max` reads whose callers still wait. If it stays empty, the sender must end.
    pub(crate) fn fill(&self, route: &Route, batch: &mut Vec<Queued>, max: usize) {
        let is_awaited = |queued: &Queued| !queued.reply.is_closed();
        batch.retain(is_awaited);
        let mut state = self.0.lock();
        let Some(queue) = state.queues.get_mut(route) else {
            return;
        };
        let reads = std::iter::from_fn(|| queue.reads.pop_front());
        batch.extend(reads.filter(is_awaited).take(max - batch.len()));
        queue.senders -= usize::from(batch.is_empty());
        if queue.senders == 0 {
            state.queues.remove(route);
        }
    }

    /// Drops the reads that wait on a route.
    pub(crate) fn clear(&self, route: &Route) {
        if let Some(queue) = self.0.lock().queues.get_mut(route) {
            queue.reads.clear();
        }
    }
}
