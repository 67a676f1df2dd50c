//! Runs a key-value node, with one port for clients, replication and slot transfers.

use std::{future::ready, io, net::SocketAddr, sync::Arc, time::Duration};

use annulus_agent::{
    AgentConfig, AgentError, AgentStatus, BindError, EpochGuard, HandOver, NodeServer, Services,
    grpc::Addressed,
};
use annulus_client::Client;
use annulus_ring::{Endpoint, NameError};
use annulus_security::{Gate, Limits};
use futures::{FutureExt, Stream, future::BoxFuture};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
};
use tonic::{service::RoutesBuilder, transport::server::Connected};

use crate::{
    config::KvConfig,
    limits::MAX_MESSAGE_BYTES,
    pb::{self, export_server::ExportServer, kv_server::KvServer, replica_server::ReplicaServer},
    refused::{Cause, exhausted},
    server::{
        export::ExportService,
        node::{Node, Settings},
        replica::ReplicaService,
        service::KvService,
    },
    store::{OpenError, Store, StoreFault, StoreOptions},
    tags::{WRONG_KIND, check_supported},
};

/// The agent's folder in the data directory.
const AGENT_DIR: &str = "agent";
/// How often a node with services checks the kind of its ring.
const SUPPORT_INTERVAL: Duration = Duration::from_millis(250);

