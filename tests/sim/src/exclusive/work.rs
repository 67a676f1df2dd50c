//! What runs in a slot for long: streams and workers.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use annulus_ring::Slot;
use annulus_sidecar::{
    Error,
    middleware::{Permit, Token, Worker},
};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{Shared, checker::Instance};

const TICK: Duration = Duration::from_millis(700);
/// It exceeds every request of a calm run.
pub(super) const GRACE: Duration = Duration::from_secs(3);

/// Keeps a request in flight, and calls `send` while it may respond. It ends on the leaving signal or ignores that,
/// and lasts for a few ticks unless the driver holds its slot open.
pub(super) async fn stream(permit: Permit, shared: Shared, send: impl Fn(&Permit)) {
    let is_held = || shared.with(|state| state.open_streams.contains(&permit.slot()));
    let is_polite = fastrand::bool() && !is_held();
    shared.with(|state| state.drawn.insert("stream"));
    let ticks = async {
        let mut left = 8_u32;
        while left > 0 || is_held() {
            sleep(TICK).await;
            send(&permit);
            left = left.saturating_sub(1);
        }
    };
    tokio::select! {
        biased;
        () = permit.closed() => {}
        () = permit.leaving(), if is_polite => {}
        () = ticks => {}
    }
}

/// Acts as the owner without checking the lease, so only its cancellation keeps it from acting too late.
pub(super) struct Ticker {
    pub instance: Instance,
    pub shared: Shared,
    pub gained: Mutex<BTreeSet<Slot>>,
}

impl Ticker {
    fn note(&self, token: Token, is_gained: bool) {
        let mut gained = self.gained.lock();
        let alternates = match is_gained {
            true => gained.insert(token.slot),
            false => gained.remove(&token.slot),
        };
        if !alternates {
            let violation = format!(
                "WORKER: {} got a callback twice: {token:?}",
                self.instance.id()
            );
            self.shared.with(|state| state.checker.fail(violation));
        }
    }
}

impl Worker for Ticker {
    async fn gained(&self, token: Token) -> Result<(), Error> {
        self.note(token, true);
        Ok(())
    }

    async fn run(&self, permit: Arc<Permit>) -> Result<(), Error> {
        loop {
            self.shared.with(|state| {
                state.drawn.insert("worker");
                (state.checker).owns(permit.slot(), permit.term(), &self.instance);
            });
            sleep(TICK).await;
        }
    }

    async fn lost(&self, token: Token) {
        sleep(Duration::from_millis(fastrand::u64(..20))).await;
        self.note(token, false);
    }
}
