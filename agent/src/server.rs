//! Runs an agent behind a gRPC listener, with TLS, health probes, metrics and shutdown.

use std::{any::Any, fmt, io, net::SocketAddr, sync::Arc, time::Duration};

use annulus_daemon::{HEALTH_SERVICE, Health};
use annulus_ring::{Endpoint, NameError};
use annulus_security::Gate;
use futures::{FutureExt, Stream, StreamExt};
use parking_lot::Mutex;
use prometheus_client::{encoding::text, registry::Registry};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
    task::JoinHandle,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{
    service::RoutesBuilder,
    transport::server::{Connected, TcpConnectInfo},
};

use crate::{Agent, AgentConfig, AgentError, HandOver, RangeStore, types::config::check_listener};

/// Why [`NodeServer::bind`] failed.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The address is in use, or belongs to another host.
    #[error("cannot listen on {0}: {1}")]
    Listen(SocketAddr, #[source] io::Error),
    /// The address is a wildcard, and no advertised address was given.
    #[error("the listen address {0} is a wildcard; advertise one that other nodes can reach")]
    Unspecified(SocketAddr),
    /// The address is not a valid endpoint.
    #[error("other nodes cannot reach the listen address {0}; advertise another one ({1})")]
    Advertise(SocketAddr, #[source] NameError),
}

/// A store's own gRPC services, served on the same port as the agent's.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Services {
    /// The implementations.
    pub routes: RoutesBuilder,
    /// Full names of the services that the ring's clients and nodes may call under TLS.
    pub allowed: Vec<&'static str>,
    /// Full names of the services that the ring's clients may not call under TLS.
    pub closed_to_clients: Vec<&'static str>,
    /// Full names of the services that reflection lists.
    pub reflected: Vec<&'static str>,
    /// Encoded `FileDescriptorSet`s that describe `reflected`.
    pub descriptors: Vec<&'static [u8]>,
}

/// A running data node. It stops when dropped; [`NodeServer::shutdown`] also waits.
pub struct NodeServer {
    agent: Arc<Agent>,
    gate: Gate,
    insecure: bool,
    health: Health,
    registry: Arc<Mutex<Registry>>,
    refresh: Arc<dyn Fn() + Send + Sync>,
    stop: CancellationToken,
    listeners: TaskTracker,
}

impl fmt::Debug for NodeServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("NodeServer").field(&self.agent).finish()
    }
}

impl NodeServer {
    /// Listens on `address`. Also returns the bound address, and the endpoint for
    /// [`AgentConfig::new`], which is `advertise` or else the bound address.
    ///
    /// # Errors
    /// [`BindError`].
    pub async fn bind(
        address: SocketAddr,
        advertise: Option<Endpoint>,
    ) -> Result<(TcpListener, SocketAddr, Endpoint), BindError> {
        let failed = |error| BindError::Listen(address, error);
        let listener = TcpListener::bind(address).await.map_err(failed)?;
        let bound = listener.local_addr().map_err(failed)?;
        let endpoint = match advertise {
            Some(endpoint) => endpoint,
            // Other nodes would dial their own host.
            None if bound.ip().is_unspecified() => return Err(BindError::Unspecified(bound)),
            None => Endpoint::new(bound.to_string())
                .map_err(|error| BindError::Advertise(bound, error))?,
        };
        Ok((listener, bound, endpoint))
    }

    /// Starts the agent. Get `gate` from [`AgentConfig::gate`], and call [`Self::serve`] next.
    ///
    /// # Errors
    /// As for [`Agent::start`].
    pub fn start(
        config: AgentConfig,
        gate: Gate,
        store: Arc<dyn RangeStore>,
    ) -> Result<Self, AgentError> {
        let insecure = config.insecure;
        let agent = Arc::new(Agent::start_with_gate(config, store, gate.clone())?);
        let mut registry = Registry::default();
        agent.register_metrics(&mut registry);
        gate.register(registry.sub_registry_with_prefix("annulus"));
        let stop = CancellationToken::new();
        let health = Health::new(stop.clone());
        health.fail_on(agent.failed());
        Ok(Self {
            agent,
            gate,
            insecure,
            health,
            registry: Arc::new(Mutex::new(registry)),
            refresh: Arc::new(|| {}),
            stop,
            listeners: TaskTracker::new(),
        })
    }

    /// The node's agent.
    #[must_use]
    pub fn agent(&self) -> &Agent {
        &self.agent
    }

    /// Serves `services`, the agent's peer service, health and reflection. The node is ready while
    /// the agent is ready and `check`, which runs twice a second, succeeds.
    ///
    /// An address other than loopback needs a gate that requires TLS, or [`AgentConfig::insecure`].
    /// Otherwise this closes `listener` and fails the node, and [`Self::ended`] returns the reason.
    pub fn serve<F>(
        &self,
        listener: TcpListener,
        services: Services,
        check: impl Fn() -> F + Send + 'static,
    ) where
        F: Future<Output = Result<(), &'static str>> + Send,
    {
        let allowed = match listener.local_addr() {
            Ok(address) => check_listener(address, self.gate.tls(), self.insecure)
                .map_err(|error| error.to_string()),
            Err(error) => Err(format!("cannot read the listen address: {error}")),
        };
        if let Err(reason) = allowed {
            tracing::error!("{reason}");
            return self.fail_on(std::future::ready(reason));
        }
        let incoming = self
            .gate
            .incoming(annulus_daemon::listener::sockets(listener));
        self.serve_incoming(incoming, services, check);
    }

