//! A load generator that checks every read for lost writes.
//!
//! Operations on a key never overlap, so its history is sequential. The checker keeps a list of the key's
//! possible values: the last acknowledged write, then any later writes with an unknown outcome. A read
//! must return one of them, and rules out the earlier ones. An acknowledged write replaces the whole
//! list.
//!
//! ```text
//!   put 7 acknowledged      may hold  7
//!   put 8 unknown           may hold  7 8
//!   read finds 8            may hold    8        (reading 7 is now a violation)
//!   delete acknowledged     may hold  nothing    (reading 8 is now a resurrected key)
//! ```

mod counters;
mod history;
mod popularity;
mod writer;

use std::{
    collections::HashMap,
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use annulus_ring::{Epoch, Position, Slot};
use bytes::Bytes;
use futures::{StreamExt, stream};
use tokio::{
    sync::Mutex,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use self::{
    counters::Counters,
    history::{History, Values},
    popularity::Popularity,
    writer::Writer,
};
pub use self::{
    counters::{Latency, Snapshot},
    popularity::MAX_ZIPF_EXPONENT,
};
use crate::{
    backup::{BackupError, Options},
    client::{BatchItem, Error, Found, KvClient, Piece, Progress, Scan, WriteOptions},
    limits::{LimitError, MAX_VALUE_BYTES, check_key},
};

/// How many violations are described in the report. All of them are counted.
const VIOLATIONS_KEPT: usize = 20;
/// Replicas confirm ownership in batches, so concurrent linearizable reads are cheaper.
const CONCURRENT_READS: usize = 512;
const READ_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The minimum value size in bytes. Each value identifies its run, key and write.
pub const MIN_VALUE_BYTES: usize = 48;
/// The maximum number of keys in one load.
pub const MAX_KEYS: usize = 10_000_000;

/// The workload's settings.
#[derive(Clone, Debug)]
pub struct LoadConfig {
    /// The keys to read and write, without duplicates.
    pub keys: Vec<Bytes>,
    /// The number of concurrent writers. Default 64.
    pub writers: usize,
    /// The percentage of operations that are linearizable reads. Default 50.
    pub read_percent: u8,
    /// The percentage of writes that are deletes. Default 10.
    pub delete_percent: u8,
    /// The value size in bytes, at least [`MIN_VALUE_BYTES`]. Default 100.
    pub value_bytes: usize,
    /// The total rate limit of all writers. `None` means unlimited.
    pub ops_per_second: Option<NonZeroU32>,
    /// The seed for the random choice of operations and keys. Default 1.
    pub seed: u64,
}

impl LoadConfig {
    /// The default workload over these keys.
    #[must_use]
    pub fn new(keys: Vec<Bytes>) -> Self {
        Self {
            keys,
            writers: 64,
            read_percent: 50,
            delete_percent: 10,
            value_bytes: 100,
            ops_per_second: None,
            seed: 1,
        }
    }

    /// Generates `count` keys, starting with `key-0000000`.
    #[must_use]
    pub fn synthetic_keys(count: usize) -> Vec<Bytes> {
        (0..count)
            .map(|index| Bytes::from(format!("key-{index:07}")))
            .collect()
    }
}

/// Why a [`LoadConfig`] is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    /// The list of keys is empty.
    #[error("no keys were given")]
    NoKeys,
    /// There are more than [`MAX_KEYS`] keys.
    #[error("{found} keys, at most {MAX_KEYS} are allowed")]
    TooManyKeys {
        /// The number of keys given.
        found: usize,
    },
    /// A key is listed twice, so two writers could share it and break the consistency check.
    #[error("key {key:?} is listed twice")]
    Twice {
        /// The key, with unprintable bytes escaped.
        key: String,
    },
    /// A key or the value size exceeds a limit of the store.
    #[error("key {key:?}: {error}")]
    Limit {
        /// The key, with unprintable bytes escaped.
        key: String,
        /// The limit that was exceeded.
        error: LimitError,
    },
    /// The number of writers is 0.
    #[error("writers is 0, expected at least 1")]
    NoWriters,
    /// A percentage is above 100.
    #[error("{setting} is {found}, at most 100 is allowed")]
    Percent {
        /// The setting's name.
        setting: &'static str,
        /// The percentage given.
        found: u8,
    },
    /// The value size is below [`MIN_VALUE_BYTES`], too small to identify a write.
    #[error(
        "the value size is {found} bytes, at least {MIN_VALUE_BYTES} are needed to distinguish writes"
    )]
    ShortValue {
        /// The size given, in bytes.
        found: usize,
    },
    /// The Zipf exponent is not between 0 and [`MAX_ZIPF_EXPONENT`].
    #[error("the Zipf exponent is {found}, expected 0 to {MAX_ZIPF_EXPONENT}")]
    Exponent {
        /// The exponent given.
        found: String,
    },
}

