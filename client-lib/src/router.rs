//! Sends a request to the node that serves its key, refreshing the snapshot and retrying as needed.

use std::{
    future::Future,
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use annulus_ring::{Bound, Endpoint, Epoch, Generation, NodeId, RingName, Slot, Zone};
use tokio::time::{Instant, timeout_at};

use crate::{
    client::Client,
    deadline::Deadline,
    error::{BoxError, Error},
    heat::{Heat, Warmth},
    metrics,
};

mod budget;
mod failed;
mod forward;
mod load;
mod retry;

use budget::RetryBucket;
pub use budget::RetryBudget;
use failed::FailedNodes;
pub use forward::AttemptError;
use load::Loads;
use retry::RetryState;

/// Routing metadata on every data request, which the node checks against its own snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The ring's name.
    pub ring: RingName,
    /// Rises when a backup is restored.
    pub generation: Generation,
    /// The epoch that the request was routed by.
    pub epoch: Epoch,
    /// The hop count: 1 if routed by the snapshot, 2 if redirected or forwarded by a node. A node adds
    /// one when it forwards a request, and never forwards one that has two.
    pub hops: u8,
}

/// The destination of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The node to call.
    pub node_id: NodeId,
    /// The node's address.
    pub endpoint: Endpoint,
    /// The slot of the key.
    pub slot: Slot,
    /// The stamp to send with the request.
    pub stamp: Stamp,
    /// The deadline of this attempt.
    pub deadline: Instant,
}

/// Why one attempt failed. The application maps its own protocol's errors to these.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The request's epoch is older than the slot's last change.
    #[error("stale: the node is at epoch {epoch}")]
    Stale {
        /// The node's epoch.
        epoch: Epoch,
    },
    /// The node waited for the request's epoch but has not received it.
    #[error("the node is still at epoch {epoch}")]
    Behind {
        /// The node's epoch.
        epoch: Epoch,
    },
    /// The slot is sealed for a handover and will soon have a new owner.
    #[error("the slot is sealed for a handover")]
    Sealed,
    /// The node does not serve this key.
    #[error("not the owner at epoch {epoch}")]
    NotOwner {
        /// The node's epoch, or 0 if it knows only that the slot has moved.
        epoch: Epoch,
        /// The owner according to the node. Only a hint: the router prefers a refreshed snapshot.
        owner: Option<NodeId>,
    },
    /// The node was unreachable, or reported that it did not apply the request. Safe to retry.
    #[error("unavailable: {0}")]
    Unavailable(BoxError),
    /// The request was sent but got no response. It is retried only if it is idempotent.
    #[error("outcome unknown: {0}")]
    Unknown(BoxError),
    /// An error from the node that a retry will not fix.
    #[error("{0}")]
    Failed(BoxError),
}

/// Why a [`RingChannel`](crate::grpc::RingChannel) could not send an attempt, or a node refused it as unavailable, as
/// one does that cannot forward it. The channel repeats such attempts until the deadline, so that a request outlasts
/// its owner's restart.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) struct Unserved(BoxError);

impl Unserved {
    pub(crate) fn error(cause: impl Into<BoxError>) -> CallError {
        CallError::Unavailable(Box::new(Self(cause.into())))
    }
}

/// Which of a key's replicas may serve a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reach {
    /// Only the owner, for writes and linearizable reads.
    #[default]
    Owner,
    /// Any replica that serves reads, in the order of [`RouterConfig::choice`]. Replicas that are down or
    /// failed recently come last.
    Any,
}

/// The load-balancing policy for requests that any replica may serve. It chooses only within the key's
/// replica set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Choice {
    /// A random replica, which spreads each key's load over all its replicas.
    #[default]
    Random,
    /// The owner, then the others in order, which keeps one replica's cache warm.
    Primary,
    /// Members in this zone first.
    Nearest(Zone),
    /// The replica with the fewest requests in flight from this router.
    LeastLoaded,
    /// Bounded load: the owner, unless its load exceeds this multiple of the mean, and then the next
    /// replica. For cache rings, where a hot slot must not overload its node.
    Bounded(Bound),
}

/// A request's routing and retry requirements.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallKind {
    /// Which replicas may serve the request.
    pub reach: Reach,
    /// Whether the request is idempotent. Default false, so it is not retried after
    /// [`CallError::Unknown`].
    pub repeatable: bool,
}

