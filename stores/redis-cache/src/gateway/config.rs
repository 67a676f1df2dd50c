//! A gateway's settings.

use std::{collections::BTreeMap, fmt, io, net::SocketAddr, path::PathBuf, time::Duration};

use annulus_client::Client;
use annulus_security::tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{
    Passwords,
    tls::{self, Reloading},
};
use crate::{CacheError, RedisTls, client::SERVICE, server::Server};

/// Settings of a [`Gateway`](super::Gateway).
#[derive(Clone)]
#[non_exhaustive]
pub struct GatewayConfig {
    /// The ring of database 0.
    pub ring: Client,
    /// The rings of other numbers that clients may `SELECT`.
    pub databases: BTreeMap<u32, Client>,
    /// The address for clients. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// The password that clients must give with `AUTH`.
    pub password: Option<String>,
    /// Several passwords, or a file of them. If set, `password` is ignored.
    pub passwords: Option<Passwords>,
    /// PEM files with a certificate and its key. With them, clients must use TLS.
    pub listen_identity: Option<(PathBuf, PathBuf)>,
    /// A PEM file with the roots of the certificates that clients must then present.
    pub listen_ca: Option<PathBuf>,
    /// Whether any client may connect on a non-loopback address, without a password or a certificate.
    pub insecure: bool,
    /// Whether clients may send their password without TLS on a non-loopback address. `server_tls` has the same
    /// setting for the servers' password.
    pub insecure_secrets: bool,
    /// The URL of each server, such as `rediss://user:password@{service}`. The default is `{service}`.
    pub server_url: String,
    /// Certificates for `rediss://` servers.
    pub server_tls: RedisTls,
    /// How long hot string keys are served from memory. The default is not at all.
    pub near_cache: Option<Duration>,
    /// Whether requests are sampled for `INFO hotkeys`. The default is true.
    pub hot_keys: bool,
    /// Whether a transaction with keys in several slots is refused instead of split. The default is true.
    pub strict_multi: bool,
    /// Whether a `RENAME` across slots, which can lose its key, is refused. The default is true.
    pub strict_rename: bool,
    /// Whether a script gets an error for each key that it has not declared. The default is true.
    pub strict_scripts: bool,
    /// Whether Symfony's tag-aware cache may store items, although a failure can keep an invalidation from finding them.
    /// It has no effect without `strict_scripts`. The default is false.
    pub symfony_tags: bool,
    /// How long a request waits for a server, a fence or a snapshot. The default is 5 s.
    pub timeout: Duration,
    /// The most clients. The default is 20,000.
    pub max_clients: usize,
    /// The largest request or reply in bytes. The default is 32 MiB.
    pub max_message: usize,
    /// The bytes that all clients may have buffered, beyond 32 KiB each. The default is 512 MiB.
    pub max_buffers: usize,
}

impl fmt::Debug for GatewayConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GatewayConfig")
            .field("ring", self.ring.ring())
            .field("listen", &self.listen)
            .finish_non_exhaustive()
    }
}

/// Why a gateway did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GatewayError {
    /// The servers' URL is invalid, or does not fit their certificates.
    #[error(transparent)]
    Url(#[from] CacheError),
    /// The servers' URL has an unknown scheme.
    #[error("the servers' URL must start with redis:// or rediss://")]
    Scheme,
    /// Clients would need neither a password nor a certificate, and `insecure` is not set.
    #[error("the listen address {0} is not loopback, and any client could read and write the ring")]
    Unauthenticated(SocketAddr),
    /// Clients would send their password without TLS, and `insecure_secrets` is not set.
    #[error(
        "the listen address {0} is not loopback, and clients would send their password in plaintext"
    )]
    PlaintextPassword(SocketAddr),
    /// A certificate or key is unusable.
    #[error("cannot set up TLS to the {peers}: {source}")]
    Tls {
        /// "clients" or "servers".
        peers: &'static str,
        /// What is wrong with the files.
        source: io::Error,
    },
    /// The listen address is in use, or belongs to another host.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The configured address.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// The system is short of threads or file descriptors.
    #[error("cannot start the gateway's thread: {0}")]
    Thread(#[source] io::Error),
}

