//! Remembers the keys that change while a slot moves, until its target has stored them.

use std::collections::{BTreeMap, HashMap};

use annulus_ring::Slot;
use bytes::Bytes;
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

use crate::{
    error::{StepResult, copy_again},
    metrics::Metrics,
};

/// What a mark costs in memory besides its key.
const MARK_OVERHEAD: usize = 128;

pub(crate) struct Tracker {
    slots: HashMap<Slot, Marks>,
    /// The number of the newest mark, on any slot.
    sequence: u64,
    bytes: usize,
    max_bytes: usize,
    gauge: Gauge,
    overflows: Counter,
}

/// The changed keys of one slot. A key that changes again gets a new number.
#[derive(Default)]
pub(crate) struct Marks {
    id: u64,
    phase: Phase,
    numbers: BTreeMap<Bytes, u64>,
    keys: BTreeMap<u64, Bytes>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    /// The target has read no row yet, so it needs no change.
    #[default]
    Unread,
    Tracking,
    Overflowed,
}

fn cost(key: &[u8]) -> usize {
    key.len() + MARK_OVERHEAD
}

impl Tracker {
    pub(super) fn new(max_bytes: usize, metrics: &Metrics) -> Self {
        Self {
            slots: HashMap::new(),
            sequence: 0,
            bytes: 0,
            max_bytes,
            gauge: metrics.tracked_bytes.clone(),
            overflows: metrics.overflows.clone(),
        }
    }

    pub(super) fn start(&mut self, slots: &[Slot], id: u64) {
        self.stop(slots);
        let marks = || Marks {
            id,
            ..Marks::default()
        };
        self.slots.extend(slots.iter().map(|slot| (*slot, marks())));
    }

    pub(super) fn stop(&mut self, slots: &[Slot]) {
        for slot in slots {
            self.acknowledge(*slot, u64::MAX);
            self.slots.remove(slot);
        }
    }

    pub(super) fn mark(&mut self, slot: Slot, keys: &[Bytes]) {
        let marks = self.slots.get_mut(&slot);
        let Some(marks) = marks.filter(|marks| marks.phase == Phase::Tracking) else {
            return;
        };
        for key in keys {
            self.sequence += 1;
            match marks.numbers.insert(key.clone(), self.sequence) {
                Some(older) => drop(marks.keys.remove(&older)),
                None => self.bytes += cost(key),
            }
            marks.keys.insert(self.sequence, key.clone());
        }
        if self.bytes > self.max_bytes {
            marks.phase = Phase::Overflowed;
            self.overflows.inc();
            self.acknowledge(slot, u64::MAX);
        }
        self.report();
    }

    /// Forgets the changes that the target has stored, and returns the others. Call it before reading a row
    /// for the target.
    pub(crate) fn pending(&mut self, slot: Slot, id: u64, acknowledged: u64) -> StepResult<&Marks> {
        let Some(marks) = self.slots.get_mut(&slot).filter(|marks| marks.id == id) else {
            return copy_again(format!(
                "the changes of slot {slot} are no longer tracked for this copy, as after a restart"
            ));
        };
        if marks.phase == Phase::Overflowed {
            return copy_again(format!(
                "the changed keys of slot {slot} exceeded {} bytes; raise `max_tracked_bytes` if this recurs",
                self.max_bytes
            ));
        }
        marks.phase = Phase::Tracking;
        self.acknowledge(slot, acknowledged);
        Ok(&self.slots[&slot])
    }

    fn acknowledge(&mut self, slot: Slot, number: u64) {
        let Some(marks) = self.slots.get_mut(&slot) else {
            return;
        };
        while let Some(oldest) = marks
            .keys
            .first_entry()
            .filter(|mark| *mark.key() <= number)
        {
            let key = oldest.remove();
            marks.numbers.remove(&key);
            self.bytes -= cost(&key);
        }
        self.report();
    }

    fn report(&self) {
        self.gauge.set(self.bytes.try_into().unwrap_or(i64::MAX));
    }
}

impl Marks {
    /// The newest change's number, or 0.
    pub(crate) fn newest(&self) -> u64 {
        self.keys.last_key_value().map_or(0, |(number, _)| *number)
    }

    pub(crate) fn oldest_first(&self) -> impl ExactSizeIterator<Item = (u64, &Bytes)> {
        self.keys.iter().map(|(number, key)| (*number, key))
    }

    pub(crate) fn keys_from(&self, from: &Bytes) -> impl Iterator<Item = &Bytes> {
        self.numbers.range(from.clone()..).map(|(key, _)| key)
    }
}
