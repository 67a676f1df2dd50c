//! Implements [`RangeStore`] for every [`CacheStore`].

use std::{collections::BTreeSet, sync::Arc};

use annulus_ring::{Endpoint, Epoch, Position, SessionId, Slot};

use super::{
    CacheStore, Catalog,
    catalog::{Replicas, State},
};
use crate::{
    guard::NodeView,
    store::{
        Copy, Cut, DeadlineTranslator, DigestAt, Health, Holding, RangeStore, Record, SlotLoad,
        SlotOf, SlotSizes, StoreError, Stray, Usage, Versions, WarmUp, Watermark,
    },
};

type Result<T = ()> = std::result::Result<T, StoreError>;

/// The replicas of `slot`: the live one first, then staging ones, then retained ones.
fn copies(replicas: &Replicas, slot: Slot) -> impl Iterator<Item = Copy> {
    let last = Copy::Retained(SessionId(u64::MAX));
    let of_slot = replicas.range((slot, Copy::Live)..=(slot, last));
    of_slot.map(|((_, copy), _)| *copy)
}

impl Catalog {
    fn require(&self, slot: Slot, copy: Copy) -> Result {
        let held = self.replicas().contains_key(&(slot, copy));
        held.then_some(()).ok_or(StoreError::Missing { slot, copy })
    }

    /// The guard's view. Fails until the store has called [`Self::follow`].
    fn require_view(&self, doing: &'static str) -> Result<Arc<NodeView>> {
        self.view().ok_or_else(|| StoreError::Backend {
            doing,
            source: "the catalog has no view; call Catalog::follow".into(),
        })
    }

    /// Calls `delete` for those of `slots` whose first replica, if any, satisfies `is_stale`.
    fn delete_entries(
        &self,
        slots: &[Slot],
        is_stale: fn(Option<Copy>) -> bool,
        delete: impl FnOnce(&NodeView, &BTreeSet<Slot>) -> Result,
    ) -> Result {
        let stale = |slot: &Slot| is_stale(copies(&self.replicas(), *slot).next());
        let slots: BTreeSet<Slot> = slots.iter().copied().filter(stale).collect();
        let view = self.view().filter(|_| !slots.is_empty());
        view.map_or(Ok(()), |view| delete(&view, &slots))
    }

    /// Turns the live replicas of `slots` into `copy`.
    fn rename_live(&self, slots: &[Slot], copy: Copy) -> Result {
        self.change(|replicas| {
            for slot in slots {
                if let Some(state) = replicas.remove(&(*slot, Copy::Live)) {
                    let complete = true;
                    replicas.insert((*slot, copy), State { complete, ..state });
                }
            }
        })
    }
}

/// Removes the matching replicas, then purges the slots that have none left. After a crash in
/// between, the entries stay unserved until they expire or are evicted.
fn remove(store: &impl CacheStore, matches: impl Fn(Slot, Copy) -> bool) -> Result {
    let (catalog, mut slots) = (store.catalog(), Vec::new());
    catalog.change(|replicas| {
        replicas.retain(|&(slot, copy), _| {
            let removed = matches(slot, copy);
            slots.extend(removed.then_some(slot));
            !removed
        });
    })?;
    let purge = |view: &_, slots: &_| store.purge(view, slots);
    catalog.delete_entries(&slots, |first| first.is_none(), purge)
}

impl<C: CacheStore> RangeStore for C {
    fn holdings(&self) -> Result<Vec<Holding>> {
        let replicas = self.catalog().replicas();
        let holdings = replicas.iter().map(|(&(slot, copy), state)| Holding {
            slot,
            copy,
            attempt: state.attempt,
            watermark: None,
            complete: match copy {
                Copy::Live => true,
                Copy::Staging(_) => state.complete && !C::WARMS_ITSELF,
                Copy::Retained(_) => state.complete,
            },
        });
        Ok(holdings.collect())
    }

    /// A slot that restarts empty must not inherit entries from an aborted move or a retained replica.
    fn open_live(&self, slots: &[Slot]) -> Result {
        let catalog = self.catalog();
        let staged = |first| matches!(first, Some(Copy::Staging(_)));
        catalog.delete_entries(slots, staged, |view, slots| self.purge(view, slots))?;
        let retained = |first| matches!(first, Some(Copy::Retained(_)));
        catalog.delete_entries(slots, retained, |view, slots| self.reset(view, slots))?;
        catalog.change(|replicas| {
            for slot in slots {
                replicas.entry((*slot, Copy::Live)).or_default();
            }
        })
    }