type Setup = Box<dyn FnOnce(&mut crate::Services) + Send>;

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
    /// The endpoints of the control plane are invalid.
    #[error(transparent)]
    Client(#[from] annulus_client::ConfigError),
    /// The certificate has expired, or is not for this node.
    #[error(transparent)]
    Tls(#[from] annulus_security::Error),
    /// [`Server::start_on`] cannot authenticate connections that it does not accept itself.
    #[error("Server::start_on does not support TLS; use Server::start")]
    TlsWithoutListener,
    /// The address is in use, or belongs to another host.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The configured address.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// The bound address is not an endpoint that other nodes can dial.
    #[error("other nodes cannot reach the listen address {address}; set advertise ({source})")]
    Advertise {
        /// The bound address.
        address: SocketAddr,
        /// Why the address is not a valid endpoint.
        source: NameError,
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
}

/// A running data node. It stops serving when dropped; [`Server::shutdown`] also closes the store.
pub struct Server {
    address: SocketAddr,
    node: Arc<Node>,
    server: NodeServer,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server")
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

impl Server {
    /// Starts a node, which connects to the leader in the background and serves once it is a member.
    ///
    /// # Errors
    /// [`StartError`].
    // Boxed, like `shutdown`: otherwise every crate that awaits the future would compile the node again.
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
        Self::start_with_store(config, limits, StoreOptions::default())
    }

    /// As [`Self::start_with_limits`], with another engine or memory budget.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start_with_store(
        config: KvConfig,
        limits: Limits,
        options: StoreOptions,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::listen(config, limits, options, None).boxed()
    }

    /// Starts a node that also runs the services that `setup` adds. The crate `annulus-node` adds flags, joining,
    /// signals and the [check of the ring](Self::unsuitable_ring) to this.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start_with_services(
        config: KvConfig,
        options: StoreOptions,
        setup: impl FnOnce(&mut crate::Services) + Send + 'static,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::listen(config, Limits::default(), options, Some(Box::new(setup))).boxed()
    }

    async fn listen(
        config: KvConfig,
        limits: Limits,
        options: StoreOptions,
        setup: Option<Setup>,
    ) -> Result<Self, StartError> {
        let bound = NodeServer::bind(config.listen, config.advertise.clone()).await;
        let (listener, address, endpoint) = bound.map_err(|error| match error {
            BindError::Listen(address, source) => StartError::Listen { address, source },
            BindError::Unspecified(address) => StartError::Unspecified { address },
            BindError::Advertise(address, source) => StartError::Advertise { address, source },
        })?;
        let metrics_listener = match config.metrics_listen {
            Some(address) => {
                let bound = TcpListener::bind(address).await;
                Some(bound.map_err(|source| StartError::Listen { address, source })?)
            }
            None => None,
        };
        let agent = agent_config(&config, endpoint.clone());
        agent.check_listener(address).map_err(AgentError::from)?;
        let gate = agent.gate(limits)?;
        let memory_bytes = options.memory_bytes;
        let store = (open_store(&config, options).await?, memory_bytes);
        let mut started = Self::assemble(&config, gate, endpoint, store, address)?;
        let mut served = services(routes(&started.node));
        if let Some(setup) = setup {
            served = started.add_services(&config, served, setup)?;
        }
        let server = &started.server;
        server.serve(listener, served, || ready(Ok(())));
        if let Some(listener) = metrics_listener {
            server.serve_metrics(listener);
        }
        Ok(started)
    }

    fn add_services(
        &mut self,
        config: &KvConfig,
        own: Services,
        setup: Setup,
    ) -> Result<Services, StartError> {
        let client = Client::builder(&config.ring)
            .endpoints(&config.control)
            .dial(config.dial.clone())
            .name(format!("node {}", config.node_id));
        let mut services = crate::Services::new(
            &self.node,
            client.connect_lazy()?,
            own,
            config.dir.join(AGENT_DIR),
        );
        setup(&mut services);
        let measured = self.node.clone();
        self.server.add_metrics(
            |registry| services.layer.register(registry),
            move || measured.measure(),
        );
        services.report();
        Ok(services.served)
    }

    /// Waits until the node has a ring of a kind that has transactions. A node with services must not join another.
    pub async fn has_suitable_ring(&self) {
        while !matches!(ring_kind(&self.node), Some(Ok(()))) {
            tokio::time::sleep(SUPPORT_INTERVAL).await;
        }
    }

    /// Waits until the node has a ring that can never have transactions, and returns the reason.
    pub async fn unsuitable_ring(&self) -> String {
        loop {
            if let Some(Err(reason)) = ring_kind(&self.node) {
                return reason;
            }
            tokio::time::sleep(SUPPORT_INTERVAL).await;
        }
    }

    /// Starts a node on an open store and the caller's connections, such as a simulated network. The node
    /// reports `address` as its local address, and advertises `endpoint`.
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
        let started = Self::assemble(config, Gate::default(), endpoint, (store, None), address)?;
        let Self { node, server, .. } = &started;
        server.serve_incoming(incoming, services(routes(node)), || ready(Ok(())));
        Ok(started)
    }

    fn assemble(
        config: &KvConfig,
        gate: Gate,
        endpoint: Endpoint,
        (store, memory_bytes): (Store, Option<u64>),
        address: SocketAddr,
    ) -> Result<Self, StartError> {
        if !config.replicate_delay().is_zero() {
            store.take_repairs_late(config.replicate_delay());
        }
        let agent = agent_config(config, endpoint.clone());
        let mut server = NodeServer::start(agent, gate, Arc::new(store.clone()))?;
        let agent = server.agent();
        let (repairer, alarm, calls) = (agent.repairer(), agent.repairer(), agent.repairer());
        let settings = Settings {
            dial: config.dial.for_nodes(&config.ring),
            endpoint: Some(endpoint),
            memory_bytes,
            replicate_delay: config.replicate_delay(),
            handover_wait: None,
            shadow: config.shadow_reads.map(|_| agent.shadow()),
            repair: Some(Box::new(move |slot| repairer.needs_repair(slot))),
            step_back: Some(Box::new(move || alarm.step_back())),
            replicated: Some(Box::new(move |peer, reached| {
                calls.replicated(peer, reached)
            })),
        };
        let node = Node::start(agent.guard(), store, settings);
        let (measured, health) = (node.clone(), node.health.clone());
        server.add_metrics(
            |registry| {
                node.metrics
                    .register(&node.store, &node.notices.overload, registry)
            },
            move || measured.measure(),
        );
        server.fail_on(async move { health.failed().await });
        tracing::info!(node = %config.node_id, ring = %config.ring, %address, "data node started");
        Ok(Self {
            address,
            node,
            server,
        })
    }

    /// The address that the node listens on.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// The guard that admits this node's requests and holds its view of the ring.
    #[must_use]
    pub fn guard(&self) -> EpochGuard {
        self.server.agent().guard()
    }

    /// The node's store, for inspection.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.node.store
    }

    /// The agent's current status.
    #[must_use]
    pub fn status(&self) -> AgentStatus {
        self.server.agent().status()
    }

    /// Subscribes to changes of the agent's status.
    #[must_use]
    pub fn watch_status(&self) -> tokio::sync::watch::Receiver<AgentStatus> {
        self.server.agent().watch_status()
    }

    /// The page that `/metrics` serves.
    #[must_use]
    pub fn metrics_text(&self) -> String {
        self.server.metrics_text()
    }

    /// Waits until the storage engine fails. The process should then exit; a restart recovers.
    pub async fn failed(&self) -> StoreFault {
        self.node.store.failed().await
    }

    /// Waits until the storage engine or a core task has failed, and returns the reason. The
    /// process should then exit.
    pub async fn ended(&self) -> String {
        tokio::select! {
            biased;
            fault = self.failed() => fault.to_string(),
            reason = self.server.ended() => reason,
        }
    }

    /// Whether `/readyz` would pass; see [`Agent::is_ready`](annulus_agent::Agent::is_ready).
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.server.agent().is_ready()
    }

    /// Prepares a planned stop; see [`Agent::hand_over`](annulus_agent::Agent::hand_over). Call
    /// [`Self::shutdown`] next.
    pub async fn hand_over(&self, away: Duration, timeout: Duration) -> HandOver {
        self.server.hand_over(away, timeout).await
    }

    /// Stops accepting requests, ends those in flight, stops the agent and closes the store.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.node.begin_stop();
            self.server.shutdown().await;
            self.node.stop().await;
        })
    }
}

