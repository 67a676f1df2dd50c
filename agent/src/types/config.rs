//! Settings of one agent.

use std::{
    num::{NonZeroU32, NonZeroU64, NonZeroUsize},
    path::PathBuf,
    time::Duration,
};

use annulus_client::Dial;
use annulus_ring::{Endpoint, NodeId, RingName, Weight, Zone};
use annulus_security::{Gate, Limits, Role};

/// Everything an agent must be told. [`AgentConfig::new`] fills in the defaults.
#[derive(Clone, Debug)]
pub struct AgentConfig {
    /// The agent's own directory, beside the store's data and on the same disk: it says whose
    /// data that is. Made when missing. One agent, one ring, one directory.
    pub dir: PathBuf,
    /// The ring to serve.
    pub ring: RingName,
    /// This node's name, for life.
    pub node_id: NodeId,
    /// Where clients and other nodes reach this node. A new one is announced at the next link.
    pub endpoint: Endpoint,
    /// Its failure domain.
    pub zone: Zone,
    /// Its share; 0 owns nothing.
    pub weight: Weight,
    /// Servers of the control plane, any of them, in any order; at least one.
    pub control: Vec<Endpoint>,
    /// How fast ranges move through this node.
    pub copy_limits: CopyLimits,
    /// Before a switch, one of so many exact reads of a moving range is looked up in the gainers'
    /// hidden copies too, and a copy that would have answered otherwise is made anew. Default: none.
    /// More finds damage sooner, and costs each gainer a lookup and a message.
    pub shadow_reads: Option<NonZeroU32>,
    /// How often the leader is told that this node lives. Default 1 s.
    pub renew: Duration,
    /// How long the link may be silent before another server is tried. Default 5 s; must be
    /// longer than `renew`.
    pub silence: Duration,
    /// How long changes are gathered before they are reported. Default 50 ms.
    pub debounce: Duration,
    /// How often live copies are looked at for holes. Default 1 s.
    pub tend: Duration,
    /// How connections are made.
    pub dial: Dial,
}

/// How fast ranges move through one node: payload bytes a second, and ranges at once; none = as fast
/// as it goes. Lower limits spare serving traffic, at the price of longer transitions. Copies alone
/// are held back: what repairs a copy that serves never is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyLimits {
    /// Copied in, over all sources.
    pub bytes_in: Option<NonZeroU64>,
    /// Given out to gainers, over all of them.
    pub bytes_out: Option<NonZeroU64>,
    /// Copied in from any one other zone. A limit for the link between two zones is this, times
    /// the nodes that gain in one of them.
    pub bytes_between_zones: Option<NonZeroU64>,
    /// Ranges copied in at once, over all sources.
    pub streams_in: Option<NonZeroUsize>,
    /// Ranges given out at once, over all gainers; the others wait for their turn.
    pub streams_out: Option<NonZeroUsize>,
    /// Ranges copied in at once from one source. Default: 4. More fills long links better and costs
    /// the source a read transaction each.
    pub streams_per_source: NonZeroUsize,
    /// Whether copies go slower, though never slower than 1 MiB a second each way, while writes and
    /// exact reads at this node take more than twice as long as when nothing moves. Default: yes.
    pub eases: bool,
}

impl Default for CopyLimits {
    fn default() -> Self {
        Self {
            bytes_in: None,
            bytes_out: None,
            bytes_between_zones: None,
            streams_in: None,
            streams_out: None,
            streams_per_source: NonZeroUsize::new(4).expect("4 is not 0"),
            eases: true,
        }
    }
}

/// Why a configuration cannot work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// Nowhere to go.
    #[error("control is empty: list at least one control-plane server")]
    NoControl,
    /// The link would be given up between two renewals.
    #[error("silence ({silence:?}) must be longer than renew ({renew:?})")]
    SilenceBeforeRenew {
        /// As given.
        silence: Duration,
        /// As given.
        renew: Duration,
    },
    /// A pause of nothing is a busy loop.
    #[error("{field} is 0: set a positive duration")]
    Zero {
        /// Which field.
        field: &'static str,
    },
}

impl AgentConfig {
    /// The defaults around what only the caller knows.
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

    /// Whether the settings go together.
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
