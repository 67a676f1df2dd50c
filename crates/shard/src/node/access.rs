//! Admits the reads and writes of handlers, and knows which are running.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use annulus_client::Deadline;
use annulus_ring::Slot;
use bytes::Bytes;

use super::{Live, Node, capacity::Room};
use crate::{Error, MAX_KEY_BYTES, locks::Locked};

/// The time within which a call without a deadline gets its refusal, as in the layer.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

tokio::task_local! {
    /// The request whose handler is running.
    pub(crate) static CALL: Arc<Call>;
}

/// What a request has done so far.
///
/// A write outside any handler's own task is *detached*, unless it is a background job's. It may belong to a task
/// that this handler has spawned, so it counts for the request unless it is to another slot and another request's.
pub(crate) struct Call {
    /// The slot of its routing key.
    routed: Option<Slot>,
    pub(crate) deadline: Option<Deadline>,
    has_written: AtomicBool,
    /// The detached writes before it arrived.
    detached_before: u64,
}

/// For whom a `Shard` writes outside a handler's own task.
#[derive(Clone)]
pub(crate) enum Origin {
    /// The request whose handler has made this clone. If there is none or it has ended, a write may be any request's.
    Call(Weak<Call>),
    /// No request.
    Background,
}

/// The running accesses of one slot.
#[derive(Default)]
pub(super) struct Activity {
    running: usize,
    writing: BTreeSet<Bytes>,
    detached_writes: u64,
}

/// One running read or write. The closure's thread owns it, so a canceled call does not end it early.
pub(crate) struct Access {
    node: Arc<Node>,
    pub(crate) slot: Slot,
    /// Empty for a read.
    written: Vec<Bytes>,
    _keys: Option<Locked<Bytes>>,
    _room: Room,
}

impl Live {
    pub(crate) fn serves(&self, slot: Slot) -> bool {
        let is_serving = self.records.has(slot) && self.records.get(slot).is_serving();
        is_serving && !self.unconfirmed.contains(&slot)
    }

    pub(crate) fn is_idle(&self, slot: Slot) -> bool {
        self.activity
            .get(&slot)
            .is_none_or(|slot| slot.running == 0)
    }

    pub(crate) fn keys_being_written(&self, slot: Slot) -> impl Iterator<Item = &Bytes> {
        self.activity
            .get(&slot)
            .into_iter()
            .flat_map(|slot| &slot.writing)
    }

    /// Those that count for a request to `slot`.
    fn detached_writes(&self, slot: Option<Slot>) -> u64 {
        let Some(slot) = slot else {
            return self.detached_writes;
        };
        let activity = self.activity.get(&slot);
        activity.map_or(0, |activity| activity.detached_writes) + self.unclaimed_writes
    }
}

impl Call {
    pub(crate) fn new(node: &Node, key: Option<&[u8]>) -> Self {
        let live = node.live();
        let routed = key.and_then(|key| live.records.slot_of(key));
        Self {
            routed,
            deadline: None,
            has_written: AtomicBool::new(false),
            detached_before: live.detached_writes(routed),
        }
    }

    /// Whether a repetition of the request could apply something twice.
    pub(crate) fn may_have_written(&self, node: &Node) -> bool {
        self.has_written.load(Ordering::Relaxed)
            || node.live().detached_writes(self.routed) != self.detached_before
    }
}

/// How long the current task may wait for its closure's turn. Half of a call's time stays for the closure. A
/// background job has no limit, and neither has a call whose refusal would leave it applied in part.
fn wait_limit() -> Option<Duration> {
    let call = CALL.try_with(Arc::clone).ok()?;
    let left = call.deadline.map_or(DEFAULT_TIMEOUT, Deadline::left);
    (!call.has_written.load(Ordering::Relaxed)).then_some(left / 2)
}

