//! Keeps calls away from servers of another cluster.
//!
//! Each connection asks its server for the cluster ID once, with a local status read that every release
//! supports. A call that is meant for one cluster uses only connections that gave that ID. It also names
//! the ID in its metadata, in case the connection has since been reopened to another server.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock, PoisonError},
    time::Duration,
};

use annulus_proto::{MAX_MESSAGE_BYTES, convert, grpc::STANDARD_ERRORS, v1};
use annulus_ring::{ClusterId, Endpoint};
use annulus_security::{Mode, policy};
use futures::{
    FutureExt as _,
    future::{Shared, join_all},
};
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Status, metadata::MetadataValue, transport::Channel};

use super::{
    AdminClient, AdminError, Read, Wire,
    error::Outcome,
    failover::{CallMode, Pending},
};
use crate::{deadline::Deadline, dial::DialError};

/// How long a connection takes new calls. The client then resolves the name and asks for the cluster ID
/// again.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(5);

/// Once one endpoint has given its cluster ID, how long the others have to give theirs.
const COMPARISON_TIMEOUT: Duration = Duration::from_millis(500);

/// A channel to one endpoint, and what is known about the server behind it.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) wire: Wire,
    dialed: Instant,
    /// The server's cluster. The request is sent when a call first needs the answer.
    cluster: Shared<Pending<ClusterId>>,
    /// When comparisons stop waiting for `cluster`, so that a hung server delays only the first of them.
    overdue_at: OnceLock<Instant>,
}

impl Connection {
    fn new(channel: Channel) -> Self {
        let wire = Wire::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        Self {
            cluster: request_cluster_id(wire.clone()).boxed().shared(),
            wire,
            dialed: Instant::now(),
            overdue_at: OnceLock::new(),
        }
    }
}

async fn request_cluster_id(mut wire: Wire) -> Result<ClusterId, Status> {
    // A server without an ID either gets it from its leader or explains why it cannot.
    for read in [Read::Local, Read::Linearizable] {
        let mut request = Request::new(v1::ClusterStatusRequest { mode: read.into() });
        request
            .metadata_mut()
            .insert(STANDARD_ERRORS, MetadataValue::from_static("1"));
        let status = wire.get_cluster_status(request).await?.into_inner();
        if let Ok(cluster) = convert::cluster_id("cluster_id", &status.cluster_id) {
            return Ok(cluster);
        }
    }
    Err(Status::unavailable("the cluster has no ID yet"))
}

impl AdminClient {
    /// Restricts reads and mutations to the cluster with this ID. The client skips servers of other
    /// clusters, and returns [`AdminError::Refused`] with the name `WrongCluster` if that leaves none.
    /// [`Self::init_cluster`] ignores the ID. Each new connection costs one extra read.
    #[must_use]
    pub fn with_cluster_id(mut self, cluster_id: ClusterId) -> Self {
        self.expected = Some(cluster_id);
        self
    }

    /// Checks that the endpoints belong to one cluster, as the client does before each mutation unless it
    /// has a [cluster ID](Self::with_cluster_id). Ignores endpoints that are unreachable, uninitialized,
    /// or more than 500 ms slower than the fastest.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `ClustersDiffer`, which lists each cluster's endpoints;
    /// otherwise as [`Self::cluster_status`].
    pub async fn check_endpoints(&self) -> Result<(), AdminError> {
        let deadline = Deadline::from(self.config.deadline);
        self.common_cluster(CallMode::Read, deadline).await?;
        Ok(())
    }

    /// The cluster that a mutation is meant for. `None` if there is nothing to compare.
    pub(super) async fn target_cluster(
        &self,
        mode: CallMode,
        deadline: Deadline,
    ) -> Result<Option<ClusterId>, AdminError> {
        match self.expected {
            Some(cluster) => Ok(Some(cluster)),
            None => Box::pin(self.common_cluster(mode, deadline)).await,
        }
    }

