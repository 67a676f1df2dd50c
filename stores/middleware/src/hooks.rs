//! Handles the sidecar's calls.

use std::collections::BTreeSet;

use annulus_ring::Slot;
use parking_lot::MutexGuard;

use super::{
    Ownership, State,
    error::invalid,
    table::{Contents, Settings, Table},
    worker,
};
use crate::{
    Error,
    protocol::{Call, Reply, Routes, Slots},
};

impl<S: State> Ownership<S> {
    pub(super) async fn run_hook(self, call: Call) -> Result<Reply, Error> {
        match call {
            Call::Lease(lease) => return self.extend_lease(&lease),
            Call::Attach(call) => return self.attach(&call).await,
            Call::Release(call) => return self.release(&call).await,
            Call::Routes(routes) => self.set_routes(routes)?,
            Call::Prepare(call) => self.copy(&call, None).await?,
            Call::CatchUp(call) => self.copy(&call, call.cursor.as_deref()).await?,
            Call::Gained(call) => self.gain(&call).await?,
            Call::Lost(call) => self.lose(&call).await?,
        }
        Ok(Reply::default())
    }

    fn set_routes(&self, routes: Routes) -> Result<(), Error> {
        let (owners, nodes) = (&routes.owners, routes.nodes.len());
        if let Some(owner) = owners.iter().find(|owner| usize::from(**owner) >= nodes) {
            return Err(invalid(format!("owner {owner} is not among {nodes} nodes")));
        }
        let mut table = self.inner.table.lock();
        if let Some(settings) = &table.settings {
            let (found, slots) = (owners.len(), 1_usize << settings.slot_bits);
            if found != 0 && found != slots {
                return Err(invalid(format!("{slots} slots have {found} owners")));
            }
        }
        if routes.version() >= table.routes.version() {
            self.inner.forwarder.see_routes(&table.routes, &routes);
            table.routes = routes;
            self.inner.table.notify();
        }
        Ok(())
    }

    async fn attach(&self, call: &Slots) -> Result<Reply, Error> {
        let session = self.start_session(call)?;
        drop(self.inner.writing.lock().await);
        Ok(Reply {
            instance: Some(self.inner.instance.clone()),
            session: Some(session),
            ..Reply::default()
        })
    }

    fn start_session(&self, call: &Slots) -> Result<String, Error> {
        let settings = Settings::of(call)?;
        let mut table = self.inner.table.lock();
        table.check_settings(&settings)?;
        table.settings = Some(settings);
        table.attaches += 1;
        table.session = format!("{}-{}", self.inner.instance, table.attaches);
        for (slot, record) in &mut table.slots {
            let listed = call.slots.binary_search(slot).ok();
            record.is_unlisted =
                listed.is_none_or(|at| record.contents != Contents::Owned(call.terms[at]));
            if record.is_served && record.is_unlisted {
                record.revoke();
            }
        }
        self.inner.table.notify();
        Ok(table.session.clone())
    }

    async fn gain(&self, call: &Slots) -> Result<(), Error> {
        let reassigned = BTreeSet::from_iter(call.reassigned.iter().copied());
        let outdated = self.change_table(call, |table| {
            let mut outdated = Vec::new();
            for (slot, term) in call.slots.iter().zip(&call.terms) {
                let record = table.record(*slot);
                let kept = [Contents::Unrecorded, Contents::Owned(*term)];
                if reassigned.contains(slot) && !kept.contains(&record.contents) {
                    record.revoke();
                    outdated.push(*slot);
                }
            }
            outdated
        })?;
        self.delete_slots(&call.session, &outdated).await?;

        let _writing = self.inner.writing.lock().await;
        self.change_table(call, |table| {
            for (slot, term) in call.slots.iter().zip(&call.terms) {
                let record = table.record(*slot);
                if record.contents != Contents::Owned(*term) {
                    record.revoke();
                }
                record.contents = Contents::Owned(*term);
                if std::mem::replace(&mut record.generation, call.generation) != call.generation {
                    // What runs has an outdated token.
                    record.flights.signal();
                }
                record.is_served = true;
                record.is_unlisted = false;
            }
            worker::start(&self.inner.table, table, &call.slots);
        })
    }

    async fn lose(&self, call: &Slots) -> Result<(), Error> {
        self.change_table(call, |table| {
            for slot in &call.slots {
                table.record(*slot).revoke();
            }
        })?;
        self.delete_slots(&call.session, &call.slots).await
    }

    async fn delete_slots(&self, session: &str, slots: &[Slot]) -> Result<(), Error> {
        self.wait_until_idle(session, slots).await?;
        for slot in slots {
            let _writing = self.inner.writing.lock().await;
            self.delete_slot(session, *slot).await?;
            self.set_contents(*slot, Contents::Unrecorded);
        }
        Ok(())
    }

    /// Deletes a slot's state, and leaves it [`Contents::Partial`]. The caller holds the write lock.
    pub(super) async fn delete_slot(&self, session: &str, slot: Slot) -> Result<(), Error> {
        self.table_in(session)?.check_released(slot)?;
        self.set_contents(slot, Contents::Partial);
        let deleted = self.inner.state.delete(slot).await;
        deleted.map_err(|error| format!("cannot delete slot {slot}: {error}").into())
    }

    pub(super) fn set_contents(&self, slot: Slot, contents: Contents) {
        self.inner.table.lock().record(slot).contents = contents;
    }

    /// Locks the table, if `session` is the current one.
    pub(super) fn table_in(&self, session: &str) -> Result<MutexGuard<'_, Table>, Error> {
        let table = self.inner.table.lock();
        table.check_session(session)?;
        Ok(table)
    }

    /// Validates a call, and applies `change` in one step with the check of its session.
    pub(super) fn change_table<T>(
        &self,
        call: &Slots,
        change: impl FnOnce(&mut Table) -> T,
    ) -> Result<T, Error> {
        let settings = Settings::of(call)?;
        let mut table = self.table_in(&call.session)?;
        table.check_settings(&settings)?;
        self.inner.table.notify();
        Ok(change(&mut table))
    }

    /// Waits until the slots have no request in flight. Fails as soon as the session ends.
    pub(super) async fn wait_until_idle(&self, session: &str, slots: &[Slot]) -> Result<(), Error> {
        let ready = self.inner.table.wait(|table| {
            let current = table.check_session(session);
            let is_idle = slots.iter().all(|slot| table.is_idle(*slot));
            (is_idle || current.is_err()).then_some(current)
        });
        ready.await
    }
}
