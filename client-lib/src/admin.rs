//! The admin API client, with failover between servers.
//!
//! Requests and responses are the protobuf types of [`crate::v1`]. This module adds server
//! selection, deadlines and error classification:
//!
//! ```text
//!   try endpoints in random order, recently failed ones last
//!     no response within `patience`   -> also call the next one (the first may still respond)
//!     unreachable, no leader, error   -> call the next one; if all fail, back off and repeat
//!     rejected, invalid               -> return the error
//! ```
//!
//! Every attempt of a mutation carries the same request ID. The servers deduplicate by that ID, so a
//! retried mutation is applied once (the invariant EXACTLY-ONCE).
//!
//! Before a mutation, the client checks that its endpoints belong to one cluster. See
//! [`AdminClient::check_endpoints`] and [`AdminClient::with_cluster_id`].

use std::{
    collections::BTreeMap,
    fmt::Display,
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicU64},
    time::Duration,
};

use annulus_proto::{
    delta::{self, Held},
    snapshot::{DecodeError, Expect, verify_and_decode},
    v1,
};
use annulus_ring::{ClusterId, Endpoint, Epoch, FeatureLevel, NodeId, RingName, Snapshot};
use bytes::Bytes;

use crate::{
    config::parse_endpoints, dial::Dial, endpoints::Endpoints, error::ConfigError, random::Random,
};

mod access;
mod backup;
mod balance;
mod changes;
mod details;
mod discovery;
mod error;
mod external;
mod failover;
mod housekeeping;
mod identity;
mod pauses;
mod plans;
mod recovery;
mod repartition;
mod servers;
mod upgrade;
mod wire;

pub use details::ErrorDetails;
pub use error::AdminError;

use failover::{CallMode, Method};
use identity::Connection;

/// Settings of an [`AdminClient`].
#[derive(Clone, Debug)]
pub struct AdminConfig {
    /// Servers of the control plane, in any order.
    pub endpoints: Vec<Endpoint>,
    /// How to connect to the servers.
    pub dial: Dial,
    /// Timeout of one call, including all attempts. Default 10 s. A higher value outlasts longer
    /// elections, but delays the error when the cluster is down.
    pub deadline: Duration,
    /// Timeout of one attempt on one server. Default 5 s, because the server itself waits for elections
    /// and for the Raft commit.
    pub try_timeout: Duration,
    /// Hedging delay: how long to wait for one server before also calling the next. Default 500 ms. A
    /// lower value bypasses an unresponsive server sooner, but duplicates more calls.
    pub patience: Duration,
    /// Initial and maximum backoff after every server has failed. Default 100 ms and 1 s. During an
    /// election the backoff starts at half the initial value and grows more slowly.
    pub pause: (Duration, Duration),
    /// RNG seed for request IDs, jitter and endpoint order. Only for deterministic simulations.
    pub seed: Option<u64>,
}

impl AdminConfig {
    /// Creates a configuration with default settings.
    #[must_use]
    pub fn new(endpoints: Vec<Endpoint>) -> Self {
        Self {
            endpoints,
            dial: Dial::default(),
            deadline: Duration::from_secs(10),
            try_timeout: Duration::from_secs(5),
            patience: Duration::from_millis(500),
            pause: (Duration::from_millis(100), Duration::from_secs(1)),
            seed: None,
        }
    }

    /// Checks that the settings are usable.
    ///
    /// # Errors
    /// [`ConfigError`], which names the setting.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.endpoints.is_empty() {
            return Err(ConfigError::NoEndpoints);
        }
        for endpoint in &self.endpoints {
            self.dial.check(endpoint)?;
        }
        let setting = |setting, why| Err(ConfigError::Setting { setting, why });
        if self.deadline.is_zero() || self.try_timeout.is_zero() {
            return setting("deadline and try_timeout", "must be greater than zero");
        }
        if self.pause.0.is_zero() {
            return setting("pause", "zero would be a busy loop while servers are down");
        }
        Ok(())
    }
}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Read {
    /// Goes through the leader, and reflects every change committed before the call.
    #[default]
    Linearizable,
    /// Returns the responding server's local state, which may be stale. The response includes its age.
    Local,
}

