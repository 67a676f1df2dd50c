//! A data node as a server: one port for clients, replication and the movement of ranges.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use annulus_agent::{Agent, AgentConfig, AgentError, AgentStatus, EpochGuard, grpc::Addressed};
use annulus_daemon::HEALTH_SERVICE;
use annulus_ring::{Endpoint, NameError};
use annulus_security::{Gate, Limits};
use futures::{FutureExt, Stream, future::BoxFuture, stream::BoxStream};
use prometheus_client::registry::Registry;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;
use tonic::{
    service::RoutesBuilder,
    transport::{
        self,
        server::{Connected, TcpIncoming},
    },
};

use crate::{
    config::KvConfig,
    limits::MAX_MESSAGE_BYTES,
    node::{Node, Settings},
    pb::{self, kv_server::KvServer, replica_server::ReplicaServer},
    replica::ReplicaService,
    service::KvService,
    store::{OpenError, Store, StoreFault},
};

/// Streams of one connection: a client that opens more waits.
const MAX_STREAMS: u32 = 1_024;

/// How long a stopping node waits for requests under way: they were told to end.
const STOP_PATIENCE: Duration = Duration::from_secs(3);

/// Why a data node did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The store did not open.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// The agent did not start.
    #[error(transparent)]
    Agent(#[from] AgentError),
    /// The certificate does not suit this node.
    #[error(transparent)]
    Tls(#[from] annulus_security::Error),
    /// [`Server::start_on`] cannot authenticate connections that it does not accept itself.
    #[error("Server::start_on does not support TLS; use Server::start")]
    TlsWithoutListener,
    /// The address is taken, or not this machine's.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address as given.
        address: SocketAddr,
        /// What the system said.
        source: io::Error,
    },
    /// The address listened on is no endpoint that others could use.
    #[error("other nodes cannot reach the listen address {address}; set advertise ({source})")]
    Advertise {
        /// The address listened on.
        address: SocketAddr,
        /// Why it is no endpoint.
        source: NameError,
    },
    /// The address names no machine: 0.0.0.0 or the like.
    #[error(
        "the listen address {address} is a wildcard; set advertise to an address that other nodes \
         can reach"
    )]
    Unspecified {
        /// The address listened on.
        address: SocketAddr,
    },
}

/// A running data node. [`Server::shutdown`] stops it; dropped, it stops in the background.
pub struct Server {
    address: SocketAddr,
    node: Arc<Node>,
    agent: Arc<Agent>,
    registry: Arc<Mutex<Registry>>,
    stop: CancellationToken,
    serving: Vec<JoinHandle<()>>,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server")
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

impl Server {
    /// Opens the store, listens, and begins to look for a leader. Until the ring names this node,
    /// requests are refused by name.
    ///
    /// # Errors
    /// [`StartError`].
    // Boxed, as is the end: with a bare future, every program that awaits it would compile the node again.
    pub fn start(config: KvConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::start_with_limits(config, Limits::default())
    }

    /// As [`Self::start`], with other per-caller limits. They apply only with TLS.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start_with_limits(
        config: KvConfig,
        limits: Limits,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::listen(config, limits).boxed()
    }

    async fn listen(config: KvConfig, limits: Limits) -> Result<Self, StartError> {
        let listen = |address| async move {
            let listening = TcpListener::bind(address).await;
            let listening = listening.and_then(|listener| Ok((listener.local_addr()?, listener)));
            listening.map_err(|source| StartError::Listen { address, source })
        };
        let (address, listener) = listen(config.listen).await?;
        let endpoint = match &config.advertise {
            Some(endpoint) => endpoint.clone(),
            None if address.ip().is_unspecified() => {
                return Err(StartError::Unspecified { address });
            }
            None => Endpoint::new(address.to_string())
                .map_err(|source| StartError::Advertise { address, source })?,
        };
        let metrics_listener = match config.metrics_listen {
            Some(address) => Some(listen(address).await?.1),
            None => None,
        };
        let gate = agent_config(&config, endpoint.clone()).gate(limits)?;
        let store = Store::open(&config.dir)?;
        let incoming = gate.incoming(nodelay(listener));
        let mut server = Self::assemble(&config, &gate, endpoint, store, incoming, address)?;
        if let Some(listener) = metrics_listener {
            server.serve_metrics(listener);
        }
        Ok(server)
    }

