//! Checks the caller, the servers and the nodes for expiring certificates, failed reloads and plaintext.

use std::time::SystemTime;

use annulus_security::{Expiry, Mode, Tls};

use super::report::{
    Check,
    Status::{Critical, Warning},
};
use crate::{
    admin::failure::CHECK_TLS,
    output::{
        expiry::{ca_warning, certificate_warning},
        tls::date,
        views::ClusterView,
    },
};

const NAME: &str = "certificates";

pub fn check(cluster: &ClusterView, own: Option<&Tls>) -> Check {
    let mut check = Check::new(NAME, "");
    let mut chains = Vec::new();
    if let Some(own) = own {
        chains.push((None, "your certificate".to_owned(), own.expiry()));
    }
    let servers = cluster.servers.iter().map(|server| {
        let reached = cluster.freshness.linearizable && server.trouble.is_none();
        (None, format!("server {}", server.id), &server.tls, reached)
    });
    let nodes = cluster.rings.iter().flat_map(|ring| {
        ring.nodes.iter().map(|node| {
            let (name, reached) = (format!("node {}", node.node), node.linked == Some(true));
            (Some(ring.ring.as_str()), name, &node.tls, reached)
        })
    });
    for (ring, name, tls, reached) in servers.chain(nodes) {
        if tls
            .as_ref()
            .map_or(reached, |tls| tls.mode.parse() != Ok(Mode::Require))
        {
            let message = format!("{name} admits unauthenticated plaintext");
            let remedy =
                "once every caller uses TLS, restart it with a certificate and --tls-mode require";
            check.warn("plaintext_allowed", ring, message, remedy);
        }
        let Some(tls) = tls else { continue };
        if let Some(error) = &tls.reload_error {
            let message = format!("{name} cannot reload its TLS files: {error}");
            let remedy =
                "correct the files before the process restarts; it still uses the previous ones";
            check.warn("tls_reload_failed", ring, message, remedy);
        }
        chains.push((ring, format!("the certificate of {name}"), tls.expiry()));
    }
    let ends = chains
        .iter()
        .map(|(_, _, expiry)| expiry.at.min(expiry.ca_at));
    // Plaintext is a finding only in a cluster that has begun to use TLS.
    let Some(first) = ends.min() else {
        return Check::skipped(NAME, "TLS is not in use");
    };
    for (ring, what, expiry) in &chains {
        check_chain(&mut check, *ring, what, expiry);
    }
    let now = SystemTime::now();
    if let Some((_, what, expiry)) = chains
        .iter()
        .min_by_key(|(_, _, expiry)| (now < expiry.ca_at, expiry.ca_renew_by))
        && let Some(message) = ca_warning(what, expiry)
    {
        let remedy =
            "add a new CA to every bundle, reissue the certificates, then remove the old CA";
        if expiry.ca_at <= now {
            let message = format!(
                "{message}; Go, Python and Node.js clients that rely on it cannot open new \
                 connections, while daemons and Rust clients still can"
            );
            check.add(Critical, "ca_expiring", None, message, remedy);
        } else {
            check.warn("ca_expiring", None, message, remedy);
        }
    }
    let verb = if now < first { "expires" } else { "expired" };
    check.summary = format!(
        "{} checked, with their CAs; the first {verb} {}",
        chains.len(),
        date(first)
    );
    check
}

/// Adds a finding for each server with which this host's TLS handshake failed, given their `errors`.
pub fn with_failed_handshakes(mut check: Check, errors: &[String]) -> Check {
    for error in errors {
        check.warn("tls_handshake_failed", None, error, CHECK_TLS);
    }
    if !errors.is_empty() {
        check.summary = format!("the handshake fails with {} server(s)", errors.len());
    }
    check
}

fn check_chain(check: &mut Check, ring: Option<&str>, what: &str, expiry: &Expiry) {
    let Some(message) = certificate_warning(what, expiry) else {
        return;
    };
    let (severity, code) = if expiry.at <= SystemTime::now() {
        (Critical, "certificate_expired")
    } else {
        (Warning, "certificate_expiring")
    };
    let remedy = match expiry.intermediate_at {
        Some(_) => {
            "renew the intermediate CA, then replace the certificate file, which needs no restart"
        }
        None => "replace its files, which needs no restart; see `annulus cert issue --help`",
    };
    check.add(severity, code, ring, message, remedy);
}

#[cfg(test)]
mod tests {
    use annulus_proto::v1::TlsStatus;

    use super::*;
    use crate::output::views::ServerView;

    #[test]
    fn tls_problems_are_findings_only_where_tls_is_in_use() {
        let mut cluster = ClusterView {
            servers: vec![ServerView::default()],
            ..ClusterView::default()
        };
        cluster.freshness.linearizable = true;
        assert!(check(&cluster, None).codes().is_empty());
        let tls = TlsStatus {
            mode: "prefer".to_owned(),
            reload_error: Some("no key".to_owned()),
            ..TlsStatus::default()
        };
        cluster.servers[0].tls = Some(tls.into());
        assert_eq!(
            check(&cluster, None).codes(),
            [
                "plaintext_allowed",
                "tls_reload_failed",
                "certificate_expired",
                "ca_expiring"
            ]
        );
    }

    #[test]
    fn a_short_lived_certificate_is_a_finding_only_once_its_renewal_is_overdue() {
        let now = SystemTime::UNIX_EPOCH.elapsed().expect("after 1970");
        let hours = |count: i64| (now.as_secs() * 1_000).saturating_add_signed(count * 3_600_000);
        for (renew_by_ms, codes) in [
            (Some(hours(1)), &[][..]),
            (Some(hours(-1)), &["certificate_expiring"][..]),
            // An older release reports no deadline.
            (None, &["certificate_expiring"][..]),
        ] {
            let tls = TlsStatus {
                mode: "require".to_owned(),
                expires_at_ms: hours(5),
                renew_by_ms,
                ca_expires_at_ms: hours(48),
                ca_renew_by_ms: Some(hours(24)),
                ..TlsStatus::default()
            };
            let server = ServerView {
                tls: Some(tls.into()),
                ..ServerView::default()
            };
            let cluster = ClusterView {
                servers: vec![server],
                ..ClusterView::default()
            };
            assert_eq!(check(&cluster, None).codes(), codes);
        }
    }

    #[test]
    fn an_expired_ca_is_critical_and_shows_in_the_summary() {
        let tls = TlsStatus {
            mode: "require".to_owned(),
            expires_at_ms: 4_000_000_000_000,
            ca_expires_at_ms: 1_000,
            ..TlsStatus::default()
        };
        let server = ServerView {
            tls: Some(tls.into()),
            ..ServerView::default()
        };
        let cluster = ClusterView {
            servers: vec![server],
            ..ClusterView::default()
        };
        let found = check(&cluster, None);
        assert_eq!(found.codes(), ["ca_expiring"]);
        assert!(found.summary.contains("expired 1970"), "{}", found.summary);
        assert!(matches!(
            super::super::Report::new([found]).status,
            Critical
        ));
    }

    #[test]
    fn a_server_that_fails_the_handshake_is_a_finding() {
        let errors = ["a:1: the peer's certificate expired".to_owned()];
        let found = with_failed_handshakes(Check::new(NAME, "1 checked"), &errors);
        assert_eq!(found.codes(), ["tls_handshake_failed"]);
        assert_eq!(found.summary, "the handshake fails with 1 server(s)");
    }
}
