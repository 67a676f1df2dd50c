//! The store that the agent drives. It holds no records and tracks replicas only in memory: on a
//! cache ring, the agent recreates them from the view after a restart.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use annulus_agent::{
    Copy, Cut, DigestAt, EpochGuard, Health, Holding, NodeView, RangeStore, Record, SlotOf,
    StoreError, Stray, Usage, Versions, WarmUp, Watermark,
};
use annulus_ring::{Endpoint, Epoch, Position, SessionId, Slot};

use crate::shared::Shared;

type Result<T = ()> = std::result::Result<T, StoreError>;

pub(crate) struct Store {
    address: Endpoint,
    shared: Arc<Shared>,
    /// Each replica's attempt number.
    replicas: Mutex<BTreeMap<(Slot, Copy), u32>>,
    /// Set right after the agent has started.
    pub guard: OnceLock<EpochGuard>,
}

impl Store {
    pub fn new(address: Endpoint, shared: Arc<Shared>) -> Self {
        Self {
            address,
            shared,
            replicas: Mutex::default(),
            guard: OnceLock::new(),
        }
    }

    fn replicas(&self) -> MutexGuard<'_, BTreeMap<(Slot, Copy), u32>> {
        self.replicas.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn open(&self, slots: &[Slot], copy: Copy, attempt: u32) -> Result {
        self.replicas()
            .extend(slots.iter().map(|slot| ((*slot, copy), attempt)));
        Ok(())
    }

    fn rename(&self, slots: &[Slot], from: Copy, to: Copy) -> Result {
        let mut replicas = self.replicas();
        for slot in slots {
            if let Some(attempt) = replicas.remove(&(*slot, from)) {
                replicas.insert((*slot, to), attempt);
            }
        }
        Ok(())
    }
}

fn no_records<T>() -> Result<T> {
    Err(StoreError::Backend {
        doing: "access records",
        source: "a sidecar holds none; it needs a cache ring whose members are all sidecars".into(),
    })
}

impl RangeStore for Store {
    fn service(&self) -> Option<Endpoint> {
        Some(self.address.clone())
    }

    fn usage(&self) -> Option<Usage> {
        Some(*self.shared.usage.borrow())
    }

    fn health(&self) -> Health {
        let down = self.shared.check_error.borrow().clone().map(Health::Down);
        down.or_else(|| self.shared.hook_error.borrow().clone().map(Health::Warning))
            .unwrap_or_default()
    }

    fn commit_epoch(&self, view: &NodeView) -> Result {
        if !self.guard.wait().is_cache() {
            return no_records();
        }
        let view = Some(Arc::new(view.clone()));
        self.shared.input.send_modify(|input| input.view = view);
        Ok(())
    }

    fn warm_up(&self, session: SessionId, slot: Slot) -> Option<WarmUp> {
        self.shared
            .input
            .send_if_modified(|input| input.warm_up.replace(session) != Some(session));
        let shared = self.shared.clone();
        Some(Box::pin(async move {
            let mut prepared = shared.prepared.subscribe();
            drop(
                prepared
                    .wait_for(|slots| slots.contains(&(session, slot)))
                    .await,
            );
        }))
    }

    fn holdings(&self) -> Result<Vec<Holding>> {
        let replicas = self.replicas();
        let holdings = replicas.iter().map(|(&(slot, copy), &attempt)| Holding {
            slot,
            copy,
            attempt,
            watermark: None,
            // `warm_up` knows which staging replicas are complete.
            complete: !matches!(copy, Copy::Staging(_)),
        });
        Ok(holdings.collect())
    }

    fn open_live(&self, slots: &[Slot]) -> Result {
        self.open(slots, Copy::Live, 0)
    }

    fn open_staging(&self, session: SessionId, attempt: u32, slots: &[Slot]) -> Result {
        self.open(slots, Copy::Staging(session), attempt)
    }

    fn promote(&self, session: SessionId, slots: &[Slot]) -> Result {
        self.rename(slots, Copy::Staging(session), Copy::Live)
    }

    fn demote(&self, session: SessionId, slots: &[Slot]) -> Result {
        self.rename(slots, Copy::Live, Copy::Staging(session))
    }

    fn retain(&self, session: SessionId, slots: &[Slot]) -> Result {
        self.rename(slots, Copy::Live, Copy::Retained(session))
    }

    fn drop_staging(&self, session: SessionId) -> Result {
        self.replicas()
            .retain(|(_, copy), _| *copy != Copy::Staging(session));
        Ok(())
    }

    fn drop_retained(&self, session: SessionId, slots: &[Slot]) -> Result {
        let mut replicas = self.replicas();
        for slot in slots {
            replicas.remove(&(*slot, Copy::Retained(session)));
        }
        Ok(())
    }

    fn split(&self, _: u8, _: SlotOf) -> Result {
        self.replicas().clear();
        Ok(())
    }

    fn mark_complete(&self, _: Slot, _: SessionId, _: Position) -> Result {
        Ok(())
    }

    fn begin_reign(&self, _: &[(Slot, Epoch)]) -> Result {
        Ok(())
    }

    fn watermark(&self, _: Slot, _: Copy) -> Result<Watermark> {
        Ok(Watermark::default())
    }

    fn last_position(&self, _: Slot) -> Result<Position> {
        no_records()
    }

    fn read_cut(&self, _: Slot) -> Result<Cut> {
        no_records()
    }

    fn tail(&self, _: Slot, _: Option<Position>) -> Result<Cut> {
        no_records()
    }

    fn merge(&self, _: Slot, _: Copy, _: Vec<Record>, _: Option<Position>) -> Result {
        no_records()
    }

    fn digest(&self, _: Slot, _: Copy, _: Option<Position>) -> Result<DigestAt> {
        no_records()
    }

    fn find(&self, _: Slot, _: Copy, _: &[u8]) -> Result<Option<Record>> {
        no_records()
    }

    fn versions(&self, _: Slot, _: Copy, _: Option<Position>) -> Result<Versions> {
        no_records()
    }

    fn give_up(&self, _: Slot, _: Copy, _: Vec<Stray>) -> Result {
        no_records()
    }
}
