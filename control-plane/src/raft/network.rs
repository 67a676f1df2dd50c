//! The client side of Raft's RPCs: protobuf messages over tonic, each call with a deadline.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::raft_client::RaftClient;
use annulus_ring::FeatureLevel;
use annulus_security::KeptChannel;
use bytes::Bytes;
use futures::{Stream, future::BoxFuture, stream::BoxStream};
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{
    RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential,
};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, OptionalSend};
use prost::Message as _;
use tokio::time::Instant;
use tonic::{Request, Status};

use super::coalesce::coalesce;
use super::dial::{Dial, DialError};
use super::log_store::ClusterIdentity;
use super::outages::Outages;
use super::runtime::{LARGE_MESSAGE_BYTES, offload_if};
use super::types::{Snapshot, TypeConfig, Vote};
use super::{Shared, Timing, Voter, lock, stored, wire};

/// The metadata field with the recipient's server ID. It keeps a server that took over another's address
/// from responding in its place.
pub(super) const TO: &str = "annulus-to";
/// Replaces [`TO`] above feature level 1. Version 0.1.0 rejects calls without `TO`, which keeps it from
/// voting and from taking heartbeats as proof that it is up to date.
pub(super) const TO_SERVER: &str = "annulus-to-server";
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
            outages: Arc::default(),
            channels: Arc::default(),
            addresses: Arc::default(),
        }
    }

    /// Records the servers' addresses. When they change, drops the channels to all other addresses.
    pub(super) fn set_addresses(&self, servers: &BTreeMap<u64, Voter>) {
        let current = servers.iter().map(|(id, server)| (id, &server.endpoint));
        let mut addresses = lock(&self.addresses);
        if !current.clone().eq(addresses.iter()) {
            *addresses = current
                .map(|(id, endpoint)| (*id, endpoint.clone()))
                .collect();
            let mut channels = lock(&self.channels);
            channels.retain(|(endpoint, _), _| addresses.values().any(|known| known == endpoint));
        }
    }

    /// Builds a request for server `to`, with the deadline and this server's cluster and level in its
    /// metadata.
    pub(super) fn addressed<T>(&self, to: u64, deadline: Duration, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        let level = self.shared.level();
        metadata.insert(if level.is_first() { TO } else { TO_SERVER }, to.into());
        metadata.insert(LEVEL, level.0.into());
        metadata.insert(MAX_LEVEL, FeatureLevel::NEWEST.0.into());
        if let Some(cluster) = self.cluster.get() {
            let cluster = format!("{:032x}", cluster.0).parse();
            metadata.insert(CLUSTER, cluster.expect("hex digits are ASCII"));
        }
        if let Some(history) = self.cluster.history() {
            metadata.insert(HISTORY, history.into());
        }
        request.set_timeout(deadline);
        request
    }

    pub(super) fn client(
        &self,
        endpoint: &str,
        lane: Lane,
    ) -> Result<RaftClient<KeptChannel>, DialError> {
        let mut channels = lock(&self.channels);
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
}

impl Network {
    fn peer(&self, target: u64, node: &BasicNode, lane: Lane) -> Peer {
        Peer {
            server_id: self.server_id,
            target,
            endpoint: node.addr.clone(),
            lane,
            peers: self.peers.clone(),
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
        if let Some(current) = lock(&self.peers.addresses).get(&self.target) {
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
        let result = tokio::time::timeout(deadline, call).await;
        let (outages, waited) = (&self.peers.outages, started.elapsed());
        let warn =
            |problem, cause: &str| outages.failed(self.target, &self.endpoint, problem, cause);
        match &result {
            Ok(Ok(_)) => outages.succeeded(self.target, &self.endpoint),
            _ if waited > deadline + LOCAL_STALL => warn(
                "this server was paused or short of CPU during a Raft call",
                &format!("a {deadline:?} timer fired after {waited:.1?}"),
            ),
            Ok(Err(status)) if waited < deadline => {
                // Only statuses that tonic makes from a failed connection have a source.
                let problem = match std::error::Error::source(status) {
                    Some(_) => "Raft peer is unreachable",
                    None => "Raft peer rejected a call",
                };
                warn(problem, &root_cause(status));
            }
            Ok(Err(_)) | Err(_) => warn(
                "Raft peer is unreachable or slow",
                &format!("no response to {action} within {deadline:?}"),
            ),
        }
        match result {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(failed(&status)),
            Err(_elapsed) => Err(RPCError::Timeout(Timeout {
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
        wire::vote_response_in(response)
            .map_err(|error| RPCError::Network(NetworkError::new(&error)))
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        let mut client = self.client(self.lane)?;
        let range = wire::AppendRange::of(&request);
        let message = wire::append_out(request)
            .map_err(|error| RPCError::Network(NetworkError::new(&error)))?;
        let deadline = match self.lane {
            Lane::Heartbeat => self.peers.timing.heartbeat_timeout(),
            Lane::Log | Lane::Snapshot | Lane::Request => {
                APPEND_TIMEOUT
                    + Duration::from_secs(message.encoded_len() as u64 / MIN_BYTES_PER_SECOND)
            }
        };
        let request = self.peers.addressed(self.target, deadline, message);
        let call = async move { client.append(request).await };
        let response = self.call(RPCTypes::AppendEntries, deadline, call).await?;
        wire::append_response_in(response, range)
            .map_err(|error| RPCError::Network(NetworkError::new(&error)))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        stream_append_sequential(self, Box::pin(coalesce(input)), option)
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
        let sending = self.call(RPCTypes::InstallSnapshot, deadline, call);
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
