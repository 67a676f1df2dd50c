//! The handle through which a host program starts, observes and stops the agent.

use std::{sync::Arc, time::Duration};

use annulus_ring::{FeatureLevel, NodeId, Slot};
use annulus_security::Gate;
use prometheus_client::registry::Registry;
use tokio::sync::{mpsc, watch};

use crate::{
    context::Shared,
    control::{
        adopt::Adopter,
        hand_over::{self, HandOver},
        inbox::Inbox,
        load, monitor, outage, revocations,
        stream::ControlStream,
        tasks::Tasks,
        witness,
    },
    guard::{EpochGuard, NodeView},
    identity::{IdentityError, IdentityFile, marks::MarkFile},
    peer::{
        detour::PeerServer,
        shadow::{self, Shadow},
    },
    store::RangeStore,
    transfer,
    types::{
        config::{AgentConfig, ConfigError},
        metrics::Metrics,
        status::AgentStatus,
    },
};

/// Why an agent did not start.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The agent's directory cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// A running agent. Stops when dropped; [`Agent::shutdown`] also waits.
#[derive(Debug)]
pub struct Agent {
    shared: Arc<Shared>,
    shadow: Shadow,
    tasks: Tasks,
}

impl Agent {
    /// Opens the agent's directory and connects to the leader in the background. Requests are rejected as
    /// `Behind` until the first view arrives. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// [`AgentError`] if the configuration is invalid, or the directory is in use, damaged or another
    /// node's. An endpoint whose IP address is not loopback needs TLS or [`AgentConfig::insecure`].
    pub fn start(config: AgentConfig, store: Arc<dyn RangeStore>) -> Result<Self, AgentError> {
        if let Ok(address) = config.endpoint.as_str().parse() {
            config.check_listener(address)?;
        }
        Self::start_with_gate(config, store, Gate::default())
    }

    /// As [`Self::start`], and reports the denials and plaintext connections of `gate` to the
    /// leader. Get it from [`AgentConfig::gate`], and wrap the node's listener in it.
    ///
    /// # Errors
    /// As for [`Self::start`].
    pub fn start_with_gate(
        config: AgentConfig,
        store: Arc<dyn RangeStore>,
        gate: Gate,
    ) -> Result<Self, AgentError> {
        config.validate()?;
        let identity = IdentityFile::open(&config.dir, &config.ring, &config.node_id)?;
        let marks = MarkFile::open(&config.dir)?;
        marks.get().damage.log_accepted();
        let metrics = Arc::new(Metrics::default());
        let unknown = NodeView::unknown(config.ring.clone(), config.node_id.clone());
        let guard = EpochGuard::new(unknown, metrics.clone());
        guard.raise_feature_level(FeatureLevel(identity.get().format));
        let mut watch = annulus_client::Config::new(config.ring.clone(), config.control.clone());
        (watch.dial, watch.name) = (config.dial.clone(), format!("node {}", config.node_id));
        guard.observer().configure(watch);
        let (catch_ups, new_catch_ups) = mpsc::channel(1);
        let shared = Arc::new(Shared::new(
            config, identity, marks, store, guard, metrics, catch_ups,
        ));
        // The caller may open its listener as soon as this function returns.
        if let Err(error) = revocations::load(&shared) {
            tracing::warn!(%error, "this node needs a leader before it serves");
        }
        let (views, new_views) = watch::channel(None);
        let (directives, new_directives) = watch::channel(None);
        let (orders, new_orders) = mpsc::channel(4);
        let tasks = Tasks::default();
        let adoption = Adopter::new(shared.clone()).run(new_views, new_directives, new_orders);
        tasks.spawn("epoch adoption", adoption);
        let inbox = Arc::new(Inbox::new(shared.clone(), views, directives));
        let stream = ControlStream::new(shared.clone(), gate, inbox.clone(), orders);
        tasks.spawn("control stream", stream.run());
        tasks.spawn("outage", outage::run(shared.clone(), inbox));
        tasks.spawn("repair", transfer::maintain_replicas(shared.clone()));
        tasks.spawn("witness", witness::run(shared.clone()));
        tasks.spawn_fallible("cache witness", witness::watch_cache(shared.clone()));
        tasks.spawn(
            "comparison after an upgrade",
            transfer::compare_after_upgrade(shared.clone()),
        );
        tasks.spawn("catch-up after a start", transfer::resume(shared.clone()));
        tasks.spawn("cache takeover", transfer::inherit(shared.clone()));
        tasks.spawn("healing", transfer::heal(shared.clone()));
        tasks.spawn("scrub", transfer::scrub(shared.clone()));
        tasks.spawn("cleanup", transfer::release(shared.clone()));
        tasks.spawn("tombstone collection", transfer::collect(shared.clone()));
        let serving = transfer::serve_catch_ups(shared.clone(), new_catch_ups);
        tasks.spawn("catch-up", serving);
        tasks.spawn("disk usage", transfer::report_usage(shared.clone()));
        tasks.spawn("load", load::sample(shared.clone()));
        tasks.spawn("throttle", shared.clone().adapt_rate());
        tasks.spawn("isolation", monitor::notice_isolation(shared.clone()));
        tasks.spawn("busy batches", monitor::report_busy_batches(shared.clone()));
        tasks.spawn("lost slots", monitor::report_lost_slots(shared.clone()));
        tasks.spawn("hit rate", monitor::report_hit_rate(shared.clone()));
        let (shadow, reads) = Shadow::new(shared.clone());
        tasks.spawn("shadow read", shadow::ask(shared.clone(), reads));
        Ok(Self {
            shared,
            shadow,
            tasks,
        })
    }

