//! Settings of one agent.

use std::{
    net::SocketAddr,
    num::{NonZeroU32, NonZeroU64, NonZeroUsize},
    path::PathBuf,
    time::Duration,
};

use annulus_client::Dial;
use annulus_ring::{Endpoint, NodeId, RingName, Weight, Zone};
use annulus_security::{Gate, Limits, Mode, Role, Tls};

/// An agent's configuration. [`AgentConfig::new`] fills in the defaults.
#[derive(Clone, Debug)]
pub struct AgentConfig {
    /// The agent's directory, which records the identity of the store's data. Keep it beside that data,
    /// on the same disk. It is created if missing, and belongs to one agent of one ring.
    pub dir: PathBuf,
    /// The ring to serve.
    pub ring: RingName,
    /// This node's permanent ID.
    pub node_id: NodeId,
    /// The address at which clients and peers reach this node. Each handshake announces it.
    pub endpoint: Endpoint,
    /// The node's failure domain.
    pub zone: Zone,
    /// The node's relative share of the slots. With 0 it gets none.
    pub weight: Weight,
    /// One or more control-plane servers, in any order.
    pub control: Vec<Endpoint>,
    /// Limits on data transfers to and from this node.
    pub copy_limits: CopyLimits,
    /// Enables shadow reads: before a switch, one in this many linearizable reads of a moving slot is
    /// repeated on its incoming replicas. A replica that disagrees is copied again. Default: off. More
    /// shadow reads find damage sooner, but each costs every incoming replica an RPC and a lookup.
    pub shadow_reads: Option<NonZeroU32>,
    /// The heartbeat interval. Default 1 s.
    pub renew: Duration,
    /// How long the agent waits for a message on the control stream before it tries another server.
    /// Default 5 s. Must be longer than `renew`.
    pub silence: Duration,
    /// How long the agent batches changes before it reports them to the leader. Default 50 ms.
    pub debounce: Duration,
    /// How often live replicas are checked for gaps, and the store is asked for damaged ones. Default 1 s.
    pub tend: Duration,
    /// Connection settings, including TLS.
    pub dial: Dial,
    /// Lets the node accept plaintext on an address other than loopback. Anyone who can
    /// reach the port can then read and change the node's data. Default: off.
    pub insecure: bool,
}

/// Limits on one node's data transfers, in payload bytes per second and concurrent streams. `None` is
/// unlimited. Lower limits protect clients but slow transitions. Repairs of live replicas are exempt,
/// except in the rebuild of a lost directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyLimits {
    /// Bytes per second received, over all sources.
    pub bytes_in: Option<NonZeroU64>,
    /// Bytes per second sent, over all incoming replicas.
    pub bytes_out: Option<NonZeroU64>,
    /// Bytes per second received from any one other zone. The total between two zones is at most this
    /// times the number of receiving nodes.
    pub bytes_between_zones: Option<NonZeroU64>,
    /// Concurrent incoming streams, over all sources. Default: 16. A copy, a seed from a retained replica
    /// and the rebuild of a large lost replica each count as one, and so does a batch of small copies.
    pub streams_in: Option<NonZeroUsize>,
    /// Concurrent outgoing streams, over all incoming replicas. Further requests wait.
    pub streams_out: Option<NonZeroUsize>,
    /// Concurrent incoming streams from one source. Default: 4. More streams use high-latency links
    /// better, but each costs the source a read transaction.
    pub streams_per_source: NonZeroUsize,
    /// Enables adaptive throttling: transfers slow down while this node's writes and linearizable reads
    /// take more than twice as long as usual, but never below 1 MiB/s in each direction. Default: on.
    pub eases: bool,
}

impl Default for CopyLimits {
    fn default() -> Self {
        Self {
            bytes_in: None,
            bytes_out: None,
            bytes_between_zones: None,
            streams_in: NonZeroUsize::new(16),
            streams_out: None,
            streams_per_source: NonZeroUsize::new(4).expect("4 is not 0"),
            eases: true,
        }
    }
}