impl From<Read> for i32 {
    fn from(read: Read) -> Self {
        match read {
            Read::Linearizable => v1::ReadMode::Linearizable.into(),
            Read::Local => v1::ReadMode::Local.into(),
        }
    }
}

/// Calls the `Admin` and `Mover` services. Cheap to clone; clones share connections.
#[derive(Clone, Debug)]
pub struct AdminClient {
    config: AdminConfig,
    endpoints: Endpoints,
    connections: Arc<Mutex<BTreeMap<Endpoint, Arc<Connection>>>>,
    /// The only cluster that the client may use.
    expected: Option<ClusterId>,
    /// Whether reads compare the endpoints' clusters, as mutations do.
    checks_reads: bool,
    /// The cluster that listed the learned endpoints.
    learned_from: Arc<Mutex<Option<ClusterId>>>,
    random: Arc<Random>,
    reason: Option<Arc<str>>,
    mutations: Arc<AtomicU64>,
}

impl AdminClient {
    /// Creates a client with default settings. Endpoints are `host:port`, with or without `http://`. Does
    /// not connect yet.
    ///
    /// # Errors
    /// [`ConfigError`], which names what is wrong.
    pub fn new(endpoints: impl IntoIterator<Item = impl Display>) -> Result<Self, ConfigError> {
        Self::start(AdminConfig::new(parse_endpoints(endpoints)?))
    }

    /// Creates a client from `config`. Does not connect yet.
    ///
    /// # Errors
    /// [`ConfigError`] from [`AdminConfig::validate`].
    pub fn start(config: AdminConfig) -> Result<Self, ConfigError> {
        config.validate()?;
        let random = Arc::new(Random::new(config.seed));
        let endpoints = Endpoints::new(config.endpoints.clone(), Arc::clone(&random));
        Ok(Self::from_parts(config, endpoints, random))
    }

    /// A client that shares a watch's endpoints, and so the servers that it learns. `None` if there are none.
    pub(crate) fn sharing(endpoints: &Endpoints, dial: Dial, random: &Arc<Random>) -> Option<Self> {
        let config = AdminConfig {
            dial,
            ..AdminConfig::new(endpoints.configured().to_vec())
        };
        config.validate().ok()?;
        Some(Self::from_parts(
            config,
            endpoints.clone(),
            Arc::clone(random),
        ))
    }

    fn from_parts(config: AdminConfig, endpoints: Endpoints, random: Arc<Random>) -> Self {
        Self {
            config,
            endpoints,
            connections: Arc::default(),
            expected: None,
            checks_reads: false,
            learned_from: Arc::default(),
            reason: None,
            mutations: Arc::default(),
            random,
        }
    }

    /// Sets the timeout of each call, including all attempts.
    #[must_use]
    pub fn with_deadline(mut self, deadline: Duration) -> Self {
        self.config.deadline = deadline;
        self
    }

    /// Makes the client increment `counter` for each successful mutation. Code that makes several calls can
    /// then tell whether it changed anything before it failed.
    #[must_use]
    pub fn with_mutation_counter(mut self, counter: Arc<AtomicU64>) -> Self {
        self.mutations = counter;
        self
    }

    /// Generates a request ID, for callers that retry a mutation themselves.
    #[must_use]
    pub fn request_id(&self) -> Bytes {
        Bytes::copy_from_slice(&self.random.id())
    }

