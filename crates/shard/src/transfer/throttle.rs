//! Limits the bytes per second that moves copy and verify on one node, and holds that work back during a pause.

use std::{num::NonZeroU64, time::Duration};

use annulus_util::Pacer;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout_at},
};

use crate::storage::BATCH_BYTES;

/// How long each step of a pause holds other moves back, in case its next step never comes.
const PAUSE_PRIORITY: Duration = Duration::from_millis(250);

pub(crate) struct Throttle {
    bytes_per_second: Option<NonZeroU64>,
    pacer: Mutex<Pacer<Instant>>,
    /// Until when a pause has the storage to itself.
    reserved_until: watch::Sender<Option<Instant>>,
}

impl Throttle {
    pub(crate) fn new(bytes_per_second: Option<NonZeroU64>) -> Self {
        Self {
            bytes_per_second,
            pacer: Mutex::default(),
            reserved_until: watch::Sender::new(None),
        }
    }

    /// A storage with one writer would make each sync of the pause wait for a batch of every other move.
    pub(crate) fn begin_pause(&self) {
        self.reserved_until
            .send_replace(Some(Instant::now() + PAUSE_PRIORITY));
    }

    pub(crate) fn end_pause(&self) {
        self.reserved_until.send_replace(None);
    }

    /// Call this before each batch that no pause waits for.
    pub(super) async fn yield_to_pause(&self) {
        let mut reserved = self.reserved_until.subscribe();
        loop {
            let until = reserved
                .borrow_and_update()
                .filter(|until| *until > Instant::now());
            let Some(until) = until else {
                return;
            };
            let _expired = timeout_at(until, reserved.changed()).await;
        }
    }

    /// At a low rate pages are small, so that changes still flow several times a second.
    pub(crate) fn page_bytes(&self) -> usize {
        let rate = self.bytes_per_second.map_or(u64::MAX, NonZeroU64::get);
        usize::try_from(rate / 8).map_or(BATCH_BYTES, |bytes| bytes.min(BATCH_BYTES))
    }

    /// Accounts for a page whose reading began at `began`, and waits until the rate allows it.
    pub(crate) async fn pay(&self, bytes: usize, began: Instant) {
        let Some(rate) = self.bytes_per_second else {
            return;
        };
        let until = self.pacer.lock().book(bytes, rate, began).end;
        if until > Instant::now() {
            sleep_until(until).await;
        }
    }
}
