//! Limits the bytes per second that moves copy and verify on one node.

use std::{num::NonZeroU64, sync::Mutex, time::Duration};

use tokio::time::{Instant, sleep_until};

use crate::{locks::lock, storage::BATCH_BYTES};

pub(crate) struct Throttle {
    bytes_per_second: Option<NonZeroU64>,
    free_at: Mutex<Instant>,
}

impl Throttle {
    pub(crate) fn new(bytes_per_second: Option<NonZeroU64>) -> Self {
        Self {
            bytes_per_second,
            free_at: Mutex::new(Instant::now()),
        }
    }

    /// At a low rate pages are small, so that changes still flow several times a second.
    pub(super) fn page_bytes(&self) -> usize {
        let rate = self.bytes_per_second.map_or(u64::MAX, NonZeroU64::get);
        usize::try_from(rate / 8).map_or(BATCH_BYTES, |bytes| bytes.min(BATCH_BYTES))
    }

    /// Accounts for a page whose reading began at `began`, and waits until the rate allows it.
    pub(super) async fn pay(&self, bytes: usize, began: Instant) {
        let Some(rate) = self.bytes_per_second else {
            return;
        };
        let until = {
            let mut free_at = lock(&self.free_at);
            *free_at =
                began.max(*free_at) + Duration::from_secs_f64(bytes as f64 / rate.get() as f64);
            *free_at
        };
        if until > Instant::now() {
            sleep_until(until).await;
        }
    }
}
