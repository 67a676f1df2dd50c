//! Claims tasks until it is told to stop. All timers are tokio's, so that a simulation can run it.

mod attempt;
mod audit;
mod sizes;
mod stop;

use std::{pin::pin, time::Duration};

use annulus_client::{AdminClient, AdminError};
use annulus_proto::{
    grpc::{WRONG_CLUSTER, parse_cluster_id},
    v1,
};
use annulus_ring::RingName;
use futures::{TryStreamExt as _, stream};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

pub use self::{
    audit::{Audit, AuditReport, Finding},
    sizes::StoreSize,
};
use crate::{Metrics, Perform, Token};

/// The servers run at most twelve moves and two deletions, so only first activations ever wait for this limit.
const MAX_TASKS: usize = 16;
/// How long the leader may hold a request for a task. A stop waits for that request.
const CLAIM_WAIT_MS: u64 = 1_000;
/// How long a stop waits for a call on which no fence depends.
const LAST_CALL_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Settings of a [`Mover`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The external ring.
    pub ring: RingName,
    /// The mover's name, for display.
    pub name: String,
    /// How long a claim outlives a mover that has died. Default 10 s, which is the minimum.
    pub lease: Duration,
    /// A fence, unfence, activation or cancellation fails after this long. Default 30 s.
    pub fence_timeout: Duration,
    /// A copy, catch-up or deletion fails after this long. No limit by default.
    pub copy_timeout: Option<Duration>,
    /// The longest time that a stop takes. A fence fails after half of it. Default 25 s.
    pub stop_timeout: Duration,
}

impl Config {
    /// Creates a configuration with default settings.
    #[must_use]
    pub fn new(ring: RingName, name: String) -> Self {
        Self {
            ring,
            name,
            lease: Duration::from_secs(10),
            fence_timeout: Duration::from_secs(30),
            copy_timeout: None,
            stop_timeout: Duration::from_secs(25),
        }
    }
}

/// Why a mover ended without a clean stop.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The servers refused its first request, for example because the ring is not external.
    #[error(transparent)]
    Refused(AdminError),
    /// The stop reached its timeout.
    #[error("the mover stopped while slots may still be fenced")]
    LeftFenced,
}

/// Claims a ring's tasks, performs them with `P`, and reports their results. It keeps nothing on disk.
#[derive(Debug)]
pub struct Mover<P> {
    admin: AdminClient,
    config: Config,
    performer: P,
    metrics: Metrics,
    stopping: CancellationToken,
    /// The cluster of the last task, and the highest token from that cluster. Servers that have never given
    /// it out have lost history. A recreated ring has a higher generation, and so cannot be mistaken for that.
    newest: Mutex<Option<(String, Token)>>,
    /// The servers that the last claim listed. The leader ends a claim's wait when they change.
    servers: Mutex<Vec<String>>,
}

impl<P: Perform> Mover<P> {
    /// Creates a mover. Does not connect yet.
    pub fn new(admin: AdminClient, config: Config, performer: P) -> Self {
        Self {
            admin,
            config,
            performer,
            metrics: Metrics::new(),
            stopping: CancellationToken::new(),
            newest: Mutex::default(),
            servers: Mutex::default(),
        }
    }

    /// A handle to the mover's metrics.
    pub fn metrics(&self) -> Metrics {
        self.metrics.clone()
    }

    /// Performs tasks until `stop` resolves, and outlasts any outage of the servers. It then hands back its
    /// copies, catch-ups and deletions, and works on until no slot is fenced.
    ///
    /// # Errors
    /// See [`RunError`].
    pub async fn run(self, stop: impl Future<Output = ()>) -> Result<(), RunError> {
        let work = async {
            self.perform_tasks().await.map_err(RunError::Refused)?;
            if let Err(error) = self.lift_fence().await {
                warn!(%error, "cannot confirm that no slot is fenced");
            }
            Ok(())
        };
        let stop_timeout = async {
            stop.await;
            self.stopping.cancel();
            sleep(self.config.stop_timeout).await;
        };
        tokio::select! {
            biased;
            () = stop_timeout => Err(RunError::LeftFenced),
            result = work => result,
            never = Box::pin(self.audit_stores()) => match never {},
            never = Box::pin(self.report_sizes()) => match never {},
        }
    }

