//! The node's latest load sample and timings, for heartbeats and Prometheus.

use std::fmt;

use annulus_proto::v1;
use annulus_ring::Epoch;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{
        counter::ConstCounter,
        gauge::ConstGauge,
        histogram::{Histogram, exponential_buckets},
    },
};
use tokio::{sync::watch, time::Instant};

/// One load sample. `None` means unknown, and omits the Prometheus series.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sample {
    pub load: v1::Load,
    pub requests: Option<u64>,
    pub stale_requests: Option<u64>,
    pub hottest_rate: Option<f64>,
}

/// One sample for the balancer.
#[derive(Clone, Debug)]
pub(crate) struct SlotSample {
    /// The epoch in which the slots were last renumbered. `None` during a conversion.
    pub numbering: Option<Epoch>,
    pub load: v1::SlotLoad,
}

/// Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct Telemetry {
    pub sample: watch::Sender<Sample>,
    /// The latest sample for the balancer, until a heartbeat takes it.
    pub unsent: watch::Sender<Option<SlotSample>>,
    pub leader_contact: watch::Sender<Option<Instant>>,
    pub adoption_seconds: Histogram,
}

impl Default for Telemetry {
    fn default() -> Self {
        let mut sample = Sample::default();
        sample.load.foreign_keys_unknown = true;
        Self {
            sample: watch::Sender::new(sample),
            unsent: watch::Sender::new(None),
            leader_contact: watch::Sender::default(),
            adoption_seconds: Histogram::new(exponential_buckets(0.001, 2.0, 16)),
        }
    }
}

impl Collector for Telemetry {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let sample = self.sample.borrow().clone();
        let age = self
            .leader_contact
            .borrow()
            .map(|at| at.elapsed().as_secs_f64());
        let mut write = |name, help, metric: &dyn EncodeMetric| {
            metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
        };
        for (name, help, value) in [
            (
                "keys",
                "Keys in this node's replicas.",
                sample.load.keys.map(|keys| keys as f64),
            ),
            (
                "stored_bytes",
                "Bytes in this node's replicas.",
                sample.load.bytes.map(|bytes| bytes as f64),
            ),
            (
                "hottest_range_requests_per_second",
                "Request rate of the busiest slot over the last 10 s.",
                sample.hottest_rate,
            ),
            (
                "snapshot_age_seconds",
                "Time since the last message from the leader.",
                age,
            ),
        ] {
            if let Some(value) = value {
                write(name, help, &ConstGauge::new(value))?;
            }
        }
        for (name, help, value) in [
            ("requests", "Client requests admitted.", sample.requests),
            (
                "stale_epoch_requests",
                "Client requests with an older epoch than this node's.",
                sample.stale_requests,
            ),
        ] {
            if let Some(value) = value {
                write(name, help, &ConstCounter::new(value))?;
            }
        }
        write(
            "adoption_duration_seconds",
            "Time from receiving an epoch to acknowledging it.",
            &self.adoption_seconds,
        )
    }
}
