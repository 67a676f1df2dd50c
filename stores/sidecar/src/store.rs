//! The store that the agent drives. It holds no records and tracks replicas only in memory: on a
//! cache ring, the agent recreates them from the view after a restart.

use std::{collections::BTreeSet, sync::Arc};

use annulus_agent::{
    Health, NodeView, SlotLoad, StoreError, Usage, WarmUp,
    cache::{CacheStore, Catalog, Entries},
    exclusive::now,
};
use annulus_ring::{Endpoint, SessionId, Slot, Step};
use bytes::Bytes;

use crate::{
    shared::{Fault, Shared, is_skipped},
    warm_up,
};

type Result<T = ()> = std::result::Result<T, StoreError>;

fn no_records<T>() -> Result<T> {
    Err(StoreError::Backend {
        doing: "access records",
        source: "a sidecar holds none; it needs a cache ring whose members are all sidecars".into(),
    })
}

impl CacheStore for Shared {
    const WARMS_ITSELF: bool = true;
    /// `commit_epoch` has the service delete those slots.
    const PURGES_ITSELF: bool = true;
    /// Every hook call states the slot count.
    const FOLLOWS_DOUBLING: bool = true;

    fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    fn scan(&self, _: &NodeView, _: Slot) -> Result<Entries> {
        no_records()
    }

    fn restore(&self, _: &NodeView, _: Slot, _: Vec<(Bytes, Bytes)>) -> Result {
        no_records()
    }

    /// The service deletes its state in the `lost` hook, which the view triggers.
    fn purge(&self, _: &NodeView, _: &BTreeSet<Slot>) -> Result {
        Ok(())
    }

    fn service(&self) -> Option<Endpoint> {
        self.address.clone()
    }

    fn supports_exclusive(&self) -> bool {
        self.supports_exclusive
    }

    fn usage(&self) -> Option<Usage> {
        Some(*self.usage.borrow())
    }

    fn take_slot_load(&self) -> Option<SlotLoad> {
        let (lease, check) = (self.lease_load.take(now()), self.check_load.take(now()));
        Some(lease.or(check).unwrap_or_else(SlotLoad::unknown))
    }

    fn hands_over_state(&self) -> bool {
        false
    }

    fn guards_own_copies(&self) -> bool {
        true
    }

    fn health(&self) -> Health {
        if let Some(error) = self.check_error.borrow().clone() {
            return Health::Down(error);
        }
        // The leader does not mark the node up, or give it slots, while its store is down.
        if self.input.borrow().has_missed_writes {
            let waiting = "the service has not deleted the slots whose writes it missed";
            return Health::Down(match &*self.hook_error.borrow() {
                Some(error) => format!("{waiting}: {error}"),
                None => waiting.to_owned(),
            });
        }
        if self.input.borrow().is_outdated {
            let waiting = "the service has not deleted its state from before its removal";
            return Health::Blocked(match &*self.hook_error.borrow() {
                Some(error) => format!("{waiting}: {error}"),
                None => waiting.to_owned(),
            });
        }
        if let Some(obstacle) = warm_up::obstacle(self) {
            return Health::Blocked(obstacle);
        }
        let faults = [&self.lease_fault, &self.slots_fault, &self.routes_fault];
        let fault = match faults
            .map(|fault| fault.borrow().clone())
            .into_iter()
            .max()
            .flatten()
        {
            Some(Fault::Down(error)) => return Health::Down(error),
            Some(Fault::Blocked(error)) => return Health::Blocked(error),
            Some(Fault::Warning(error)) => Some(error),
            None => None,
        };
        let busy = *self.busy.borrow();
        let warnings = [
            self.probe_error.borrow().clone(),
            self.hook_error.borrow().clone(),
            fault,
            busy.then(|| "health checks time out while a hook is running".to_owned()),
        ];
        let mut warnings = Vec::from_iter(warnings.into_iter().flatten());
        warnings.extend(self.warnings.borrow().iter().cloned());
        if warnings.is_empty() {
            Health::Healthy
        } else {
            Health::Warning(warnings.join("; "))
        }
    }

    fn commit_epoch(&self, view: &NodeView) -> Result {
        if !self.guard.wait().is_cache() {
            return no_records();
        }
        let view = Arc::new(view.clone());
        // The agent asks for the copies only during a warm-up, which a restarted sidecar may have missed.
        let agent_asks = self.guard.wait().copies_slots() && view.step() == Some(Step::Copying);
        let is_overdue = warm_up::awaits_copies(&view) && !agent_asks && self.prepares(&view);
        self.input.send_modify(|input| {
            if is_overdue {
                input.warm_up = view.session();
            }
            let before = input.view.replace(view.clone());
            if before
                .as_ref()
                .is_some_and(|before| before.session() != view.session())
            {
                input.transition_since = Some(tokio::time::Instant::now());
            }
            let before = before.filter(|before| before.converted == view.converted);
            let mut slots = view
                .lookup
                .iter()
                .flat_map(|lookup| lookup.snapshot().layout.slots.slots());
            input.has_missed_writes |= slots.any(|slot| {
                is_skipped(&view, slot)
                    && !before
                        .as_ref()
                        .is_some_and(|previous| is_skipped(previous, slot))
            });
        });
        Ok(())
    }

    fn warm_up(&self, session: SessionId, slot: Slot) -> Option<WarmUp> {
        self.input
            .send_if_modified(|input| input.warm_up.replace(session) != Some(session));
        let mut prepared = self.prepared.subscribe();
        Some(Box::pin(async move {
            let warm = prepared.wait_for(|slots| slots.contains(&(session, slot)));
            drop(warm.await);
        }))
    }
}
