//! Counts the requests in flight on each slot, so that the agent can wait for them to finish.

use std::{
    collections::BTreeMap,
    future::Future,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use annulus_ring::{Slot, admission::NodeView};
use arc_swap::ArcSwap;
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;
use tokio::{sync::Notify, time::Instant};

use crate::guard::{
    latency::Served,
    meter::{Meter, Metered},
};

type Counts = SmallVec<(Tag, u32), 1>;

/// The key by which a slot's requests are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tag {
    /// The sequence number of the view that admitted the request.
    pub seq: u64,
    /// Whether this is a write or linearizable read, which only an unsealed owner admits. A seal waits
    /// for such requests of any view, because one admitted before the seal may be readmitted under a
    /// view after it.
    pub owned: bool,
}

/// The number of running requests per slot and tag.
#[derive(Debug)]
struct Table {
    running: Box<[Mutex<Counts>]>,
    meter: Meter,
}

impl Table {
    fn of(slots: usize) -> Arc<Self> {
        Arc::new(Self {
            running: (0..slots).map(|_| Mutex::default()).collect(),
            meter: Meter::of(slots),
        })
    }

    fn lock(&self, slot: Slot) -> Option<MutexGuard<'_, Counts>> {
        self.running.get(slot.index()).map(Mutex::lock)
    }

    fn none(&self, slot: Slot, of: impl Fn(Tag) -> bool) -> bool {
        self.lock(slot)
            .is_none_or(|counts| !counts.iter().any(|(tag, _)| of(*tag)))
    }
}

/// One guard's requests in flight.
#[derive(Debug)]
pub(super) struct Flight {
    table: ArcSwap<Table>,
    /// Notified when a token is dropped, if there are waiters.
    finished: Notify,
    waiters: AtomicUsize,
    /// Writes and linearizable reads finished since [`Flight::take_served`], and their total time in ns.
    requests: AtomicU64,
    took: AtomicU64,
}

/// Counts one request as in flight until it is dropped.
#[derive(Debug)]
pub(super) struct Token {
    flight: Arc<Flight>,
    table: Arc<Table>,
    slot: Slot,
    tag: Tag,
    entered: Instant,
    /// Whether the request counts as load.
    is_metered: bool,
}

impl Token {
    /// Counts this request as load, and its duration when it ends.
    pub(super) fn count_request(&mut self) {
        self.is_metered = true;
        self.table.meter.admit(self.slot);
    }

    /// Adds `cost` to the load. Any read follows ownership if the owner is the only node that serves it.
    pub(super) fn charge(&self, cost: u32, is_only_reader: bool) {
        let follows_owner = self.tag.owned || is_only_reader;
        self.table.meter.charge(self.slot, follows_owner, cost);
    }

    /// Adds the request's duration to the counters that cover it.
    fn record_duration(&self) {
        if !self.tag.owned && !self.is_metered {
            return;
        }
        let took = u64::try_from(self.entered.elapsed().as_nanos()).unwrap_or(u64::MAX);
        if self.is_metered {
            self.table.meter.finish(took);
        }
        if self.tag.owned {
            // The two counters may briefly disagree by one request, which is harmless for an average.
            self.flight.requests.fetch_add(1, Ordering::Relaxed);
            self.flight.took.fetch_add(took, Ordering::Relaxed);
        }
    }
}

impl Drop for Token {
    fn drop(&mut self) {
        self.record_duration();
        if let Some(mut counts) = self.table.lock(self.slot)
            && let Some(at) = counts.iter().position(|(tag, _)| *tag == self.tag)
        {
            counts[at].1 -= 1;
            if counts[at].1 == 0 {
                counts.swap_remove(at);
            }
        }
        if self.flight.waiters.load(Ordering::SeqCst) > 0 {
            self.flight.finished.notify_waiters();
        }
    }
}

impl Flight {
    pub(super) fn of(slots: usize) -> Self {
        Self {
            table: ArcSwap::from(Table::of(slots)),
            finished: Notify::new(),
            waiters: AtomicUsize::new(0),
            requests: AtomicU64::new(0),
            took: AtomicU64::new(0),
        }
    }

    pub(super) fn take_served(&self) -> Served {
        Served {
            requests: self.requests.swap(0, Ordering::Relaxed),
            took: Duration::from_nanos(self.took.swap(0, Ordering::Relaxed)),
        }
    }

    pub(super) fn take_metered(&self) -> Metered {
        self.table.load().meter.take()
    }

    /// Replaces the table when the ring's number of slots changes.
    pub(super) fn resize(&self, slots: usize) {
        self.table.store(Table::of(slots));
    }

    /// Counts a request under the view that `load` returns while the slot is locked, and returns that
    /// view. A slot number outside the ring is not counted.
    pub(super) fn enter(
        self: &Arc<Self>,
        slot: Slot,
        owned: bool,
        load: impl Fn() -> Arc<NodeView>,
    ) -> (Arc<NodeView>, Token) {
        loop {
            let table = self.table.load_full();
            let counts = table.lock(slot);
            let view = load();
            if view.slot_count() != table.running.len() {
                continue; // The table was resized meanwhile, and must match the view.
            }
            let tag = Tag {
                seq: view.seq,
                owned,
            };
            if let Some(mut counts) = counts {
                match counts.iter_mut().find(|(counted, _)| *counted == tag) {
                    Some((_, count)) => *count += 1,
                    None => counts.push((tag, 1)),
                }
            }
            let token = Token {
                flight: self.clone(),
                table: table.clone(),
                slot,
                tag,
                entered: Instant::now(),
                is_metered: false,
            };
            return (view, token);
        }
    }

    /// Whether a write or linearizable read is in flight on the slot.
    pub(super) fn has_owned(&self, slot: Slot) -> bool {
        !self.table.load().none(slot, |tag| tag.owned)
    }

    /// The slots that still have a request from a view older than their sequence number in `changed`.
    pub(super) fn older(&self, changed: &BTreeMap<Slot, u64>) -> Vec<Slot> {
        let table = self.table.load_full();
        let older = changed
            .iter()
            .filter(|(slot, seq)| !table.none(**slot, |tag| tag.seq < **seq));
        older.map(|(slot, _)| *slot).collect()
    }

    /// Resolves when the slots in `left` have no request in flight that matches `waits_for`.
    pub(super) fn finished<F: Fn(Slot, Tag) -> bool + Send>(
        self: &Arc<Self>,
        mut left: Vec<Slot>,
        waits_for: F,
    ) -> impl Future<Output = ()> + Send + use<F> {
        let flight = self.clone();
        async move {
            let table = flight.table.load_full();
            let _waiter = Waiter::of(&flight);
            loop {
                let mut finished = pin!(flight.finished.notified());
                // Register before checking, so that a token dropped in between is not missed.
                finished.as_mut().enable();
                left.retain(|slot| !table.none(*slot, |tag| waits_for(*slot, tag)));
                if left.is_empty() {
                    return;
                }
                finished.await;
            }
        }
    }
}

/// Counts a waiter until it is dropped, which also covers a canceled future.
struct Waiter<'a>(&'a Flight);

impl<'a> Waiter<'a> {
    fn of(flight: &'a Flight) -> Self {
        flight.waiters.fetch_add(1, Ordering::SeqCst);
        Self(flight)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, Ordering::SeqCst);
    }
}