    /// Starts a node on an opened store and on connections that come from elsewhere, such as a
    /// simulated network, made to `address` and, by others, to `endpoint`.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start_on<IO>(
        config: &KvConfig,
        endpoint: Endpoint,
        store: Store,
        incoming: impl Stream<Item = io::Result<IO>> + Send + 'static,
        address: SocketAddr,
    ) -> Result<Self, StartError>
    where
        IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    {
        if config.dial.credentials().is_some() {
            return Err(StartError::TlsWithoutListener);
        }
        Self::assemble(config, &Gate::default(), endpoint, store, incoming, address)
    }

    fn assemble<IO>(
        config: &KvConfig,
        gate: &Gate,
        endpoint: Endpoint,
        store: Store,
        incoming: impl Stream<Item = io::Result<IO>> + Send + 'static,
        address: SocketAddr,
    ) -> Result<Self, StartError>
    where
        IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    {
        if !config.replicate_delay().is_zero() {
            store.take_repairs_late(config.replicate_delay());
        }
        let agent = agent_config(config, endpoint.clone());
        let agent = Arc::new(Agent::start_with_gate(
            agent,
            Arc::new(store.clone()),
            gate.clone(),
        )?);
        let (repairer, alarm, calls) = (agent.repairer(), agent.repairer(), agent.repairer());
        let settings = Settings {
            dial: config.dial.for_nodes(&config.ring),
            endpoint: Some(endpoint),
            replicate_delay: config.replicate_delay(),
            seal_patience: None,
            shadow: config.shadow_reads.map(|_| agent.shadow()),
            repair: Some(Box::new(move |slot| repairer.needs_repair(slot))),
            step_back: Some(Box::new(move || alarm.step_back())),
            replicated: Some(Box::new(move |peer, reached| {
                calls.replicated(peer, reached)
            })),
        };
        let node = Node::start(agent.guard(), store, settings);
        let mut registry = Registry::default();
        agent.register_metrics(&mut registry);
        node.metrics.register(&node.store, &mut registry);
        gate.register(registry.sub_registry_with_prefix("annulus"));
        let registry = Arc::new(Mutex::new(registry));

        let stop = CancellationToken::new();
        let mut routes = routes(&node);
        routes.add_service(agent.peer_service());
        let listener = serve(routes, gate, incoming, stop.clone());
        let health = &node.health;
        let weak = Arc::downgrade(&agent);
        let is_ready = move || weak.upgrade().is_some_and(|agent| agent.is_ready());
        let readiness = move || {
            is_ready()
                .then_some(())
                .ok_or("the agent is not ready; see its log")
        };
        let serving = vec![
            health.spawn("gRPC listener", listener.map(drop)),
            health.fail_on(agent.failed()),
            health.poll_ready(move || std::future::ready(readiness())),
        ];
        tracing::info!(node = %config.node_id, ring = %config.ring, %address, "data node started");
        Ok(Self {
            address,
            node,
            agent,
            registry,
            stop,
            serving,
        })
    }

    fn serve_metrics(&mut self, listener: TcpListener) {
        let (node, registry) = (self.node.clone(), self.registry.clone());
        let metrics = move || encode(&node, &registry);
        self.serving.push(annulus_daemon::http::serve(
            listener,
            &self.node.health,
            metrics,
        ));
    }

    /// The address listened on.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// What judges requests here, and its view.
    #[must_use]
    pub fn guard(&self) -> EpochGuard {
        self.agent.guard()
    }

    /// The node's store, to look into.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.node.store
    }

    /// How the agent stands.
    #[must_use]
    pub fn status(&self) -> AgentStatus {
        self.agent.status()
    }

    /// How the agent stands, with changes.
    #[must_use]
    pub fn watch_status(&self) -> tokio::sync::watch::Receiver<AgentStatus> {
        self.agent.watch_status()
    }

    /// All counters of this node, in the text format that `/metrics` serves.
    #[must_use]
    pub fn metrics_text(&self) -> String {
        encode(&self.node, &self.registry)
    }

    /// Done when the storage engine failed: the process should end with this as its last word,
    /// and recover when it is started again.
    pub async fn failed(&self) -> StoreFault {
        self.node.store.failed().await
    }

    /// Waits until the storage engine or a core task has failed, and returns the reason. The
    /// process should then exit.
    pub async fn ended(&self) -> String {
        tokio::select! {
            biased;
            fault = self.failed() => fault.to_string(),
            reason = self.node.health.failed() => reason,
        }
    }

    /// Takes no more requests, ends those that run, stops the agent, closes the store.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        self.end().boxed()
    }

    async fn end(self) {
        self.node.begin_stop();
        self.stop.cancel();
        for task in self.serving {
            // A handler that panicked was reported by the runtime.
            drop(task.await);
        }
        let agent = Arc::into_inner(self.agent).expect("the readiness task has ended");
        agent.shutdown().await;
        self.node.stop().await;
    }
}