/// An acknowledged write, as passed to the [`Load::on_acknowledged()`] callback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Acknowledged {
    /// The key's slot.
    pub slot: Slot,
    /// The write's position in the slot's order.
    pub version: Position,
    /// The epoch of the node that acknowledged the write.
    pub epoch: Epoch,
}

type OnAcknowledged = Arc<dyn Fn(Acknowledged) + Send + Sync>;

/// A load generator that has not started yet, or has stopped.
pub struct Load {
    client: KvClient,
    config: LoadConfig,
    values: Values,
    /// By key index. A writer holds a key's lock for a whole operation.
    histories: Vec<Mutex<History>>,
    popularity: Popularity,
    /// How many of the most popular keys a fill writes.
    preload: usize,
    counters: Arc<Counters>,
    on_acknowledged: Option<OnAcknowledged>,
}

impl std::fmt::Debug for Load {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Load")
            .field("counters", &self.counters.snapshot())
            .finish_non_exhaustive()
    }
}

/// The result of a successful [`Load::fill`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Filled {
    /// Keys written and acknowledged.
    pub keys: usize,
    /// How long the fill took.
    pub elapsed: Duration,
}

/// A fill left some keys unwritten, or with an unknown outcome.
#[derive(Debug, thiserror::Error)]
#[error("{written} of {keys} keys written{}; {first}", unknown_part(*.unknown))]
pub struct FillError {
    /// The total number of keys.
    pub keys: usize,
    /// The number of acknowledged writes.
    pub written: usize,
    /// The number of writes with an unknown outcome.
    pub unknown: usize,
    /// The error of the first write that failed.
    pub first: Error,
    /// How long the fill took.
    pub elapsed: Duration,
}

fn unknown_part(unknown: usize) -> String {
    match unknown {
        0 => String::new(),
        unknown => format!(", {unknown} of unknown outcome"),
    }
}

/// Time limits of a fill or a final check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The limit on the total time.
    pub deadline: Duration,
    /// The idle timeout: how long to continue while no key succeeds.
    pub patience: Duration,
}

impl From<Duration> for Limits {
    fn from(deadline: Duration) -> Self {
        Self {
            deadline,
            patience: deadline,
        }
    }
}

/// The results of a load and its final check.
#[derive(Clone, Debug)]
pub struct Report {
    /// Counts of operations and violations.
    pub counts: Snapshot,
    /// Keys that could not be read in the final check.
    pub unread: u64,
    /// Descriptions of the first violations.
    pub violations: Vec<String>,
}

impl Report {
    /// Whether every key was read, no acknowledged write was lost and no read was wrong.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.counts.lost == 0 && self.counts.wrong_reads == 0 && self.unread == 0
    }
}

impl Load {
    /// Validates the settings and creates a load. A key may hold any value until its first use.
    ///
    /// # Errors
    /// [`LoadError`].
    pub fn new(client: KvClient, config: LoadConfig) -> Result<Self, LoadError> {
        check(&config)?;
        let values = Values::new(config.value_bytes);
        let keys = config.keys.iter().enumerate();
        let histories = keys.map(|(index, key)| Mutex::new(History::new(key.clone(), index)));
        let histories = Vec::from_iter(histories);
        Ok(Self {
            popularity: Popularity::uniform(histories.len()),
            preload: histories.len(),
            client,
            config,
            values,
            histories,
            counters: Arc::default(),
            on_acknowledged: None,
        })
    }

