//! Lanes: the owner's per-slot state that orders writes and tracks the unacknowledged ones.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Weak},
};

use annulus_agent::store::StoreError;
use annulus_ring::{Epoch, Position, Slot};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::Notify;

use crate::server::{sequencer::Sequencer, write::Write};

/// One slot's [`Sequencer`], shared by the owner's tasks.
pub(crate) struct Lane {
    pub slot: Slot,
    sequencer: Mutex<Sequencer<Arc<Write>>>,
    /// Locked only under `sequencer`.
    watches: Mutex<Vec<Weak<Watch>>>,
    commit_ended: Notify,
    /// Held while the slot is being prepared for writes in an ownership term, so that only one task
    /// does it.
    pub opening: tokio::sync::Mutex<()>,
}

/// Some keys of a slot, each with whether a write of it was pending when the watch began, or has begun since.
pub(crate) struct Watch(Mutex<HashMap<Bytes, bool>>);

impl Watch {
    fn note<'a>(&self, writes: impl IntoIterator<Item = &'a Arc<Write>>) {
        let mut keys = self.0.lock();
        for write in writes {
            if let Some(is_written) = keys.get_mut(&write.record.key) {
                *is_written = true;
            }
        }
    }

    /// Whether the key of one of `writes` was written meanwhile.
    pub fn conflicts_with(&self, writes: &[Arc<Write>]) -> bool {
        let keys = self.0.lock();
        let is_written = |write: &Arc<Write>| keys.get(&write.record.key) == Some(&true);
        writes.iter().any(is_written)
    }
}

/// Why no positions were assigned.
pub(crate) enum NotAssigned {
    /// The slot does not accept writes in the write's ownership term: the term has changed, or an
    /// earlier write failed.
    OtherTerm,
    /// A watched key was written meanwhile.
    Conflict,
    /// The store rejected the records.
    Store(StoreError),
}

fn by_position(writes: &[Arc<Write>]) -> impl Iterator<Item = (Position, Arc<Write>)> {
    writes
        .iter()
        .map(|write| (write.record.version, write.clone()))
}

impl Lane {
    fn new(slot: Slot) -> Self {
        Self {
            slot,
            sequencer: Mutex::default(),
            watches: Mutex::default(),
            commit_ended: Notify::new(),
            opening: tokio::sync::Mutex::default(),
        }
    }

    /// Whether the slot accepts writes in this ownership term.
    pub fn is_open(&self, term: Epoch) -> bool {
        self.sequencer.lock().is_open(term)
    }

    /// Waits for the commits that the slot queued in `term` before a failed write closed it.
    pub async fn commits_ended(&self, term: Epoch) {
        loop {
            let ended = self.commit_ended.notified();
            if self.sequencer.lock().can_open(term) {
                return;
            }
            ended.await;
        }
    }

    /// See [`Sequencer::open`].
    pub fn open(
        &self,
        watermark: Position,
        acknowledged: Position,
        in_doubt: &[Arc<Write>],
    ) -> Vec<Arc<Write>> {
        let mut sequencer = self.sequencer.lock();
        sequencer.open(watermark, acknowledged, by_position(in_doubt))
    }

    /// Starts to watch `keys`, unless the slot is closed in `term`.
    pub fn watch(&self, term: Epoch, keys: impl Iterator<Item = Bytes>) -> Option<Arc<Watch>> {
        let watch = Arc::new(Watch(Mutex::new(keys.map(|key| (key, false)).collect())));
        let sequencer = self.sequencer.lock();
        watch.note(sequencer.pending().values());
        self.watches.lock().push(Arc::downgrade(&watch));
        sequencer.is_open(term).then_some(watch)
    }