/// Settings of a [`Router`].
#[derive(Clone, Debug)]
pub struct RouterConfig {
    /// Maximum attempts per request. Default 8. Raise it for long deadlines, at the cost of more load on
    /// rejecting nodes. A [`RingChannel`](crate::grpc::RingChannel) does not count the earlier attempts that it
    /// could not send, or that a node refused as unavailable.
    pub max_tries: NonZeroU32,
    /// Initial and maximum backoff between attempts. Default 10 ms and 500 ms.
    pub pause: (Duration, Duration),
    /// The longest wait for an epoch that a node reported. Default 1 s. While the snapshot cannot be
    /// refreshed, a request waits this long once.
    pub refresh_wait: Duration,
    /// The call kind that [`Router::call`] uses.
    pub kind: CallKind,
    /// The load-balancing policy for [`Reach::Any`]. Default random.
    pub choice: Choice,
    /// The retry budget shared by all requests.
    pub budget: RetryBudget,
}

impl Default for RouterConfig {
    fn default() -> Self {
        Self {
            max_tries: NonZeroU32::new(8).expect("8 is not 0"),
            pause: (Duration::from_millis(10), Duration::from_millis(500)),
            refresh_wait: Duration::from_secs(1),
            kind: CallKind::default(),
            choice: Choice::default(),
            budget: RetryBudget::default(),
        }
    }
}

/// A router's counters since its creation, shared by all clones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouterStats {
    /// Requests started.
    pub requests: u64,
    /// Requests that needed more than one attempt.
    pub retried: u64,
    /// Total attempts.
    pub tries: u64,
    /// Retries skipped because the [`RetryBudget`] was exhausted.
    pub left_out: u64,
}

#[derive(Debug, Default)]
struct Counts {
    requests: AtomicU64,
    retried: AtomicU64,
    tries: AtomicU64,
    left_out: AtomicU64,
}

/// Routes and retries requests using a [`Client`]'s snapshot. Cheap to clone; clones share the counters
/// and the record of failed nodes.
#[derive(Clone, Debug)]
pub struct Router {
    client: Client,
    config: RouterConfig,
    failed: Arc<FailedNodes>,
    loads: Arc<Loads>,
    counts: Arc<Counts>,
    retry_bucket: Arc<RetryBucket>,
    heat: Option<Arc<Heat>>,
}

impl Router {
    /// Creates a router that looks keys up with `client`.
    #[must_use]
    pub fn new(client: Client, config: RouterConfig) -> Self {
        Self {
            client,
            retry_bucket: Arc::new(RetryBucket::new(config.budget)),
            config,
            failed: Arc::default(),
            loads: Arc::default(),
            counts: Arc::default(),
            heat: None,
        }
    }

    /// Counts each request in `heat`, and rejects keys that exceed its limit.
    #[must_use]
    pub fn with_heat(mut self, heat: Arc<Heat>) -> Self {
        self.heat = Some(heat);
        self
    }

    /// Takes one retry from the budget. Returns false, and counts a skipped retry, if none is left.
    fn may_try_again(&self) -> bool {
        let room = self.retry_bucket.withdraw();
        if !room {
            self.counts.left_out.fetch_add(1, Ordering::Relaxed);
        }
        room
    }

    /// Whether the policy depends on load. In-flight requests are tracked only if it does.
    fn tracks_load(&self) -> bool {
        matches!(self.config.choice, Choice::LeastLoaded | Choice::Bounded(_))
    }

    /// Returns the request and attempt counters. Costs a few atomic loads.
    #[must_use]
    pub fn stats(&self) -> RouterStats {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        RouterStats {
            requests: read(&self.counts.requests),
            retried: read(&self.counts.retried),
            tries: read(&self.counts.tries),
            left_out: read(&self.counts.left_out),
        }
    }

    /// Returns the client used for lookups.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Makes a request of the configured kind; see [`Router::call_as`].
    ///
    /// # Errors
    /// As [`Router::call_as`].
    pub async fn call<T, F, Fut>(
        &self,
        key: &[u8],
        deadline: impl Into<Deadline>,
        attempt: F,
    ) -> Result<T, Error>
    where
        F: FnMut(Target) -> Fut,
        Fut: Future<Output = Result<T, CallError>>,
    {
        self.call_as(self.config.kind, key, deadline, attempt).await
    }

