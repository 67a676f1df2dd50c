//! Logs and metrics. Every event is counted, but log lines are rate-limited.

use std::{
    fmt,
    net::SocketAddr,
    time::{Instant, SystemTime, UNIX_EPOCH},
};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::{MetricType, counter::Counter, family::Family, gauge::ConstGauge},
    registry::Registry,
};
use tracing::{field::display, warn};

use super::{Gate, quota::TokenBucket};
use crate::{Caller, Identity, caller::printable, handshake::Failure};

const LINES_PER_SECOND: u32 = 10;
const LINE_BURST: u32 = 1_000;

type ByReason = Family<[(&'static str, &'static str); 1], Counter>;

pub(super) struct Report {
    pub denied_total: Counter,
    denied: ByReason,
    failed_handshakes: ByReason,
    // Two log budgets, so that unauthenticated traffic cannot crowd out lines about known identities.
    anonymous_lines: TokenBucket,
    identified_lines: TokenBucket,
}

impl Report {
    pub fn new() -> Self {
        Self {
            denied_total: Counter::default(),
            denied: Family::default(),
            failed_handshakes: Family::default(),
            anonymous_lines: TokenBucket::new(LINES_PER_SECOND, LINE_BURST),
            identified_lines: TokenBucket::new(LINES_PER_SECOND, LINE_BURST),
        }
    }

    pub fn denied(
        &self,
        remote: Option<SocketAddr>,
        path: &str,
        caller: &Caller,
        reason: &'static str,
        cause: &str,
    ) {
        self.denied_total.inc();
        self.denied.get_or_create(&[("reason", reason)]).inc();
        let lines = match caller.identity() {
            Some(_) => &self.identified_lines,
            None => &self.anonymous_lines,
        };
        if lines.take(Instant::now()) {
            let (remote, rpc) = (remote.map(display), printable(path));
            warn!(%caller, remote, rpc, reason, cause, "denied a call");
        }
    }

    pub fn handshake_failed(
        &self,
        remote: SocketAddr,
        claimed: Option<&Identity>,
        failure: &Failure,
    ) {
        self.failed_handshakes
            .get_or_create(&[("reason", failure.reason)])
            .inc();
        if self.anonymous_lines.take(Instant::now()) {
            let claimed_identity = claimed.map(display);
            warn!(%remote, claimed_identity, cause = failure.message, "TLS handshake failed");
        }
    }

    pub fn closed(&self, remote: SocketAddr, peer: &Identity, cause: &str) {
        if self.identified_lines.take(Instant::now()) {
            warn!(%remote, %peer, cause, "closed a connection");
        }
    }
}

pub(super) fn register(gate: &Gate, registry: &mut Registry) {
    let Some(shared) = &gate.0 else { return };
    registry.register(
        "denied_calls",
        "Calls refused by access control or a limit",
        shared.report.denied.clone(),
    );
    registry.register(
        "tls_handshake_failures",
        "Incoming TLS handshakes that failed",
        shared.report.failed_handshakes.clone(),
    );
    registry.register_collector(Box::new(Gauges(gate.clone())));
}

#[derive(Debug)]
struct Gauges(Gate);

impl Collector for Gauges {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(tls) = self.0.tls() else {
            return Ok(());
        };
        let unix = |time: SystemTime| {
            time.duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs()
        };
        let expiry = tls.expiry();
        for (name, help, value) in [
            (
                "tls_certificate_expiry_timestamp_seconds",
                "When the certificate in use or one of its intermediates expires.",
                unix(expiry.at),
            ),
            (
                "tls_certificate_renew_by_timestamp_seconds",
                "When the renewal of the certificate or an intermediate is overdue.",
                unix(expiry.renew_by),
            ),
            (
                "tls_ca_expiry_timestamp_seconds",
                "When the trusted CA that the certificate chains to expires.",
                unix(expiry.ca_at),
            ),
            (
                "tls_ca_renew_by_timestamp_seconds",
                "When the replacement of the certificate's CA is overdue.",
                unix(expiry.ca_renew_by),
            ),
            (
                "tls_reload_failed",
                "1 if the TLS files on disk are unusable.",
                tls.reload_error().is_some().into(),
            ),
            (
                "plaintext_connections",
                "Established connections that do not use TLS.",
                self.0.plaintext_connections() as u64,
            ),
        ] {
            ConstGauge::new(value).encode(encoder.encode_descriptor(
                name,
                help,
                None,
                MetricType::Gauge,
            )?)?;
        }
        Ok(())
    }
}
