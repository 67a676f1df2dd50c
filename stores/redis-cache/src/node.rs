//! Runs the agent of one Redis server, and the listener that other nodes copy entries from.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use annulus_agent::{
    AgentConfig, AgentError, AgentStatus, BindError, CopyLimits, HandOver, NodeServer, Services,
    StoreError,
};
use annulus_ring::{Endpoint, NameError, NodeId, RingName, Weight, Zone};
use annulus_security::{Limits, Tls};
use tokio::{net::TcpListener, task::JoinSet};

use crate::{
    server::{Server, redact},
    service::{self, Probe},
    store::{OpenError, RedisStore},
    tls::RedisTls,
};

type Starting = std::pin::Pin<Box<dyn Future<Output = Result<RedisNode, StartError>> + Send>>;

/// Settings of one node.
#[derive(Clone)]
pub struct RedisNodeConfig {
    /// The agent's directory, created if missing. Each Redis server needs its own.
    pub dir: PathBuf,
    /// The name of a cache ring.
    pub ring: RingName,
    /// The node's permanent name.
    pub node_id: NodeId,
    /// The node's failure domain.
    pub zone: Zone,
    /// The node's relative share of the slots; 0 holds nothing.
    pub weight: Weight,
    /// The address on which the agent, not Redis, listens for other nodes. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// The address that other nodes dial. Defaults to `listen`, so a wildcard `listen` needs it.
    pub advertise: Option<Endpoint>,
    /// The Redis server: `host:port`, or a `redis://` or `rediss://` URL.
    pub server: String,
    /// The control-plane servers; at least one.
    pub control: Vec<Endpoint>,
    /// Limits on this node's slot transfers.
    pub copy_limits: CopyLimits,
}

impl fmt::Debug for RedisNodeConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisNodeConfig")
            .field("dir", &self.dir)
            .field("ring", &self.ring)
            .field("node_id", &self.node_id)
            .field("zone", &self.zone)
            .field("weight", &self.weight)
            .field("listen", &self.listen)
            .field("advertise", &self.advertise)
            .field("server", &redact(&self.server))
            .field("control", &self.control)
            .field("copy_limits", &self.copy_limits)
            .finish()
    }
}

/// Optional settings for [`RedisNode::start`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RedisNodeOptions {
    /// Protects connections to the control plane and between agents.
    pub tls: Option<Tls>,
    /// Allows plaintext on a `listen` address other than loopback; see [`AgentConfig::insecure`].
    pub insecure: bool,
    /// Per-caller limits, which apply only with `tls`.
    pub limits: Limits,
    /// Certificates for a `rediss://` server.
    pub server_tls: RedisTls,
    /// The Redis address published to clients. Default: the server's, with the agent's advertised
    /// host in place of a loopback host.
    pub service: Option<Endpoint>,
    /// Whether a restarted server keeps the entries that it loaded, if its file has the agent's last fence. Applies
    /// only to slots that have one replica and are not moving. An older file, or any persistence but
    /// `appendfsync always`, can undo writes and deletions. With rf 1, an automatic removal waits at least 30 minutes.
    pub keep_on_restart: bool,
    /// Confirms that a restart empties the server. A new node whose server has an append-only file needs either this
    /// or `keep_on_restart`. With neither, a member keeps its earlier choice.
    pub empty_on_restart: bool,
}

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The replica catalog or the Redis server is unusable.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// The agent's directory or settings are unusable.
    #[error(transparent)]
    Agent(#[from] AgentError),
    /// The certificate has expired, or is not for this node.
    #[error(transparent)]
    Tls(#[from] annulus_security::Error),
    /// A new node's server has an append-only file, and the options do not say what a restart does with its keys.
    #[error(
        "the Redis server saves its keys in an append-only file, but an agent deletes them whenever Redis restarts, \
         because they may be outdated"
    )]
    RestartUndecided,
    /// The listen address is in use, or belongs to another host.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The configured address.
        address: SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The listen address is a wildcard such as `0.0.0.0`, and no advertised address is set.
    #[error(
        "the listen address {address} is a wildcard; set advertise to an address that other nodes \
         can reach"
    )]
    Unspecified {
        /// The bound address.
        address: SocketAddr,
    },
    /// The bound address is not an endpoint that other nodes can dial.
    #[error("address {address}: {source}")]
    Address {
        /// The bound address.
        address: SocketAddr,
        /// Why the address is not a valid endpoint.
        source: NameError,
    },
}

/// A running Redis agent. It stops when dropped; [`RedisNode::shutdown`] also waits.
#[derive(Debug)]
pub struct RedisNode {
    address: SocketAddr,
    server: NodeServer,
    store: RedisStore,
    /// How the fence names this node.
    holder: String,
    /// Probes the service address until the node is dropped.
    _probing: JoinSet<()>,
}

