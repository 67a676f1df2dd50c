//! What a service knows of its ring: the session, the lease, the routes and each slot's status.

use std::{collections::BTreeMap, sync::OnceLock, time::Duration};

use annulus_ring::{HashName, NodeId, RingName, Slot, hash::hash_tag, slots::SLOT_BITS};
use annulus_util::clock::now;
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Notify, time::Instant};

use super::{
    error::{conflict, invalid},
    flight::Flights,
    tally::Tally,
    worker::Spawner,
};
use crate::{
    Error,
    protocol::{Drained, Routes, Slots, Term},
};

/// The settings that the first `attach` fixes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Settings {
    pub(super) ring: RingName,
    pub(super) node: NodeId,
    hash: HashName,
    seed: u64,
    hash_tags: bool,
    pub(super) slot_bits: u8,
}

impl Settings {
    /// Validates a call, and returns the settings that it names.
    pub(super) fn of(call: &Slots) -> Result<Self, Error> {
        let (bits, slots, terms) = (call.slot_bits, call.slots.len(), call.terms.len());
        if !SLOT_BITS.contains(&bits) {
            return Err(invalid(format!("slot_bits is {bits}, not {SLOT_BITS:?}")));
        }
        if slots != terms {
            return Err(invalid(format!("{slots} slots have {terms} terms")));
        }
        let hash = call.hash.parse::<HashName>();
        let settings = Self {
            ring: call.ring.clone(),
            node: call.node.clone(),
            hash: hash.map_err(|error| invalid(error.to_string()))?,
            seed: call.seed,
            hash_tags: call.hash_tags,
            slot_bits: bits,
        };
        settings.check_slots(&call.slots)?;
        Ok(settings)
    }

    pub(super) fn check_slots(&self, slots: &[Slot]) -> Result<(), Error> {
        let count = 1_usize << self.slot_bits;
        let ascending = slots.is_sorted_by(|a, b| a < b);
        if ascending && slots.last().is_none_or(|slot| slot.index() < count) {
            return Ok(());
        }
        Err(invalid(format!("slots must ascend and be below {count}")))
    }

    pub(super) fn slot_of(&self, key: &[u8]) -> Slot {
        let hashed = if self.hash_tags { hash_tag(key) } else { key };
        Slot::of(self.hash.hash(self.seed, hashed), self.slot_bits)
    }
}

/// Where the application's state for a slot came from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Contents {
    /// This instance has deleted the slot, or has never touched it.
    #[default]
    Unrecorded,
    /// An import or a deletion is running, or has failed.
    Partial,
    /// An import of bytes with this SHA-256.
    Imported([u8; 32]),
    /// The slot is or was served in this term.
    Owned(Term),
}

/// One unbroken time for which this process holds a slot. A release that is aborted does not end it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tenure {
    pub(super) generation: u64,
    pub(super) term: u64,
    pub(super) revocations: u64,
    pub(super) lapses: u64,
}

/// The status of one slot.
#[derive(Debug, Default)]
pub(super) struct Record {
    pub(super) contents: Contents,
    pub(super) is_served: bool,
    /// Whether the last `attach` omitted the slot, and no `gained` has followed.
    pub(super) is_unlisted: bool,
    pub(super) generation: u64,
    pub(super) flights: Flights,
    /// Whether a worker runs for the slot, and the tenure in which its `gained` has succeeded.
    pub(super) has_worker: bool,
    pub(super) gained: Option<Tenure>,
    /// A request may respond only if this has not changed since it began.
    pub(super) revocations: u64,
}

impl Record {
    pub(super) fn served_term(&self) -> Option<Term> {
        match self.contents {
            Contents::Owned(term) if self.is_served => Some(term),
            _ => None,
        }
    }

    /// Stops serving the slot, and forbids its requests in flight to respond.
    pub(super) fn revoke(&mut self) {
        self.is_served = false;
        self.revocations += 1;
        self.flights.cut_off();
    }
}

#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) settings: Option<Settings>,
    pub(super) attaches: u64,
    pub(super) session: String,
    /// The end of the lease, on the clock of [`now`].
    pub(super) lease: Duration,
    /// How often a lease was granted after the previous one had expired.
    pub(super) lapses: u64,
    pub(super) routes: Routes,
    pub(super) slots: BTreeMap<Slot, Record>,
    pub(super) tally: Tally,
    /// A worker's last failure, and until when it is reported, on the clock of [`now`].
    pub(super) problem: Option<(String, Duration)>,
    /// When the shutdown call began, and its timeout.
    pub(super) shutdown: Option<(Instant, Duration)>,
    pub(super) drained: Option<Drained>,
    /// On the clock of [`now`].
    pub(super) last_lease_call: Option<Duration>,
}

impl Table {
    pub(super) fn has_lease(&self) -> bool {
        now() < self.lease
    }

    pub(super) fn record(&mut self, slot: Slot) -> &mut Record {
        self.slots.entry(slot).or_default()
    }

    /// `None` without a lease, or unless the slot is served or was only released.
    pub(super) fn tenure(&self, slot: Slot) -> Option<Tenure> {
        let record = self.slots.get(&slot).filter(|_| self.has_lease())?;
        let Contents::Owned(Term(term)) = record.contents else {
            return None;
        };
        Some(Tenure {
            generation: record.generation,
            term,
            revocations: record.revocations,
            lapses: self.lapses,
        })
    }

    pub(super) fn is_idle(&self, slot: Slot) -> bool {
        let record = self.slots.get(&slot);
        record.is_none_or(|record| record.flights.is_empty() && !record.has_worker)
    }

    pub(super) fn check_session(&self, session: &str) -> Result<(), Error> {
        if session.is_empty() || session != self.session {
            return Err(conflict("the session is not the current one"));
        }
        Ok(())
    }

    pub(super) fn check_settings(&self, found: &Settings) -> Result<(), Error> {
        match &self.settings {
            Some(first) if first != found => Err(conflict(format!(
                "this process is node {} of ring {}; restart it to change its name, ring, hash or slots",
                first.node, first.ring
            ))),
            _ => Ok(()),
        }
    }

    pub(super) fn check_not_served(&self, slot: Slot) -> Result<(), Error> {
        if self.slots.get(&slot).is_some_and(|record| record.is_served) {
            return Err(conflict(format!("slot {slot} is being served")));
        }
        Ok(())
    }

    /// Checks that no request can change the slot.
    pub(super) fn check_released(&self, slot: Slot) -> Result<(), Error> {
        if !self.is_idle(slot) {
            return Err(conflict(format!("slot {slot} has a request in flight")));
        }
        self.check_not_served(slot)
    }
}

/// A [`Table`] whose changes can be awaited.
#[derive(Default)]
pub(super) struct SharedTable {
    pub(super) spawner: OnceLock<Spawner>,
    table: Mutex<Table>,
    changed: Notify,
}

impl SharedTable {
    /// After a change that a task may be waiting for, call [`Self::notify`].
    pub(super) fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }

    pub(super) fn notify(&self) {
        self.changed.notify_waiters();
    }

    /// Calls `ready` now and after every change, until it returns a value.
    pub(super) async fn wait<T>(&self, mut ready: impl FnMut(&mut Table) -> Option<T>) -> T {
        loop {
            // Created before the check, so that no notification is missed.
            let changed = self.changed.notified();
            let found = ready(&mut self.lock());
            if let Some(value) = found {
                return value;
            }
            changed.await;
        }
    }
}
