//! Creates gRPC channels, with a connect timeout, HTTP/2 keepalive and a replaceable transport.

use std::{fmt, sync::Arc, time::Duration};

use annulus_daemon::listener::{CONNECTION_WINDOW, MAX_DECODED_HEADER_BYTES};
use annulus_proto::v1;
use annulus_ring::{Endpoint, RingName};
use annulus_security::{Expect, Mode, Tls};
use tokio::sync::watch;
use tonic::transport::{self, Channel};

/// Extra connection time for TLS, because a server may be busy with many clients' handshakes at once.
const HANDSHAKE_ALLOWANCE: Duration = Duration::from_secs(5);

/// Snapshots and copied slots are megabytes in size. The default window would cost a round trip for every 64 KiB.
pub(crate) const STREAM_WINDOW: u32 = 1 << 20;

/// By default, gRPC's servers close a connection that pings more often than once in five minutes.
const RARE_PING_INTERVAL: Duration = Duration::from_mins(6);
const TCP_PROBE_INTERVAL: Duration = Duration::from_secs(2);
const TCP_PROBES: u32 = 3;

/// How often a connection may ping its peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Pings {
    /// As any gRPC server allows.
    #[default]
    Rare,
    /// As in [`DialSettings`], which also finds a frozen process.
    Frequent,
}

/// Timeouts of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DialSettings {
    /// Timeout for establishing a connection. Default 1 s. Raise it for high-latency networks. An
    /// unresponsive endpoint delays the next attempt by this long.
    pub connect_timeout: Duration,
    /// Idle time before a keepalive ping. Default 5 s. A lower value detects a half-open connection
    /// sooner, but sends more pings.
    pub keepalive_interval: Duration,
    /// How long to wait for a ping response before closing the connection. Default 5 s.
    pub keepalive_timeout: Duration,
}

impl Default for DialSettings {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(1),
            keepalive_interval: Duration::from_secs(5),
            keepalive_timeout: Duration::from_secs(5),
        }
    }
}

/// No channel can be created for an endpoint, for example because it is malformed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot connect to endpoint {endpoint}: {why}; expected host:port")]
pub struct DialError {
    /// The endpoint as given.
    pub endpoint: Endpoint,
    /// The cause, usually the URI parser's error.
    pub why: String,
}

type Make = dyn Fn(transport::Endpoint) -> Channel + Send + Sync;

#[derive(Clone)]
enum Transport {
    Tcp,
    Tls(Tls),
    Custom(Arc<Make>),
}

/// A dialer, which turns an address into a channel. The client and the agent open every connection
/// through one, so that tests can replace the network.
#[derive(Clone)]
pub struct Dial {
    settings: DialSettings,
    transport: Transport,
    expect: Option<Expect>,
    /// The newest list of revoked identities. Clones share it, so that an older list from a lagging server
    /// cannot undo a revocation.
    revocations: watch::Sender<Option<v1::Revocations>>,
}

impl Dial {
    /// Plain TCP.
    #[must_use]
    pub fn tcp(settings: DialSettings) -> Self {
        Self::over(Transport::Tcp, settings)
    }

    /// Mutual TLS. Make one per cluster and clone it: it tracks that cluster's revocations.
    ///
    /// A peer's certificate must name the dialed host and have the right role: a server for
    /// [`Self::channel`], a server or relay for [`Self::snapshot_channel`], and a node for
    /// [`crate::Channels`]. [`Self::expecting`] overrides the role.
    #[must_use]
    pub fn tls(settings: DialSettings, tls: Tls) -> Self {
        Self::over(Transport::Tls(tls), settings)
    }

    /// A custom transport. `make` receives the address with `settings` applied, and must return a lazily
    /// connected channel ([`transport::Endpoint::connect_with_connector_lazy`]).
    pub fn new(
        settings: DialSettings,
        make: impl Fn(transport::Endpoint) -> Channel + Send + Sync + 'static,
    ) -> Self {
        Self::over(Transport::Custom(Arc::new(make)), settings)
    }

    fn over(transport: Transport, settings: DialSettings) -> Self {
        Self {
            settings,
            transport,
            expect: None,
            revocations: watch::Sender::default(),
        }
    }

    /// Sets the identity that peers must have. Has no effect without TLS.
    #[must_use]
    pub fn expecting(mut self, expect: Expect) -> Self {
        self.expect = Some(expect);
        self
    }

    /// Like [`Self::expecting`], unless an identity is already set.
    pub(crate) fn or_expecting(mut self, expect: Expect) -> Self {
        self.expect.get_or_insert(expect);
        self
    }

    /// A copy that expects the data nodes of `ring`.
    #[must_use]
    pub fn for_nodes(&self, ring: &RingName) -> Self {
        self.clone().expecting(Expect::NodeOf(ring.to_string()))
    }

    /// The credentials, if TLS is configured.
    #[must_use]
    pub fn credentials(&self) -> Option<&Tls> {
        match &self.transport {
            Transport::Tls(tls) => Some(tls),
            Transport::Tcp | Transport::Custom(_) => None,
        }
    }

    /// The connect timeout, plus 5 s if connections start with a TLS handshake.
    #[must_use]
    pub(crate) fn setup_timeout(&self) -> Duration {
        let connect = self.settings.connect_timeout;
        match self.credentials().map(Tls::mode) {
            None | Some(Mode::Accept) => connect,
            Some(Mode::Prefer | Mode::Require) => connect.saturating_add(HANDSHAKE_ALLOWANCE),
        }
    }

