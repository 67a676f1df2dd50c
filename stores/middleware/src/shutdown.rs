//! Hands the slots over before the process stops.

use std::time::Duration;

use annulus_ring::Slot;
use annulus_util::clock::now;
use tokio::{net::TcpListener, time::Instant};

use super::{
    Ownership, State,
    stop::{DEFAULT_TIMEOUT, abandon_after},
    table::Table,
};
use crate::Error;

/// A sidecar that has not called for this long has stopped.
const SIDECAR_SILENCE: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl<S: State> Ownership<S> {
    /// Asks the sidecar to drain this node, and waits for that and the ring's soak, for at most `timeout`.
    /// Call it on SIGTERM, keep serving until it returns, and then stop the server. 25 s fit a grace period of 30 s.
    ///
    /// After 60% of `timeout`, slots move without waiting for the requests that ignore [`Permit::leaving`](super::Permit::leaving).
    ///
    /// # Errors
    /// Slots are left at the timeout, or the sidecar cannot drain.
    pub async fn shutdown(&self, timeout: Duration) -> Result<(), Error> {
        let deadline = now().saturating_add(timeout);
        let began = Instant::now();
        self.inner.table.lock().shutdown = Some((began, timeout));
        loop {
            if let Some(result) = outcome(&self.inner.table.lock(), now() >= deadline) {
                self.inner.forwarder.stop();
                return result;
            }
            if began.elapsed() >= abandon_after(timeout) {
                self.abandon_requests();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The process is about to exit, so waiting any longer for a request would lose its slot's state.
    fn abandon_requests(&self) {
        let mut table = self.inner.table.lock();
        let records = table.slots.values_mut();
        let requests: usize = records.map(|record| record.flights.abandon()).sum();
        drop(table);
        if requests > 0 {
            tracing::warn!(requests, "abandoned requests that ignored their signal");
            self.inner.table.notify();
        }
    }

    /// Serves the hooks for a [`Worker`](super::Worker) that has no server of its own. Once `stop` resolves, it
    /// makes the [`Self::shutdown`] call with a timeout of 25 s.
    ///
    /// # Errors
    /// Those of [`Self::shutdown`].
    pub async fn serve(
        &self,
        listener: TcpListener,
        stop: impl Future<Output = ()>,
    ) -> Result<(), Error> {
        let hooks = axum::Router::new().layer(self.layer(|_| None));
        let stopped = async {
            stop.await;
            self.shutdown(DEFAULT_TIMEOUT).await
        };
        tokio::select! {
            biased;
            result = stopped => result,
            result = axum::serve(listener, hooks).into_future() => Ok(result?),
        }
    }
}

fn outcome(table: &Table, is_late: bool) -> Option<Result<(), Error>> {
    let is_silent = (table.last_lease_call).is_none_or(|at| now() >= at + SIDECAR_SILENCE);
    let error = match table
        .drained
        .as_ref()
        .map(|drained| drained.error.as_deref())
    {
        Some(None) => return Some(Ok(())),
        Some(error) => error,
        None if is_silent => {
            is_late.then_some("the time is up, and the sidecar has stopped calling")
        }
        None => is_late.then_some("the time is up"),
    };
    if error.is_none() && !is_silent {
        return None;
    }
    match slots_left(table) {
        0 => Some(Ok(())),
        left => error.map(|why| Err(format!("{left} slot(s) were not handed over: {why}").into())),
    }
}

/// Counts the slots that are served or routed here. A released slot is routed here until it has switched.
fn slots_left(table: &Table) -> usize {
    let Some(settings) = &table.settings else {
        return 0;
    };
    let is_here = |slot: &Slot| {
        table.slots.get(slot).is_some_and(|record| record.is_served)
            || (table.routes.owner(*slot)).is_some_and(|(node, _)| *node == settings.node)
    };
    (0..1 << settings.slot_bits)
        .map(Slot)
        .filter(is_here)
        .count()
}
