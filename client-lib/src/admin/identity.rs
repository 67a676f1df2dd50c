//! Keeps calls away from servers of another cluster.
//!
//! Each connection asks its server for the cluster ID once, with a local status read that every release
//! supports. A call that is meant for one cluster uses only connections that gave that ID. It also names
//! the ID in its metadata, in case the connection has since been reopened to another server.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
    time::Duration,
};

use annulus_proto::{convert, grpc::STANDARD_ERRORS, v1};
use annulus_ring::{ClusterId, Endpoint};
use annulus_security::{Mode, policy};
use futures::{
    FutureExt as _, StreamExt as _,
    future::{Shared, join_all},
    stream::FuturesUnordered,
};
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Status, metadata::MetadataValue, transport::Channel};

use super::{
    AdminClient, AdminError, ErrorDetails, Read,
    error::{Outcome, classify},
    failover::{CallMode, Pending},
    wire,
};
use crate::{deadline::Deadline, dial::DialError, explain};

/// How long a connection takes new calls. The client then resolves the name and asks for the cluster ID
/// again.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(5);

/// Once one endpoint has given its cluster ID, how long the others have before they count as silent.
const COMPARISON_TIMEOUT: Duration = Duration::from_millis(500);

/// What a server says about its cluster.
#[derive(Clone, Debug)]
pub(super) struct Identity {
    cluster: ClusterId,
    /// The addresses of the cluster's servers.
    servers: BTreeSet<String>,
}

/// What a comparison has learned about one endpoint.
enum Reply {
    Member(Identity),
    /// The endpoint refuses connections, is uninitialized or is not a server.
    NoCluster,
    /// The endpoint may be a hung or partitioned server of any cluster.
    Silent,
}

/// A channel to one endpoint, and what is known about the server behind it.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) channel: Channel,
    dialed: Instant,
    /// The server's cluster. The request is sent when a call first needs the answer.
    cluster: Shared<Pending<Identity>>,
    /// When comparisons stop waiting for `cluster`, so that a hung server delays only the first of them.
    overdue_at: OnceLock<Instant>,
}

impl Connection {
    fn new(channel: Channel) -> Self {
        Self {
            cluster: request_cluster_id(channel.clone()).boxed().shared(),
            channel,
            dialed: Instant::now(),
            overdue_at: OnceLock::new(),
        }
    }
}

