//! Admits the reads and writes of handlers, and knows which are running.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use annulus_ring::Slot;
use bytes::Bytes;

use super::{Live, Node};
use crate::{Error, MAX_KEY_BYTES, locks::Locked};

tokio::task_local! {
    /// The request whose handler is running.
    pub(crate) static CALL: Arc<Call>;
}

/// What a request has done so far.
///
/// A write outside any handler's own task is *detached*. It may belong to a task that this handler has spawned,
/// so the request counts as having written if there was one.
pub(crate) struct Call {
    /// The slot of its routing key.
    routed: Option<Slot>,
    has_written: AtomicBool,
    /// Whether that slot has refused the handler itself. Detached writes to other slots are then irrelevant.
    was_refused: AtomicBool,
    /// The detached writes before it arrived, to that slot and to all slots.
    detached_before: (u64, u64),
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
}

impl Live {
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

    fn detached_writes(&self, slot: Option<Slot>) -> (u64, u64) {
        let activity = slot.and_then(|slot| self.activity.get(&slot));
        (
            activity.map_or(0, |activity| activity.detached_writes),
            self.detached_writes,
        )
    }
}

impl Call {
    pub(crate) fn new(node: &Node, key: Option<&[u8]>) -> Self {
        let live = node.live();
        let routed = key.and_then(|key| live.records.slot_of(key));
        Self {
            routed,
            has_written: AtomicBool::new(false),
            was_refused: AtomicBool::new(false),
            detached_before: live.detached_writes(routed),
        }
    }

    /// Whether a repetition of the request could apply something twice.
    pub(crate) fn may_have_written(&self, node: &Node) -> bool {
        let (to_slot, to_any) = node.live().detached_writes(self.routed);
        self.has_written.load(Ordering::Relaxed)
            || match self.was_refused.load(Ordering::Relaxed) {
                true => to_slot != self.detached_before.0,
                false => to_any != self.detached_before.1,
            }
    }
}

impl Node {
    /// Waits for earlier writes of `keys`, and admits a write of them.
    pub(crate) async fn admit_write(
        self: &Arc<Self>,
        mut keys: Vec<Bytes>,
    ) -> Result<Access, Error> {
        keys.sort_unstable();
        keys.dedup();
        let slot = self.slot_of(&keys)?;
        let locked = self.key_locks.lock(&keys).await;
        self.admit(slot, keys, Some(locked))
    }

    pub(crate) fn admit_read(self: &Arc<Self>, keys: &[impl AsRef<[u8]>]) -> Result<Access, Error> {
        self.admit(self.slot_of(keys)?, Vec::new(), None)
    }

    fn slot_of(&self, keys: &[impl AsRef<[u8]>]) -> Result<Slot, Error> {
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
    ) -> Result<Access, Error> {
        let mut live = self.live();
        if !live.records.get(slot).is_serving() || live.unconfirmed.contains(&slot) {
            drop(live);
            return Err(self.refuse(Some(slot)));
        }
        let activity = live.activity.entry(slot).or_default();
        activity.running += 1;
        activity.writing.extend(written.iter().cloned());
        let note = |call: &Arc<Call>| call.has_written.store(true, Ordering::Relaxed);
        if !written.is_empty() && CALL.try_with(note).is_err() {
            activity.detached_writes += 1;
            live.detached_writes += 1;
        }
        Ok(Access {
            node: Arc::clone(self),
            slot,
            written,
            _keys: keys,
        })
    }

    fn refuse(&self, used: Option<Slot>) -> Error {
        self.metrics.refused.inc();
        let Ok(call) = CALL.try_with(Arc::clone) else {
            return Error::NotServed;
        };
        match (call.routed, used) {
            (Some(routed), Some(used)) if routed == used => {
                call.was_refused.store(true, Ordering::Relaxed)
            }
            // The router would send every repetition to this node again.
            (Some(routed), Some(used)) if !call.may_have_written(self) => {
                return Error::WrongRoute { routed, used };
            }
            _ => {}
        }
        Error::NotServed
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
