//! Connections between servers. The function that dials is injected, so that Raft can also run on a
//! simulated network.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use annulus_security::{Expect, Tls, handshake_failure};
use tonic::transport::{Channel, Endpoint};

type Connect = dyn Fn(&str) -> Result<Channel, DialError> + Send + Sync;

/// Creates gRPC channels to other servers. They connect lazily, so only an invalid address is an error.
#[derive(Clone)]
pub struct Dial(Arc<Connect>);

/// An address that cannot be parsed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot connect to {address}: {reason}")]
pub struct DialError {
    /// The rejected address.
    pub address: String,
    /// Why the address is invalid.
    pub reason: String,
}

impl Dial {
    /// Creates a dialer that calls `connect` with each address.
    pub fn new(
        connect: impl Fn(&str) -> Result<Channel, DialError> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(connect))
    }

    /// Plain TCP with HTTP/2 keepalive, so that a half-open connection is noticed in seconds.
    #[must_use]
    pub fn tcp() -> Self {
        Self::new(|address| Ok(endpoint(address)?.connect_lazy()))
    }

    /// As [`Self::tcp`], with mutual TLS. The peer must have role `server`.
    #[must_use]
    pub fn tls(tls: Tls) -> Self {
        Self::new(move |address| Ok(tls.channel(endpoint(address)?, Expect::Server)))
    }

    /// A channel to `address` (`host:port`), connected when first used.
    ///
    /// # Errors
    /// The address cannot be parsed.
    pub fn dial(&self, address: &str) -> Result<Channel, DialError> {
        (self.0)(address)
    }
}

/// A tonic endpoint with the standard timeouts and keepalive, for use with a custom connector.
///
/// # Errors
/// The address cannot be parsed.
pub fn endpoint(address: &str) -> Result<Endpoint, DialError> {
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).map_err(|error| DialError {
            address: address.to_owned(),
            reason: error.to_string(),
        })?;
    Ok(endpoint
        .connect_timeout(Duration::from_secs(1))
        .tcp_nodelay(true)
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(3))
        .keep_alive_while_idle(true))
}

/// Whether a call failed because its connection was refused, so that nothing was sent.
pub(crate) fn was_refused(status: &tonic::Status) -> bool {
    std::iter::successors(std::error::Error::source(status), |error| error.source())
        .find_map(|error| error.downcast_ref::<std::io::Error>())
        .is_some_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
}

/// Whether a call failed before it reached the peer's handler, and so had no effect.
pub(crate) fn was_not_delivered(status: &tonic::Status) -> bool {
    was_refused(status)
        || handshake_failure(status).is_some()
        || matches!(
            status.code(),
            tonic::Code::Unauthenticated | tonic::Code::PermissionDenied
        )
}

impl Default for Dial {
    fn default() -> Self {
        Self::tcp()
    }
}

impl fmt::Debug for Dial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Dial")
    }
}
