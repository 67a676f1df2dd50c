//! The store interface for cache rings. Every [`CacheStore`] is also a [`RangeStore`](crate::RangeStore).
//!
//! A cache has one key space and no versions, so all replicas of a slot on one node share one set of
//! entries. The [`Catalog`] records which replicas exist. See `examples/memory_cache.rs`.

use std::collections::BTreeSet;

use annulus_ring::{Endpoint, SessionId, Slot};
use bytes::Bytes;

use crate::{
    guard::NodeView,
    store::{Health, SlotLoad, SlotSizes, StoreError, Usage, WarmUp},
};

mod adapter;
mod catalog;
#[cfg(feature = "conformance")]
pub mod conformance;

pub use catalog::Catalog;

pub use crate::store::{Clock, DeadlineTranslator};

/// Keys and values, in any order. The agent treats a value as opaque, so it may include a
/// [deadline](CacheStore::deadline_translator).
pub type Entries = Box<dyn Iterator<Item = Result<(Bytes, Bytes), StoreError>> + Send>;

/// A cache whose entries the agent moves between nodes. [`NodeView::slot`] gives a key's slot.
///
/// Send each write to [`NodeView::available_write_set`]. That leaves out the nodes that are marked down, so
/// the agent of such a node [purges](Self::purge) the slots that may have missed writes.
///
/// Calls may block, run concurrently and be repeated. After an error, the agent retries.
pub trait CacheStore: Send + Sync + 'static {
    /// Whether the store fills incoming slots through [`Self::warm_up`]. It then tracks their
    /// progress and clears their old entries itself, so [`Self::reset`] is not called for them.
    const WARMS_ITSELF: bool = false;

    /// Whether the store deletes the entries that may have missed writes by itself, before it serves them.
    /// The agent then calls [`Self::purge`] only for slots that this node no longer holds.
    const PURGES_ITSELF: bool = false;

    /// Whether the entries stay correct when the slots double. That is so if the store files them by key alone, or
    /// renumbers them in [`Self::begin_epoch`] when [`NodeView::converted`] changes. Otherwise a doubling needs the
    /// operator's confirmation, and the agent purges every slot first.
    const FOLLOWS_DOUBLING: bool = false;

    /// The catalog that this store was created with.
    fn catalog(&self) -> &Catalog;

    /// Reads the entries of `slot`, for a node that is about to receive it. An upper bound in the iterator's
    /// `size_hint` saves reading the start of a large slot twice.
    fn scan(&self, view: &NodeView, slot: Slot) -> Result<Entries, StoreError>;

    /// Stores entries from another node's [`Self::scan`]. Must not overwrite a key that a client has
    /// written or deleted here since the transition began. At most four calls run at once.
    fn restore(
        &self,
        view: &NodeView,
        slot: Slot,
        entries: Vec<(Bytes, Bytes)>,
    ) -> Result<(), StoreError>;

    /// Deletes the entries of `slots`, which this node no longer holds, or which may have missed writes.
    ///
    /// In the second case the node keeps the slots, and the guard adopts `view` only after this call has
    /// succeeded. The entries must be gone by then, and must stay gone if the store survives a restart.
    fn purge(&self, view: &NodeView, slots: &BTreeSet<Slot>) -> Result<(), StoreError>;

    /// Deletes entries left from an earlier assignment of `slots`, before this node receives them.
    fn reset(&self, view: &NodeView, slots: &BTreeSet<Slot>) -> Result<(), StoreError> {
        self.purge(view, slots)
    }

    /// Called when every entry of an incoming slot has been restored.
    fn filled(&self, _slot: Slot) {}

    /// See [`RangeStore::warm_up`](crate::RangeStore::warm_up). Also set [`Self::WARMS_ITSELF`].
    fn warm_up(&self, _session: SessionId, _slot: Slot) -> Option<WarmUp> {
        None
    }

    /// See [`RangeStore::hit_permille`](crate::RangeStore::hit_permille).
    fn hit_permille(&self, _session: SessionId) -> Result<Option<u16>, StoreError> {
        Ok(None)
    }

    /// See [`RangeStore::begin_epoch`](crate::RangeStore::begin_epoch).
    fn begin_epoch(&self, _view: &NodeView) -> Result<(), StoreError> {
        Ok(())
    }

    /// See [`RangeStore::commit_epoch`](crate::RangeStore::commit_epoch).
    fn commit_epoch(&self, _view: &NodeView) -> Result<(), StoreError> {
        Ok(())
    }

    /// See [`RangeStore::service`](crate::RangeStore::service).
    fn service(&self) -> Option<Endpoint> {
        None
    }

    /// See [`RangeStore::keeps_on_restart`](crate::RangeStore::keeps_on_restart).
    fn keeps_on_restart(&self) -> bool {
        false
    }

    /// See [`RangeStore::outlives_agent`](crate::RangeStore::outlives_agent).
    fn outlives_agent(&self) -> bool {
        false
    }

    /// See [`RangeStore::guards_own_copies`](crate::RangeStore::guards_own_copies).
    fn guards_own_copies(&self) -> bool {
        false
    }

    /// See [`RangeStore::supports_exclusive`](crate::RangeStore::supports_exclusive).
    fn supports_exclusive(&self) -> bool {
        false
    }

    /// See [`RangeStore::health`](crate::RangeStore::health).
    fn health(&self) -> Health {
        Health::Healthy
    }

    /// See [`RangeStore::usage`](crate::RangeStore::usage).
    fn usage(&self) -> Option<Usage> {
        None
    }

    /// See [`RangeStore::take_slot_load`](crate::RangeStore::take_slot_load).
    fn take_slot_load(&self) -> Option<SlotLoad> {
        None
    }

    /// See [`RangeStore::sample_sizes`](crate::RangeStore::sample_sizes).
    fn sample_sizes(&self) -> Option<Result<SlotSizes, StoreError>> {
        None
    }

    /// See [`RangeStore::hands_over_state`](crate::RangeStore::hands_over_state).
    fn hands_over_state(&self) -> bool {
        true
    }

    /// See [`RangeStore::deadline_translator`](crate::RangeStore::deadline_translator).
    fn deadline_translator(&self) -> Option<DeadlineTranslator> {
        None
    }

    /// See [`RangeStore::refresh_reports`](crate::RangeStore::refresh_reports).
    fn refresh_reports(&self, _may_refill: bool) -> Result<(), StoreError> {
        Ok(())
    }

    /// See [`RangeStore::foreign_keys`](crate::RangeStore::foreign_keys).
    fn foreign_keys(&self) -> Result<u64, StoreError> {
        Ok(0)
    }
}
