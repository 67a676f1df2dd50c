//! This node's TLS state, for `annulus status`.

use std::time::{SystemTime, UNIX_EPOCH};

use annulus_client::Dial;
use annulus_proto::v1;
use annulus_security::Gate;

/// The TLS status to report to the leader, or `None` without TLS.
pub(super) fn status(dial: &Dial, gate: &Gate) -> Option<v1::TlsStatus> {
    let tls = dial.credentials()?;
    let expiry = tls.expiry();
    Some(v1::TlsStatus {
        mode: tls.mode().to_string(),
        identity: tls.identity().to_string(),
        expires_at_ms: unix_ms(expiry.at),
        ca_expires_at_ms: unix_ms(expiry.ca_at),
        renew_by_ms: Some(unix_ms(expiry.renew_by)),
        ca_renew_by_ms: Some(unix_ms(expiry.ca_renew_by)),
        intermediate_expires_at_ms: expiry.intermediate_at.map(unix_ms),
        reload_error: tls.reload_error(),
        plaintext_connections: gate.plaintext_connections() as u64,
        denied_calls: gate.denied_calls(),
    })
}

fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
