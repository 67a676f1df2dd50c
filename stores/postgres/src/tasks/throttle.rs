//! One rate limit for all of a mover's copies and deletions.

use std::{num::NonZeroU64, time::Duration};

use annulus_util::Pacer;
use tokio::{
    sync::{Mutex, RwLock, RwLockWriteGuard},
    time::{Instant, sleep_until},
};

/// How much unused time a copy may make up for.
const MAX_BURST: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Throttle {
    bytes_per_second: Option<NonZeroU64>,
    pacer: Mutex<Pacer<Instant>>,
    suspension: RwLock<()>,
}

impl Throttle {
    pub fn new(bytes_per_second: Option<NonZeroU64>) -> Self {
        Self {
            bytes_per_second,
            pacer: Mutex::default(),
            suspension: RwLock::default(),
        }
    }

    /// How many bytes to handle at a time, up to `most`, so that each wait is short.
    pub fn portion(&self, most: usize) -> usize {
        let quarter_second = |rate: NonZeroU64| usize::try_from(rate.get().div_ceil(4)).ok();
        self.bytes_per_second
            .and_then(quarter_second)
            .map_or(most, |bytes| bytes.min(most))
    }

    /// Holds all copies back until the guard is dropped.
    pub async fn suspend(&self) -> RwLockWriteGuard<'_, ()> {
        self.suspension.write().await
    }

    pub async fn await_resumption(&self) {
        drop(self.suspension.read().await);
    }

    /// Sleeps with the lock held, so that copies take turns and a canceled one leaves no debt.
    pub async fn admit(&self, bytes: usize) {
        self.await_resumption().await;
        let Some(rate) = self.bytes_per_second else {
            return;
        };
        let mut pacer = self.pacer.lock().await;
        let mut booked = *pacer;
        sleep_until(booked.book(bytes, rate, Instant::now() - MAX_BURST).end).await;
        *pacer = booked;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_suspension_holds_back_even_an_unlimited_copy() {
        let throttle = Throttle::new(None);
        let suspension = throttle.suspend().await;
        assert!(throttle.admit(1).now_or_never().is_none());
        drop(suspension);
        assert!(throttle.admit(1).now_or_never().is_some());
    }

    #[tokio::test]
    async fn copies_share_one_budget_and_a_canceled_copy_leaves_no_debt() {
        let throttle = Throttle::new(NonZeroU64::new(1_000));
        let start = Instant::now();
        assert!(throttle.admit(1 << 30).now_or_never().is_none());
        let both = async { tokio::join!(throttle.admit(60), throttle.admit(70)) };
        tokio::time::timeout(Duration::from_secs(600), both)
            .await
            .expect("no debt");
        assert!(start.elapsed() + MAX_BURST >= Duration::from_millis(130));
    }
}
