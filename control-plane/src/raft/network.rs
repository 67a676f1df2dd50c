//! The client side of Raft's RPCs: protobuf messages over tonic, each call with a deadline.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::raft_client::RaftClient;
use annulus_ring::FeatureLevel;
use annulus_security::KeptChannel;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryFutureExt as _, future::BoxFuture, stream::BoxStream};
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, OptionalSend};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;
use tonic::{Request, Status};

use super::coalesce::coalesce;
use super::dial::{Dial, DialError};
use super::log_store::ClusterIdentity;
use super::outages::Outages;
use super::pipeline::{self, Transport, malformed};
use super::runtime::{LARGE_MESSAGE_BYTES, offload_if};
use super::types::{Snapshot, TypeConfig, Vote};
use super::{Shared, Timing, Voter, stored, wire};

/// The metadata field with the recipient's server ID. It keeps a server that took over another's address
/// from responding in its place.
pub(super) const TO_SERVER: &str = "annulus-to-server";
/// Replaces [`TO_SERVER`] in the calls of a 0.6.0 server that has yet to apply its cluster's level.
pub(super) const TO: &str = "annulus-to";
/// The sender's committed feature level; absent means 1.
pub(super) const LEVEL: &str = "annulus-level";
/// The highest feature level that the sender supports; absent means 1.
pub(super) const MAX_LEVEL: &str = "annulus-max-level";
/// The metadata field with the sender's cluster ID as 32 hex digits; absent until the sender knows it.
pub(super) const CLUSTER: &str = "annulus-cluster";
/// The metadata field with the number of the sender's last restore from a backup
/// ([`ClusterIdentity::history`]); absent means 0.
pub(super) const HISTORY: &str = "annulus-history";
/// Bytes of a log snapshot in one message.
const CHUNK_BYTES: usize = 256 << 10;
/// The timeout of an append with entries, which may wait for a slow disk. Heartbeats have a shorter one.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Appends and log snapshots get extra time for their size, at this rate.
const MIN_BYTES_PER_SECOND: u64 = 256 << 10;
const SNAPSHOT_GRACE: Duration = Duration::from_secs(30);
/// How often the leader probes an unresponsive server that needs a log snapshot.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// The longest wait between log snapshots for a server that responds but does not accept them.
const MAX_SNAPSHOT_DELAY: Duration = Duration::from_secs(10);
/// A timer that fires this late shows that this process was not running.
const LOCAL_STALL: Duration = Duration::from_millis(500);

/// The purpose of a connection. Each has its own, so that bulk transfers do not delay heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    Heartbeat,
    Log,
    Snapshot,
    Request,
}

/// Cached channels to the other servers, so that a vote need not wait for a new connection. If a call
/// reaches the wrong server, it fails with `FAILED_PRECONDITION` and the channel reconnects.
#[derive(Clone, Debug)]
pub(super) struct Peers {
    dial: Dial,
    cluster: ClusterIdentity,
    shared: Arc<Shared>,
    pub(super) timing: Timing,
    /// Entries below this index are no longer sent, so that a slow follower cannot hold up their purge.
    pub(super) send_floor: Arc<AtomicU64>,
    outages: Arc<Outages>,
    channels: Arc<Mutex<BTreeMap<(String, Lane), KeptChannel>>>,
    /// The current address of each server.
    addresses: Arc<Mutex<BTreeMap<u64, String>>>,
}

impl Peers {
    pub(super) fn new(
        dial: Dial,
        cluster: ClusterIdentity,
        shared: Arc<Shared>,
        timing: Timing,
    ) -> Self {
        Self {
            dial,
            cluster,
            shared,
            timing,
            send_floor: Arc::default(),
            outages: Arc::default(),
            channels: Arc::default(),
            addresses: Arc::default(),
        }
    }

    /// Records the servers' addresses. When they change, drops the channels to all other addresses.
    pub(super) fn set_addresses(&self, servers: &BTreeMap<u64, Voter>) {
        let current = servers.iter().map(|(id, server)| (id, &server.endpoint));
        let mut addresses = self.addresses.lock();
        if !current.clone().eq(addresses.iter()) {
            *addresses = current
                .map(|(id, endpoint)| (*id, endpoint.clone()))
                .collect();
            let mut channels = self.channels.lock();
            channels.retain(|(endpoint, _), _| addresses.values().any(|known| known == endpoint));
        }
    }

