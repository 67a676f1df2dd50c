//! The load generator's counters, which can be read while it runs.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{VIOLATIONS_KEPT, history::Verdict};

/// The values of a load's counters at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// Successful linearizable reads.
    pub reads: u64,
    /// Puts acknowledged.
    pub puts: u64,
    /// Deletes acknowledged.
    pub deletes: u64,
    /// Writes whose outcome is unknown.
    pub unknown: u64,
    /// Operations that were rejected until their deadline, and had no effect.
    pub refused: u64,
    /// Acknowledged writes that a later linearizable read missed, including `resurrected`.
    pub lost: u64,
    /// Deleted keys that had a value again.
    pub resurrected: u64,
    /// Reads of a value that was never written or was already seen to be replaced, and writes whose
    /// version did not increase.
    pub wrong_reads: u64,
    /// How long the load has run.
    pub elapsed: Duration,
    /// The latency of successful reads.
    pub read_latency: Latency,
    /// The latency of acknowledged writes.
    pub write_latency: Latency,
}

impl Snapshot {
    /// Puts and deletes acknowledged.
    #[must_use]
    pub fn acknowledged(&self) -> u64 {
        self.puts + self.deletes
    }

    /// Reads and acknowledged writes per second, over the whole run.
    #[must_use]
    pub fn ops_per_second(&self) -> f64 {
        per_second(self.reads + self.acknowledged(), self.elapsed)
    }
}

fn per_second(count: u64, elapsed: Duration) -> f64 {
    // The conversion is exact, because a run's counts fit in the 53 bits of an `f64` mantissa.
    if elapsed.is_zero() {
        0.0
    } else {
        count as f64 / elapsed.as_secs_f64()
    }
}

/// How long operations took, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Latency {
    /// The median.
    pub p50_us: u64,
    /// The 99th percentile.
    pub p99_us: u64,
    /// The maximum.
    pub max_us: u64,
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    pub puts: AtomicU64,
    pub deletes: AtomicU64,
    pub unknown: AtomicU64,
    pub refused: AtomicU64,
    reads: AtomicU64,
    lost: AtomicU64,
    resurrected: AtomicU64,
    wrong_reads: AtomicU64,
    time: Mutex<Time>,
    pub read_latency: LatencyHistogram,
    pub write_latency: LatencyHistogram,
    pub violations: Mutex<Vec<String>>,
}

/// The total duration of earlier runs, and the start of the current one.
#[derive(Debug, Default)]
struct Time {
    before: Duration,
    since: Option<Instant>,
}

/// Durations in microseconds.
#[derive(Debug)]
pub(super) struct LatencyHistogram(Mutex<Histogram<u64>>);

impl Default for LatencyHistogram {
    fn default() -> Self {
        // 1 us to 10 min with two significant digits. These bounds are valid, so this cannot fail.
        let histogram = Histogram::new_with_bounds(1, 600_000_000, 2).expect("bounds make sense");
        Self(Mutex::new(histogram))
    }
}

impl LatencyHistogram {
    pub fn record(&self, took: Duration) {
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.0.lock().saturating_record(us);
    }

    fn summary(&self) -> Latency {
        let histogram = self.0.lock();
        Latency {
            p50_us: histogram.value_at_quantile(0.5),
            p99_us: histogram.value_at_quantile(0.99),
            max_us: histogram.max(),
        }
    }
}

impl Counters {
    pub fn begin(&self) {
        self.time.lock().since = Some(Instant::now());
    }

    pub fn end(&self) {
        let mut time = self.time.lock();
        if let Some(since) = time.since.take() {
            time.before += since.elapsed();
        }
    }

    /// Counts a successful read and any violation that it showed.
    pub fn read(&self, verdict: &Verdict) {
        self.reads.fetch_add(1, Relaxed);
        self.record_verdict(verdict);
    }

    /// Counts and logs the violation in `verdict`, if there is one.
    pub fn record_verdict(&self, verdict: &Verdict) {
        let text = match verdict {
            Verdict::Right => return,
            Verdict::Lost(text) => {
                self.lost.fetch_add(1, Relaxed);
                text
            }
            Verdict::Resurrected(text) => {
                self.lost.fetch_add(1, Relaxed);
                self.resurrected.fetch_add(1, Relaxed);
                text
            }
            Verdict::Wrong(text) => {
                self.wrong_reads.fetch_add(1, Relaxed);
                text
            }
        };
        tracing::error!(violation = %text, "the load generator found a consistency violation");
        let mut violations = self.violations.lock();
        if violations.len() < VIOLATIONS_KEPT {
            violations.push(text.clone());
        }
    }

    pub fn snapshot(&self) -> Snapshot {
        let elapsed = {
            let time = self.time.lock();
            time.before + time.since.map_or(Duration::ZERO, |since| since.elapsed())
        };

        Snapshot {
            reads: self.reads.load(Relaxed),
            puts: self.puts.load(Relaxed),
            deletes: self.deletes.load(Relaxed),
            unknown: self.unknown.load(Relaxed),
            refused: self.refused.load(Relaxed),
            lost: self.lost.load(Relaxed),
            resurrected: self.resurrected.load(Relaxed),
            wrong_reads: self.wrong_reads.load(Relaxed),
            elapsed,
            read_latency: self.read_latency.summary(),
            write_latency: self.write_latency.summary(),
        }
    }
}