fn agent_config(config: &KvConfig, endpoint: Endpoint) -> AgentConfig {
    let mut agent = AgentConfig::new(
        config.dir.join("agent"),
        config.ring.clone(),
        config.node_id.clone(),
        endpoint,
        config.zone.clone(),
        config.weight,
        config.control.clone(),
    );
    agent.copy_limits = config.copy_limits;
    agent.shadow_reads = config.shadow_reads;
    agent.dial = config.dial.clone();
    agent
}

/// The services of the data path.
pub(crate) fn routes(node: &Arc<Node>) -> RoutesBuilder {
    let mut routes = RoutesBuilder::default();
    routes
        .add_service(node.health.service())
        .add_service(Addressed::new(
            KvServer::new(KvService(node.clone()))
                .max_decoding_message_size(MAX_MESSAGE_BYTES)
                .max_encoding_message_size(MAX_MESSAGE_BYTES),
            node.guard.clone(),
        ))
        .add_service(
            ReplicaServer::new(ReplicaService(node.clone()))
                .max_decoding_message_size(MAX_MESSAGE_BYTES)
                .max_encoding_message_size(MAX_MESSAGE_BYTES),
        );
    routes
}

/// What a listener takes in.
pub(crate) fn nodelay(listener: TcpListener) -> BoxStream<'static, io::Result<TcpStream>> {
    // An answer is several small packets: with Nagle's algorithm each would wait for an ack.
    annulus_daemon::with_backoff(TcpIncoming::from(listener).with_nodelay(Some(true)))
}

/// Serves until `stop`; then takes no more, and gives what is under way a moment to end.
pub(crate) fn serve<IO>(
    routes: RoutesBuilder,
    gate: &Gate,
    incoming: impl Stream<Item = io::Result<IO>> + Send + 'static,
    stop: CancellationToken,
) -> JoinHandle<()>
where
    IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let services = [
        HEALTH_SERVICE,
        pb::kv_server::SERVICE_NAME,
        pb::replica_server::SERVICE_NAME,
        annulus_proto::v1::peer_server::SERVICE_NAME,
    ];
    let descriptors = include_bytes!(concat!(env!("OUT_DIR"), "/kv.descriptors"));
    let routes = annulus_proto::grpc::standard(routes.routes(), &services, &[descriptors]);
    let server = transport::Server::builder()
        .max_concurrent_streams(MAX_STREAMS)
        .http2_keepalive_interval(Some(Duration::from_secs(10)))
        .http2_keepalive_timeout(Some(Duration::from_secs(10)))
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(4 << 20)
        .add_routes(gate.routes(routes));
    tokio::spawn(async move {
        let serving = server.serve_with_incoming_shutdown(incoming, stop.cancelled());
        let patience = async {
            stop.cancelled().await;
            tokio::time::sleep(STOP_PATIENCE).await;
        };
        tokio::select! {
            biased;
            served = serving => {
                if let Err(error) = served {
                    tracing::error!(%error, "server stopped");
                }
            }
            () = patience => tracing::warn!("requests were still in flight at shutdown"),
        }
    })
}

fn encode(node: &Node, registry: &Mutex<Registry>) -> String {
    node.measure();
    let mut text = String::new();
    let registry = registry.lock().unwrap_or_else(PoisonError::into_inner);
    prometheus_client::encoding::text::encode(&mut text, &registry)
        .expect("writing to a string cannot fail");
    text
}