    /// The cluster of all endpoints that answer. `mode` sets how long to retry while none does.
    async fn common_cluster(
        &self,
        mode: CallMode,
        deadline: Deadline,
    ) -> Result<Option<ClusterId>, AdminError> {
        if self.endpoints.all().len() == 1 || !self.may_read_status() {
            return Ok(None);
        }
        let (first, answer) = self.ask_any(mode, None, None, deadline).await?;
        let cluster: ClusterId = *answer.downcast().expect("a check returns a cluster ID");
        let until = deadline.within(COMPARISON_TIMEOUT.min(deadline.left() / 2));
        let mut others = Vec::new();
        for endpoint in self.endpoints.configured() {
            if *endpoint != first {
                others.push(self.compared_cluster(endpoint.clone(), until));
            }
        }
        let answers = join_all(others).await;
        let mut clusters = BTreeMap::from([(cluster, BTreeSet::from([first]))]);
        for (cluster, endpoint) in answers.into_iter().flatten() {
            clusters.entry(cluster).or_default().insert(endpoint);
        }
        if clusters.len() > 1 {
            return Err(clusters_differ(&clusters));
        }
        Ok(Some(cluster))
    }

    /// The cluster of `endpoint`, if it answers in time for a comparison.
    async fn compared_cluster(
        &self,
        endpoint: Endpoint,
        until: Instant,
    ) -> Option<(ClusterId, Endpoint)> {
        let connection = self.connection(&endpoint).ok()?;
        let until = *connection.overdue_at.get_or_init(|| until);
        match timeout_at(until, connection.cluster.clone()).await {
            Ok(Ok(cluster)) => return Some((cluster, endpoint)),
            Ok(Err(_)) => self.give_up_on(&endpoint),
            // Keep the connection, so that a late answer counts in the next comparison.
            Err(_) => self.endpoints.record_failure(&endpoint),
        }
        None
    }

    /// Returns the cluster of the server behind `connection`, which must be `required` if that is set.
    pub(super) async fn verify(
        &self,
        endpoint: &Endpoint,
        connection: &Connection,
        required: Option<ClusterId>,
        deadline: Deadline,
    ) -> Result<ClusterId, Outcome> {
        let until = deadline.within(self.config.try_timeout);
        let outcome = match timeout_at(until, connection.cluster.clone()).await {
            Ok(Ok(found)) => match required {
                Some(required) if required != found => Outcome::Foreign(format!(
                    "this server belongs to cluster {found}, not {required}"
                )),
                Some(_) | None => return Ok(found),
            },
            Ok(Err(status)) => self.classify_and_log(&status),
            Err(_) => self.timed_out(),
        };
        self.give_up_on(endpoint);
        Err(match outcome {
            // Only the check was sent.
            Outcome::MayBeDone(why) => Outcome::NotDone(why),
            outcome => outcome,
        })
    }

    /// The cluster that listed `endpoint` as its server. `None` for a configured endpoint.
    pub(super) fn learned_cluster(&self, endpoint: &Endpoint) -> Option<ClusterId> {
        if self.endpoints.configured().contains(endpoint) {
            return None;
        }
        let cluster = self.learned_from.lock();
        *cluster.unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the client's role may ask for the cluster ID. Any other role can only fetch snapshots,
    /// which carry the ID, and servers would log its check as a denial.
    pub(super) fn may_read_status(&self) -> bool {
        self.config.dial.credentials().is_none_or(|tls| {
            tls.mode() == Mode::Accept
                || policy::lookup("/annulus.v1.Admin/GetClusterStatus")
                    .is_some_and(|policy| policy.allows(tls.identity().role()))
        })
    }

    /// The current connection to `endpoint`, or a new one.
    pub(super) fn connection(&self, endpoint: &Endpoint) -> Result<Arc<Connection>, DialError> {
        let kept = self.connections().get(endpoint).cloned();
        if let Some(kept) = kept.filter(|kept| kept.dialed.elapsed() < CONNECTION_LIFETIME) {
            return Ok(kept);
        }
        let connection = Arc::new(Connection::new(self.config.dial.channel(endpoint)?));
        self.connections()
            .insert(endpoint.clone(), Arc::clone(&connection));
        Ok(connection)
    }
}

fn clusters_differ(clusters: &BTreeMap<ClusterId, BTreeSet<Endpoint>>) -> AdminError {
    let each = clusters.iter().map(|(cluster, endpoints)| {
        let endpoints: Vec<_> = endpoints.iter().map(Endpoint::as_str).collect();
        format!("cluster {cluster} at {}", endpoints.join(", "))
    });
    let each = each.collect::<Vec<_>>().join("; ");
    AdminError::Refused {
        name: "ClustersDiffer".to_owned(),
        message: format!("the endpoints belong to different clusters: {each}"),
    }
}