/// Why a configuration is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// No control-plane server is listed.
    #[error("control is empty: list at least one control-plane server")]
    NoControl,
    /// The control stream would time out between two heartbeats.
    #[error("silence ({silence:?}) must be longer than renew ({renew:?})")]
    SilenceBeforeRenew {
        /// The configured stream timeout.
        silence: Duration,
        /// The configured heartbeat interval.
        renew: Duration,
    },
    /// An interval is zero, which would cause a busy loop.
    #[error("{field} is 0: set a positive duration")]
    Zero {
        /// The name of the field that is zero.
        field: &'static str,
    },
    /// The node would serve other hosts without authenticating them.
    #[error(
        "the listen address {address} is not loopback, and traffic is not encrypted or \
         authenticated: use TLS in the mode `require`, or set `insecure` in the node's \
         configuration on a trusted network"
    )]
    OpenListener {
        /// The listen address.
        address: SocketAddr,
    },
}

/// Refuses a listener that other hosts could call without a certificate, unless `insecure` is set.
pub(crate) fn check_listener(
    address: SocketAddr,
    tls: Option<&Tls>,
    insecure: bool,
) -> Result<(), ConfigError> {
    let requires_tls = tls.is_some_and(|tls| tls.mode() == Mode::Require);
    if insecure || requires_tls || address.ip().to_canonical().is_loopback() {
        return Ok(());
    }
    Err(ConfigError::OpenListener { address })
}

impl AgentConfig {
    /// Creates a configuration from the required settings, with defaults for the rest.
    #[must_use]
    pub fn new(
        dir: PathBuf,
        ring: RingName,
        node_id: NodeId,
        endpoint: Endpoint,
        zone: Zone,
        weight: Weight,
        control: Vec<Endpoint>,
    ) -> Self {
        Self {
            dir,
            ring,
            node_id,
            endpoint,
            zone,
            weight,
            control,
            copy_limits: CopyLimits::default(),
            shadow_reads: None,
            renew: Duration::from_secs(1),
            silence: Duration::from_secs(5),
            debounce: Duration::from_millis(50),
            tend: Duration::from_secs(1),
            dial: Dial::default(),
            insecure: false,
        }
    }

    /// The gate for this node's listener. It shares the TLS of [`Self::dial`], and so enforces the
    /// revocations that the agent learns. Without TLS it admits every caller.
    ///
    /// # Errors
    /// The certificate has expired, or is not for this node, ring and advertised host.
    pub fn gate(&self, limits: Limits) -> Result<Gate, annulus_security::Error> {
        let Some(tls) = self.dial.credentials() else {
            return Ok(Gate::default());
        };
        let host = self
            .endpoint
            .as_str()
            .rsplit_once(':')
            .map(|(host, _)| host);
        tls.check_listener(&[Role::Node], host)?;
        let (identity, node, ring) = (tls.identity(), self.node_id.as_str(), self.ring.as_str());
        if identity.name() != node || !identity.covers(ring) {
            return Err(annulus_security::Error::File {
                path: tls.files().cert.clone(),
                problem: format!(
                    "the certificate is for {}, expected node/{node} with access to ring {ring}",
                    identity.uri()
                ),
            });
        }
        Ok(Gate::for_ring(Some(tls.clone()), limits, ring))
    }

    /// Checks that this node may listen on `address`: it is loopback, TLS is required, or
    /// [`Self::insecure`] is set. Call it to fail before you open the store.
    ///
    /// # Errors
    /// [`ConfigError::OpenListener`].
    pub fn check_listener(&self, address: SocketAddr) -> Result<(), ConfigError> {
        check_listener(address, self.dial.credentials(), self.insecure)
    }

    /// Checks that the settings are valid and consistent.
    ///
    /// # Errors
    /// The first [`ConfigError`] found.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.control.is_empty() {
            return Err(ConfigError::NoControl);
        }
        for (field, value) in [("renew", self.renew), ("tend", self.tend)] {
            if value.is_zero() {
                return Err(ConfigError::Zero { field });
            }
        }
        let (silence, renew) = (self.silence, self.renew);
        if silence <= renew {
            return Err(ConfigError::SilenceBeforeRenew { silence, renew });
        }
        Ok(())
    }
}
