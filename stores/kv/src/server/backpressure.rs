//! Admits writes only as fast as the disk and the replicas complete them.
//!
//! A write that has its position cannot be dropped, so starting more than the node can finish in time leaves outcomes
//! unknown, and the retries add to the load. Writes therefore wait, or are refused, before they get one.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_agent::guard::NodeView;
use annulus_ring::{Handle, Slot};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{sync::SemaphorePermit, time::Instant};

use crate::{
    limits::{MAX_BATCH_BYTES, MAX_BATCH_ITEMS, MAX_MESSAGE_BYTES},
    pb,
    refused::{Cause, Refused},
    server::{
        node::Node,
        overload::Bottleneck,
        window::{Permit, Window},
    },
    store::{DEFAULT_MEMORY_BYTES, MIN_MEMORY_BYTES},
};

/// What a write takes in memory and on disk, besides its key and value.
const WRITE_OVERHEAD: usize = 256;
/// A call that finds no room is refused only after this, or an eighth of its time. Otherwise the retries would overload the CPU too.
const REFUSAL_DELAY: Duration = Duration::from_millis(250);
/// The limit on batched writes in progress: enough to keep the disk and the replicas busy, and few enough for single
/// writes to stay fast.
pub(crate) const WINDOW: usize = 3 * MAX_BATCH_ITEMS;
/// A batch of large values counts as one write per this many bytes.
const BYTES_PER_WRITE: usize = 2 << 10;
const _: () = assert!(MAX_BATCH_BYTES / BYTES_PER_WRITE <= WINDOW);

/// What a write counts in a window or a queue.
pub(crate) fn cost(key: &[u8], value: Option<&Bytes>) -> usize {
    WRITE_OVERHEAD + key.len() + value.map_or(0, Bytes::len)
}

/// The bytes of each kind of queue. They follow the node's memory, and each has room for the largest call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shares {
    /// Requests, the results of reads, and responses.
    pub calls: usize,
    /// This owner's unacknowledged writes. Other owners' writes get as much.
    pub writes: usize,
    /// Writes that followers have yet to store.
    pub backlog: usize,
}

impl Shares {
    pub fn of(memory_bytes: Option<u64>) -> Self {
        let memory = memory_bytes
            .unwrap_or(DEFAULT_MEMORY_BYTES)
            .max(MIN_MEMORY_BYTES);
        let unit = usize::try_from(memory / 16).unwrap_or(usize::MAX / 16);
        let writes = unit.max(MAX_MESSAGE_BYTES);
        Self {
            calls: (3 * unit).max(2 * MAX_MESSAGE_BYTES),
            writes,
            backlog: 2 * writes,
        }
    }
}

pub(crate) struct Backpressure {
    pub shares: Shares,
    /// One window per write set, so that slow followers hold up only their own slots.
    replicas: Mutex<BTreeMap<Vec<Handle>, Arc<Window>>>,
    memory: Arc<Window>,
    disk: Arc<Window>,
    /// Other owners' writes have a window of their own, so that neither kind starves the other.
    pub replicated: Arc<Window>,
}

/// The room of one call's writes to one slot.
pub(crate) struct Reservation {
    pub until_stored: Permit,
    pub until_settled: Arc<[Permit; 2]>,
}

impl Reservation {
    pub fn mark_used(&self) {
        self.until_stored.mark_used();
        self.until_settled.iter().for_each(Permit::mark_used);
    }
}

impl Backpressure {
    pub fn new(shares: Shares) -> Self {
        Self {
            shares,
            replicas: Mutex::default(),
            memory: Window::fixed(shares.writes),
            disk: Window::adaptive(shares.writes / 2),
            replicated: Window::adaptive(shares.writes),
        }
    }

    fn replicas(&self, view: &NodeView, slot: Slot) -> Arc<Window> {
        let mut set = Vec::new();
        if slot.index() < view.slot_count() {
            set.extend_from_slice(&view.sets(slot).write_set());
            set.sort_unstable();
        }
        let new = || Window::adaptive(self.shares.writes / 2);
        self.replicas.lock().entry(set).or_insert_with(new).clone()
    }

    /// Drops the windows that are not in use, because their write sets may be gone.
    pub fn forget_idle(&self) {
        let is_used = |window: &Arc<Window>| Arc::strong_count(window) > 1;
        self.replicas.lock().retain(|_, window| is_used(window));
    }
}