    /// A new attempt of the same session keeps its entries, because clients keep them current.
    fn open_staging(&self, session: SessionId, attempt: u32, slots: &[Slot]) -> Result {
        let (catalog, complete) = (self.catalog(), false);
        let row = |slot: &Slot| ((*slot, Copy::Staging(session)), State { attempt, complete });
        if C::WARMS_ITSELF {
            return catalog.change(|replicas| replicas.extend(slots.iter().map(row)));
        }
        // A retry may arrive just after the switch, and must not stage the promoted replica again.
        if attempt > 1 {
            return Ok(());
        }
        let is_open = |copy| matches!(copy, Copy::Staging(of) if of >= session);
        let is_new = |slot: &Slot| !copies(&catalog.replicas(), *slot).any(is_open);
        let mut slots: Vec<Slot> = slots.iter().copied().filter(is_new).collect();
        if slots.is_empty() {
            return Ok(());
        }
        slots.sort_unstable();
        let not_live = |first| first != Some(Copy::Live);
        catalog.delete_entries(&slots, not_live, |view, slots| self.reset(view, slots))?;
        catalog.change(|replicas| {
            replicas.retain(|(slot, copy), _| {
                *copy == Copy::Live || slots.binary_search(slot).is_err()
            });
            replicas.extend(slots.iter().map(row));
        })
    }

    fn read_cut(&self, slot: Slot) -> Result<Cut> {
        let position = self.last_position(slot)?;
        let view = self.catalog().require_view("scan entries")?;
        let record = move |(key, value)| Record {
            key,
            version: position,
            value: Some(value),
        };
        let records = Box::new(self.scan(&view, slot)?.map(move |entry| entry.map(record)));
        Ok(Cut { position, records })
    }

    /// Entries have no versions, so a tail is the whole slot.
    fn tail(&self, slot: Slot, _: Option<Position>) -> Result<Cut> {
        self.read_cut(slot)
    }

    fn merge(&self, slot: Slot, copy: Copy, records: Vec<Record>, _: Option<Position>) -> Result {
        self.catalog().require(slot, copy)?;
        let entries = records.into_iter().map(|Record { key, value, .. }| {
            let what = || format!("the entry received for key {}", key.escape_ascii());
            let value = value.ok_or_else(|| StoreError::Damaged { slot, what: what() })?;
            Ok((key, value))
        });
        let entries = entries.collect::<Result<_>>()?;
        // A late call must not restore old entries under the next transition's view.
        let running = |view: &Arc<NodeView>| view.session().map(Copy::Staging) == Some(copy);
        let view = self.catalog().view().filter(running);
        let view = view.ok_or(StoreError::Missing { slot, copy })?;
        CacheStore::restore(self, &view, slot, entries)
    }

    fn mark_complete(&self, slot: Slot, session: SessionId, _: Position) -> Result {
        let copy = Copy::Staging(session);
        match self.catalog().replicas().get_mut(&(slot, copy)) {
            Some(state) => state.complete = true,
            None => return Err(StoreError::Missing { slot, copy }),
        }
        self.filled(slot);
        Ok(())
    }

    fn promote(&self, session: SessionId, slots: &[Slot]) -> Result {
        let (catalog, copy) = (self.catalog(), Copy::Staging(session));
        for &slot in slots {
            let live = catalog.require(slot, Copy::Live);
            live.or_else(|_| catalog.require(slot, copy))?;
        }
        catalog.change(|replicas| {
            for slot in slots {
                if let Some(state) = replicas.remove(&(*slot, copy)) {
                    replicas.entry((*slot, Copy::Live)).or_insert(state);
                }
            }
        })
    }

    fn demote(&self, session: SessionId, slots: &[Slot]) -> Result {
        self.catalog().rename_live(slots, Copy::Staging(session))
    }

    fn retain(&self, session: SessionId, slots: &[Slot]) -> Result {
        self.catalog().rename_live(slots, Copy::Retained(session))
    }

    fn drop_staging(&self, session: SessionId) -> Result {
        remove(self, |_, copy| copy == Copy::Staging(session))
    }

    fn drop_retained(&self, session: SessionId, slots: &[Slot]) -> Result {
        let (slots, retained) = (BTreeSet::from_iter(slots), Copy::Retained(session));
        remove(self, |slot, copy| copy == retained && slots.contains(&slot))
    }

    /// Entries stay in place if the store allows that, and the agent reopens the replicas under their new numbers. Retained
    /// entries are purged first, or they could become live again.
    fn split(&self, _: u8, _: SlotOf) -> Result {
        if !C::FOLLOWS_DOUBLING {
            let catalog = self.catalog();
            let slots: BTreeSet<Slot> = catalog.replicas().keys().map(|(slot, _)| *slot).collect();
            if !slots.is_empty() {
                let view = catalog.require_view("purge entries")?;
                CacheStore::purge(self, &view, &slots)?;
            }
        }
        remove(self, |_, copy| matches!(copy, Copy::Retained(_)))?;
        self.catalog().change(Replicas::clear)?;
        self.catalog().terms().clear();
        Ok(())
    }

    fn begin_reign(&self, slots: &[(Slot, Epoch)]) -> Result {
        for &(slot, term) in slots {
            self.catalog().require(slot, Copy::Live)?;
            let mut terms = self.catalog().terms();
            let known = terms.entry(slot).or_default();
            *known = term.max(*known);
        }
        Ok(())
    }

    fn last_position(&self, slot: Slot) -> Result<Position> {
        self.catalog().require(slot, Copy::Live)?;
        let term = self.catalog().terms().get(&slot).copied();
        Ok(Position::new(term.unwrap_or_default(), 0))
    }

