//! Lanes: the owner's per-slot state that orders writes and tracks the unacknowledged ones.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use annulus_agent::store::StoreError;
use annulus_ring::{Epoch, Position, Slot};
use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::server::write::Write;

/// Assigns positions to one slot's writes on its owner, and tracks them until they are acknowledged.
pub(crate) struct Lane {
    pub slot: Slot,
    state: Mutex<State>,
    /// Held while the slot is being prepared for writes in an ownership term, so that only one task
    /// does it.
    pub opening: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    /// The ownership term in which positions are assigned. `None` until the slot is prepared for
    /// writes.
    term: Option<Epoch>,
    /// The last position that was assigned.
    last: Position,
    pending: BTreeMap<Position, Arc<Write>>,
    /// A write failed in this term, so the acknowledged writes no longer form a contiguous prefix.
    has_failed_write: bool,
}

/// Why no positions were assigned.
pub(crate) enum NotAssigned {
    /// The slot does not accept writes in the write's ownership term: the term has changed, or an
    /// earlier write failed.
    OtherTerm,
    /// The store rejected the records.
    Store(StoreError),
}

/// Whether a record that a read found in the store is acknowledged.
pub(crate) enum RecordStatus {
    Acknowledged,
    /// The write has not reached a quorum, so it may still be lost.
    Pending(Arc<Write>),
    /// The ownership term has changed or a write in it has failed, so the record's status is unknown.
    Closed,
}

impl State {
    fn acknowledged(&self) -> Option<Position> {
        if self.has_failed_write {
            return None;
        }
        Some(match self.pending.first_key_value() {
            // Sequence number 0 stands for the data that the owner held when the term began.
            Some((first, _)) => Position::new(first.reign, first.seq.saturating_sub(1)),
            None => self.last,
        })
    }

    fn register(&mut self, write: &Arc<Write>) {
        self.pending.insert(write.record.version, write.clone());
    }
}

impl Lane {
    fn new(slot: Slot) -> Self {
        Self {
            slot,
            state: Mutex::default(),
            opening: tokio::sync::Mutex::default(),
        }
    }

    /// Whether the slot accepts writes in this ownership term.
    pub fn is_open(&self, term: Epoch) -> bool {
        let state = self.state.lock();
        state.term == Some(term) && !state.has_failed_write
    }

    /// Starts accepting writes in an ownership term. New positions follow `last`, and the `unconfirmed`
    /// writes wait for a quorum again. Returns the writes that were waiting before, which the caller
    /// must fail.
    pub fn open(&self, term: Epoch, last: Position, unconfirmed: &[Arc<Write>]) -> Vec<Arc<Write>> {
        let mut state = self.state.lock();
        let last = last.max(Position::new(term, 0));
        let former = std::mem::replace(
            &mut *state,
            State {
                term: Some(term),
                last,
                ..State::default()
            },
        );
        unconfirmed.iter().for_each(|write| state.register(write));
        former.pending.into_values().collect()
    }

    /// Gives each of `count` writes the next position, and passes them to `submit` along with the
    /// acknowledged position. The writes are pending when this returns.
    ///
    /// Assigning and submitting happen under one lock, so the store commits the writes in order. No
    /// position is skipped or used twice in an ownership term.
    pub fn assign(
        self: &Arc<Self>,
        term: Epoch,
        make: impl Fn(usize, Position) -> Arc<Write>,
        count: usize,
        submit: impl FnOnce(&[Arc<Write>], Option<Position>) -> Result<(), StoreError>,
    ) -> Result<Vec<Arc<Write>>, NotAssigned> {
        let mut state = self.state.lock();
        if state.term != Some(term) || state.has_failed_write {
            return Err(NotAssigned::OtherTerm);
        }
        let seq = state.last.seq;
        let writes: Vec<_> = (0..count)
            .zip(seq + 1..)
            .map(|(index, seq)| make(index, Position::new(term, seq)))
            .collect();
        submit(&writes, state.acknowledged()).map_err(NotAssigned::Store)?;
        state.last.seq += count as u64;
        writes.iter().for_each(|write| state.register(write));
        Ok(writes)
    }

    /// Forgets the slot's unacknowledged writes and accepts no more, because the node is stopping or
    /// another process has replaced it.
    pub fn close(&self) {
        *self.state.lock() = State::default();
    }

    /// Removes a write that was acknowledged or has failed.
    pub fn settle(&self, write: &Arc<Write>, failed: bool) {
        let mut state = self.state.lock();
        let version = &write.record.version;
        // If the slot's state was reset meanwhile, another write may have this position.
        if !state
            .pending
            .get(version)
            .is_some_and(|found| Arc::ptr_eq(found, write))
        {
            return;
        }
        state.pending.remove(version);
        state.has_failed_write |= failed;
    }

    /// The position up to which every write is acknowledged. `None` after a failed write.
    pub fn acknowledged(&self) -> Option<Position> {
        self.state.lock().acknowledged()
    }

    /// Whether a record that was read from the store during `term` is acknowledged. A write is tracked
    /// as pending before it is readable, so one that is not pending was acknowledged.
    pub fn status_of(&self, term: Epoch, version: Position) -> RecordStatus {
        let state = self.state.lock();
        if state.term != Some(term) || state.has_failed_write {
            return RecordStatus::Closed;
        }
        match state.pending.get(&version) {
            Some(write) => RecordStatus::Pending(write.clone()),
            None => RecordStatus::Acknowledged,
        }
    }

    /// All pending writes, in order.
    pub fn pending(&self) -> Vec<Arc<Write>> {
        self.state.lock().pending.values().cloned().collect()
    }
}

/// The write-ordering state ([`Lane`]) of each slot, created on first use.
#[derive(Default)]
pub(crate) struct Lanes {
    by_slot: RwLock<HashMap<Slot, Arc<Lane>>>,
    /// Slots in which a write failed. They accept no writes until their state is reloaded from the
    /// store.
    failed: Mutex<BTreeSet<Slot>>,
}

impl Lanes {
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