impl Node {
    /// Waits for room for writes of this `cost`. With a `deadline`, refuses them unless they can be acknowledged in time.
    /// Hold no admission meanwhile, because that would delay a handover.
    pub(crate) async fn reserve(
        &self,
        slot: Slot,
        cost: usize,
        deadline: Option<Instant>,
    ) -> Result<Reservation, Refused> {
        let (view, windows) = (self.guard.view(), &self.backpressure);
        if slot.index() >= view.slot_count() || !view.owns(slot) {
            // The guard will name the owner.
            return Ok(self.reserve_now(slot, cost));
        }
        let replicas = windows.replicas(&view, slot);
        drop(view);
        let reserved = async {
            let until_settled = [
                replicas.enter(cost, deadline).await?,
                windows.memory.enter(cost, deadline).await?,
            ];
            Some(Reservation {
                until_stored: windows.disk.enter(cost, deadline).await?,
                until_settled: Arc::new(until_settled),
            })
        };
        reserved
            .await
            .ok_or_else(|| self.overloaded(self.write_bottleneck(slot)))
    }

    /// Refuses a call before any work on it, if its writes would find no room.
    pub(crate) async fn check_room(&self, slot: Slot, deadline: Instant) -> Result<(), Refused> {
        let windows = &self.backpressure;
        let is_closed = || {
            let view = self.guard.view();
            let is_own = slot.index() < view.slot_count() && view.owns(slot);
            is_own
                && (windows.disk.is_closed(deadline)
                    || windows.replicas(&view, slot).is_closed(deadline))
        };
        if is_closed() {
            let left = deadline.saturating_duration_since(Instant::now());
            tokio::time::sleep(REFUSAL_DELAY.min(left / 8)).await;
            if is_closed() {
                return Err(self.overloaded(self.write_bottleneck(slot)));
            }
        }
        Ok(())
    }

    /// Room for writes that finish the work of admitted ones.
    pub(crate) fn reserve_now(&self, slot: Slot, cost: usize) -> Reservation {
        let windows = &self.backpressure;
        let replicas = windows.replicas(&self.guard.view(), slot);
        Reservation {
            until_stored: windows.disk.force(cost),
            until_settled: Arc::new([replicas.force(cost), windows.memory.force(cost)]),
        }
    }

    /// Whether the writes of a slot have to wait.
    pub(crate) fn are_writes_busy(&self, slot: Slot) -> bool {
        let windows = &self.backpressure;
        windows.disk.is_busy() || windows.replicas(&self.guard.view(), slot).is_busy()
    }

    /// Where the writes of a slot spend their time. The replicas' latency includes the disk's.
    pub(crate) fn write_bottleneck(&self, slot: Slot) -> Bottleneck {
        let (view, windows) = (self.guard.view(), &self.backpressure);
        let total = windows.replicas(&view, slot).latency();
        if slot.index() >= view.slot_count() || 4 * windows.disk.latency() >= total {
            return Bottleneck::Disk;
        }
        let peers = view.write_set(slot);
        let followers = peers.iter().filter(|peer| Some(peer.handle) != view.own);
        let mut names: Vec<&str> = followers.map(|peer| peer.node_id.as_str()).collect();
        names.sort_unstable();
        match names.is_empty() {
            true => Bottleneck::Disk,
            false => Bottleneck::Replicas(names.join(" and ")),
        }
    }

    /// Counts a refusal, and returns it.
    pub(crate) fn overloaded(&self, bottleneck: Bottleneck) -> Refused {
        let cause = bottleneck.cause();
        self.notices.overload.note_refusal(bottleneck);
        let text = format!("the node is overloaded, and wrote nothing: {cause}; retry shortly");
        Cause::Unavailable(text).at(self.epoch())
    }

    /// Waits, in order of arrival, until the batch fits within the limit on writes in progress. Rejects
    /// the batch once half of its time has passed, so that an admitted batch has time to finish.
    pub(crate) async fn admit_batch(
        &self,
        items: &[pb::BatchItem],
        deadline: Instant,
    ) -> Result<SemaphorePermit<'_>, Refused> {
        let size =
            |item: &pb::BatchItem| item.key.len() + item.value.as_deref().map_or(0, <[u8]>::len);
        let bytes: usize = items.iter().map(size).sum();
        let cost = items.len().max(bytes / BYTES_PER_WRITE);
        let room = self
            .batch_window
            .acquire_many(u32::try_from(cost).unwrap_or(u32::MAX));
        let now = Instant::now();
        let until = now + deadline.saturating_duration_since(now) / 2;
        if let Ok(Ok(permit)) = self.wait(until, room).await {
            return Ok(permit);
        }
        let slot = items
            .first()
            .and_then(|item| self.guard.view().slot(&item.key));
        Err(self.overloaded(slot.map_or(Bottleneck::Disk, |slot| self.write_bottleneck(slot))))
    }
}
