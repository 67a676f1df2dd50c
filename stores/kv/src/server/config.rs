//! Settings of one data node.

use std::{net::SocketAddr, num::NonZeroU32, path::PathBuf, time::Duration};

use annulus_agent::CopyLimits;
use annulus_client::Dial;
use annulus_ring::{Endpoint, NodeId, RingName, Weight, Zone};

/// The configuration of a data node. [`KvConfig::new`] fills in the defaults.
#[derive(Clone, Debug)]
pub struct KvConfig {
    /// The data directory, created if missing. It belongs to one node of one ring.
    pub dir: PathBuf,
    /// The address on which to serve clients and other nodes. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// The address at which others reach this node. Defaults to `listen`. Set it if that address is not
    /// reachable from outside, such as 0.0.0.0.
    pub advertise: Option<Endpoint>,
    /// The ring to serve.
    pub ring: RingName,
    /// The node's permanent ID.
    pub node_id: NodeId,
    /// The node's failure domain.
    pub zone: Zone,
    /// The node's relative share of the slots. With 0 it gets none.
    pub weight: Weight,
    /// Endpoints of one or more control-plane servers.
    pub control: Vec<Endpoint>,
    /// The address on which to serve `/metrics` over HTTP. Disabled by default.
    pub metrics_listen: Option<SocketAddr>,
    /// Throttles for copying slots to and from this node.
    pub copy_limits: CopyLimits,
    /// The sampling rate of shadow reads; see [`annulus_agent::AgentConfig::shadow_reads`].
    pub shadow_reads: Option<NonZeroU32>,
    /// How connections are made. With [`Dial::tls`], the listener uses the same credentials.
    pub dial: Dial,
    /// Allows plaintext on a `listen` address other than loopback; see
    /// [`annulus_agent::AgentConfig::insecure`].
    pub insecure: bool,
    /// For tests: a delay in milliseconds before this node stores replicated writes, or records fetched
    /// to repair a complete replica. Default 0.
    #[doc(hidden)]
    pub replicate_delay_ms: u64,
}

impl KvConfig {
    /// Creates a configuration from the required settings, with weight 100 and defaults for the rest.
    #[must_use]
    pub fn new(
        dir: PathBuf,
        listen: SocketAddr,
        ring: RingName,
        node_id: NodeId,
        zone: Zone,
        control: Vec<Endpoint>,
    ) -> Self {
        Self {
            dir,
            listen,
            advertise: None,
            ring,
            node_id,
            zone,
            weight: Weight::new(100).expect("100 is below the largest weight"),
            control,
            metrics_listen: None,
            copy_limits: CopyLimits::default(),
            shadow_reads: None,
            dial: Dial::default(),
            insecure: false,
            replicate_delay_ms: 0,
        }
    }

    pub(crate) fn replicate_delay(&self) -> Duration {
        Duration::from_millis(self.replicate_delay_ms)
    }
}