async fn request_cluster_id(channel: Channel) -> Result<Identity, Status> {
    let mut client = wire::admin(channel);
    // A server without an ID either gets it from its leader or explains why it cannot.
    for read in [Read::Local, Read::Linearizable] {
        let mut request = Request::new(v1::ClusterStatusRequest {
            mode: read.into(),
            rings: v1::RingDetail::Omitted.into(),
        });
        request
            .metadata_mut()
            .insert(STANDARD_ERRORS, MetadataValue::from_static("1"));
        let status = client.get_cluster_status(request).await?.into_inner();
        if let Ok(cluster) = convert::cluster_id("cluster_id", &status.cluster_id) {
            let servers = status.servers.into_iter();
            let servers = servers.map(|server| server.endpoint).collect();
            return Ok(Identity { cluster, servers });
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

    /// Makes reads [check the endpoints](Self::check_endpoints) as mutations do. Use it if an action
    /// depends on what is read. A hung server then delays one read by 500 ms every 5 s.
    #[must_use]
    pub fn with_checked_reads(mut self) -> Self {
        self.checks_reads = true;
        self
    }

    /// Checks that the endpoints belong to one cluster, as the client does before each mutation unless it
    /// has a [cluster ID](Self::with_cluster_id). Ignores endpoints that refuse connections or are
    /// uninitialized.
    ///
    /// An endpoint that is more than 500 ms slower than the fastest is silent. The check waits for silent
    /// endpoints that the answering cluster does not list as its servers, unless more endpoints than
    /// those have answered, or [`Self::sync_servers`] has already found this cluster.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `ClustersDiffer`, which lists each cluster's endpoints;
    /// [`AdminError::Unavailable`] with [`ErrorDetails::unidentified`] if that wait reaches the deadline;
    /// otherwise as [`Self::cluster_status`].
    pub async fn check_endpoints(&self) -> Result<(), AdminError> {
        let deadline = Deadline::from(self.config.deadline);
        self.common_cluster(CallMode::Read, deadline).await?;
        Ok(())
    }

    /// The cluster that a mutation or a checked read is meant for. `None` if there is nothing to compare.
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
        let identity: Identity = *answer.downcast().expect("a check returns an identity");
        let cluster = identity.cluster;
        let until = deadline.within(COMPARISON_TIMEOUT.min(deadline.left() / 2));
        let mut others = Vec::new();
        for endpoint in self.endpoints.configured() {
            if *endpoint != first {
                others.push(self.prompt_reply(endpoint.clone(), until));
            }
        }
        let mut replies = BTreeMap::from_iter(join_all(others).await);
        replies.insert(first, Reply::Member(identity));
        let mut doubtful = doubtful_endpoints(&replies)?;
        let learned_from = *self.learned_from.lock();
        if learned_from == Some(cluster) {
            return Ok(Some(cluster));
        }
        let mut late = FuturesUnordered::new();
        for endpoint in &doubtful {
            late.push(self.late_reply(endpoint.clone()));
        }
        while !doubtful.is_empty() {
            let Ok(Some((endpoint, reply))) = timeout_at(deadline.at(), late.next()).await else {
                return Err(self.unidentified(doubtful, cluster));
            };
            replies.insert(endpoint, reply);
            doubtful = doubtful_endpoints(&replies)?;
        }
        Ok(Some(cluster))
    }

    /// The reply of `endpoint`, which is silent if it has none by `until`.
    async fn prompt_reply(&self, endpoint: Endpoint, until: Instant) -> (Endpoint, Reply) {
        let Ok(connection) = self.connection(&endpoint) else {
            return (endpoint, Reply::NoCluster);
        };
        let until = *connection.overdue_at.get_or_init(|| until);
        let reply = timeout_at(until, self.reply(&endpoint, &connection)).await;
        if reply.is_err() {
            // Keep the connection, so that a late answer counts in the next comparison.
            self.endpoints.record_failure(&endpoint);
        }
        (endpoint, reply.unwrap_or(Reply::Silent))
    }

    /// Waits until `endpoint` is no longer silent.
    async fn late_reply(&self, endpoint: Endpoint) -> (Endpoint, Reply) {
        loop {
            let Ok(connection) = self.connection(&endpoint) else {
                return (endpoint, Reply::NoCluster);
            };
            let reply = self.reply(&endpoint, &connection).await;
            if !matches!(reply, Reply::Silent) {
                return (endpoint, reply);
            }
        }
    }

    async fn reply(&self, endpoint: &Endpoint, connection: &Connection) -> Reply {
        let status = match connection.cluster.clone().await {
            Ok(identity) => return Reply::Member(identity),
            Err(status) => status,
        };
        self.give_up_on(endpoint);
        // A refusal is quick. A connect, handshake or keepalive timeout is not.
        let quick = COMPARISON_TIMEOUT.min(self.config.dial.settings().connect_timeout);
        if explain::is_transport(&status) && connection.dialed.elapsed() >= quick {
            Reply::Silent
        } else {
            Reply::NoCluster
        }
    }

    /// The error for silent endpoints that may belong to another cluster than `cluster`.
    fn unidentified(&self, endpoints: BTreeSet<Endpoint>, cluster: ClusterId) -> AdminError {
        let why = format!(
            "no answer within {:?}, and the other endpoints' cluster {cluster} does not list it as a \
             server",
            self.config.deadline
        );
        let mut tried = Vec::new();
        for endpoint in &endpoints {
            self.give_up_on(endpoint);
            tried.push((endpoint.clone(), why.clone()));
        }
        let details = Box::new(ErrorDetails {
            unidentified: endpoints,
            ..ErrorDetails::default()
        });
        AdminError::Unavailable { tried, details }
    }

    /// Returns the cluster of the server behind `connection`, which must be `required` if that is set.
    pub(super) async fn verify(
        &self,
        endpoint: &Endpoint,
        connection: &Connection,
        required: Option<ClusterId>,
        deadline: Deadline,
    ) -> Result<Identity, Outcome> {
        let until = deadline.within(self.config.try_timeout);
        let outcome = match timeout_at(until, connection.cluster.clone()).await {
            Ok(Ok(found)) => match required {
                Some(required) if required != found.cluster => Outcome::Foreign(format!(
                    "this server belongs to cluster {}, not {required}",
                    found.cluster
                )),
                Some(_) | None => return Ok(found),
            },
            Ok(Err(status)) => classify(&status),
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
        *cluster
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

/// The silent endpoints that a comparison must wait for. Fails if the others name different clusters.
fn doubtful_endpoints(
    replies: &BTreeMap<Endpoint, Reply>,
) -> Result<BTreeSet<Endpoint>, AdminError> {
    let mut clusters: BTreeMap<ClusterId, BTreeSet<Endpoint>> = BTreeMap::new();
    let mut listed = BTreeSet::new();
    let mut silent = BTreeSet::new();
    for (endpoint, reply) in replies {
        match reply {
            Reply::Member(identity) => {
                let members = clusters.entry(identity.cluster).or_default();
                members.insert(endpoint.clone());
                listed.extend(identity.servers.iter().map(String::as_str));
            }
            Reply::Silent => {
                silent.insert(endpoint.clone());
            }
            Reply::NoCluster => {}
        }
    }
    if clusters.len() > 1 {
        return Err(clusters_differ(&clusters));
    }
    silent.retain(|endpoint| !listed.contains(endpoint.as_str()));
    let answered: usize = clusters.values().map(BTreeSet::len).sum();
    if answered > silent.len() {
        silent.clear();
    }
    Ok(silent)
}

fn clusters_differ(clusters: &BTreeMap<ClusterId, BTreeSet<Endpoint>>) -> AdminError {
    let each = clusters.iter().map(|(cluster, endpoints)| {
        let endpoints: Vec<_> = endpoints.iter().map(Endpoint::as_str).collect();
        format!("cluster {cluster} at {}", endpoints.join(", "))
    });
    let each = each.collect::<Vec<_>>().join("; ");
    AdminError::refused(
        "ClustersDiffer",
        format!("the endpoints belong to different clusters: {each}"),
    )
}
