//! Starts and supervises the agent, its listener, the health monitor, the address probe and the hooks.

use std::{
    future::{Ready, ready},
    io,
    path::PathBuf,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use annulus_agent::{
    AgentConfig, AgentError, AgentStatus, EpochGuard, NodeServer, Services, exclusive::Exclusive,
};
use annulus_security::Limits;
use futures::{FutureExt, Stream};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
};
use tonic::transport::server::Connected;

use crate::{
    Service, StopRequests, exclusive,
    home::Home,
    hooks::Hooks,
    monitor, probe,
    self_drain::SelfDrain,
    shared::{Input, Shared},
};

/// Why a sidecar did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The agent's directory or settings are unusable.
    #[error(transparent)]
    Agent(#[from] AgentError),
    /// The certificate has expired, or is not for this node.
    #[error(transparent)]
    Tls(#[from] annulus_security::Error),
}

/// A running node. It stops when dropped, but stays a member of the ring.
///
/// On an exclusive ring, the service's shutdown call drains the node, which joins again at the next start.
#[derive(Debug)]
pub struct Sidecar {
    server: NodeServer,
    shared: Arc<Shared>,
}

impl Sidecar {
    /// Registers the node in the background. Other agents must reach `listener` at
    /// `config.endpoint`. Call it within a tokio runtime.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start(
        config: AgentConfig,
        listener: TcpListener,
        service: impl Service,
    ) -> Result<Self, StartError> {
        Self::listen(config, listener, service, Input::default())
    }

    /// As [`Self::start`], for a node that was removed and whose service has kept its state. The sidecar calls
    /// [`Service::lost`] for every slot, and a join waits until those calls have succeeded.
    ///
    /// On an exclusive ring it calls no hook, because every move replaces the slot's state.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start_outdated(
        config: AgentConfig,
        listener: TcpListener,
        service: impl Service,
    ) -> Result<Self, StartError> {
        let input = Input {
            is_outdated: true,
            ..Input::default()
        };
        Self::listen(config, listener, service, input)
    }

    fn listen(
        config: AgentConfig,
        listener: TcpListener,
        service: impl Service,
        input: Input,
    ) -> Result<Self, StartError> {
        // `serve` fails the node if it cannot read the address either.
        if let Ok(address) = listener.local_addr() {
            config.check_listener(address).map_err(AgentError::from)?;
        }
        let sidecar = Self::assemble(config, service, input)?;
        let check = sidecar.readiness();
        sidecar.server.serve(listener, Services::default(), check);
        Ok(sidecar)
    }

    /// As [`Self::start`], on the connections of a simulated network.
    ///
    /// # Errors
    /// [`StartError`].
    ///
    /// # Panics
    /// If `config` has TLS credentials, because no handshake is performed.
    #[doc(hidden)]
    pub fn start_on<IO>(
        config: AgentConfig,
        incoming: impl Stream<Item = io::Result<IO>> + Send + 'static,
        service: impl Service,
    ) -> Result<Self, StartError>
    where
        IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    {
        assert!(config.dial.credentials().is_none(), "TLS needs a listener");
        let sidecar = Self::assemble(config, service, Input::default())?;
        let check = sidecar.readiness();
        sidecar
            .server
            .serve_incoming(incoming, Services::default(), check);
        Ok(sidecar)
    }

    fn readiness(&self) -> impl Fn() -> Ready<Result<(), &'static str>> + Send + use<> {
        let shared = self.shared.clone();
        move || ready(shared.readiness())
    }

    /// Starts everything but the listener.
    fn assemble(
        mut config: AgentConfig,
        service: impl Service,
        input: Input,
    ) -> Result<Self, StartError> {
        let home = Home::open(&config.dir);
        config.dir = home.dir();
        let gate = config.gate(Limits::default())?;
        let shared = Arc::new(Shared {
            address: Some(service.address()),
            supports_exclusive: service.supports_exclusive(),
            copies_state: service.copies_state(),
            dir: config.dir.clone(),
            input: tokio::sync::watch::Sender::new(input),
            ..Shared::default()
        });
        let dir = config.dir.clone();
        let server = NodeServer::start(config.clone(), gate, shared.clone())?;
        let guard = shared.guard.get_or_init(|| server.agent().guard());
        shared.catalog.follow(guard.clone());
        server.fail_on(reject_durable_ring(guard.clone()));
        let service = Arc::new(service);
        let checks = monitor::run(service.clone(), shared.clone());
        server.spawn("health check", checks.boxed());
        if service.needs_probe() {
            let probes = probe::run(service.address(), shared.clone());
            server.spawn("address probe", probes.boxed());
        }
        let hooks = call_hooks(service, shared.clone(), server.agent().exclusive(), dir);
        server.spawn("hook", hooks.boxed());
        let status = server.agent().watch_status();
        let drain = SelfDrain::new(home, &config, shared.clone(), status);
        server.fail_on(drain.run().boxed());
        Ok(Self { server, shared })
    }

    /// The agent's status.
    #[must_use]
    pub fn status(&self) -> AgentStatus {
        self.server.agent().status()
    }

    /// Makes `annulus check` show `message` as the warning `entries_lost`, for 15 minutes or until the node stops.
    pub fn report_loss(&self, message: &str) {
        let guard = self.server.agent().guard();
        guard.report_reset(message, true, None);
    }

    /// Makes `annulus check` show `message` as the warning `node_problem`, until the result is dropped.
    pub fn show_warning(&self, message: &str) -> crate::ShownWarning {
        crate::ShownWarning::new(self.shared.clone(), message)
    }

    /// Waits until the node is registered and its service is healthy, so that it can join.
    pub async fn ready(&self) {
        let mut status = self.server.agent().watch_status();
        let mut input = self.shared.input.subscribe();
        drop(status.wait_for(|status| status.linked_to.is_some()).await);
        drop(input.wait_for(|input| input.healthy).await);
    }

    /// Whether the service passed its last health check.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.shared.input.borrow().healthy
    }

    /// Whether the node's newest view names it as a member.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        self.status().member || self.server.agent().guard().view().own.is_some()
    }

    /// Makes `/readyz` fail unless the node is an active member, or the ring is not bootstrapped yet.
    pub fn require_membership(&self) {
        self.shared.needs_membership.store(true, Relaxed);
    }

    /// Takes over the service's requests for a drain, so that the sidecar no longer drains the node by itself. A
    /// request that gets no answer waits until its deadline.
    #[must_use]
    pub fn stop_requests(&self) -> StopRequests {
        self.shared.has_stop_handler.store(true, Relaxed);
        StopRequests::new(self.shared.clone())
    }

    /// Call this before the drain of a sidecar that is about to exit. The service of an exclusive ring then waits out
    /// its grace once, instead of in every batch.
    pub fn announce_stop(&self) {
        self.shared
            .stopping_since
            .get_or_init(tokio::time::Instant::now);
    }

    /// Call this after a drain. Waits until [`Service::lost`] has succeeded for every slot, or the
    /// service is unhealthy.
    pub async fn release(&self) {
        self.shared.input.send_modify(|input| input.left = true);
        let mut released = self.shared.released.subscribe();
        drop(released.wait_for(|released| *released).await);
    }

    /// After [`Self::start_outdated`], waits until the service has deleted its old state.
    pub async fn outdated_state_deleted(&self) {
        let mut input = self.shared.input.subscribe();
        drop(input.wait_for(|input| !input.is_outdated).await);
    }

    /// Serves `/metrics`, `/livez` and `/readyz` on `listener` until the node stops.
    pub fn serve_metrics(&self, listener: TcpListener) {
        self.server.serve_metrics(listener);
    }

    /// Waits for a fatal error, such as a hook that panicked. The process should then exit.
    pub async fn ended(&self) -> String {
        self.server.ended().await
    }

    /// Stops the node and waits until its directory is unlocked.
    pub async fn shutdown(self) {
        self.server.shutdown().await;
    }
}

/// Runs the hooks of a plain cache ring, until the first view shows that the ring is exclusive.
async fn call_hooks(
    service: Arc<impl Service>,
    shared: Arc<Shared>,
    agent: Exclusive,
    dir: PathBuf,
) {
    let mut assignments = agent.assignments();
    tokio::select! {
        biased;
        _ = assignments.wait_for(Option::is_some) => {}
        () = Hooks::new(service.clone(), shared.clone()).run() => {}
    }
    shared
        .input
        .send_if_modified(|input| std::mem::take(&mut input.is_outdated));
    exclusive::run(service, shared, agent, dir).await;
}

async fn reject_durable_ring(guard: EpochGuard) -> String {
    let mut views = guard.changes();
    drop(views.wait_for(|view| view.lookup.is_some()).await);
    if guard.is_cache() {
        return std::future::pending().await;
    }
    format!(
        "ring {} is durable, but a sidecar needs a cache ring",
        guard.view().ring
    )
}