    /// As [`Self::serve`], on connections from elsewhere, such as a simulated network. Performs no
    /// TLS handshake, so it closes TCP connections off loopback unless [`AgentConfig::insecure`] is set.
    pub fn serve_incoming<IO, F>(
        &self,
        incoming: impl Stream<Item = io::Result<IO>> + Send + 'static,
        mut services: Services,
        check: impl Fn() -> F + Send + 'static,
    ) where
        IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
        F: Future<Output = Result<(), &'static str>> + Send,
    {
        let insecure = self.insecure;
        let incoming = incoming.filter(move |accepted| {
            let info = accepted.as_ref().ok().map(Connected::connect_info);
            let address = info.and_then(|info| {
                let tcp = (&info as &dyn Any).downcast_ref::<TcpConnectInfo>();
                tcp?.local_addr()
            });
            let checked = address.map_or(Ok(()), |address| check_listener(address, None, insecure));
            let checked = checked.inspect_err(|error| tracing::error!("{error}"));
            std::future::ready(checked.is_ok())
        });
        services.routes.add_service(self.health.service());
        services.routes.add_service(self.agent.peer_service());
        let peer = annulus_proto::v1::peer_server::SERVICE_NAME;
        services.reflected.extend([HEALTH_SERVICE, peer]);
        let serving = services.serve(&self.gate, incoming, self.stop.clone());
        self.listeners
            .spawn(self.health.spawn("gRPC listener", serving.map(drop)));
        let agent = Arc::downgrade(&self.agent);
        self.health.poll_ready(move || {
            let ready = match agent.upgrade() {
                Some(agent) if agent.is_ready() => Ok(()),
                Some(agent) if agent.awaits_leader() => {
                    Err("the node has reached no leader, and cannot serve all its slots without one; see its log")
                }
                Some(_) | None => {
                    Err("the node is starting, catching up or refused; see its log and `annulus status`")
                }
            };
            check().map(move |store| store.and(ready))
        });
    }

    /// Adds the store's metrics. `refresh` runs before each scrape, to update gauges. Call this
    /// once, before [`Self::serve_metrics`].
    pub fn add_metrics(
        &mut self,
        register: impl FnOnce(&mut Registry),
        refresh: impl Fn() + Send + Sync + 'static,
    ) {
        register(&mut self.registry.lock());
        self.refresh = Arc::new(refresh);
    }

    /// Serves `/metrics`, `/livez` and `/readyz` on `listener` until the node stops.
    pub fn serve_metrics(&self, listener: TcpListener) {
        let (registry, refresh) = (self.registry.clone(), self.refresh.clone());
        let page = move || encode(&registry, &*refresh);
        self.listeners
            .spawn(annulus_daemon::http::serve(listener, &self.health, page));
    }

    /// The page that `/metrics` serves.
    #[must_use]
    pub fn metrics_text(&self) -> String {
        encode(&self.registry, &*self.refresh)
    }

    /// Runs a core task until the node stops. The node fails if the task returns or panics.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.stop.clone().run_until_cancelled_owned(task);
        self.health.spawn(name, task.map(drop));
    }

    /// Fails the node with the reason that `failure` returns, unless the node stops first.
    pub fn fail_on(&self, failure: impl Future<Output = String> + Send + 'static) {
        self.health.fail_on(failure);
    }

    /// Waits until the node has failed, and returns the reason. The process should then exit.
    pub async fn ended(&self) -> String {
        self.health.failed().await
    }

    /// Turns the node unready, and runs [`Agent::hand_over`]. Call [`Self::shutdown`] next.
    pub async fn hand_over(&self, away: Duration, timeout: Duration) -> HandOver {
        self.health.begin_stop();
        self.agent.hand_over(away, timeout).await
    }

    /// Closes the listeners, gives open calls 3 s, stops the agent and unlocks its directory.
    pub async fn shutdown(self) {
        let (agent, listeners) = (self.agent.clone(), self.listeners.clone());
        drop(self);
        listeners.close();
        listeners.wait().await;
        agent.shutdown().await;
    }
}

impl Drop for NodeServer {
    fn drop(&mut self) {
        self.health.begin_stop();
        self.stop.cancel();
    }
}

impl Services {
    /// Serves these services and reflection until `stop`. Public for tests that run no agent.
    #[doc(hidden)]
    pub fn serve<IO>(
        self,
        gate: &Gate,
        incoming: impl Stream<Item = io::Result<IO>> + Send + 'static,
        stop: CancellationToken,
    ) -> JoinHandle<()>
    where
        IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    {
        let routes = self.routes.routes();
        let routes = annulus_proto::grpc::standard(routes, &self.reflected, &self.descriptors);
        let routes = gate.routes_closing(routes, &self.allowed, &self.closed_to_clients);
        let serving = annulus_daemon::listener::serve(routes, incoming, stop);
        tokio::spawn(async move {
            if let Err(error) = serving.await {
                tracing::error!(%error, "server stopped");
            }
        })
    }
}

fn encode(registry: &Mutex<Registry>, refresh: &dyn Fn()) -> String {
    refresh();
    let mut page = String::new();
    let registry = registry.lock();
    text::encode(&mut page, &registry).expect("writing to a string cannot fail");
    page
}