    /// As [`Self::request`], with a deadline.
    pub(super) fn addressed<T>(&self, to: u64, deadline: Duration, message: T) -> Request<T> {
        let mut request = self.request(to, message);
        request.set_timeout(deadline);
        request
    }

    /// Builds a request for server `to`, with this server's cluster and level in its metadata.
    fn request<T>(&self, to: u64, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        let level = self.shared.level();
        metadata.insert(TO_SERVER, to.into());
        metadata.insert(LEVEL, level.0.into());
        metadata.insert(MAX_LEVEL, FeatureLevel::NEWEST.0.into());
        if let Some(cluster) = self.cluster.get() {
            let cluster = format!("{:032x}", cluster.0).parse();
            metadata.insert(CLUSTER, cluster.expect("hex digits are ASCII"));
        }
        if let Some(history) = self.cluster.history() {
            metadata.insert(HISTORY, history.into());
        }
        request
    }

    pub(super) fn client(
        &self,
        endpoint: &str,
        lane: Lane,
    ) -> Result<RaftClient<KeptChannel>, DialError> {
        let mut channels = self.channels.lock();
        let key = (endpoint.to_owned(), lane);
        let channel = match channels.get(&key) {
            Some(channel) => channel.clone(),
            None => {
                let (dial, address) = (self.dial.clone(), endpoint.to_owned());
                let channel = KeptChannel::new(move || dial.dial(&address))?;
                channels.insert(key, channel.clone());
                channel
            }
        };
        Ok(RaftClient::new(channel)
            .max_decoding_message_size(wire::MAX_MESSAGE_BYTES)
            .max_encoding_message_size(wire::MAX_MESSAGE_BYTES))
    }
}

/// Makes clients for openraft.
pub(super) struct Network {
    pub(super) server_id: u64,
    pub(super) peers: Peers,
}

/// A Raft client for one server, on one kind of connection.
pub(super) struct Peer {
    server_id: u64,
    target: u64,
    endpoint: String,
    lane: Lane,
    peers: Peers,
    /// The feature level in the metadata of the last stream of appends.
    stream_level: FeatureLevel,
    /// The wait after the next failed transfer of a log snapshot.
    snapshot_delay: Duration,
}

