//! Drains the node for its service's shutdown call, and joins it again at the next start.
//!
//! A program that takes the [`StopRequests`] does both itself, as `annulus agent` does.

use std::{
    future::pending,
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use annulus_agent::{AgentConfig, AgentStatus};
use annulus_client::{AdminClient, AdminConfig, AdminError, admin::Read};
use annulus_proto::v1::{self, ChangeState, MemberState};
use annulus_ring::{NodeId, RingName};
use annulus_util::{Backoff, clock};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tracing::{info, warn};

use crate::{Error, ShownWarning, StopRequests, home::Home, shared::Shared};

/// How long a refused drain is requested again. Another node may join or recover meanwhile.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

pub(crate) struct SelfDrain {
    home: Home,
    shared: Arc<Shared>,
    status: watch::Receiver<AgentStatus>,
    config: AdminConfig,
    ring: RingName,
    node: NodeId,
}

/// Where the node stands on its way out of the ring.
#[derive(Debug, PartialEq, Eq)]
enum Standing {
    Member,
    /// It has no slot yet, so aborting this change takes it out.
    Joining(u64),
    Draining,
    Out,
}

fn standing(ring: &v1::RingStatus, node: &str, incarnation: u64) -> Standing {
    let mut nodes = ring.nodes.iter();
    let Some(own) = nodes.find(|own| own.node_id == node && own.incarnation == incarnation) else {
        return Standing::Out;
    };
    let open = |kind: &str| {
        ring.changes.iter().find(|change| {
            let is_open = matches!(change.state(), ChangeState::Queued | ChangeState::Running);
            is_open && change.kind == kind && change.node == node
        })
    };
    let has_slots = own.owned_ranges > 0 || own.state() == MemberState::Active;
    match (open("drain"), open("join")) {
        (Some(_), _) => Standing::Draining,
        (None, Some(join)) if !has_slots => Standing::Joining(join.id),
        _ if !own.member => Standing::Out,
        _ if own.state() == MemberState::Draining => Standing::Draining,
        _ => Standing::Member,
    }
}

impl SelfDrain {
    pub fn new(
        home: Home,
        agent: &AgentConfig,
        shared: Arc<Shared>,
        status: watch::Receiver<AgentStatus>,
    ) -> Self {
        let mut config = AdminConfig::new(agent.control.clone());
        config.dial = agent.dial.clone();
        Self {
            home,
            shared,
            status,
            config,
            ring: agent.ring.clone(),
            node: agent.node_id.clone(),
        }
    }

    /// Returns why the sidecar must be started again.
    pub async fn run(self) -> String {
        let requests = StopRequests::new(self.shared.clone());
        if self.home.is_leaving() && self.finish_earlier_drain().await {
            return self.restart_message();
        }
        loop {
            let waiting = async {
                tokio::join!(biased; self.join_again(), self.warn_unless_permitted());
                pending().await
            };
            tokio::select! {
                biased;
                () = requests.asked() => {}
                () = waiting => {}
            }
            if self.is_replaced() {
                return pending().await;
            }
            info!("the service is stopping: draining");
            let drained = self.drain().await.map_err(|error| error.to_string());
            let has_left = drained.is_ok() && self.home.is_leaving();
            if has_left {
                log_failure(self.home.record_left());
            } else if self.home.is_leaving() {
                log_failure(self.home.record_staying());
            }
            requests.answer(drained).await;
            requests.withdrawn().await;
            if has_left {
                return self.restart_message();
            }
        }
    }

    fn is_replaced(&self) -> bool {
        self.shared.has_stop_handler.load(Relaxed)
    }

    fn restart_message(&self) -> String {
        let (node, ring) = (&self.node, &self.ring);
        format!(
            "{node} has left ring {ring} for its service's shutdown call; start the sidecar again, and it joins by itself"
        )
    }

    fn admin(&self) -> Result<AdminClient, Error> {
        let mut config = self.config.clone();
        // A simulation must be deterministic, but its request IDs must still differ.
        config.seed = clock::is_simulated().then(|| fastrand::u64(..));
        Ok(AdminClient::start(config)?)
    }

    async fn standing(&self, admin: &AdminClient) -> Result<Standing, AdminError> {
        let ring = admin.ring(&self.ring, Read::Linearizable).await?;
        let incarnation = self.status.borrow().incarnation.0;
        Ok(standing(&ring, self.node.as_str(), incarnation))
    }

    /// Follows a drain that the previous process did not see end. Returns whether the node has left.
    async fn finish_earlier_drain(&self) -> bool {
        let mut status = self.status.clone();
        let has_answer =
            |status: &AgentStatus| status.linked_to.is_some() || status.refused.is_some();
        drop(status.wait_for(has_answer).await);
        let Ok(admin) = self.admin() else {
            return false;
        };
        loop {
            match self.standing(&admin).await {
                Ok(Standing::Out) => {
                    log_failure(self.home.record_left());
                    return true;
                }
                Ok(Standing::Draining) => {}
                Err(error) if error.is_retryable() => {}
                Ok(Standing::Member | Standing::Joining(_)) => {
                    log_failure(self.home.record_staying());
                    return false;
                }
                Err(_) => return false,
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits out an outage of the control plane. The service's own deadline limits that.
    async fn drain(&self) -> Result<(), Error> {
        let (admin, began) = (self.admin()?, Instant::now());
        let mut _refusal = None;
        loop {
            match self.advance(&admin).await {
                Ok(true) => return Ok(()),
                Ok(false) => _refusal = None,
                Err(error) if error.is_retryable() => {}
                Err(error) if began.elapsed() >= REFUSAL_TIMEOUT => return Err(error.into()),
                Err(error) => {
                    let message = format!("it is stopping, but its drain is {error}");
                    _refusal = Some(ShownWarning::new(self.shared.clone(), &message));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Takes the next step of a drain. Returns whether the node is out of the ring.
    async fn advance(&self, admin: &AdminClient) -> Result<bool, AdminError> {
        let standing = self.standing(admin).await?;
        // A second process with a copy of the directory has the same incarnation, but the leader does not accept it.
        let is_accepted = self.status.borrow().linked_to.is_some();
        match standing {
            Standing::Member if is_accepted => {
                log_failure(self.home.record_leaving());
                let request = v1::DrainNodeRequest {
                    ring: self.ring.to_string(),
                    node: self.node.to_string(),
                    on_exit: true,
                    ..Default::default()
                };
                admin.drain_node(request).await?;
            }
            Standing::Joining(change_id) if is_accepted => {
                log_failure(self.home.record_leaving());
                let request = v1::AbortChangeRequest {
                    ring: self.ring.to_string(),
                    change_id,
                    ..Default::default()
                };
                admin.abort_change(request).await?;
            }
            _ => {}
        }
        Ok(standing == Standing::Out)
    }

    /// Requests the join of a node that has left for a shutdown call.
    async fn join_again(&self) {
        if !self.home.is_return() {
            return;
        }
        let (mut status, mut input) = (self.status.clone(), self.shared.input.subscribe());
        drop(status.wait_for(|status| status.linked_to.is_some()).await);
        drop(input.wait_for(|input| input.healthy).await);
        let Ok(admin) = self.admin() else {
            return;
        };
        let mut delays = Backoff::new(POLL_INTERVAL, MAX_RETRY_DELAY);
        loop {
            let request = v1::JoinNodeRequest {
                ring: self.ring.to_string(),
                node: self.node.to_string(),
                ..Default::default()
            };
            match admin.join_node(request).await {
                Ok(_) => return,
                Err(AdminError::Refused { name, .. }) if name == "AlreadyMember" => return,
                Err(error) => warn!(%error, "cannot join yet, retrying"),
            }
            sleep(delays.next_delay()).await;
        }
    }

    /// Under TLS, warns from startup until the node is permitted to drain itself.
    async fn warn_unless_permitted(&self) {
        if self.config.dial.credentials().is_none() {
            return;
        }
        let mut input = self.shared.input.subscribe();
        drop(input.wait_for(|input| input.view.is_some()).await);
        if self.is_replaced() || !self.shared.guard.wait().is_exclusive() {
            return;
        }
        let Ok(admin) = self.admin() else {
            return;
        };
        let mut delays = Backoff::new(POLL_INTERVAL, MAX_RETRY_DELAY);
        let mut shown = None;
        while let Err(error) = admin.ring(&self.ring, Read::Linearizable).await {
            if self.is_replaced() {
                return;
            }
            if shown.is_none() && !error.is_retryable() {
                let message = format!(
                    "this node cannot drain itself, so a stop of its service would lose its state; run \
                     `annulus ring self-service {} on`",
                    self.ring
                );
                warn!(%error, "{message}");
                shown = Some(ShownWarning::new(self.shared.clone(), &message));
            }
            sleep(delays.next_delay()).await;
        }
    }
}

/// The drain must go ahead even on a full disk.
fn log_failure(written: io::Result<()>) {
    if let Err(error) = written {
        warn!(%error, "cannot record the stop, so the node may not join again by itself");
    }
}
