//! Outgoing connections.

use std::{
    error::Error as StdError,
    io,
    task::Context,
    time::{Duration, Instant},
};

use http::Uri;
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use tokio::{io::AsyncBufReadExt as _, net::TcpStream, time::timeout};
use tokio_rustls::{TlsConnector, rustls::pki_types::ServerName};
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};
use tower::{BoxError, ServiceExt as _};

use crate::{
    Identity, Mode, Role, Tls,
    handshake::{Failure, Peer, check_role, server_name},
    stream::{Check, Checked},
};

/// The TLS handshake timeout. It is separate from the connect timeout, because a server may be busy with many
/// reconnecting clients.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const REVALIDATE_INTERVAL: Duration = Duration::from_millis(500);
/// How long before a peer's certificate expires its connection is replaced.
const EXPIRY_MARGIN: Duration = Duration::from_secs(60);

/// The identity that a dialed peer must have, in addition to the dialed host name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expect {
    /// A control-plane server.
    Server,
    /// A source of snapshots.
    ServerOrRelay,
    /// Any data node.
    Node,
    /// A data node whose certificate covers this ring.
    NodeOf(String),
}

impl Expect {
    fn check(&self, identity: &Identity) -> Result<(), String> {
        match self {
            Self::Server => check_role(identity, &[Role::Server]),
            Self::ServerOrRelay => check_role(identity, &[Role::Server, Role::Relay]),
            Self::NodeOf(ring) if !identity.covers(ring) => Err(format!(
                "the certificate of {identity} does not cover ring {ring}"
            )),
            Self::Node | Self::NodeOf(_) => check_role(identity, &[Role::Node]),
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("TLS handshake with {address} failed: {cause}")]
struct HandshakeError {
    address: String,
    cause: Cause,
}

#[derive(Debug, thiserror::Error)]
enum Cause {
    /// The peer's certificate is valid, but not for the expected party.
    #[error("{0}")]
    WrongRole(String),
    #[error("{0}")]
    Other(String),
}

impl From<String> for Cause {
    fn from(message: String) -> Self {
        Self::Other(message)
    }
}

/// Whether a call failed in the TLS handshake because the peer is not what [`Expect`] names.
#[must_use]
pub fn is_wrong_role(status: &Status) -> bool {
    std::iter::successors(status.source(), |&error| error.source())
        .filter_map(|error| error.downcast_ref::<HandshakeError>())
        .any(|error| matches!(error.cause, Cause::WrongRole(_)))
}

/// The cause, if a call failed in the TLS handshake. Such a call was not sent.
#[must_use]
pub fn handshake_failure(status: &Status) -> Option<String> {
    std::iter::successors(status.source(), |&error| error.source())
        .find(|error| error.is::<HandshakeError>())
        .map(ToString::to_string)
}

impl Tls {
    /// A channel that connects on first use, each time with the current credentials.
    ///
    /// `endpoint` must have the `http` scheme. The handshake may take 5 s beyond its connect
    /// timeout. In [`Mode::Accept`] the channel is plaintext.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    #[must_use]
    pub fn channel(&self, mut endpoint: Endpoint, expect: Expect) -> Channel {
        if self.mode() == Mode::Accept {
            return endpoint.connect_lazy();
        }
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(endpoint.get_tcp_nodelay());
        tcp.set_keepalive(endpoint.get_tcp_keepalive());
        tcp.set_keepalive_interval(endpoint.get_tcp_keepalive_interval());
        tcp.set_keepalive_retries(endpoint.get_tcp_keepalive_retries());
        if let Some(limit) = endpoint.get_connect_timeout() {
            tcp.set_connect_timeout(Some(limit));
            endpoint = endpoint.connect_timeout(limit.saturating_add(HANDSHAKE_TIMEOUT));
        }
        let tls = self.clone();
        endpoint.connect_with_connector_lazy(tower::service_fn(move |uri| {
            connect(tcp.clone(), tls.clone(), expect.clone(), uri)
        }))
    }
}

async fn connect(
    tcp: HttpConnector,
    tls: Tls,
    expect: Expect,
    uri: Uri,
) -> Result<TokioIo<Checked<Outgoing>>, BoxError> {
    let name = server_name(uri.host().unwrap_or_default())?;
    let address = uri.authority().map(ToString::to_string).unwrap_or_default();
    let socket = tcp.oneshot(uri).await?.into_inner();
    let stream = timeout(HANDSHAKE_TIMEOUT, handshake(socket, tls, expect, name))
        .await
        .unwrap_or_else(|_| Err(format!("no response within {HANDSHAKE_TIMEOUT:?}").into()))
        .map_err(|cause| HandshakeError { address, cause })?;
    Ok(TokioIo::new(stream))
}

async fn handshake(
    socket: TcpStream,
    tls: Tls,
    expect: Expect,
    name: ServerName<'static>,
) -> Result<Checked<Outgoing>, Cause> {
    let explain = |error: io::Error| Failure::from(error).message;
    let credentials = tls.current();
    let connector = TlsConnector::from(credentials.client.clone());
    let mut stream = connector
        .connect(name.clone(), socket)
        .await
        .map_err(explain)?;
    let peer = Peer::new(stream.get_ref().1, &credentials)?;
    expect.check(&peer.identity).map_err(Cause::WrongRole)?;
    peer.revalidate(&tls, Some(&name))?;
    // In TLS 1.3 the server verifies our certificate after our side has finished. Wait for its
    // alert or its HTTP/2 settings, or a rejection would show only as a broken connection.
    stream.fill_buf().await.map_err(explain)?;
    Ok(Checked {
        io: Box::pin(stream),
        check: Outgoing {
            is_expiring: peer.expires_within(EXPIRY_MARGIN),
            tls,
            peer,
            name,
            validated: Instant::now(),
        },
    })
}

struct Outgoing {
    tls: Tls,
    peer: Peer,
    name: ServerName<'static>,
    validated: Instant,
    /// Whether the peer is within [`EXPIRY_MARGIN`] of its expiry. Only entering that time causes a redial.
    is_expiring: bool,
}

impl Check for Outgoing {
    fn check(&mut self, _: &Context<'_>) -> io::Result<()> {
        if self.validated.elapsed() >= REVALIDATE_INTERVAL {
            self.peer
                .revalidate(&self.tls, Some(&self.name))
                .map_err(|cause| {
                    let message =
                        format!("closed the connection to {}: {cause}", self.peer.identity);
                    io::Error::new(io::ErrorKind::ConnectionAborted, message)
                })?;
            self.validated = Instant::now();
            if !self.is_expiring && self.peer.expires_within(EXPIRY_MARGIN) {
                self.is_expiring = true;
                self.tls.request_redial();
            }
        }
        Ok(())
    }
}