    /// Skews the load: the i-th most popular key gets operations in proportion to 1 / i^`exponent`.
    ///
    /// With `hot_set` 0, the keys rank in list order. Other values start the ranking elsewhere in the list.
    /// Operations on one key never overlap, so the latency of the hottest key limits the total rate.
    ///
    /// # Errors
    /// [`LoadError::Exponent`].
    pub fn zipf(mut self, exponent: f64, hot_set: u64) -> Result<Self, LoadError> {
        let popularity = Popularity::zipf(self.histories.len(), exponent, hot_set);
        self.popularity = popularity.ok_or_else(|| LoadError::Exponent {
            found: exponent.to_string(),
        })?;
        Ok(self)
    }

    /// Limits a fill to the first `keys` by popularity, or in list order under uniform load. The final
    /// check reads those keys and all that the load has written.
    #[must_use]
    pub fn preload(mut self, keys: usize) -> Self {
        self.preload = keys.min(self.histories.len());
        self
    }

    /// The number of keys that a fill writes.
    #[must_use]
    pub fn keys_to_fill(&self) -> usize {
        self.preload
    }

    /// The number of keys that the final check reads. O(keys).
    #[must_use]
    pub fn keys_to_check(&self) -> usize {
        let is_checked = self.is_checked();
        // Only a running load holds locks.
        let histories = self
            .histories
            .iter()
            .filter_map(|history| history.try_lock().ok());
        histories.filter(|history| is_checked(history)).count()
    }

    fn is_preloaded(&self) -> impl Fn(&History) -> bool + Send + use<> {
        let (popularity, preload) = (self.popularity, self.preload);
        move |history: &History| popularity.rank(history.index) < preload
    }

    fn is_checked(&self) -> impl Fn(&History) -> bool + Send + use<> {
        let is_preloaded = self.is_preloaded();
        move |history: &History| history.is_written || is_preloaded(history)
    }

    /// Calls `callback` on the writer's task for each write acknowledged while the load runs.
    #[must_use]
    pub fn on_acknowledged(
        mut self,
        callback: impl Fn(Acknowledged) + Send + Sync + 'static,
    ) -> Self {
        self.on_acknowledged = Some(Arc::new(callback));
        self
    }