    /// The guard that admits or rejects every request. Clone it into the store's services.
    #[must_use]
    pub fn guard(&self) -> EpochGuard {
        self.shared.guard.clone()
    }

    /// The interface through which a sidecar serves an exclusive ring.
    #[must_use]
    pub fn exclusive(&self) -> crate::exclusive::Exclusive {
        crate::exclusive::Exclusive::new(self.shared.clone())
    }

    /// The gRPC service that peers copy from. Add it to the server at [`AgentConfig::endpoint`].
    /// Off loopback, it refuses callers that the gate has not authenticated, unless [`AgentConfig::insecure`] is set.
    #[must_use]
    pub fn peer_service(&self) -> PeerServer {
        PeerServer::new(self.shared.clone())
    }

    /// Reports a gap in the slot's live replica. The agent repairs it soon.
    pub fn needs_repair(&self, slot: Slot) {
        self.shared.want_repair(slot);
    }

    /// A handle with which the store's services can request repairs.
    #[must_use]
    pub fn repairer(&self) -> Repairer {
        Repairer {
            shared: self.shared.clone(),
        }
    }

    /// A handle to which the store reports linearizable reads, for [`AgentConfig::shadow_reads`].
    #[must_use]
    pub fn shadow(&self) -> Shadow {
        self.shadow.clone()
    }

    /// The current status.
    #[must_use]
    pub fn status(&self) -> AgentStatus {
        self.shared.status.borrow().clone()
    }

    /// Subscribes to changes of the status.
    #[must_use]
    pub fn watch_status(&self) -> watch::Receiver<AgentStatus> {
        self.shared.status.subscribe()
    }

    /// Resolves with the reason when a background task has died or failed. The agent cannot recover, so the
    /// process should exit. Never resolves after a clean shutdown.
    pub fn failed(&self) -> impl Future<Output = String> + Send + use<> {
        self.tasks.failed()
    }

    /// The reason, if a background task has died. Use it for liveness checks.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.tasks.failure()
    }

    /// Whether the agent is running and not handing over, has not been rejected, has a view or a leader,
    /// and no disk write has lasted for the ring's down time. After a restart, a member must also have
    /// caught up once, so that it can stand in for a peer. A node is ready before it joins, and stays
    /// ready through a control-plane outage. If it restarts during one, it is ready once it has resumed
    /// all its slots and caught up.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let status = self.status();
        let informed = status.linked_to.is_some() || self.shared.guard.view().lookup.is_some();
        let running = self.failure().is_none() && !self.shared.stop.is_cancelled();
        let down = Duration::from_millis(self.shared.directive.borrow().down_ms);
        let stalled = !down.is_zero() && self.shared.stalled_for() >= Some(down);
        let restart = *self.shared.restart.get();
        let restarting = restart.is_returning || restart.away_ms.is_some();
        let resumed = self.shared.guard.trust().resumed.clone();
        let informed = informed && resumed.is_none_or(|resumed| resumed.is_complete);
        running && informed && !stalled && !restarting && status.refused.is_none()
    }

    /// Whether the node stays out of slots because it restarted without a leader.
    pub(crate) fn awaits_leader(&self) -> bool {
        self.shared.outage.waiting.get() > 0
    }

    /// Prepares a planned stop: hands the slots that this node owns to their other replicas, and puts the
    /// node in maintenance until it is back and has caught up, for at most `away` (up to an hour).
    ///
    /// Returns after `timeout` at the latest, and early if a handover cannot help. Keep serving
    /// meanwhile, and then call [`Self::shutdown`]: the node is not ready again and gets no more slots.
    /// The agent installs no signal handler, so call this from yours.
    pub async fn hand_over(&self, away: Duration, timeout: Duration) -> HandOver {
        hand_over::run(&self.shared, away, timeout).await
    }

    /// Registers [`Self::metrics`] and the load, timing and scrub metrics under the prefix `annulus_agent`.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.shared.metrics.register(registry);
        let registry = registry.sub_registry_with_prefix("annulus_agent");
        self.shared.damage.register(registry);
        self.shared.outage.register(registry);
        registry.register_collector(Box::new(self.shared.telemetry.clone()));
    }

    /// The agent's counters and gauges. Use [`Self::register_metrics`] to export them.
    #[must_use]
    pub fn metrics(&self) -> Arc<Metrics> {
        self.shared.metrics.clone()
    }

    /// Stops the agent, waits for its tasks and unlocks the directory. Stop the server that hosts the
    /// peer service first, because a read in progress there may continue briefly.
    pub async fn shutdown(&self) {
        self.shared.stop.cancel();
        self.tasks.wait().await;
        self.shared.identity.unlock();
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.shared.stop.cancel();
    }
}

/// Asks the agent for repairs; cheap to clone.
#[derive(Clone, Debug)]
pub struct Repairer {
    shared: Arc<Shared>,
}

impl Repairer {
    /// Reports a gap in the slot's live replica. The agent repairs it soon.
    pub fn needs_repair(&self, slot: Slot) {
        self.shared.want_repair(slot);
    }

    /// Reports that this node's directory lacks a write that it acknowledged. The agent checks this by
    /// itself after a start; call it on other evidence, such as a replica that already holds a
    /// position. The node's slots fail over, and its replicas are repaired and verified.
    pub fn step_back(&self) {
        self.shared.step_back.notify_one();
    }

    /// Reports whether a call that replicates writes reached `peer`. A slot fails over if its owner
    /// cannot reach a write quorum for the ring's down time. Cheap enough to call for every batch.
    pub fn replicated(&self, peer: &NodeId, reached: bool) {
        let failing = &mut self.shared.faults.get().unreplicated;
        if reached {
            failing.remove(peer);
        } else {
            failing.insert(peer.clone());
        }
    }
}