    /// Bootstraps the control plane, with `servers` as the voters of one Raft group. This call has no
    /// request ID, so it is not retried once it may have reached a server.
    ///
    /// # Errors
    /// [`AdminError`]. After [`AdminError::Unknown`], check the cluster status before retrying.
    pub async fn init_cluster(
        &self,
        servers: impl IntoIterator<Item = (u64, Endpoint)>,
    ) -> Result<ClusterId, AdminError> {
        self.init_cluster_at(servers, None).await
    }

    /// [`Self::init_cluster`] at the given feature level; by default the highest that all the
    /// servers support. Level 7 admits agents of 0.6.0.
    ///
    /// # Errors
    /// As [`Self::init_cluster`]; `FeatureLevelDiffers` if the cluster runs at another level.
    pub async fn init_cluster_at(
        &self,
        servers: impl IntoIterator<Item = (u64, Endpoint)>,
        level: Option<FeatureLevel>,
    ) -> Result<ClusterId, AdminError> {
        let servers = servers
            .into_iter()
            .map(|(id, endpoint)| v1::init_cluster_request::Server {
                id,
                endpoint: endpoint.to_string(),
            });
        let request = v1::InitClusterRequest {
            servers: servers.collect(),
            feature_level: level.map_or(0, |level| level.0),
        };
        let (endpoint, answer) = self
            .ask(CallMode::Once, request, wire::init_cluster)
            .await?;
        let found = FeatureLevel(answer.feature_level);
        if let Some(requested) = level.filter(|requested| *requested != found) {
            return Err(AdminError::refused(
                "FeatureLevelDiffers",
                format!(
                    "the cluster is running at feature level {found}, not {requested}: it already existed. A level cannot be lowered; `annulus cluster upgrade finalize` raises it"
                ),
            ));
        }
        annulus_proto::convert::cluster_id("cluster_id", &answer.cluster_id).map_err(|error| {
            AdminError::Broken {
                endpoint,
                what: error.to_string(),
            }
        })
    }

    /// Returns the cluster's servers, leader and rings.
    ///
    /// # Errors
    /// [`AdminError::Unavailable`] when no server answers; a linearizable read needs a majority.
    pub async fn cluster_status(&self, read: Read) -> Result<v1::ClusterStatus, AdminError> {
        self.cluster_status_with(read, v1::RingDetail::Unspecified)
            .await
    }

    /// Like [`Self::cluster_status`], but returns a summary of each ring, or no ring.
    ///
    /// # Errors
    /// As [`Self::cluster_status`].
    pub async fn cluster_status_with(
        &self,
        read: Read,
        rings: v1::RingDetail,
    ) -> Result<v1::ClusterStatus, AdminError> {
        let request = v1::ClusterStatusRequest {
            mode: read.into(),
            rings: rings.into(),
        };
        self.read(request, wire::get_cluster_status).await
    }

    /// Lists all rings.
    ///
    /// # Errors
    /// As [`Self::cluster_status`].
    pub async fn rings(&self, read: Read) -> Result<v1::ListRingsResponse, AdminError> {
        self.read(v1::ListRingsRequest { mode: read.into() }, wire::list_rings)
            .await
    }

    /// Returns one ring's status, with its nodes and changes.
    ///
    /// # Errors
    /// As [`Self::cluster_status`]; [`AdminError::Refused`] for an unknown ring.
    pub async fn ring(&self, ring: &RingName, read: Read) -> Result<v1::RingStatus, AdminError> {
        let request = v1::GetRingRequest {
            mode: read.into(),
            ring: ring.to_string(),
        };
        self.read(request, wire::get_ring).await
    }

    /// Lists a ring's stored epochs with their checksums, oldest first.
    ///
    /// # Errors
    /// As [`Self::ring`].
    pub async fn epochs(
        &self,
        ring: &RingName,
        read: Read,
    ) -> Result<v1::ListEpochsResponse, AdminError> {
        let request = v1::ListEpochsRequest {
            ring: ring.to_string(),
            mode: read.into(),
        };
        self.read(request, wire::list_epochs).await
    }