/// Whether the node's ring is of a kind that has transactions. `None` until the node has received it.
fn ring_kind(node: &Node) -> Option<Result<(), String>> {
    match check_supported(&node.guard) {
        Err(Cause::Invalid { name, message }) if name == WRONG_KIND => Some(Err(message)),
        Ok(()) | Err(Cause::Invalid { .. }) => Some(Ok(())),
        Err(_) => None,
    }
}

async fn open_store(config: &KvConfig, mut options: StoreOptions) -> Result<Store, OpenError> {
    let (dir, ring) = (config.dir.clone(), config.ring.clone());
    let opened = tokio::task::spawn_blocking(move || {
        let saved = || annulus_agent::saved_key_hash(&dir.join(AGENT_DIR), &ring);
        options.key_hash = options.key_hash.or_else(saved);
        options.open(&dir)
    });
    opened.await.map_err(|error| OpenError::Io {
        path: config.dir.display().to_string(),
        source: error.into(),
    })?
}

fn agent_config(config: &KvConfig, endpoint: Endpoint) -> AgentConfig {
    let mut agent = AgentConfig::new(
        config.dir.join(AGENT_DIR),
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
    agent.insecure = config.insecure;
    agent
}

/// The gRPC services for clients and replication.
pub(crate) fn routes(node: &Arc<Node>) -> RoutesBuilder {
    let kv = KvServer::new(KvService(node.clone()))
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let export = ExportServer::new(ExportService(node.clone()))
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let (guard, budget) = (&node.guard, &node.budget);
    let mut routes = RoutesBuilder::default();
    routes
        .add_service(Addressed::new(budget.wrap(kv, exhausted), guard.clone()))
        .add_service(Addressed::new(
            budget.wrap(export, exhausted),
            guard.clone(),
        ))
        .add_service(
            ReplicaServer::new(ReplicaService(node.clone()))
                .max_decoding_message_size(MAX_MESSAGE_BYTES)
                .max_encoding_message_size(MAX_MESSAGE_BYTES),
        );
    routes
}

fn services(routes: RoutesBuilder) -> Services {
    let mut services = Services::default();
    services.routes = routes;
    services.reflected = vec![
        pb::kv_server::SERVICE_NAME,
        pb::export_server::SERVICE_NAME,
        pb::replica_server::SERVICE_NAME,
    ];
    services.descriptors = vec![include_bytes!("../generated/descriptors.bin")];
    services
}

/// The connections of a test's listener.
#[cfg(test)]
pub(crate) fn nodelay(listener: TcpListener) -> tonic::transport::server::TcpIncoming {
    tonic::transport::server::TcpIncoming::from(listener).with_nodelay(Some(true))
}

/// Serves `routes` without an agent until `stop`.
#[cfg(test)]
pub(crate) fn serve<IO>(
    routes: RoutesBuilder,
    gate: &Gate,
    incoming: impl Stream<Item = io::Result<IO>> + Send + 'static,
    stop: tokio_util::sync::CancellationToken,
) -> tokio::task::JoinHandle<()>
where
    IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    services(routes).serve(gate, incoming, stop)
}