impl Network {
    fn peer(&self, target: u64, node: &BasicNode, lane: Lane) -> Peer {
        Peer {
            server_id: self.server_id,
            target,
            endpoint: node.addr.clone(),
            lane,
            peers: self.peers.clone(),
            stream_level: FeatureLevel::FIRST,
            snapshot_delay: Duration::ZERO,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Peer {
        self.peer(target, node, Lane::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &BasicNode) -> Peer {
        self.peer(target, node, Lane::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &BasicNode) -> Peer {
        self.peer(target, node, Lane::Snapshot)
    }
}

type RpcError = RPCError<TypeConfig>;

fn failed(status: &Status) -> RpcError {
    match status.code() {
        // openraft backs off after `Unreachable`, and retries a `Network` error at once.
        tonic::Code::Unavailable
        | tonic::Code::FailedPrecondition
        | tonic::Code::Unauthenticated
        | tonic::Code::PermissionDenied
        | tonic::Code::ResourceExhausted
        | tonic::Code::InvalidArgument => RPCError::Unreachable(Unreachable::from_string(status)),
        _ => RPCError::Network(NetworkError::from_string(status)),
    }
}

/// The innermost error, which tonic hides behind "transport error".
pub(super) fn root_cause(status: &Status) -> String {
    std::iter::successors(std::error::Error::source(status), |error| error.source())
        .last()
        .map_or_else(|| status.message().to_owned(), ToString::to_string)
}

impl Peer {
    fn client(&mut self, lane: Lane) -> Result<RaftClient<KeptChannel>, RpcError> {
        // openraft keeps a replication stream when the address of its target changes.
        if let Some(current) = self.peers.addresses.lock().get(&self.target) {
            self.endpoint.clone_from(current);
        }
        let client = self.peers.client(&self.endpoint, lane);
        client.map_err(|error| RPCError::Unreachable(Unreachable::new(&error)))
    }

    /// Runs a call under its deadline. openraft waits for a call beyond the time in its [`RPCOption`], which
    /// for a heartbeat may be shorter than a round trip.
    async fn call<T>(
        &self,
        action: RPCTypes,
        deadline: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, RpcError> {
        let started = Instant::now();
        let result = tokio::time::timeout(deadline, call.map_ok(tonic::Response::into_inner)).await;
        self.report(action, started, deadline, result.ok())
    }

    /// Logs a failure or recovery of the peer, and converts the result for openraft. `None` stands for a timeout.
    fn report<T>(
        &self,
        action: RPCTypes,
        started: Instant,
        deadline: Duration,
        result: Option<Result<T, Status>>,
    ) -> Result<T, RpcError> {
        let (outages, waited) = (&self.peers.outages, started.elapsed());
        let warn =
            |problem, cause: &str| outages.failed(self.target, &self.endpoint, problem, cause);
        match &result {
            Some(Ok(_)) => outages.succeeded(self.target, &self.endpoint),
            _ if waited > deadline + LOCAL_STALL => warn(
                "this server was paused or short of CPU during a Raft call",
                &format!("a {deadline:?} timer fired after {waited:.1?}"),
            ),
            Some(Err(status)) if waited < deadline => {
                // Only statuses that tonic makes from a failed connection have a source.
                let problem = match std::error::Error::source(status) {
                    Some(_) => "Raft peer is unreachable",
                    None => "Raft peer rejected a call",
                };
                warn(problem, &root_cause(status));
            }
            Some(Err(_)) | None => warn(
                "Raft peer is unreachable or slow",
                &format!("no response to {action} within {deadline:?}"),
            ),
        }
        match result {
            Some(Ok(response)) => Ok(response),
            Some(Err(status)) => Err(failed(&status)),
            None => Err(RPCError::Timeout(Timeout {
                action,
                id: self.server_id,
                target: self.target,
                timeout: deadline,
            })),
        }
    }

    async fn ask(
        &mut self,
        request: VoteRequest<TypeConfig>,
        pre_vote: bool,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let mut client = self.client(Lane::Heartbeat)?;
        let deadline = self.peers.timing.vote_timeout();
        let request = self
            .peers
            .addressed(self.target, deadline, wire::vote_request_out(&request));
        let call = async move {
            if pre_vote {
                client.pre_vote(request).await
            } else {
                client.vote(request).await
            }
        };
        let response = self.call(RPCTypes::Vote, deadline, call).await?;
        wire::vote_response_in(response).map_err(malformed)
    }

    /// Waits until another transfer of the log snapshot may succeed. openraft retries as soon as one has failed,
    /// and reads the whole file for each attempt.
    async fn await_snapshot_retry(&mut self, vote: Vote) {
        tokio::time::sleep(self.snapshot_delay).await;
        self.snapshot_delay = (2 * self.snapshot_delay).clamp(PROBE_INTERVAL, MAX_SNAPSHOT_DELAY);
        // A pre-vote has no effect, and passes the same checks as a transfer.
        while self.ask(VoteRequest::new(vote, None), true).await.is_err() {
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }
}

impl Transport for Peer {
    async fn unary(&mut self, append: v1::AppendRequest) -> Result<v1::AppendResponse, RpcError> {
        let mut client = self.client(self.lane)?;
        let deadline = self.timeout(append.encoded_len());
        let request = self.peers.addressed(self.target, deadline, append);
        let call = async move { client.append(request).await };
        self.call(RPCTypes::AppendEntries, deadline, call).await
    }

    fn open(&mut self, requests: pipeline::Requests) -> Result<pipeline::Responses, RpcError> {
        let mut client = self.client(self.lane)?;
        self.stream_level = self.peers.shared.level();
        let request = self.peers.request(self.target, requests);
        let call = async move { client.stream_append(request).await };
        Ok(call
            .map_ok(tonic::Response::into_inner)
            .try_flatten_stream()
            .boxed())
    }

    fn is_outdated(&self) -> bool {
        let has_moved = self
            .peers
            .addresses
            .lock()
            .get(&self.target)
            .is_some_and(|current| *current != self.endpoint);
        has_moved || self.stream_level != self.peers.shared.level()
    }

    fn floor(&self) -> u64 {
        self.peers.send_floor.load(Ordering::Relaxed)
    }

    fn timeout(&self, bytes: usize) -> Duration {
        match self.lane {
            Lane::Heartbeat => self.peers.timing.heartbeat_timeout(),
            Lane::Log | Lane::Snapshot | Lane::Request => {
                APPEND_TIMEOUT + Duration::from_secs(bytes as u64 / MIN_BYTES_PER_SECOND)
            }
        }
    }

    fn conclude(
        &self,
        started: Instant,
        timeout: Duration,
        result: Option<Result<v1::AppendResponse, Status>>,
    ) -> Result<v1::AppendResponse, RpcError> {
        self.report(RPCTypes::AppendEntries, started, timeout, result)
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        let range = wire::AppendRange::of(&request);
        let response = self
            .unary(wire::append_out(request).map_err(malformed)?)
            .await?;
        wire::append_response_in(response, range).map_err(malformed)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let results = pipeline::send(self, coalesce(input).boxed()).boxed();
        Box::pin(std::future::ready(Ok(results)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.ask(request, false).await
    }

    /// Overrides the trait's default, which grants every pre-vote without asking the peer.
    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.ask(request, true).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut client = self.client(Lane::Snapshot)?;
        let bytes = snapshot.snapshot;
        let total = bytes.len() as u64;
        let deadline = snapshot_time(total);
        let meta = serde_json::to_vec(&stored::SnapshotMeta::from(&snapshot.meta))
            .map_err(|error| NetworkError::<TypeConfig>::new(&error))?;
        let hashed = bytes.clone();
        let sha256 = offload_if(bytes.len() > LARGE_MESSAGE_BYTES, move || {
            super::service::sha256(&hashed)
        });
        let sha256 = sha256
            .await
            .map_err(|error| NetworkError::<TypeConfig>::new(&error))?;
        let head = v1::SnapshotMeta {
            vote: Some(wire::vote_out(vote)),
            meta: meta.into(),
            total_bytes: total,
            sha256,
        };
        let stream = futures::stream::iter(chunks(head, bytes));
        let request = self.peers.addressed(self.target, deadline, stream);
        let call = async move { client.install_snapshot(request).await };
        let sending = async {
            let response = self.call(RPCTypes::InstallSnapshot, deadline, call).await;
            if response.is_err() {
                self.await_snapshot_retry(vote).await;
            }
            response
        };
        let response = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            response = sending => response?,
        };
        let vote = wire::vote_in(response.vote)
            .map_err(|error| NetworkError::<TypeConfig>::new(&error))?;
        Ok(SnapshotResponse::new(vote))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        let mut client = self.client(Lane::Heartbeat)?;
        let deadline = self.peers.timing.vote_timeout();
        let request = self
            .peers
            .addressed(self.target, deadline, wire::transfer_out(&request));
        let call = async move { client.transfer_leader(request).await };
        self.call(RPCTypes::TransferLeader, deadline, call).await?;
        Ok(Ok(()))
    }
}

/// The time allowed for transferring `bytes` of a log snapshot.
pub(super) fn snapshot_time(bytes: u64) -> Duration {
    SNAPSHOT_GRACE + Duration::from_secs(bytes / MIN_BYTES_PER_SECOND)
}

/// Splits a log snapshot into one or more chunks. The first carries the metadata, and the last sets
/// `last`.
fn chunks(head: v1::SnapshotMeta, bytes: Bytes) -> impl Iterator<Item = v1::SnapshotChunk> {
    let mut head = Some(head);
    let offsets = (0..bytes.len().max(1)).step_by(CHUNK_BYTES);
    offsets.map(move |offset| {
        let end = bytes.len().min(offset + CHUNK_BYTES);
        v1::SnapshotChunk {
            meta: head.take(),
            offset: offset as u64,
            data: bytes.slice(offset..end),
            last: end == bytes.len(),
        }
    })
}