    /// Reads the keys that a fill writes, and returns one whose value no load has written. If the load
    /// `will_run` and does not only read, this covers every key. Adds its progress to `read`.
    ///
    /// # Errors
    /// A read was refused, or none has succeeded for `idle_timeout`.
    pub async fn find_real_value(
        &self,
        will_run: bool,
        idle_timeout: Duration,
        read: &AtomicUsize,
    ) -> Result<Option<Bytes>, Error> {
        let count = self.keys_to_write(will_run);
        let last_success = &parking_lot::Mutex::new(Instant::now());
        let indexes = (0..self.config.keys.len()).filter(|at| self.popularity.rank(*at) < count);
        let reads = indexes.map(|index| async move {
            let key = &self.config.keys[index];
            loop {
                let error = match self.client.get(key).await {
                    Ok(found) => {
                        *last_success.lock() = Instant::now();
                        read.fetch_add(1, Relaxed);
                        let real = found.value.filter(|value| !Values::is_synthetic(value));
                        return Ok(real.map(|_| key.clone()));
                    }
                    Err(error) => error,
                };
                let is_transient = error.is_retryable() || error.is_unknown();
                if !is_transient || last_success.lock().elapsed() >= idle_timeout {
                    return Err(error);
                }
                sleep(READ_RETRY_DELAY).await;
            }
        });
        let mut reads = stream::iter(reads).buffer_unordered(CONCURRENT_READS);
        while let Some(found) = reads.next().await {
            if let Some(key) = found? {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    /// The number of keys that [`Self::find_real_value`] reads.
    #[must_use]
    pub fn keys_to_write(&self, will_run: bool) -> usize {
        if will_run && self.config.read_percent < 100 {
            self.config.keys.len()
        } else {
            self.preload
        }
    }

    /// Writes every key once, or those of [`Self::preload`], in large batches.
    ///
    /// # Errors
    /// [`FillError`] if some keys were not written within the limits.
    #[expect(
        clippy::result_large_err,
        reason = "it is returned once for a whole load"
    )]
    pub async fn fill(&mut self, limits: impl Into<Limits>) -> Result<Filled, FillError> {
        self.fill_counting(limits, &AtomicUsize::new(0)).await
    }

    /// As [`Self::fill`], and adds its progress to `written`.
    ///
    /// # Errors
    /// As [`Self::fill`].
    #[expect(
        clippy::result_large_err,
        reason = "it is returned once for a whole load"
    )]
    pub async fn fill_counting(
        &mut self,
        limits: impl Into<Limits>,
        written: &AtomicUsize,
    ) -> Result<Filled, FillError> {
        // Concurrent calls keep the fast owners busy while one call waits for a slow owner.
        const CHUNK: usize = 12_000;
        const CHUNK_BYTES: usize = 16 << 20;
        const CONCURRENCY: usize = 3;
        // After one chunk has failed, the others wait only this long, so that a dead owner does not cost
        // the full idle timeout for each.
        const IDLE_TIMEOUT_AFTER_FAILURE: Duration = Duration::from_secs(1);
        let Limits { deadline, patience } = limits.into();
        let begun = Instant::now();
        let is_preloaded = self.is_preloaded();
        let (client, values) = (&self.client, &self.values);
        let mut all = select(&mut self.histories, is_preloaded);
        all.sort_by_cached_key(|history| client.write_order(&history.key));
        let keys = all.len();
        let chunk_keys = CHUNK.min(CHUNK_BYTES / self.config.value_bytes);
        let progress = &Progress::default();
        let gave_up = AtomicBool::new(false);
        let gave_up = &gave_up;
        let chunks = all.chunks_mut(chunk_keys).map(|chunk| async move {
            let mut items = Vec::with_capacity(chunk.len());
            let mut writes = Vec::with_capacity(chunk.len());
            for history in chunk.iter_mut() {
                let write = history.begin_put();
                writes.push(write);
                let value = Some(values.make(history.index, write));
                items.push(BatchItem {
                    key: history.key.clone(),
                    value,
                });
            }
            // The fill is the only writer of these keys, so a repeated write is harmless.
            let options = WriteOptions {
                deadline: Some(deadline.saturating_sub(begun.elapsed())),
                idempotent: true,
            };
            let idle_timeout = if gave_up.load(Relaxed) {
                patience.min(IDLE_TIMEOUT_AFTER_FAILURE)
            } else {
                patience
            };
            let callback = |count| {
                written.fetch_add(count, Relaxed);
            };
            let results = client.batch_while(
                &items,
                super::batch::Via::Batch,
                options,
                Some(idle_timeout),
                progress,
                &callback,
            );
            let results = results.await;
            let (mut unknown, mut first) = (0, None);
            for ((history, write), result) in chunk.iter_mut().zip(writes).zip(results) {
                match result {
                    Ok(written) => drop(history.acknowledged(Some(write), written.version)),
                    Err(error) => {
                        history.unknown(Some(write), Instant::now());
                        unknown += usize::from(error.is_unknown());
                        first.get_or_insert(error);
                    }
                }
            }
            gave_up.fetch_or(first.is_some(), Relaxed);
            (unknown, first)
        });
        let mut chunks = stream::iter(chunks).buffer_unordered(CONCURRENCY);
        let (mut unknown, mut first) = (0, None);
        while let Some((of_unknown, error)) = chunks.next().await {
            unknown += of_unknown;
            first = first.or(error);
        }
        let elapsed = begun.elapsed();
        match first {
            None => Ok(Filled { keys, elapsed }),
            Some(first) => Err(FillError {
                keys,
                written: written.load(Relaxed),
                unknown,
                first,
                elapsed,
            }),
        }
    }

    /// The counts so far.
    #[must_use]
    pub fn counts(&self) -> Snapshot {
        self.counters.snapshot()
    }

    /// Starts the writers on the current tokio runtime.
    #[must_use]
    pub fn start(mut self) -> Running {
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        self.counters.begin();
        let writers = self.popularity.useful_writers(self.config.writers);
        let pace = self
            .config
            .ops_per_second
            .map(|ops| Duration::from_secs(1).mul_f64(writers as f64 / f64::from(ops.get())));
        let histories = Arc::new(std::mem::take(&mut self.histories));
        for number in 0..writers {
            let writer = Writer {
                client: self.client.clone(),
                values: self.values.clone(),
                number,
                writers,
                popularity: self.popularity,
                counters: self.counters.clone(),
                on_acknowledged: self.on_acknowledged.clone(),
                read_percent: self.config.read_percent,
                delete_percent: self.config.delete_percent,
                pace,
                random: fastrand::Rng::with_seed(
                    self.config.seed.wrapping_add((number as u64) << 32),
                ),
            };
            tasks.spawn(writer.run(histories.clone(), stop.clone()));
        }
        Running {
            load: self,
            histories,
            stop,
            tasks,
        }
    }

    /// Reads every key, unless [`Self::preload`] limits them, and checks its value. Retries failed reads
    /// within `limits`.
    pub async fn check(&mut self, limits: impl Into<Limits>) -> Report {
        self.check_counting(limits, &AtomicUsize::new(0)).await
    }

    /// As [`Self::check`], and adds its progress to `read`.
    pub async fn check_counting(
        &mut self,
        limits: impl Into<Limits>,
        read: &AtomicUsize,
    ) -> Report {
        let Limits { deadline, patience } = limits.into();
        let begun = Instant::now();
        // When the last read succeeded, in milliseconds since `begun`.
        let progress = AtomicU64::new(0);
        let progress = &progress;
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let is_over = move || {
            let now = begun.elapsed();
            let idle = ms(now).saturating_sub(progress.load(Relaxed));
            now >= deadline || idle >= ms(patience)
        };
        // Take the counts first: the final check must not affect the load's throughput and latency.
        let counts = self.counters.snapshot();
        let is_checked = self.is_checked();
        let (client, values, counters) = (&self.client, &self.values, &self.counters);
        let all = select(&mut self.histories, is_checked);
        let unread = stream::iter(all)
            .map(|history| async move {
                loop {
                    match client.get(&history.key).await {
                        Ok(found) => {
                            counters.record_verdict(&history.check_read(values, &found));
                            progress.fetch_max(ms(begun.elapsed()), Relaxed);
                            read.fetch_add(1, Relaxed);
                            return 0;
                        }
                        Err(error) if is_over() => {
                            let key = history.key.escape_ascii().to_string();
                            tracing::warn!(%key, %error, "the final check could not read a key");
                            return 1;
                        }
                        Err(_) => sleep(READ_RETRY_DELAY).await,
                    }
                }
            })
            .buffer_unordered(CONCURRENT_READS)
            .fold(0, |sum, unread| async move { sum + unread })
            .await;
        self.report(counts, unread)
    }

    /// As [`Self::check`], but reads many keys with each request. It reads the whole ring into memory, so
    /// it suits a ring that holds only this load's keys. If that fails, it reads the keys one by one in the
    /// remaining time.
    pub async fn check_in_batches(&mut self, limits: impl Into<Limits>) -> Report {
        let Limits { deadline, patience } = limits.into();
        let begun = Instant::now();
        let scanned = timeout(deadline, read_ring(&self.client, patience)).await;
        let Ok(Ok((epoch, mut stored))) = scanned else {
            let deadline = deadline.saturating_sub(begun.elapsed());
            return self.check(Limits { deadline, patience }).await;
        };
        let is_checked = self.is_checked();
        for history in select(&mut self.histories, is_checked) {
            let found = Found {
                value: stored.remove(&history.key),
                version: None,
                watermark: None,
                epoch,
            };
            let verdict = history.check_read(&self.values, &found);
            self.counters.record_verdict(&verdict);
        }
        self.report(self.counts(), 0)
    }

    /// Combines the load's `counts` with the violations found so far.
    fn report(&self, counts: Snapshot, unread: u64) -> Report {
        let checked = self.counters.snapshot();
        Report {
            counts: Snapshot {
                lost: checked.lost,
                resurrected: checked.resurrected,
                wrong_reads: checked.wrong_reads,
                ..counts
            },
            unread,
            violations: self.counters.violations.lock().clone(),
        }
    }
}

