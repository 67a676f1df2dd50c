//! The writes that one follower has yet to store.
//!
//! If the follower is down or slow, acknowledged writes are dropped, except the last one of each slot. That write shows the
//! follower its gap, which it then repairs.

use std::{
    collections::{BTreeMap, HashSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use annulus_ring::{Epoch, Position, Slot};
use bytes::Bytes;
use tokio::time::Instant;

use super::{
    full_peers::Kind,
    window::{MIN_BYTES, TARGET_LATENCY},
    write::Write,
};

/// The limits of one message. It holds as many writes as a local commit, so that replication keeps up with the owner.
const MESSAGE_ITEMS: usize = 4_096;
const MESSAGE_BYTES: usize = 2 << 20;
/// Beyond this many writes, a queue is shortened even if the node has memory left.
const QUEUE_ITEMS: usize = 32_768;
/// A slot's last write stays in a shortened queue only up to this cost.
const MAX_KEPT_BYTES: usize = 1 << 10;
/// The delay before a rejected write is sent again with the current epoch.
const REJECTED_RETRY_DELAY: Duration = Duration::from_millis(20);

/// A slot's last write, whose value has to be read from the store again.
pub(super) struct Evicted {
    pub term: Epoch,
    pub key: Bytes,
    pub version: Position,
    pub kind: Kind,
}

#[derive(Default)]
pub(super) struct Queue {
    ready: VecDeque<Arc<Write>>,
    /// Rejected writes and their retry times, earliest first.
    later: VecDeque<(Instant, Arc<Write>)>,
    pub evicted: BTreeMap<Slot, Evicted>,
    /// The cost of `ready` and `later`.
    bytes: usize,
    /// The cost that must be pushed before the queue is shortened again. That can leave it over its limits, and repeating
    /// it at every push would take quadratic time.
    shorten_after: usize,
    /// The cost that the follower stores within the target latency. More would hold up its other writes.
    message_bytes: usize,
    /// Wakes the sender of a full peer.
    pub has_new_deletes: bool,
}

impl Queue {
    pub fn count(&self) -> usize {
        self.ready.len() + self.later.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn next_retry(&self) -> Option<Instant> {
        self.later.front().map(|(at, _)| *at)
    }

    pub fn push(&mut self, write: Arc<Write>) {
        self.bytes += write.cost();
        self.shorten_after = self.shorten_after.saturating_sub(write.cost());
        self.has_new_deletes |= write.kind == Kind::Delete;
        self.ready.push_back(write);
        if self.count() > QUEUE_ITEMS {
            self.shorten();
        }
    }

    fn drain(&mut self) -> Vec<Arc<Write>> {
        let later = self.later.drain(..).map(|(_, write)| write);
        later.chain(self.ready.drain(..)).collect()
    }

    /// Drops acknowledged writes, which a repair will fetch. Backpressure limits the others.
    pub fn shorten(&mut self) {
        if self.shorten_after > 0 {
            return;
        }
        let mut last_of: HashSet<Slot> = HashSet::new();
        for write in self.drain().into_iter().rev() {
            let is_last = last_of.insert(write.lane.slot);
            if !write.is_settled() || (is_last && write.cost() <= MAX_KEPT_BYTES) {
                self.ready.push_front(write);
            } else if is_last {
                self.evict(&write);
            }
        }
        self.bytes = self.ready.iter().map(|write| write.cost()).sum();
        self.shorten_after = self.bytes / 16;
    }

    fn evict(&mut self, write: &Write) {
        let (slot, term, version) = (write.lane.slot, write.term, write.record.version);
        let is_newer = |known: &Evicted| (known.term, known.version) > (term, version);
        if !self.evicted.get(&slot).is_some_and(is_newer) {
            let (key, kind) = (write.record.key.clone(), write.kind);
            self.evicted.insert(
                slot,
                Evicted {
                    term,
                    key,
                    version,
                    kind,
                },
            );
        }
    }

    fn has_room(&self, batch: &[Arc<Write>], bytes: usize) -> bool {
        batch.len() < MESSAGE_ITEMS && bytes < self.message_bytes.max(MIN_BYTES)
    }

    /// Adapts the size of messages to the time that one of this cost has taken.
    pub fn note_message(&mut self, bytes: usize, took: Duration) {
        let in_time = bytes as u128 * TARGET_LATENCY.as_micros() / took.as_micros().max(1);
        let in_time = usize::try_from(in_time).map_or(MESSAGE_BYTES, |fit| fit.min(MESSAGE_BYTES));
        if took > TARGET_LATENCY || in_time > self.message_bytes {
            self.message_bytes = in_time;
        }
    }

    /// Removes the writes for one message, starting with the retries that are due.
    pub fn take(&mut self) -> Vec<Arc<Write>> {
        let now = Instant::now();
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while self.has_room(&batch, bytes) {
            let retry = self.later.pop_front_if(|(at, _)| *at <= now);
            let next = retry.map(|(_, write)| write);
            let Some(write) = next.or_else(|| self.ready.pop_front()) else {
                break;
            };
            bytes += write.cost();
            batch.push(write);
        }
        self.bytes -= bytes;
        batch
    }

    /// Removes the writes for one message among those that are `wanted`, and leaves the others queued.
    pub fn take_only(&mut self, wanted: impl Fn(&Write) -> bool) -> Vec<Arc<Write>> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for write in self.drain() {
            if self.has_room(&batch, bytes) && wanted(&write) {
                bytes += write.cost();
                batch.push(write);
            } else {
                self.ready.push_back(write);
            }
        }
        self.bytes -= bytes;
        batch
    }

    /// Returns a batch to the front of the queue.
    pub fn put_back(&mut self, batch: Vec<Arc<Write>>) {
        for write in batch.into_iter().rev() {
            self.bytes += write.cost();
            self.ready.push_front(write);
        }
    }

    pub fn retry_later(&mut self, write: Arc<Write>) {
        self.bytes += write.cost();
        self.later
            .push_back((Instant::now() + REJECTED_RETRY_DELAY, write));
    }
}
