//! Admits the reads and writes of handlers, and knows which are running.

use std::{collections::BTreeSet, sync::Arc};

use annulus_client::grpc::node::{Call, Origin};
use annulus_daemon::capacity::Room;
use annulus_ring::Slot;
use bytes::Bytes;

use super::{Live, Node};
use crate::{Error, MAX_KEY_BYTES, locks::Locked};

/// The running accesses of one slot.
#[derive(Default)]
pub(super) struct Activity {
    running: usize,
    writing: BTreeSet<Bytes>,
}

/// One running read or write. The closure's thread owns it, so a canceled call does not end it early.
pub(crate) struct Access {
    node: Arc<Node>,
    pub(crate) slot: Slot,
    /// Empty for a read.
    written: Vec<Bytes>,
    _keys: Option<Locked<Bytes>>,
    pub(crate) room: Room,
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
        let turn = self.writes.enter(locks, Call::wait_limit()).await;
        let (locked, room) = turn.ok_or_else(|| self.overloaded())?;
        let access = self.admit(slot, keys, Some(locked), room)?;
        self.calls.count_write(slot, origin);
        Ok(access)
    }

    pub(crate) async fn admit_read(self: &Arc<Self>, slot: Slot) -> Result<Access, Error> {
        let turn = self.reads.enter(async {}, Call::wait_limit()).await;
        let ((), room) = turn.ok_or_else(|| self.overloaded())?;
        // Calls that arrived together would otherwise all produce their responses, read or not.
        if Call::wait_limit().is_some() && !self.budget.has_room() {
            return Err(Error::Overloaded);
        }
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
            room,
        })
    }

    fn refuse(&self, used: Option<Slot>) -> Error {
        self.metrics.refused.inc();
        match (used.and_then(Call::routed_elsewhere), used) {
            (Some(routed), Some(used)) => Error::WrongRoute { routed, used },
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
