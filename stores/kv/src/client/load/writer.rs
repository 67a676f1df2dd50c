//! A worker of the load generator, which runs one operation at a time.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    sync::{Mutex, MutexGuard},
    time::{Instant, MissedTickBehavior, interval_at, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{
    Acknowledged, OnAcknowledged,
    counters::Counters,
    history::{History, Values},
    popularity::Popularity,
};
use crate::client::{Error, KvClient, WriteOptions};

/// How long after its deadline a write with an unknown outcome may still reach its owner.
const IN_FLIGHT_MARGIN: Duration = Duration::from_secs(1);
/// The pause after a rejection, or when all keys are waiting out writes with an unknown outcome.
const IDLE_DELAY: Duration = Duration::from_millis(20);

pub(super) struct Writer {
    pub client: KvClient,
    pub values: Values,
    /// This writer's number, from 0, and the number of writers.
    pub number: usize,
    pub writers: usize,
    pub popularity: Popularity,
    pub counters: Arc<Counters>,
    pub on_acknowledged: Option<OnAcknowledged>,
    pub read_percent: u8,
    pub delete_percent: u8,
    /// The interval between operations. `None` means no rate limit.
    pub pace: Option<Duration>,
    pub random: fastrand::Rng,
}

impl Writer {
    /// Runs operations until `stop`, and finishes the one in progress.
    pub async fn run(mut self, histories: Arc<Vec<Mutex<History>>>, stop: CancellationToken) {
        // Stagger the writers' first operations, to avoid an initial burst.
        let mut pace = self.pace.map(|pace| {
            let first = pace.mul_f64(self.random.f64());
            interval_at(Instant::now() + first, pace)
        });
        if let Some(pace) = &mut pace {
            // A delayed writer resumes at its normal rate instead of catching up in a burst.
            pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        }
        while !stop.is_cancelled() {
            if let Some(pace) = &mut pace {
                tokio::select! {
                    biased;
                    () = stop.cancelled() => break,
                    _ = pace.tick() => {}
                }
            }
            let chosen = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                chosen = self.choose(&histories) => chosen,
            };
            match chosen {
                Some(mut history) => self.operate(&mut history).await,
                None => sleep(IDLE_DELAY).await,
            }
        }
    }

    /// Picks and locks a random key that has no write with an unknown outcome in flight. Gives up after 8
    /// tries.
    async fn choose<'a>(
        &mut self,
        histories: &'a [Mutex<History>],
    ) -> Option<MutexGuard<'a, History>> {
        for _ in 0..8 {
            let at = self
                .popularity
                .pick(self.number, self.writers, &mut self.random);
            let mut history = histories[at].lock().await;
            let now = Instant::now();
            if history.blocked_until.is_none_or(|until| until <= now) {
                history.blocked_until = None;
                return Some(history);
            }
        }
        None
    }

    async fn operate(&mut self, history: &mut History) {
        if self.random.u8(..100) < self.read_percent {
            self.read(history).await;
        } else {
            let delete = self.random.u8(..100) < self.delete_percent;
            self.write(history, delete).await;
        }
    }

    async fn read(&self, history: &mut History) {
        let begun = Instant::now();
        match self.client.get(&history.key).await {
            Ok(found) => {
                self.counters.read_latency.record(begun.elapsed());
                self.counters
                    .read(&history.check_read(&self.values, &found));
            }
            Err(error) => self.refused(history, &error).await,
        }
    }

    async fn write(&self, history: &mut History, delete: bool) {
        let write = (!delete).then(|| history.begin_put());
        let value: Option<Bytes> = write.map(|write| self.values.make(history.index, write));
        let begun = Instant::now();
        let written = self
            .client
            .write(&history.key, value, WriteOptions::default())
            .await;
        match written {
            Ok(written) => {
                self.counters.write_latency.record(begun.elapsed());
                let count = if delete {
                    &self.counters.deletes
                } else {
                    &self.counters.puts
                };
                count.fetch_add(1, Relaxed);
                self.counters
                    .record_verdict(&history.acknowledged(write, written.version));
                if let Some(callback) = &self.on_acknowledged
                    && let Ok(route) = self.client.ring().lookup(&history.key)
                {
                    let (version, epoch) = (written.version, written.epoch);
                    callback(Acknowledged {
                        slot: route.slot,
                        version,
                        epoch,
                    });
                }
            }
            Err(error) if error.is_unknown() => {
                self.counters.unknown.fetch_add(1, Relaxed);
                history.unknown(write, begun + self.client.deadline() + IN_FLIGHT_MARGIN);
            }
            Err(error) => self.refused(history, &error).await,
        }
    }

    /// Counts and logs a rejection, and pauses, to avoid overloading a ring that rejects everything.
    async fn refused(&self, history: &History, error: &Error) {
        self.counters.refused.fetch_add(1, Relaxed);
        let key = history.key.escape_ascii();
        tracing::debug!(%key, %error, "operation was rejected");
        sleep(IDLE_DELAY).await;
    }
}