/// A running load. Dropping it aborts the writers in the middle of their operations.
#[derive(Debug)]
pub struct Running {
    load: Load,
    stop: CancellationToken,
    tasks: JoinSet<()>,
    histories: Arc<Vec<Mutex<History>>>,
}

impl Running {
    /// The counts so far.
    #[must_use]
    pub fn counts(&self) -> Snapshot {
        self.load.counters.snapshot()
    }

    /// Stops the writers after their current operations. The load can then be checked or restarted.
    pub async fn stop(mut self) -> Load {
        self.stop.cancel();
        while let Some(writer) = self.tasks.join_next().await {
            // A writer that panicked is a bug of this module: it must not look like a clean run.
            writer.expect("a writer does not panic");
        }
        self.load.histories = Arc::into_inner(self.histories).expect("all writers have ended");
        self.load.counters.end();
        self.load
    }
}

/// Reads every key and value of the ring. Also returns the epoch at which the scan began.
async fn read_ring(
    client: &KvClient,
    stall_timeout: Duration,
) -> Result<(Epoch, HashMap<Bytes, Bytes>), BackupError> {
    let options = Options {
        stall_timeout,
        ..Options::default()
    };
    let mut scan = Scan::start(client, options, super::Reads::PlainKeys).await?;
    let mut stored = HashMap::new();
    while let Some(piece) = scan.next().await? {
        let Piece::Entries(entries) = piece else {
            continue;
        };
        stored.extend(entries.into_iter().map(|entry| (entry.key, entry.value)));
    }
    Ok((scan.ring.epoch(), stored))
}