    /// Gives each of `count` writes the next position, and passes them to `submit` along with the
    /// acknowledged position. The writes are pending when this returns. Call [`Self::end_commit`] when
    /// the store has finished.
    ///
    /// Assigning and submitting happen under one lock, so the store commits the writes in order.
    pub fn assign(
        self: &Arc<Self>,
        term: Epoch,
        make: impl Fn(usize, Position) -> Arc<Write>,
        count: usize,
        submit: impl FnOnce(&[Arc<Write>], Option<Position>) -> Result<(), NotAssigned>,
    ) -> Result<Vec<Arc<Write>>, NotAssigned> {
        let mut sequencer = self.sequencer.lock();
        let positions = sequencer
            .next_positions(term)
            .ok_or(NotAssigned::OtherTerm)?;
        let writes: Vec<_> = (0..count)
            .zip(positions)
            .map(|(index, position)| make(index, position))
            .collect();
        submit(&writes, sequencer.acknowledged())?;
        self.watches.lock().retain(|watch| {
            watch
                .upgrade()
                .inspect(|watch| watch.note(&writes))
                .is_some()
        });
        sequencer.submitted(by_position(&writes));
        Ok(writes)
    }

    pub fn end_commit(&self) {
        self.sequencer.lock().commit_ended();
        self.commit_ended.notify_waiters();
    }

    /// Forgets the slot's unacknowledged writes and accepts no more, because the node is stopping or
    /// another process has replaced it.
    pub fn close(&self) {
        self.sequencer.lock().close();
    }

    /// Removes a write that was acknowledged or has failed.
    pub fn settle(&self, write: &Arc<Write>, has_failed: bool) {
        let mut sequencer = self.sequencer.lock();
        let version = write.record.version;
        // If the slot was opened again meanwhile, a resent write has taken this one's place.
        let found = sequencer.pending().get(&version);
        if found.is_some_and(|found| Arc::ptr_eq(found, write)) {
            sequencer.settle(version, has_failed);
        }
    }

    /// The position up to which every write is acknowledged. `None` unless the slot is open in `term`.
    pub fn acknowledged(&self, term: Epoch) -> Option<Position> {
        let sequencer = self.sequencer.lock();
        sequencer.acknowledged().filter(|_| sequencer.is_open(term))
    }

    /// See [`Sequencer::awaited_by`].
    pub fn awaited_by(&self, term: Epoch, version: Position) -> Option<Vec<Arc<Write>>> {
        let sequencer = self.sequencer.lock();
        let writes = sequencer.awaited_by(term, version)?;
        Some(writes.into_iter().cloned().collect())
    }

    /// All pending writes, in order.
    pub fn pending(&self) -> Vec<Arc<Write>> {
        self.sequencer.lock().pending().values().cloned().collect()
    }
}

/// The write-ordering state ([`Lane`]) of each slot, created on first use.
#[derive(Default)]
pub(crate) struct Lanes {
    by_slot: RwLock<HashMap<Slot, Arc<Lane>>>,
    /// Slots in which a write failed. They accept no writes until their state is reloaded from the
    /// store.
    failed: Mutex<BTreeSet<Slot>>,
    /// Slots whose acknowledged position has risen since the last [`Self::take_active`].
    active: Mutex<BTreeSet<Slot>>,
}

impl Lanes {
    pub fn note_active(&self, slot: Slot) {
        self.active.lock().insert(slot);
    }

    pub fn take_active(&self) -> BTreeSet<Slot> {
        std::mem::take(&mut self.active.lock())
    }

    pub fn failed(&self) -> MutexGuard<'_, BTreeSet<Slot>> {
        self.failed.lock()
    }

    /// The state of each of these slots that has any.
    pub fn among(&self, slots: &[Slot]) -> Vec<Arc<Lane>> {
        let by_slot = self.by_slot.read();
        slots
            .iter()
            .filter_map(|slot| by_slot.get(slot).cloned())
            .collect()
    }

    pub fn of(&self, slot: Slot) -> Arc<Lane> {
        if let Some(lane) = self.by_slot.read().get(&slot) {
            return lane.clone();
        }
        let mut by_slot = self.by_slot.write();
        by_slot
            .entry(slot)
            .or_insert_with(|| Arc::new(Lane::new(slot)))
            .clone()
    }

    /// The state of every slot, sorted by slot so that iteration is deterministic.
    pub fn all(&self) -> Vec<Arc<Lane>> {
        let by_slot = self.by_slot.read();
        let mut all: Vec<_> = by_slot.values().cloned().collect();
        all.sort_unstable_by_key(|lane| lane.slot);
        all
    }
}