    /// Fetches and verifies the snapshot of `epoch`, or the latest one if `epoch` is `None`.
    ///
    /// # Errors
    /// As [`Self::ring`]; [`AdminError::Broken`] if verification fails.
    pub async fn snapshot(
        &self,
        ring: &RingName,
        epoch: Option<Epoch>,
        read: Read,
    ) -> Result<Snapshot, AdminError> {
        let (snapshot, _) = self.snapshot_bytes(ring, epoch, read).await?;
        Ok(snapshot)
    }

    /// Like [`Self::snapshot`], but also returns the encoded bytes.
    ///
    /// # Errors
    /// As [`Self::snapshot`].
    pub async fn snapshot_bytes(
        &self,
        ring: &RingName,
        epoch: Option<Epoch>,
        read: Read,
    ) -> Result<(Snapshot, v1::SnapshotBytes), AdminError> {
        self.snapshot_after(ring, epoch, read, None).await
    }

    /// Like [`Self::snapshot_bytes`], but lets the server send a delta from `base`.
    pub(crate) async fn snapshot_after(
        &self,
        ring: &RingName,
        epoch: Option<Epoch>,
        read: Read,
        base: Option<Held<'_>>,
    ) -> Result<(Snapshot, v1::SnapshotBytes), AdminError> {
        let requested = epoch.map_or(0, |epoch| epoch.0);
        let request = v1::GetSnapshotRequest {
            ring: ring.to_string(),
            mode: read.into(),
            epoch: requested,
            have: base.map(|base| v1::EpochRef {
                generation: base.snapshot.generation.0,
                epoch: base.snapshot.epoch.0,
                checksum: base.bytes.checksum.clone(),
            }),
        };
        let (endpoint, answer) = self
            .ask(CallMode::Read, request, wire::get_snapshot)
            .await?;
        let broken = |what: String| AdminError::Broken {
            endpoint: endpoint.clone(),
            what,
        };
        let expect = Expect {
            cluster_id: self.expected,
            ring,
            held: None,
        };
        let (bytes, snapshot) = match (answer.snapshot, answer.delta.zip(base)) {
            (Some(bytes), _) => {
                let snapshot = verify_and_decode(&bytes, expect)
                    .map_err(|error: DecodeError| broken(error.to_string()))?;
                (bytes, snapshot)
            }
            (None, Some((delta, base))) => {
                delta::apply(base, &delta, expect).map_err(|error| broken(error.to_string()))?
            }
            (None, None) => return Err(broken("it has no snapshot".to_owned())),
        };
        if requested != 0 && snapshot.epoch.0 != requested {
            let found = snapshot.epoch;
            return Err(broken(format!(
                "it has epoch {found}, expected {requested}"
            )));
        }
        Ok((snapshot, bytes))
    }

