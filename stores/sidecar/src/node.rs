//! Starts and supervises the agent, its listener, the health monitor and the hooks.

use std::{future::ready, sync::Arc, time::Duration};

use annulus_agent::{Agent, AgentConfig, AgentError, AgentStatus, EpochGuard};
use annulus_daemon::{HEALTH_SERVICE, Health};
use annulus_ring::Endpoint;
use annulus_security::{Gate, Limits};
use futures::{FutureExt, future::BoxFuture};
use prometheus_client::{encoding::text, registry::Registry};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::{
    service::Routes,
    transport::{Server, server::TcpIncoming},
};

use crate::{Service, hooks::Hooks, monitor, shared::Shared, store::Store};

/// Concurrent calls on one connection.
const MAX_STREAMS: u32 = 1_024;
/// The interval and timeout of HTTP/2 pings.
const KEEPALIVE: Duration = Duration::from_secs(10);

/// Why a sidecar did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The agent's directory or settings are unusable.
    #[error(transparent)]
    Agent(#[from] AgentError),
    /// The certificate does not suit this node.
    #[error(transparent)]
    Tls(#[from] annulus_security::Error),
}

/// A running node. It stops when dropped, but stays a member of the ring.
#[derive(Debug)]
pub struct Sidecar {
    agent: Arc<Agent>,
    shared: Arc<Shared>,
    gate: Gate,
    health: Health,
    stop: CancellationToken,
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
        let sidecar = Self::start_agent(config, service.address())?;
        sidecar.serve_peers(listener);
        let (service, shared) = (Arc::new(service), sidecar.shared.clone());
        sidecar.spawn(
            "health check",
            monitor::run(service.clone(), shared.clone()).boxed(),
        );
        sidecar.spawn("hook", Hooks::new(service, shared).run().boxed());
        Ok(sidecar)
    }

    fn start_agent(config: AgentConfig, address: Endpoint) -> Result<Self, StartError> {
        let gate = config.gate(Limits::default())?;
        let shared = Arc::new(Shared::default());
        let store = Arc::new(Store::new(address, shared.clone()));
        let agent = Arc::new(Agent::start_with_gate(config, store.clone(), gate.clone())?);
        store.guard.get_or_init(|| agent.guard());
        let stop = CancellationToken::new();
        let health = Health::new(stop.clone());
        health.fail_on(agent.failed());
        health.fail_on(reject_durable_ring(agent.guard()));
        let (polled, input) = (agent.clone(), shared.input.subscribe());
        health.poll_ready(move || {
            ready(if !input.borrow().healthy {
                Err("the service fails its health check")
            } else if !polled.is_ready() {
                Err("the agent is not ready; see its log")
            } else {
                Ok(())
            })
        });
        Ok(Self {
            agent,
            shared,
            gate,
            health,
            stop,
        })
    }

    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        let task = self.stop.clone().run_until_cancelled_owned(task);
        self.health.spawn(name, task.map(drop));
    }

    fn serve_peers(&self, listener: TcpListener) {
        let routes = Routes::new(self.health.service()).add_service(self.agent.peer_service());
        let services = [HEALTH_SERVICE, annulus_proto::v1::peer_server::SERVICE_NAME];
        let routes = annulus_proto::grpc::standard(routes, &services, &[]);
        let server = Server::builder()
            .max_concurrent_streams(MAX_STREAMS)
            .http2_keepalive_interval(Some(KEEPALIVE))
            .http2_keepalive_timeout(Some(KEEPALIVE))
            .add_routes(self.gate.routes(routes));
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let incoming = self.gate.incoming(annulus_daemon::with_backoff(incoming));
        let stopped = self.stop.clone().cancelled_owned();
        self.health.spawn("gRPC listener", async move {
            if let Err(error) = server.serve_with_incoming_shutdown(incoming, stopped).await {
                tracing::error!(%error, "server stopped");
            }
        });
    }

    /// The agent's status.
    #[must_use]
    pub fn status(&self) -> AgentStatus {
        self.agent.status()
    }

    /// Waits until the node is registered and its service is healthy, so that it can join.
    pub async fn ready(&self) {
        let (mut status, mut input) = (self.agent.watch_status(), self.shared.input.subscribe());
        drop(status.wait_for(|status| status.linked_to.is_some()).await);
        drop(input.wait_for(|input| input.healthy).await);
    }

    /// Call this after a drain. Waits until [`Service::lost`] has succeeded for every slot, or the
    /// service is unhealthy.
    pub async fn release(&self) {
        self.shared.input.send_modify(|input| input.left = true);
        let mut released = self.shared.released.subscribe();
        drop(released.wait_for(|released| *released).await);
    }

    /// Serves `/metrics`, `/livez` and `/readyz` on `listener` until the node stops.
    pub fn serve_metrics(&self, listener: TcpListener) {
        let mut registry = Registry::default();
        self.agent.register_metrics(&mut registry);
        self.gate
            .register(registry.sub_registry_with_prefix("annulus"));
        let registry = Arc::new(registry);
        annulus_daemon::http::serve(listener, &self.health, move || {
            let mut page = String::new();
            text::encode(&mut page, &registry).expect("writing to a string cannot fail");
            page
        });
    }

    /// Waits for a fatal error, such as a hook that panicked. The process should then exit.
    pub async fn ended(&self) -> String {
        self.health.failed().await
    }

    /// Stops the node and waits until its directory is unlocked.
    pub async fn shutdown(self) {
        let agent = self.agent.clone();
        drop(self);
        agent.shutdown().await;
    }
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        self.health.begin_stop();
        self.stop.cancel();
    }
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