    async fn perform_tasks(&self) -> Result<(), AdminError> {
        let claims = pin!(stream::try_unfold(false, |mut was_accepted| async move {
            let task = tokio::select! {
                biased;
                task = self.next_task(&mut was_accepted) => task?,
                () = self.last_call_timeout() => None,
            };
            Ok::<_, AdminError>(task.map(|task| (task, was_accepted)))
        }));
        let perform = |task| async move {
            self.see_through(task).await;
            Ok(())
        };
        claims.try_for_each_concurrent(MAX_TASKS, perform).await
    }

    /// Returns `None` once the mover is stopping. Fails only if no request `was_accepted` yet.
    async fn next_task(&self, was_accepted: &mut bool) -> Result<Option<v1::MoveTask>, AdminError> {
        // All calls share a request ID, so that each finds a claim whose response was lost.
        let mut request = self.claim_request();
        request.wait_ms = CLAIM_WAIT_MS;
        while !self.stopping.is_cancelled() {
            let claimed = self.claim(request.clone()).await;
            if self.metrics.connected.set(claimed.is_ok().into()) == 0 && claimed.is_ok() {
                info!(ring = %self.config.ring, name = self.config.name, "connected, waiting for tasks");
            }
            *was_accepted |= claimed.is_ok();
            match claimed {
                Ok(None) => {}
                Err(error)
                    if *was_accepted
                        || is_transient(&error)
                        || is_refusal(&error, &["UnknownRing", "Recovering"]) =>
                {
                    warn!(%error, "cannot claim a task, retrying");
                    sleep(RETRY_DELAY).await;
                }
                claimed => return claimed,
            }
        }
        Ok(None)
    }

    fn claim_request(&self) -> v1::ClaimTaskRequest {
        v1::ClaimTaskRequest {
            request_id: self.admin.request_id(),
            ring: self.config.ring.to_string(),
            mover: self.config.name.clone(),
            lease_ms: self.config.lease.as_millis().try_into().unwrap_or(u64::MAX),
            ..Default::default()
        }
    }

    async fn claim(
        &self,
        mut request: v1::ClaimTaskRequest,
    ) -> Result<Option<v1::MoveTask>, AdminError> {
        let (cluster, token) = self.newest().clone().unzip();
        request.newest_token = token.map(Into::into);
        request.known_servers.clone_from(&self.servers.lock());
        let claimed = self
            .client_of(&cluster.unwrap_or_default())
            .claim_task(request)
            .await;
        if matches!(&claimed, Err(error) if is_refusal(error, &[WRONG_CLUSTER])) {
            *self.newest() = None;
        }
        let claimed = claimed?;
        *self.servers.lock() = claimed.servers;
        Ok(claimed.task)
    }

    /// A client that calls only `cluster`, if that is an ID, because a token means nothing in another.
    fn client_of(&self, cluster: &str) -> AdminClient {
        match parse_cluster_id(cluster) {
            Some(id) => self.admin.clone().with_cluster_id(id),
            None => self.admin.clone(),
        }
    }

    fn newest(&self) -> MutexGuard<'_, Option<(String, Token)>> {
        self.newest.lock()
    }

    fn remember(&self, cluster: &str, token: Token) {
        let mut newest = self.newest();
        if newest
            .as_ref()
            .is_none_or(|(known, highest)| known != cluster || *highest < token)
        {
            *newest = Some((cluster.to_owned(), token));
        }
    }
}

fn is_refusal(error: &AdminError, names: &[&str]) -> bool {
    matches!(error, AdminError::Refused { name, .. } if names.contains(&name.as_str()))
}

/// Whether the same call may succeed later. Repeating any other would occupy one of [`MAX_TASKS`] forever.
fn is_transient(error: &AdminError) -> bool {
    let names = [
        "NotInitialised",
        "RateLimited",
        "TooManyConnections",
        "TooManyStreams",
    ];
    error.is_retryable() || is_refusal(error, &names)
}
