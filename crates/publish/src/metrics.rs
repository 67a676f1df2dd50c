//! Metrics of watch streams, by ring.

use std::{collections::BTreeSet, sync::atomic::AtomicU64, time::Duration};

use annulus_ring::RingName;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::{Registry, Unit},
};

use crate::watchers::{Adoption, SHARES};

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RingLabel {
    ring: String,
}

fn label(ring: &RingName) -> RingLabel {
    RingLabel {
        ring: ring.to_string(),
    }
}

/// Histogram buckets, in seconds, for the snapshot age that watchers report. The age is a few seconds on
/// a healthy server, higher behind relays, and unbounded during a partition.
const SNAPSHOT_AGE_BUCKETS: [f64; 6] = [5.0, 15.0, 60.0, 300.0, 3_600.0, 86_400.0];

type Ages = Family<RingLabel, Histogram, fn() -> Histogram>;

/// Prometheus metrics of watch streams.
#[derive(Debug)]
pub struct Metrics {
    forks: Counter,
    streams: Family<RingLabel, Gauge>,
    snapshots_sent: Family<RingLabel, Counter>,
    deltas_sent: Family<RingLabel, Counter>,
    sent_bytes: Family<RingLabel, Counter>,
    epochs_skipped: Family<RingLabel, Counter>,
    adopted: Family<AdoptionLabel, Gauge<f64, AtomicU64>>,
    news_ages: Ages,
    /// The rings that have series. A `Family` cannot list its labels.
    rings: Mutex<BTreeSet<RingName>>,
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            forks: Counter::default(),
            streams: Family::default(),
            snapshots_sent: Family::default(),
            deltas_sent: Family::default(),
            sent_bytes: Family::default(),
            epochs_skipped: Family::default(),
            adopted: Family::default(),
            news_ages: Family::new_with_constructor(|| Histogram::new(SNAPSHOT_AGE_BUCKETS)),
            rings: Mutex::default(),
        }
    }
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct AdoptionLabel {
    ring: String,
    percent: u8,
}

/// The counters of one stream, which counts in the open-streams gauge until this is dropped.
#[derive(Debug)]
pub(crate) struct OpenStream {
    open: Gauge,
    snapshots: Counter,
    deltas: Counter,
    bytes: Counter,
    skipped: Counter,
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.open.dec();
    }
}

impl OpenStream {
    pub(crate) fn sent(&self, is_delta: bool, bytes: usize) {
        let kind = if is_delta {
            &self.deltas
        } else {
            &self.snapshots
        };
        kind.inc();
        self.bytes.inc_by(bytes as u64);
    }

    /// Counts epochs that a slow watcher never received, because newer ones superseded them.
    pub(crate) fn skipped(&self, epochs: u64) {
        self.skipped.inc_by(epochs);
    }
}

impl Metrics {
    /// Adds the metrics to `registry`.
    pub fn register(&self, registry: &mut Registry) {
        macro_rules! register {
            ($($name:literal, $help:literal, $metric:expr;)*) => {
                $(registry.register($name, $help, $metric.clone());)*
            };
        }
        register! {
            "forks", "Reports of a different snapshot checksum for the same epoch; must stay 0", self.forks;
            "watch_streams", "Open watch streams on this server", self.streams;
            "watch_snapshots_sent", "Full snapshots sent to watchers", self.snapshots_sent;
            "watch_deltas_sent", "Deltas sent to watchers", self.deltas_sent;
            "watch_epochs_skipped", "Epochs skipped for slow watchers because a newer one was available", self.epochs_skipped;
            "adoption_seconds", "Time for the given percentage of this server's watchers to adopt the latest epoch", self.adopted;
        }
        let (ages, help) = (
            self.news_ages.clone(),
            "Time since a watcher's epoch was last confirmed as current, as reported by \
             watchers",
        );
        registry.register_with_unit("watcher_news_age", help, Unit::Seconds, ages);
        let (sent, help) = (
            self.sent_bytes.clone(),
            "Bytes of snapshots and deltas sent to watchers",
        );
        registry.register_with_unit("watch_sent", help, Unit::Bytes, sent);
    }

    /// Removes the series of all rings for which `keep` returns false.
    pub fn retain(&self, keep: impl Fn(&RingName) -> bool) {
        self.rings.lock().retain(|ring| {
            let kept = keep(ring);
            if !kept {
                self.remove(ring);
            }
            kept
        });
    }

    fn remove(&self, ring: &RingName) {
        let label = label(ring);
        self.streams.remove(&label);
        self.news_ages.remove(&label);
        for family in [
            &self.snapshots_sent,
            &self.deltas_sent,
            &self.sent_bytes,
            &self.epochs_skipped,
        ] {
            family.remove(&label);
        }
        for percent in SHARES {
            let ring = ring.to_string();
            self.adopted.remove(&AdoptionLabel { ring, percent });
        }
    }

    /// Hold the guard while creating the ring's series, so that `retain` cannot miss one.
    fn track(&self, ring: &RingName) -> MutexGuard<'_, BTreeSet<RingName>> {
        let mut rings = self.rings.lock();
        rings.insert(ring.clone());
        rings
    }

    pub(crate) fn forked(&self) {
        self.forks.inc();
    }

    pub(crate) fn stream_opened(&self, ring: &RingName) -> OpenStream {
        let _tracked = self.track(ring);
        let ring = label(ring);
        let counter = |family: &Family<RingLabel, Counter>| family.get_or_create(&ring).clone();
        let open = self.streams.get_or_create(&ring).clone();
        open.inc();
        OpenStream {
            open,
            snapshots: counter(&self.snapshots_sent),
            deltas: counter(&self.deltas_sent),
            bytes: counter(&self.sent_bytes),
            skipped: counter(&self.epochs_skipped),
        }
    }

    pub(crate) fn observe_snapshot_age(&self, ring: &RingName, age: Duration) {
        let _tracked = self.track(ring);
        let ages = self.news_ages.get_or_create(&label(ring));
        ages.observe(age.as_secs_f64());
    }

    pub(crate) fn adopted(&self, ring: &RingName, adoption: &Adoption) {
        let _tracked = self.track(ring);
        for (percent, after) in SHARES.into_iter().zip(adoption.after) {
            let label = AdoptionLabel {
                ring: ring.to_string(),
                percent,
            };
            let seconds = after.map_or(f64::NAN, |after| after.as_secs_f64());
            self.adopted.get_or_create(&label).set(seconds);
        }
    }
}