fn select(
    histories: &mut [Mutex<History>],
    wanted: impl Fn(&History) -> bool,
) -> Vec<&mut History> {
    let histories = histories.iter_mut().map(Mutex::get_mut);
    histories.filter(|history| wanted(history)).collect()
}

fn check(config: &LoadConfig) -> Result<(), LoadError> {
    let found = config.keys.len();
    if found == 0 {
        return Err(LoadError::NoKeys);
    }
    if found > MAX_KEYS {
        return Err(LoadError::TooManyKeys { found });
    }
    if config.writers == 0 {
        return Err(LoadError::NoWriters);
    }
    for (setting, found) in [
        ("read_percent", config.read_percent),
        ("delete_percent", config.delete_percent),
    ] {
        if found > 100 {
            return Err(LoadError::Percent { setting, found });
        }
    }
    if config.value_bytes < MIN_VALUE_BYTES {
        return Err(LoadError::ShortValue {
            found: config.value_bytes,
        });
    }
    if config.value_bytes > MAX_VALUE_BYTES {
        return Err(LoadError::Limit {
            key: config.keys[0].escape_ascii().to_string(),
            error: LimitError::ValueTooLong {
                found: config.value_bytes,
            },
        });
    }
    let mut seen = std::collections::HashSet::with_capacity(found);
    for key in &config.keys {
        let shown = || key.escape_ascii().to_string();
        check_key(key).map_err(|error| LoadError::Limit {
            key: shown(),
            error,
        })?;
        if !seen.insert(key) {
            return Err(LoadError::Twice { key: shown() });
        }
    }
    Ok(())
}
