//! Certificate expiry and TLS warnings in the cluster status.

use std::{
    io::{self, Write},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

pub use annulus_cli_base::output::date;
use annulus_proto::v1;
use annulus_security::{Expiry, Mode};
use serde::Serialize;

use super::{
    expiry::{ca_warning, certificate_warning},
    render::Wide,
    views::{NodeView, ServerView},
};

/// The warning period for a release that reports no renewal deadline.
const DEFAULT_NOTICE_MS: u64 = 14 * 86_400_000;
const NODE_WARNINGS: usize = 5;
/// The end of the year 9999, the last time that RFC 3339 can express.
const LAST_MS: u64 = 253_402_300_799_000;

/// The TLS state of a server or node.
#[derive(Clone, Debug, Serialize)]
pub struct TlsView {
    /// `accept`, `prefer` or `require`.
    pub mode: String,
    /// `ROLE/NAME` from its certificate.
    pub identity: String,
    /// When the certificate or one of its intermediates expires, in Unix milliseconds.
    pub expires_at_ms: Wide,
    /// When the trusted CA that the certificate chains to expires.
    pub ca_expires_at_ms: Wide,
    /// When the renewal of the certificate or an intermediate is overdue.
    pub renew_by_ms: Option<Wide>,
    /// When the replacement of the CA is overdue.
    pub ca_renew_by_ms: Option<Wide>,
    /// The expiry of the intermediate that determines `renew_by_ms`, if one does.
    pub intermediate_expires_at_ms: Option<Wide>,
    /// The error from the last reload, if the files on disk could not be loaded.
    pub reload_error: Option<String>,
    /// Open inbound connections without TLS.
    pub plaintext_connections: Wide,
    /// Calls denied since the process started.
    pub denied_calls: Wide,
}

impl From<v1::TlsStatus> for TlsView {
    fn from(tls: v1::TlsStatus) -> Self {
        Self {
            mode: tls.mode,
            identity: tls.identity,
            expires_at_ms: tls.expires_at_ms.into(),
            ca_expires_at_ms: tls.ca_expires_at_ms.into(),
            renew_by_ms: tls.renew_by_ms.map(Wide),
            ca_renew_by_ms: tls.ca_renew_by_ms.map(Wide),
            intermediate_expires_at_ms: tls.intermediate_expires_at_ms.map(Wide),
            reload_error: tls.reload_error,
            plaintext_connections: tls.plaintext_connections.into(),
            denied_calls: tls.denied_calls.into(),
        }
    }
}

impl TlsView {
    /// How close the certificate is to expiring.
    pub fn expiry(&self) -> Expiry {
        let renew_by = |reported: Option<Wide>, at: Wide| {
            time(reported.unwrap_or(Wide(at.0.saturating_sub(DEFAULT_NOTICE_MS))))
        };
        Expiry {
            at: time(self.expires_at_ms),
            renew_by: renew_by(self.renew_by_ms, self.expires_at_ms),
            intermediate_at: self.intermediate_expires_at_ms.map(time),
            ca_at: time(self.ca_expires_at_ms),
            ca_renew_by: renew_by(self.ca_renew_by_ms, self.ca_expires_at_ms),
        }
    }

    fn warnings(&self) -> impl Iterator<Item = String> {
        [
            certificate_warning("the certificate", &self.expiry()),
            ca_warning("the certificate", &self.expiry()),
            self.reload_error
                .as_ref()
                .map(|error| format!("cannot reload the TLS files: {error}")),
            (self.mode.parse() != Ok(Mode::Require)).then(|| {
                format!(
                    "TLS mode {} admits unauthenticated plaintext; {} such connection(s) open",
                    self.mode, self.plaintext_connections
                )
            }),
        ]
        .into_iter()
        .flatten()
    }
}

/// Converts milliseconds since the Unix epoch.
pub fn time(unix_ms: Wide) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(unix_ms.0.min(LAST_MS))
}

/// Writes a line and any warnings for each server that reports TLS.
pub fn write_servers(out: &mut dyn Write, servers: &[ServerView]) -> io::Result<()> {
    for ServerView { id, tls, .. } in servers {
        let Some(tls) = tls else { continue };
        writeln!(
            out,
            "server {id}  TLS {}  certificate expires {}  CA expires {}  denied calls {}",
            tls.mode,
            date(time(tls.expires_at_ms)),
            date(time(tls.ca_expires_at_ms)),
            tls.denied_calls
        )?;
        for warning in tls.warnings() {
            writeln!(out, "WARNING: server {id}: {warning}")?;
        }
    }
    Ok(())
}

/// Writes the earliest certificate expiry among a ring's nodes, then a few TLS warnings, starting with
/// the nodes whose certificates expire first.
pub fn write_nodes(out: &mut dyn Write, nodes: &[NodeView]) -> io::Result<()> {
    let mut reported: Vec<_> = nodes
        .iter()
        .filter_map(|node| Some((&node.node, node.tls.as_ref()?)))
        .collect();
    reported.sort_by_key(|(_, tls)| tls.expires_at_ms);
    let Some((first, tls)) = reported.first() else {
        return Ok(());
    };
    writeln!(
        out,
        "  TLS         reported by {} of {} nodes; first certificate expires {} ({first})",
        reported.len(),
        nodes.len(),
        date(time(tls.expires_at_ms))
    )?;
    let mut warnings = reported
        .iter()
        .flat_map(|(node, tls)| tls.warnings().map(move |warning| (node, warning)));
    for (node, warning) in warnings.by_ref().take(NODE_WARNINGS) {
        writeln!(out, "  WARNING     node {node}: {warning}")?;
    }
    match warnings.count() {
        0 => Ok(()),
        more => writeln!(
            out,
            "  WARNING     {more} more about TLS; -o json shows every node"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_reload_errors_and_plaintext_are_warnings() {
        let mut tls = TlsView::from(v1::TlsStatus {
            mode: "require".to_owned(),
            expires_at_ms: u64::MAX,
            ca_expires_at_ms: u64::MAX,
            ..Default::default()
        });
        assert_eq!(tls.warnings().count(), 0);
        tls.mode = "prefer".to_owned();
        tls.expires_at_ms = Wide(0);
        tls.reload_error = Some("no key".to_owned());
        let text: String = tls.warnings().collect();
        for part in ["expired at 1970", "no key", "plaintext"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