    /// Creates a ring.
    ///
    /// # Errors
    /// [`AdminError`], as for every mutation. After [`AdminError::Refused`], [`AdminError::Invalid`] or
    /// [`AdminError::Unavailable`] nothing has changed. After [`AdminError::Unknown`] the mutation may
    /// have been applied.
    pub async fn create_ring(
        &self,
        mut request: v1::CreateRingRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::create_ring).await
    }

    /// Bootstraps a ring. The nodes whose joins are queued become its initial members.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn found_ring(
        &self,
        mut request: v1::FoundRingRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::found_ring).await
    }

    /// Adds a registered node to a ring.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn join_node(
        &self,
        mut request: v1::JoinNodeRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::join_node).await
    }

    /// Moves a member's data to other nodes and then removes the member.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn drain_node(
        &self,
        mut request: v1::DrainNodeRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::drain_node).await
    }

    /// Replaces a member with a registered node.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn replace_node(
        &self,
        mut request: v1::ReplaceNodeRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::replace_node).await
    }

    /// Forces the removal of a dead member.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn remove_node(
        &self,
        mut request: v1::RemoveNodeRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::remove_node).await
    }

    /// Changes a member's weight.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn set_weight(
        &self,
        mut request: v1::SetWeightRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_weight).await
    }

    /// Moves a member to another zone.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn set_zone(
        &self,
        mut request: v1::SetZoneRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_zone).await
    }

    /// Drains every member of a zone.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn drain_zone(
        &self,
        mut request: v1::DrainZoneRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::drain_zone).await
    }

    /// Changes a ring's replication factor or quorums.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn set_replication(
        &self,
        mut request: v1::SetReplicationRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_replication).await
    }

    /// Changes a ring's layout, hash or slot count. Only a layout change is queued as a change, with a
    /// `change_id` to wait for.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn convert_ring(
        &self,
        mut request: v1::ConvertRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::convert_ring).await
    }

    /// Pins slots to a member.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn pin_ranges(
        &self,
        mut request: v1::PinRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::pin_ranges).await
    }

    /// Unpins slots from a member.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn unpin_ranges(
        &self,
        mut request: v1::UnpinRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::unpin_ranges).await
    }

    /// Starts or ends a member's maintenance window.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn maintain_node(
        &self,
        mut request: v1::MaintainRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::maintain_node).await
    }

    /// Checks whether `nodes` can be stopped together. An empty list asks about all members.
    ///
    /// # Errors
    /// As [`Self::ring`].
    pub async fn ok_to_restart(
        &self,
        ring: &RingName,
        nodes: &[NodeId],
    ) -> Result<v1::OkToRestartResponse, AdminError> {
        let request = v1::OkToRestartRequest {
            ring: ring.to_string(),
            nodes: nodes.iter().map(ToString::to_string).collect(),
        };
        self.read(request, wire::ok_to_restart).await
    }

    /// Aborts a change, such as a join or a drain. If some of its transitions have already completed, the
    /// response's `change_id` is a new change that reverses them.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn abort_change(
        &self,
        mut request: v1::AbortChangeRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::abort_change).await
    }

    /// Ends a transition's soak period early.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn settle(
        &self,
        mut request: v1::SettleRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::settle_transition).await
    }

    /// Pauses or resumes all data movement on a ring.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn pause_ring(
        &self,
        mut request: v1::BrakeRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::pause_ring).await
    }

    /// Sets or releases a ring's deletion hold.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn hold_ring(
        &self,
        mut request: v1::BrakeRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::hold_ring).await
    }

    /// Discards retained replicas before their grace period ends.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn discard_retained(
        &self,
        mut request: v1::DiscardRetainedRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::discard_retained).await
    }

    /// Sets whether a node's own certificate may join and drain that node.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn set_self_service(
        &self,
        mut request: v1::SetSelfServiceRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_self_service).await
    }

    /// Enables or disables the automatic removal of members that stay down.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn set_auto_remove(
        &self,
        mut request: v1::AutoRemoveRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_auto_remove).await
    }

    /// Changes a ring's suspect and down times.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn set_liveness(
        &self,
        mut request: v1::SetLivenessRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_liveness).await
    }

    /// Generates a request ID unless the caller supplied one.
    fn ensure_request_id(&self, request_id: &mut Bytes) {
        if request_id.is_empty() {
            *request_id = self.request_id();
        }
    }

    async fn read<Q: Clone + Send + Sync, A: Send + 'static>(
        &self,
        request: Q,
        call: Method<Q, A>,
    ) -> Result<A, AdminError> {
        Ok(self.ask(CallMode::Read, request, call).await?.1)
    }

    async fn mutate<Q: Clone + Send + Sync, A: Send + 'static>(
        &self,
        request: Q,
        call: Method<Q, A>,
    ) -> Result<A, AdminError> {
        Ok(self.ask(CallMode::Mutation, request, call).await?.1)
    }

    fn connections(&self) -> MutexGuard<'_, BTreeMap<Endpoint, Arc<Connection>>> {
        self.connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
