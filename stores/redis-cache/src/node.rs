//! The process beside one server: an agent, and the service that other nodes copy from.

use std::{net::SocketAddr, path::PathBuf, pin::Pin, sync::Arc};

use annulus_agent::{Agent, AgentConfig, AgentError, AgentStatus, CopyLimits};
use annulus_ring::{Endpoint, NameError, NodeId, RingName, Weight, Zone};
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_util::sync::CancellationToken;
use tonic::transport::{self, server::TcpIncoming};

use crate::store::{OpenError, RedisStore};

/// Settings of one node.
#[derive(Clone, Debug)]
pub struct RedisNodeConfig {
    /// Where it keeps which copies it holds; made when missing. One directory, one server.
    pub dir: PathBuf,
    /// The ring, a cache ring.
    pub ring: RingName,
    /// This node's name, for life.
    pub node_id: NodeId,
    /// Its failure domain.
    pub zone: Zone,
    /// Its share; 0 owns nothing.
    pub weight: Weight,
    /// Where the agent listens for other nodes; port 0 takes a free one. Not the server's address.
    pub listen: SocketAddr,
    /// How other nodes reach it. Default: the address listened on. Set it where that one is not
    /// reachable from outside, such as behind 0.0.0.0.
    pub advertise: Option<Endpoint>,
    /// The server beside it: `host:port` or a `redis://` URL.
    pub server: String,
    /// Servers of the control plane; at least one.
    pub control: Vec<Endpoint>,
    /// How fast entries move through this node.
    pub copy_limits: CopyLimits,
}

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The file of copies, or the server's address.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// The agent's directory or settings.
    #[error(transparent)]
    Agent(#[from] AgentError),
    /// The address to listen on.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// As configured.
        address: SocketAddr,
        /// What the system said.
        source: std::io::Error,
    },
    /// The address names no machine: 0.0.0.0 or the like.
    #[error(
        "the listen address {address} is a wildcard; set advertise to an address that other nodes \
         can reach"
    )]
    Unspecified {
        /// As listened on.
        address: SocketAddr,
    },
    /// Others cannot dial it.
    #[error("address {address}: {source}")]
    Address {
        /// As listened on.
        address: SocketAddr,
        /// What is wrong with it.
        source: NameError,
    },
}

/// A running node. [`RedisNode::shutdown`] stops it.
#[derive(Debug)]
pub struct RedisNode {
    address: SocketAddr,
    agent: Agent,
    stop: CancellationToken,
    serving: JoinHandle<()>,
}

impl RedisNode {
    /// Opens the store, listens, and begins to look for a leader. Call it within a tokio runtime.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(config: RedisNodeConfig) -> Result<Self, StartError> {
        Self::start_boxed(config).await
    }

    /// Boxed, so that the server is compiled and optimized here rather than in each caller.
    #[inline(never)]
    fn start_boxed(
        config: RedisNodeConfig,
    ) -> Pin<Box<dyn Future<Output = Result<Self, StartError>> + Send>> {
        Box::pin(Self::listen(config))
    }

    async fn listen(config: RedisNodeConfig) -> Result<Self, StartError> {
        let listen = |source| StartError::Listen {
            address: config.listen,
            source,
        };
        let listener = TcpListener::bind(config.listen).await.map_err(listen)?;
        let address = listener.local_addr().map_err(listen)?;
        let endpoint = match config.advertise {
            Some(endpoint) => endpoint,
            // It would be registered, and others would look for the node on their own machines.
            None if address.ip().is_unspecified() => {
                return Err(StartError::Unspecified { address });
            }
            None => Endpoint::new(address.to_string())
                .map_err(|source| StartError::Address { address, source })?,
        };
        let store = RedisStore::open(&config.dir, &config.server)?;
        // A server that is not there would be noticed by the first change otherwise, in its middle.
        let asked = store.clone();
        let answered = tokio::task::spawn_blocking(move || asked.ask()).await;
        answered.unwrap_or(Ok(())).map_err(OpenError::from)?;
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
        let agent = Agent::start(agent, Arc::new(store.clone()))?;
        store.follow(agent.guard());
        let stop = CancellationToken::new();
        let server = transport::Server::builder().add_service(agent.peer_service());
        let stopped = stop.clone();
        let serving = tokio::spawn(async move {
            let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
            let serving = server.serve_with_incoming_shutdown(incoming, stopped.cancelled());
            if let Err(error) = serving.await {
                tracing::error!(%error, "server stopped");
            }
        });
        Ok(Self {
            address,
            agent,
            stop,
            serving,
        })
    }

    /// The address on which other nodes reach the agent.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// How the agent stands.
    #[must_use]
    pub fn status(&self) -> AgentStatus {
        self.agent.status()
    }

    /// Stops serving copies, then the agent; the server beside it goes on serving clients.
    pub async fn shutdown(self) {
        self.stop.cancel();
        // A handler that panicked was reported by the runtime.
        drop(self.serving.await);
        self.agent.shutdown().await;
    }
}