impl GatewayConfig {
    /// The default settings.
    #[must_use]
    pub fn new(ring: Client, listen: SocketAddr) -> Self {
        Self {
            ring,
            databases: BTreeMap::new(),
            listen,
            password: None,
            passwords: None,
            listen_identity: None,
            listen_ca: None,
            insecure: false,
            insecure_secrets: false,
            server_url: SERVICE.to_owned(),
            server_tls: RedisTls::default(),
            near_cache: None,
            hot_keys: true,
            strict_multi: true,
            strict_rename: true,
            strict_scripts: true,
            symfony_tags: false,
            timeout: Duration::from_secs(5),
            max_clients: 20_000,
            max_message: 32 << 20,
            max_buffers: 512 << 20,
        }
    }

    /// Checks that other hosts can neither use the ring without credentials nor see a client's password. A
    /// client sends its password unasked, so refusing its connection would be too late.
    pub(super) fn check_listener(&self) -> Result<(), GatewayError> {
        let has_password = self.password.is_some() || self.passwords.is_some();
        if self.listen.ip().is_loopback() {
            Ok(())
        } else if !has_password && self.listen_ca.is_none() && !self.insecure {
            Err(GatewayError::Unauthenticated(self.listen))
        } else if has_password && self.listen_identity.is_none() && !self.insecure_secrets {
            Err(GatewayError::PlaintextPassword(self.listen))
        } else {
            Ok(())
        }
    }

    pub(super) fn acceptor(&self) -> Result<Option<Reloading<TlsAcceptor>>, GatewayError> {
        let loaded = match (self.listen_identity.clone(), self.listen_ca.clone()) {
            (Some(own), ca) => Reloading::new(move || tls::acceptor(&own, ca.as_deref())).map(Some),
            (None, Some(_)) => Err(io::Error::other("a CA needs a certificate and a key too")),
            (None, None) => Ok(None),
        };
        loaded.map_err(|source| GatewayError::Tls {
            peers: "clients",
            source,
        })
    }

    /// Also checks the URL.
    pub(super) fn connector(&self) -> Result<Option<Reloading<TlsConnector>>, GatewayError> {
        if !self.server_url.contains(SERVICE) {
            return Err(CacheError::NoPlaceholder.into());
        }
        let scheme = self.server_url.split_once("://").map(|(scheme, _)| scheme);
        if !matches!(
            scheme,
            None | Some("redis" | "rediss" | "valkey" | "valkeys")
        ) {
            return Err(GatewayError::Scheme);
        }
        let url = self.server_url.replace(SERVICE, "service:6379");
        if url.starts_with("rediss://") {
            // Before the URL's check, whose error would name its placeholder host.
            tls::connector(&self.server_tls).map_err(|source| GatewayError::Tls {
                peers: "servers",
                source,
            })?;
        }
        let server = Server::new(&url, &self.server_tls).map_err(CacheError::from)?;
        let files = self.server_tls.clone();
        let loaded = server
            .uses_tls()
            .then(|| Reloading::new(move || tls::connector(&files)));
        loaded.transpose().map_err(|source| GatewayError::Tls {
            peers: "servers",
            source,
        })
    }
}

#[cfg(test)]
mod tests {
    use annulus_client::testing::TestRing;

    use super::*;

    #[test]
    fn a_listener_beyond_loopback_needs_credentials_and_tls_for_a_password() {
        for (settings, expected) in [
            ("", "unauthenticated"),
            ("tls", "unauthenticated"),
            ("tls insecure_secrets", "unauthenticated"),
            ("password", "plaintext"),
            ("password insecure", "plaintext"),
            ("password tls", "ok"),
            ("password insecure_secrets", "ok"),
            ("password loopback", "ok"),
            ("tls ca", "ok"),
            ("insecure", "ok"),
            ("loopback", "ok"),
        ] {
            let has = |name: &str| settings.split(' ').any(|word| word == name);
            let ip = if has("loopback") {
                [127, 0, 0, 1]
            } else {
                [0; 4]
            };
            let mut config = GatewayConfig::new(TestRing::new(["a"]).client(), (ip, 0).into());
            config.password = has("password").then(|| "secret".into());
            config.listen_identity = has("tls").then(|| ("cert".into(), "key".into()));
            config.listen_ca = has("ca").then(|| "ca".into());
            config.insecure = has("insecure");
            config.insecure_secrets = has("insecure_secrets");
            let found = match config.check_listener() {
                Ok(()) => "ok",
                Err(GatewayError::Unauthenticated(_)) => "unauthenticated",
                Err(GatewayError::PlaintextPassword(_)) => "plaintext",
                Err(other) => panic!("{other}"),
            };
            assert_eq!(found, expected, "{settings}");
        }
    }
}