impl Node {
    /// Waits for earlier writes of `keys` and for room, and admits a write of them.
    pub(crate) async fn admit_write(
        self: &Arc<Self>,
        mut keys: Vec<Bytes>,
        origin: &Origin,
    ) -> Result<Access, Error> {
        keys.sort_unstable();
        keys.dedup();
        let slot = self.slot_of(&keys)?;
        let locks = self.key_locks.lock(&keys);
        let turn = self.writes.enter(locks, wait_limit()).await;
        let (locked, room) = turn.ok_or_else(|| self.overloaded())?;
        let access = self.admit(slot, keys, Some(locked), room)?;
        self.count_write(slot, origin);
        Ok(access)
    }

    /// Keeps every request that may have caused a write from being repeated.
    fn count_write(&self, slot: Slot, origin: &Origin) {
        let note = |call: &Arc<Call>| call.has_written.store(true, Ordering::Relaxed);
        if CALL.try_with(note).is_ok() {
            return;
        }
        let Origin::Call(call) = origin else {
            return;
        };
        let mut live = self.live();
        live.activity.entry(slot).or_default().detached_writes += 1;
        live.detached_writes += 1;
        match call.upgrade() {
            Some(call) => note(&call),
            None => live.unclaimed_writes += 1,
        }
    }

    pub(crate) async fn admit_read(self: &Arc<Self>, slot: Slot) -> Result<Access, Error> {
        let turn = self.reads.enter(async {}, wait_limit()).await;
        let ((), room) = turn.ok_or_else(|| self.overloaded())?;
        self.admit(slot, Vec::new(), None, room)
    }

    fn overloaded(&self) -> Error {
        self.metrics.overloaded.inc();
        Error::Overloaded
    }

    pub(crate) fn slot_of(&self, keys: &[impl AsRef<[u8]>]) -> Result<Slot, Error> {
        let (records, mut first) = (self.records(), None);
        for key in keys.iter().map(AsRef::as_ref) {
            if key.len() > MAX_KEY_BYTES {
                return Err(Error::KeyTooLong(key.len()));
            }
            // The hash settings are final only once there is an identity.
            let slot = records.identity.as_ref().and_then(|_| records.slot_of(key));
            let slot = slot.ok_or_else(|| self.refuse(None))?;
            let first = *first.get_or_insert(slot);
            if slot != first {
                return Err(Error::SeveralSlots(first, slot));
            }
        }
        first.ok_or(Error::NoKeys)
    }

    fn admit(
        self: &Arc<Self>,
        slot: Slot,
        written: Vec<Bytes>,
        keys: Option<Locked<Bytes>>,
        room: Room,
    ) -> Result<Access, Error> {
        let mut live = self.live();
        if !live.serves(slot) {
            drop(live);
            return Err(self.refuse(Some(slot)));
        }
        let activity = live.activity.entry(slot).or_default();
        activity.running += 1;
        activity.writing.extend(written.iter().cloned());
        Ok(Access {
            node: Arc::clone(self),
            slot,
            written,
            _keys: keys,
            _room: room,
        })
    }

    fn refuse(&self, used: Option<Slot>) -> Error {
        self.metrics.refused.inc();
        let Ok(call) = CALL.try_with(Arc::clone) else {
            return Error::NotServed;
        };
        match (call.routed, used) {
            // The router would send every repetition to this node again.
            (Some(routed), Some(used)) if routed != used && !call.may_have_written(self) => {
                Error::WrongRoute { routed, used }
            }
            _ => Error::NotServed,
        }
    }

    /// Waits until no access to `slots` is running. They must not be serving.
    pub(crate) async fn wait_idle(&self, slots: &[Slot]) {
        loop {
            let ended = self.idle.notified();
            let is_idle = {
                let live = self.live();
                slots.iter().all(|slot| live.is_idle(*slot))
            };
            if is_idle {
                return;
            }
            ended.await;
        }
    }
}

impl Drop for Access {
    /// Also runs after an error or a panic, since the closure may have written before it. A mark that was made
    /// before the write could be consumed while the row still had its old value.
    fn drop(&mut self) {
        let mut live = self.node.live();
        live.tracker.mark(self.slot, &self.written);
        let activity = live.activity.entry(self.slot).or_default();
        activity.running -= 1;
        for key in &self.written {
            activity.writing.remove(key);
        }
        if activity.running == 0 && !live.records.get(self.slot).is_serving() {
            self.node.idle.notify_waiters();
        }
    }
}
