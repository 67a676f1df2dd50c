//! Extends the lease, and ends what runs under it when it expires.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use annulus_util::clock::now;

use super::{
    Ownership, State,
    error::invalid,
    table::{SharedTable, Table},
    worker,
};
use crate::{
    Error,
    protocol::{Lease, Reply},
};

impl<S: State> Ownership<S> {
    pub(super) fn extend_lease(&self, lease: &Lease) -> Result<Reply, Error> {
        let is_own = lease.instance == self.inner.instance;
        if is_own && Duration::from_millis(lease.asked_ms) > now() {
            let (asked_ms, now_ms) = (lease.asked_ms, now().as_millis());
            return Err(invalid(format!(
                "asked_ms is {asked_ms}, but this service's clock has only reached {now_ms}"
            )));
        }
        let shared = &self.inner.table;
        let mut table = shared.lock();
        let until = Duration::from_millis(lease.asked_ms.saturating_add(lease.lease_ms));
        if is_own && until > table.lease {
            let had_lapsed = !table.has_lease();
            table.lease = until;
            if had_lapsed {
                // After a freeze, this call may run before the timer does.
                cut_off(shared, &mut table);
                table.lapses += 1;
                tokio::spawn(watch_expiry(Arc::downgrade(shared), table.lapses));
                let slots = Vec::from_iter(table.slots.keys().copied());
                worker::start(shared, &mut table, &slots);
            }
        }
        table.last_lease_call = Some(now());
        if let Some(drained) =
            (lease.drain.as_ref()).filter(|drain| drain.instance == self.inner.instance)
        {
            table.drained = Some(drained.clone());
        }
        table.problem.take_if(|(_, until)| now() >= *until);
        Ok(Reply {
            problem: table.problem.as_ref().map(|(text, _)| text.clone()),
            stopping: table.shutdown.is_some(),
            stateless: self.inner.state.is_stateless(),
            guarded: self.inner.secrets.are_required(),
            local_only: self.inner.is_local_only && self.inner.secrets.are_required(),
            instance: Some(self.inner.instance.clone()),
            session: Some(table.session.clone()),
            now_ms: u64::try_from(now().as_millis()).ok(),
            load: Some(table.tally.take()),
            ..Reply::default()
        })
    }
}

fn cut_off(shared: &SharedTable, table: &mut Table) {
    for record in table.slots.values_mut() {
        record.flights.cut_off();
    }
    shared.notify();
}

/// Runs until the lease that began with `lapses` expires.
async fn watch_expiry(shared: Weak<SharedTable>, lapses: u64) {
    let time_left = || {
        let shared = shared.upgrade()?;
        let mut table = shared.lock();
        let left = (table.lapses == lapses).then(|| table.lease.saturating_sub(now()))?;
        if left.is_zero() {
            cut_off(&shared, &mut table);
            return None;
        }
        Some(left)
    };
    while let Some(left) = time_left() {
        tokio::time::sleep(left).await;
    }
}