    /// Makes a request, calling `attempt` with successive targets until it succeeds, fails permanently,
    /// runs out of attempts or reaches the deadline.
    ///
    /// An attempt of an idempotent request times out early enough to try the other eligible replicas.
    /// Other attempts run until the deadline. A timed-out attempt counts as [`CallError::Unknown`], so no retry
    /// starts in the last tenth of the time, or the last 100 ms if that is shorter.
    ///
    /// # Errors
    /// - [`Error::Lookup`] if the key has no route.
    /// - [`Error::TooHot`] if the key exceeds the hot-key limit.
    /// - [`Error::Failed`] if a node returned a permanent error. An earlier attempt of an idempotent request
    ///   may still have been applied.
    /// - Otherwise [`Error::Unknown`] if any attempt may have been applied.
    /// - Otherwise the last attempt's error: [`Error::Stale`], [`Error::Behind`], [`Error::Sealed`] or
    ///   [`Error::Unavailable`].
    pub async fn call_as<T, F, Fut>(
        &self,
        kind: CallKind,
        key: &[u8],
        deadline: impl Into<Deadline>,
        attempt: F,
    ) -> Result<T, Error>
    where
        F: FnMut(Target) -> Fut,
        Fut: Future<Output = Result<T, CallError>>,
    {
        self.run(kind, key, deadline.into(), attempt).await
    }

    /// Like [`Router::call_as`], but also follows [`AttemptError::moved`] for one hop, even to a node that
    /// the snapshot lacks. It requests a newer snapshot without waiting for it, so a client that cannot
    /// reach the servers pays only one extra attempt.
    ///
    /// The address of such a node comes from a store and not from a verified snapshot, so `attempt` must
    /// check that it has reached [`Target::node_id`] of this ring.
    ///
    /// # Errors
    /// As [`Router::call_as`].
    pub async fn call_forwarding<T, F, Fut>(
        &self,
        kind: CallKind,
        key: &[u8],
        deadline: impl Into<Deadline>,
        attempt: F,
    ) -> Result<T, Error>
    where
        F: FnMut(Target) -> Fut,
        Fut: Future<Output = Result<T, AttemptError>>,
    {
        self.run(kind, key, deadline.into(), attempt).await
    }

    async fn run<T, E, F, Fut>(
        &self,
        kind: CallKind,
        key: &[u8],
        deadline: Deadline,
        mut attempt: F,
    ) -> Result<T, Error>
    where
        E: Into<AttemptError>,
        F: FnMut(Target) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        let counters = self.client.counters();
        let warmth = self
            .heat
            .as_ref()
            .map_or(Warmth::Cool, |heat| heat.touch(key));
        if warmth != Warmth::Cool {
            counters.hot_key_requests.inc();
        }
        if let Warmth::TooHot(requests) = warmth {
            return Err(Error::TooHot { requests });
        }
        let mut retry = RetryState::new(self, kind, deadline);
        self.counts.requests.fetch_add(1, Ordering::Relaxed);
        metrics::count_request(&self.client, key);
        self.retry_bucket.deposit();
        loop {
            let target = retry.target(key).await?;
            retry.tries += 1;
            self.counts.tries.fetch_add(1, Ordering::Relaxed);
            if retry.tries == 2 {
                self.counts.retried.fetch_add(1, Ordering::Relaxed);
            }
            if retry.tries > 1 {
                counters.retries.inc();
            }
            let _in_flight = self
                .tracks_load()
                .then(|| self.loads.begin(&target.node_id));
            let made = timeout_at(target.deadline, attempt(target.clone())).await;
            let failure: AttemptError = match made {
                Ok(Ok(answer)) => {
                    self.failed.record_success(&target.node_id);
                    return Ok(answer);
                }
                Ok(Err(error)) => error.into(),
                Err(_) => CallError::Unknown("the attempt timed out".into()).into(),
            };
            if let CallError::Stale { epoch } | CallError::NotOwner { epoch, .. } = &failure.error
                && *epoch > target.stamp.epoch
            {
                counters.stale_responses.inc();
            }
            if !retry.follow(&target, &failure) {
                retry.handle_failure(target, failure.error).await?;
            }
        }
    }
}