    /// Starts refusing the revoked identities in `list`, unless a newer list is known. Clients and agents
    /// call this once they have checked the sender's cluster.
    pub fn learn_revocations(&self, list: &v1::Revocations) {
        let order = |list: &v1::Revocations| (list.history, list.version);
        self.revocations.send_if_modified(|known| {
            if known
                .as_ref()
                .is_some_and(|known| known == list || order(list) < order(known))
            {
                return false;
            }
            if let Some(tls) = self.credentials() {
                tls.set_revoked(list.identities.iter().cloned());
            }
            *known = Some(list.clone());
            true
        });
    }

    /// The newest revocation list that this dialer or a clone has learned.
    #[must_use]
    pub fn revocations(&self) -> watch::Receiver<Option<v1::Revocations>> {
        self.revocations.subscribe()
    }

    /// Whether [`Pings::Rare`] has an effect. A custom transport may have no other way to notice a lost peer.
    pub(crate) fn limits_pings(&self) -> bool {
        !matches!(self.transport, Transport::Custom(_))
    }

    /// Upgrades plain TCP to the TLS of `other`, if it has any.
    pub(crate) fn inherit_tls(self, other: &Self) -> Self {
        match (&self.transport, &other.transport) {
            (Transport::Tcp, Transport::Tls(_)) => Self {
                settings: self.settings,
                ..other.clone()
            },
            _ => self,
        }
    }

    pub(crate) fn node_channel(
        &self,
        endpoint: &Endpoint,
        stream_window: u32,
        pings: Pings,
    ) -> Result<Channel, DialError> {
        let mut address = self.address(endpoint)?;
        if pings == Pings::Rare && self.limits_pings() {
            // The kernel's probes still find a host that has vanished.
            address = address
                .http2_keep_alive_interval(RARE_PING_INTERVAL)
                .keep_alive_while_idle(false)
                .tcp_keepalive(Some(TCP_PROBE_INTERVAL))
                .tcp_keepalive_interval(Some(TCP_PROBE_INTERVAL))
                .tcp_keepalive_retries(Some(TCP_PROBES));
        }
        // A node in another language may not bound its responses' metadata.
        let address = address
            .initial_stream_window_size(stream_window)
            .http2_max_header_list_size(MAX_DECODED_HEADER_BYTES);
        self.connect(endpoint, address, Expect::Node)
    }

    /// Returns the connection timeouts.
    #[must_use]
    pub fn settings(&self) -> &DialSettings {
        &self.settings
    }

    /// Checks that `endpoint` is a valid address, without connecting.
    ///
    /// # Errors
    /// [`DialError`] if it is not a valid URI authority.
    pub fn check(&self, endpoint: &Endpoint) -> Result<(), DialError> {
        self.address(endpoint).map(drop)
    }

    /// Returns a channel that connects on first use and reconnects after a failure.
    ///
    /// # Errors
    /// [`DialError`] if `endpoint` is not a valid URI authority, or when called outside a tokio runtime.
    pub fn channel(&self, endpoint: &Endpoint) -> Result<Channel, DialError> {
        self.connect(endpoint, self.address(endpoint)?, Expect::Server)
    }

    /// Like [`Self::channel`], for snapshot streams. It allows 256 KiB frames instead of 16 KiB, which
    /// halves a server's work when it sends to thousands of clients. On other channels such frames would
    /// delay concurrent calls.
    ///
    /// # Errors
    /// As [`Self::channel`].
    pub fn snapshot_channel(&self, endpoint: &Endpoint) -> Result<Channel, DialError> {
        let address = self.address(endpoint)?.max_frame_size(1 << 18);
        self.connect(endpoint, address, Expect::ServerOrRelay)
    }

    fn connect(
        &self,
        endpoint: &Endpoint,
        address: transport::Endpoint,
        default: Expect,
    ) -> Result<Channel, DialError> {
        if tokio::runtime::Handle::try_current().is_err() {
            let why = "not inside a tokio runtime".to_owned();
            return Err(DialError {
                endpoint: endpoint.clone(),
                why,
            });
        }
        Ok(match &self.transport {
            Transport::Tcp => address.connect_lazy(),
            Transport::Tls(tls) => tls.channel(address, self.expect.clone().unwrap_or(default)),
            Transport::Custom(make) => make(address),
        })
    }

    fn address(&self, endpoint: &Endpoint) -> Result<transport::Endpoint, DialError> {
        let settings = &self.settings;
        let address = transport::Endpoint::from_shared(format!("http://{endpoint}"))
            .map_err(|error| DialError {
                endpoint: endpoint.clone(),
                why: error.to_string(),
            })?
            .connect_timeout(settings.connect_timeout)
            .http2_keep_alive_interval(settings.keepalive_interval)
            .keep_alive_timeout(settings.keepalive_timeout)
            .keep_alive_while_idle(true)
            .tcp_nodelay(true)
            // h2 counts each late response to a canceled call as an error, and by default closes the connection
            // after 1,024.
            .http2_max_local_error_reset_streams(None)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        Ok(address)
    }
}

impl Default for Dial {
    fn default() -> Self {
        Self::tcp(DialSettings::default())
    }
}

impl From<Option<Tls>> for Dial {
    /// TLS if given and plain TCP otherwise, with default settings.
    fn from(tls: Option<Tls>) -> Self {
        Self::over(
            tls.map_or(Transport::Tcp, Transport::Tls),
            DialSettings::default(),
        )
    }
}

impl fmt::Debug for Dial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dial")
            .field("settings", &self.settings)
            .field("tls", &self.credentials())
            .finish_non_exhaustive()
    }
}
