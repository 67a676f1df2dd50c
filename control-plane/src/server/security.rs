//! A server's credentials, TLS status and revocation list.

use std::time::{SystemTime, UNIX_EPOCH};

use annulus_proto::v1;
use annulus_ring::Endpoint;
use annulus_security::{Gate, Role, Tls};

use super::{StartError, clock::whole_ms, context::Context};
use crate::Config;

/// Loads the TLS files, if any, and checks that they suit a server at `advertised`.
pub(super) fn gate(config: &Config, advertised: &Endpoint) -> Result<Gate, StartError> {
    let Some(files) = config.tls_files()? else {
        return Ok(Gate::default());
    };
    let tls = Tls::load_with_mode(files, config.tls_mode.unwrap_or_default())?;
    let host = advertised.as_str().rsplit_once(':').map(|(host, _)| host);
    tls.check_listener(&[Role::Server], host)?;
    Ok(Gate::new(Some(tls), config.limits.gate()))
}

pub(crate) fn status(gate: &Gate) -> Option<v1::TlsStatus> {
    let unix_ms = |time: SystemTime| whole_ms(time.duration_since(UNIX_EPOCH).unwrap_or_default());
    gate.tls().map(|tls| v1::TlsStatus {
        mode: tls.mode().to_string(),
        identity: tls.identity().to_string(),
        expires_at_ms: unix_ms(tls.expires_at()),
        ca_expires_at_ms: unix_ms(tls.ca_expires_at()),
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
    context.node.shared().read(|state, _| {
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

/// Serializes an optional TLS mode by its name.
pub(super) mod mode_name {
    use annulus_security::Mode;
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

    pub(crate) fn serialize<S: Serializer>(
        mode: &Option<Mode>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        mode.map(|mode| mode.to_string()).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Mode>, D::Error> {
        Option::<String>::deserialize(deserializer)?
            .map(|name| name.parse().map_err(Error::custom))
            .transpose()
    }
}