    fn watermark(&self, slot: Slot, copy: Copy) -> Result<Watermark> {
        self.catalog().require(slot, copy)?;
        Ok(Watermark::default())
    }

    fn digest(&self, _: Slot, _: Copy, _: Option<Position>) -> Result<DigestAt> {
        Err(StoreError::Backend {
            doing: "digest",
            source: "a cache does not support digests; create the ring with --kind cache".into(),
        })
    }

    /// Entries have no versions, so there are no divergent records to find.
    fn find(&self, _: Slot, _: Copy, _: &[u8]) -> Result<Option<Record>> {
        Ok(None)
    }

    fn versions(&self, _: Slot, _: Copy, _: Option<Position>) -> Result<Versions> {
        Ok(Box::new(std::iter::empty()))
    }

    fn give_up(&self, _: Slot, _: Copy, _: Vec<Stray>) -> Result {
        Ok(())
    }

    fn give_up_through(&self, _: Slot, _: Copy, _: Vec<Stray>, _: Position) -> Result {
        Ok(())
    }

    fn open_term(&self, _: Slot, _: Epoch, _: bool) -> Result {
        Ok(())
    }

    fn needs_purges(&self) -> bool {
        !C::PURGES_ITSELF
    }

    fn purge_outdated(&self, view: &NodeView, slots: &BTreeSet<Slot>) -> Result {
        self.catalog().require_view("purge entries")?;
        self.purge(view, slots)
    }

    fn warm_up(&self, session: SessionId, slot: Slot) -> Option<WarmUp> {
        CacheStore::warm_up(self, session, slot)
    }

    fn hit_permille(&self, session: SessionId) -> Result<Option<u16>> {
        CacheStore::hit_permille(self, session)
    }

    fn begin_epoch(&self, view: &NodeView) -> Result {
        CacheStore::begin_epoch(self, view)
    }

    fn commit_epoch(&self, view: &NodeView) -> Result {
        CacheStore::commit_epoch(self, view)
    }

    fn service(&self) -> Option<Endpoint> {
        CacheStore::service(self)
    }

    fn keeps_on_restart(&self) -> bool {
        CacheStore::keeps_on_restart(self)
    }

    fn outlives_agent(&self) -> bool {
        CacheStore::outlives_agent(self)
    }

    fn guards_own_copies(&self) -> bool {
        CacheStore::guards_own_copies(self)
    }

    fn supports_exclusive(&self) -> bool {
        CacheStore::supports_exclusive(self)
    }

    fn health(&self) -> Health {
        CacheStore::health(self)
    }

    fn usage(&self) -> Option<Usage> {
        CacheStore::usage(self)
    }

    fn take_slot_load(&self) -> Option<SlotLoad> {
        CacheStore::take_slot_load(self)
    }

    fn sample_sizes(&self) -> Option<Result<SlotSizes>> {
        CacheStore::sample_sizes(self)
    }

    fn hands_over_state(&self) -> bool {
        CacheStore::hands_over_state(self)
    }

    fn deadline_translator(&self) -> Option<DeadlineTranslator> {
        CacheStore::deadline_translator(self)
    }

    fn refresh_reports(&self, may_refill: bool) -> Result {
        CacheStore::refresh_reports(self, may_refill)
    }

    fn follows_doubling(&self) -> bool {
        C::FOLLOWS_DOUBLING
    }

    fn foreign_keys(&self) -> Result<u64> {
        CacheStore::foreign_keys(self)
    }
}

#[cfg(test)]
mod tests {

    use parking_lot::Mutex;

    use bytes::Bytes;

    use super::*;
    use crate::{cache::Entries, guard::EpochGuard};

    /// A cache with every default, which records the slots that it purges.
    #[derive(Default)]
    struct BySlot(Catalog, Mutex<BTreeSet<Slot>>);

    impl CacheStore for BySlot {
        fn catalog(&self) -> &Catalog {
            &self.0
        }

        fn scan(&self, _: &NodeView, _: Slot) -> Result<Entries> {
            Ok(Box::new(std::iter::empty()))
        }

        fn restore(&self, _: &NodeView, _: Slot, _: Vec<(Bytes, Bytes)>) -> Result {
            Ok(())
        }

        fn purge(&self, _: &NodeView, slots: &BTreeSet<Slot>) -> Result {
            self.1.lock().extend(slots);
            Ok(())
        }
    }

    #[test]
    fn a_doubling_purges_a_cache_that_does_not_follow_it() {
        let (cache, slots) = (BySlot::default(), [Slot(0), Slot(3)]);
        assert!(!cache.follows_doubling());
        let view = NodeView::unknown("r".parse().unwrap(), "n1".parse().unwrap());
        cache.0.follow(EpochGuard::detached(view));
        cache.open_live(&slots).unwrap();
        cache.split(3, Arc::new(|_| Slot(0))).unwrap();
        assert_eq!(*cache.1.lock(), BTreeSet::from(slots));
    }
}