impl RedisNode {
    /// Starts a node, which connects to the leader in the background. Call it within a tokio runtime.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(
        config: RedisNodeConfig,
        options: RedisNodeOptions,
    ) -> Result<Self, StartError> {
        Self::start_boxed(config, options).await
    }

    /// Boxed, so that the server is compiled and optimized here rather than in each caller.
    #[inline(never)]
    fn start_boxed(config: RedisNodeConfig, options: RedisNodeOptions) -> Starting {
        Box::pin(Self::listen(config, options))
    }

    async fn listen(
        config: RedisNodeConfig,
        options: RedisNodeOptions,
    ) -> Result<Self, StartError> {
        let bound = NodeServer::bind(config.listen, config.advertise).await;
        let (listener, address, endpoint) = bound.map_err(|error| match error {
            BindError::Listen(address, source) => StartError::Listen { address, source },
            BindError::Unspecified(address) => StartError::Unspecified { address },
            BindError::Advertise(address, source) => StartError::Address { address, source },
        })?;
        let redis = Server::new(&config.server, &options.server_tls).map_err(OpenError::from)?;
        let service = options
            .service
            .or_else(|| default_service(&redis, &endpoint));
        let holder = format!("{}/{}", config.ring, config.node_id);
        let mut agent = AgentConfig::new(
            config.dir.join("agent"),
            config.ring,
            config.node_id,
            endpoint,
            config.zone,
            config.weight,
            config.control,
        );
        agent.copy_limits = config.copy_limits;
        agent.dial = options.tls.into();
        agent.insecure = options.insecure;
        agent.check_listener(address).map_err(AgentError::from)?;
        let gate = agent.gate(options.limits)?;
        let probe = service
            .clone()
            .and_then(|service| Probe::new(service, &redis));
        let store = RedisStore::with_server(&config.dir, redis, service, config.copy_limits.eases)?;
        let is_remembered = !options.empty_on_restart && store.fence().reload.was_enabled();
        let keeps_on_restart = options.keep_on_restart || is_remembered;
        // Fail now if Redis is unreachable, rather than in the middle of the first transition.
        let asked = store.clone();
        let answered = tokio::task::spawn_blocking(move || asked.first_check()).await;
        answered.unwrap_or(Ok(())).map_err(OpenError::from)?;
        if !keeps_on_restart && !options.empty_on_restart {
            let asked = store.clone();
            let answered = tokio::task::spawn_blocking(move || asked.adopts_saved_keys()).await;
            if answered.unwrap_or(false) {
                return Err(StartError::RestartUndecided);
            }
        }
        store.set_keep_on_restart(keeps_on_restart);
        let server = {
            // The lock holds back the first view. Without the guard, the store could purge valid entries.
            let fence = store.fence();
            let server = NodeServer::start(agent, gate, Arc::new(store.clone()))?;
            store.follow_locked(server.agent().guard(), &fence);
            server
        };
        let mut probing = JoinSet::new();
        probing.spawn(service::watch(store.clone(), probe));
        let checked = store.clone();
        server.serve(listener, Services::default(), move || {
            readiness(checked.clone())
        });
        Ok(Self {
            address,
            server,
            store,
            holder,
            _probing: probing,
        })
    }

    /// The address on which the agent listens for other nodes.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// The agent's current status.
    #[must_use]
    pub fn status(&self) -> AgentStatus {
        self.server.agent().status()
    }

    /// Makes `annulus check` show `message` as the warning `entries_lost`, for 15 minutes or until the node stops.
    pub fn report_loss(&self, message: &str) {
        let guard = self.server.agent().guard();
        guard.report_reset(message, true, None);
    }

    /// How long the Redis server has passed every check, or `None` while it is unavailable.
    #[must_use]
    pub fn available_for(&self) -> Option<Duration> {
        self.store.problems().up_since.map(|since| since.elapsed())
    }

    /// Serves `/metrics`, `/livez` and `/readyz` on `listener` until the node stops.
    pub fn serve_metrics(&self, listener: TcpListener) {
        self.server.serve_metrics(listener);
    }

    /// Waits until a core task has failed, and returns the reason. The process should then exit.
    pub async fn ended(&self) -> String {
        self.server.ended().await
    }

    /// Prepares a planned stop; see [`Agent::hand_over`](annulus_agent::Agent::hand_over). Call
    /// [`Self::shutdown`] next.
    pub async fn hand_over(&self, away: Duration, timeout: Duration) -> HandOver {
        self.store.begin_stop();
        self.server.hand_over(away, timeout).await
    }

    /// Stops the listener, then the agent. Redis keeps serving clients.
    pub async fn shutdown(self) {
        self.server.shutdown().await;
    }

    /// Stops like [`Self::shutdown`], then **deletes every key in the Redis database**. It is for a node that the
    /// ring has removed, whose entries are outdated. A database that this node has not served is left alone.
    ///
    /// # Errors
    /// [`StoreError::Backend`] if the server is unavailable.
    pub async fn shutdown_and_purge(self) -> Result<(), StoreError> {
        self.server.shutdown().await;
        let (store, holder) = (self.store, self.holder);
        let purged = tokio::task::spawn_blocking(move || store.clear(&holder)).await;
        purged.map_err(|error| StoreError::Backend {
            doing: "purge the Redis server",
            source: error.into(),
        })?
    }
}

fn default_service(server: &Server, agent: &Endpoint) -> Option<Endpoint> {
    let is_local = |host: &str| {
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
    };
    let (host, port) = server.host_and_port()?;
    let (agent_host, _) = agent.as_str().rsplit_once(':')?;
    let address = if is_local(host) && !is_local(agent_host) {
        format!("{agent_host}:{port}")
    } else if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    };
    Endpoint::new(address).ok()
}

async fn readiness(store: RedisStore) -> Result<(), &'static str> {
    match tokio::task::spawn_blocking(move || store.check()).await {
        Ok(Err(_)) => Err("the Redis server is unavailable; see the agent's log"),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_published_address_has_no_password_and_is_reachable_from_other_hosts() {
        for (server, agent, expected) in [
            ("127.0.0.1:6379", "n1.example:1", Some("n1.example:6379")),
            (
                "rediss://u:p@r.example",
                "n1.example:1",
                Some("r.example:6379"),
            ),
            ("[::1]:7", "127.0.0.1:1", Some("[::1]:7")),
            ("unix:///redis.sock", "n1.example:1", None),
        ] {
            let server = Server::new(server, &RedisTls::default()).expect("an address");
            let service = default_service(&server, &Endpoint::new(agent).expect("an address"));
            assert_eq!(service.as_ref().map(Endpoint::as_str), expected);
        }
    }
}
