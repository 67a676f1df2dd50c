//! The TLS status of servers and agents, and the enforcement of revocations.

use std::time::{SystemTime, UNIX_EPOCH};

use annulus_proto::v1;
use annulus_security::Gate;

use crate::context::{Context, clock::whole_ms};

pub(crate) fn status(gate: &Gate) -> Option<v1::TlsStatus> {
    let unix_ms = |time: SystemTime| whole_ms(time.duration_since(UNIX_EPOCH).unwrap_or_default());
    let tls = gate.tls()?;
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

/// Bounds the text in an agent's report, which is shown on operators' terminals.
pub(crate) fn sanitized(mut status: v1::TlsStatus) -> v1::TlsStatus {
    const MAX_CHARS: usize = 512;
    for text in [&mut status.mode, &mut status.identity]
        .into_iter()
        .chain(&mut status.reload_error)
    {
        *text = text
            .chars()
            .take(MAX_CHARS)
            .filter(|c| !c.is_control())
            .collect();
    }
    status
}

/// Passes the applied revocations to this server's gate, watchers and agents. Cheap if unchanged.
pub(crate) fn apply_revocations(context: &Context) {
    let hub = &context.publisher.hub;
    // The state stays locked, so that a concurrent call cannot install an older list last.
    context.read_state(|state| {
        let (history, version) = (state.generation_floor.0, state.revocations.version);
        if (history, version) <= hub.revocations_version() {
            return;
        }
        let identities: Vec<String> = state.revocations.identities.keys().cloned().collect();
        if let Some(tls) = context.gate.tls() {
            tls.set_revoked(identities.clone());
        }
        hub.announce_revocations(v1::Revocations {
            identities,
            history,
            version,
        });
    });
}
