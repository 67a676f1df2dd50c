//! The `Raft` gRPC service, which servers call on each other.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::raft_server::Raft as Service;
use annulus_publish::ConnectionRuntime;
use annulus_ring::{ClusterId, FeatureLevel};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use prost::Message;
use sha2::{Digest, Sha256};
use tokio::sync::{Semaphore, mpsc};
use tonic::{Request, Response, Status, Streaming};

use super::codec::CodecError;
use super::floor;
use super::network::{CLUSTER, HISTORY, LEVEL, MAX_LEVEL, TO, TO_SERVER};
use super::node::Node;
use super::propose::{self, Attempt};
use super::runtime::{LARGE_MESSAGE_BYTES, offload_if};
use super::snapshot_stream::gather;
use super::types::{Snapshot, TypeConfig};
use super::wire::{AppendRange, WireError};
use super::{Divergence, ProposeError, codec, early_election, pipeline, stored, wire};

/// Log snapshots held in memory at once: the leader's, and one from a deposed leader.
const MAX_SNAPSHOT_STREAMS: usize = 2;
/// The longest wait for a forwarded proposal. The caller's own deadline is usually shorter.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Metadata on an error that appended nothing, so the caller may retry.
pub(super) const NOT_APPENDED: &str = "annulus-not-appended";

/// The `Raft` gRPC service. Created by [`Node::service`].
#[derive(Clone, Debug)]
pub struct RaftService {
    node: Node,
    snapshot_streams: Arc<Semaphore>,
}

pub(super) fn sha256(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&Sha256::digest(bytes))
}

impl RaftService {
    pub(super) fn new(node: Node) -> Self {
        Self {
            node,
            snapshot_streams: Arc::new(Semaphore::new(MAX_SNAPSHOT_STREAMS)),
        }
    }

    /// Returns the message after checking its recipient, cluster ID, restore number and feature level.
    ///
    /// A server that lost its directory rejects the call. If it voted or acknowledged entries under its
    /// old ID, committed entries could be lost.
    fn validated<T>(&self, request: Request<T>) -> Result<T, Status> {
        self.validate(request, false)
    }

    /// A call `is_binding` if this server would vote or store entries for it.
    fn validate<T>(&self, request: Request<T>, is_binding: bool) -> Result<T, Status> {
        let asked = request
            .metadata()
            .get(CLUSTER)
            .and_then(|name| u128::from_str_radix(name.to_str().ok()?, 16).ok())
            .map(ClusterId);
        let [level, max_level] = [LEVEL, MAX_LEVEL]
            .map(|key| number(&request, key).map(FeatureLevel).unwrap_or_default());
        let history = number(&request, HISTORY).unwrap_or_default();
        let message = self.addressed(request)?;
        match (asked, self.node.log().cluster().get()) {
            (Some(asked), Some(own)) if asked != own => Err(Status::failed_precondition(format!(
                "this server belongs to cluster {:032x}, but the request is for cluster {:032x}",
                own.0, asked.0
            ))),
            (Some(asked), None) if self.node.log().is_pristine() => {
                self.node.lost_directory(asked);
                Err(Status::failed_precondition(format!(
                    "server {} has an empty directory that belongs to no cluster; it cannot \
                     rejoin cluster {:032x} under its old id",
                    self.node.server_id(),
                    asked.0
                )))
            }
            _ => {
                self.node
                    .check_history(history)
                    .map_err(Status::failed_precondition)?;
                if is_binding
                    && level < FeatureLevel::FLOOR
                    && floor::is_old(max_level)
                    && floor::is_below(&self.node)
                {
                    let reason = floor::refusal("another server");
                    self.node.fail(reason.clone());
                    return Err(Status::failed_precondition(reason));
                }
                self.check_levels(level, max_level).map(|()| message)
            }
        }
    }

    /// As [`Self::validated`], and moves the caller's connection to the Raft thread. Servers use separate
    /// connections for the calls that belong there (`network::Lane`).
    fn validated_urgent<T>(&self, mut request: Request<T>) -> Result<T, Status> {
        let connection = request.extensions_mut().remove::<ConnectionRuntime>();
        let message = self.validate(request, true)?;
        if let Some(connection) = connection {
            connection.move_to(&self.node.runtimes().raft);
        }
        Ok(message)
    }

    /// Checks that both servers support each other's committed feature level.
    fn check_levels(&self, level: FeatureLevel, max_level: FeatureLevel) -> Result<(), Status> {
        level
            .supported()
            .map_err(|error| newer(&self.node, &error))?;
        let own = self.node.shared().level().max(FeatureLevel::FLOOR);
        if max_level < own {
            return Err(Status::failed_precondition(format!(
                "the cluster is at feature level {own}, and the calling server supports up to {max_level}, as release {} does; upgrade it",
                max_level.first_release()
            )));
        }
        Ok(())
    }

    /// Returns the message, unless it is addressed to another server.
    fn addressed<T>(&self, request: Request<T>) -> Result<T, Status> {
        let here = self.node.server_id();
        let to: Option<u64> = number(&request, TO).or_else(|| number(&request, TO_SERVER));
        match to {
            Some(to) if to == here => Ok(request.into_inner()),
            Some(to) => Err(Status::failed_precondition(format!(
                "this is server {here}, but the request is for server {to}"
            ))),
            None => Err(Status::invalid_argument(format!("{TO_SERVER} is missing"))),
        }
    }
}

fn number<T, N: std::str::FromStr>(request: &Request<T>, key: &str) -> Option<N> {
    request.metadata().get(key)?.to_str().ok()?.parse().ok()
}

/// Refuses Raft data written by a newer version, and stops serving the state. Otherwise heartbeats, which
/// still arrive, would make the stale state look current.
fn newer(node: &Node, reason: &impl ToString) -> Status {
    let divergence = Divergence::Newer {
        reason: reason.to_string(),
    };
    let status = Status::failed_precondition(format!("server {}: {divergence}", node.server_id()));
    node.shared().diverge(divergence);
    status
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("Raft has stopped on this server: {error}"))
}

async fn decode(
    node: &Node,
    request: v1::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
    if !request.entries.is_empty() && node.is_log_full() {
        return Err(Status::failed_precondition(format!(
            "server {} has diverged and its log is full; `annulus cluster status` gives the remedy",
            node.server_id()
        )));
    }
    let is_large = request.encoded_len() > LARGE_MESSAGE_BYTES;
    let read = offload_if(is_large, move || wire::append_in(request)).await;
    read.map_err(stopped)?.map_err(|error| match error {
        WireError::Entry {
            reason: CodecError::Newer(_),
            ..
        } => newer(node, &error),
        error => error.into(),
    })
}

/// Encodes the result of an append, and records the contact unless the sender is a deposed leader.
fn respond(
    node: &Node,
    result: &AppendResult<TypeConfig>,
    range: AppendRange,
) -> v1::AppendResponse {
    if !matches!(result, Err(AppendError::HigherVote(_))) {
        node.heard_leader();
    }
    wire::append_response_out(result, range)
}

#[tonic::async_trait]
impl Service for RaftService {
    async fn append(
        &self,
        request: Request<v1::AppendRequest>,
    ) -> Result<Response<v1::AppendResponse>, Status> {
        let request = self.validated_urgent(request)?;
        let is_large = request.encoded_len() > LARGE_MESSAGE_BYTES;
        let node = self.node.clone();
        let append = async move {
            let request = decode(&node, request).await?;
            let range = AppendRange::of(&request);
            let result = node.raft().append_entries(request).await.map_err(stopped)?;
            Ok::<_, Status>((result, range))
        };
        let (result, range) = if is_large {
            // Spawn, so that the append finishes even if the leader's call times out. Otherwise every
            // retry could time out while decoding the same large entry.
            tokio::spawn(append).await.map_err(stopped)?
        } else {
            append.await
        }?;
        Ok(Response::new(respond(&self.node, &result, range)))
    }

    type StreamAppendStream = pipeline::Responses;

    async fn stream_append(
        &self,
        request: Request<Streaming<v1::AppendRequest>>,
    ) -> Result<Response<pipeline::Responses>, Status> {
        let requests = self.validated_urgent(request)?;
        // The range of each append that openraft has taken, and last any error that ended the requests.
        let (taken, ranges) = mpsc::unbounded_channel();
        let appends = stream::unfold(
            (requests, self.node.clone(), taken),
            |(mut requests, node, taken)| async move {
                let append = match requests.next().await? {
                    Ok(request) => decode(&node, request).await,
                    Err(status) => Err(status),
                };
                let range = append.as_ref().map(AppendRange::of).map_err(Status::clone);
                taken.send(range).ok()?;
                Some((append.ok()?, (requests, node, taken)))
            },
        );
        let results = self.node.raft().stream_append(appends).fuse().boxed();
        let responses = stream::unfold(
            (results, self.node.clone(), ranges),
            |(mut results, node, mut ranges)| async move {
                let response = match (results.next().await, ranges.try_recv().ok()?) {
                    (Some(Ok(result)), Ok(range)) => Ok(respond(&node, &result, range)),
                    (Some(Err(error)), _) => Err(stopped(error)),
                    (_, Err(status)) => Err(status),
                    (None, Ok(_)) => return None,
                };
                Some((response, (results, node, ranges)))
            },
        );
        Ok(Response::new(
            responses.take_until(self.node.streams_closed()).boxed(),
        ))
    }

    async fn vote(
        &self,
        request: Request<v1::VoteRequest>,
    ) -> Result<Response<v1::VoteResponse>, Status> {
        let request = wire::vote_request_in(self.validated_urgent(request)?, self.node.vote())?;
        let response = self.node.raft().vote(request).await.map_err(stopped)?;
        Ok(Response::new(wire::vote_response_out(response)))
    }

    async fn pre_vote(
        &self,
        request: Request<v1::VoteRequest>,
    ) -> Result<Response<v1::VoteResponse>, Status> {
        let request = wire::vote_request_in(self.validated_urgent(request)?, self.node.vote())?;
        let response = match early_election::grant(&self.node, &request) {
            Some(granted) => granted,
            None => self.node.raft().pre_vote(request).await.map_err(stopped)?,
        };
        Ok(Response::new(wire::vote_response_out(response)))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotChunk>>,
    ) -> Result<Response<v1::InstallSnapshotResponse>, Status> {
        let mut stream = self.validate(request, true)?;
        let _permit = self.snapshot_streams.try_acquire().map_err(|_| {
            Status::resource_exhausted(format!(
                "this server is already receiving {MAX_SNAPSHOT_STREAMS} log snapshots"
            ))
        })?;
        let (head, bytes) = gather(&mut stream).await?;
        let vote = wire::vote_in(head.vote)?;
        let meta: stored::SnapshotMeta = codec::from_json(&head.meta)
            .map_err(|error| Status::invalid_argument(format!("cannot decode meta: {error}")))?;
        let snapshot = Snapshot {
            meta: meta.into(),
            snapshot: bytes,
        };
        let raft = self.node.raft();
        let response = raft
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(stopped)?;
        self.node.heard_leader();
        Ok(Response::new(v1::InstallSnapshotResponse {
            vote: Some(wire::vote_out(response.vote)),
        }))
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
        let request = wire::transfer_in(self.validated(request)?)?;
        if *request.to_node_id() == self.node.server_id()
            && let Some(reason) = self.node.cannot_lead()
        {
            return Err(Status::failed_precondition(reason));
        }
        let answer = self
            .node
            .raft()
            .handle_transfer_leader(request)
            .await
            .map_err(stopped)?;
        answer.map_err(|error| Status::aborted(error.to_string()))?;
        Ok(Response::new(v1::TransferLeaderResponse {}))
    }

    /// Handles a forwarded proposal on this server. A proposal is never forwarded twice.
    async fn propose(
        &self,
        request: Request<v1::ProposeRequest>,
    ) -> Result<Response<v1::ProposeResponse>, Status> {
        let request = self.validated(request)?.request;
        let read = offload_if(request.len() > LARGE_MESSAGE_BYTES, move || {
            annulus_membership::Request::from_json(&request)
        });
        let request = read.await.map_err(stopped)?.map_err(|error| {
            Status::invalid_argument(format!("cannot decode the request: {error}"))
        })?;
        let until = tokio::time::Instant::now() + PROPOSE_TIMEOUT;
        match propose::as_leader(&self.node, &request, until).await {
            Attempt::Done(outcome) => {
                let outcome = serde_json::to_vec(&outcome)
                    .map_err(|error| Status::internal(error.to_string()))?;
                Ok(Response::new(v1::ProposeResponse {
                    outcome: outcome.into(),
                }))
            }
            Attempt::NotAppended(reason) => Err(not_appended(Status::unavailable(reason))),
            Attempt::MaybeAppended(reason) => Err(Status::unknown(reason)),
            Attempt::Refused(error @ ProposeError::TooLarge { .. }) => {
                Err(not_appended(Status::out_of_range(error.to_string())))
            }
            Attempt::Refused(error) => Err(not_appended(Status::unavailable(error.to_string()))),
        }
    }

    async fn enlist(
        &self,
        request: Request<v1::EnlistRequest>,
    ) -> Result<Response<v1::EnlistResponse>, Status> {
        let request = self.addressed(request)?;
        let id = <[u8; 16]>::try_from(request.cluster_id.as_ref())
            .map_err(|_| Status::invalid_argument("cluster_id must be 16 bytes long"))?;
        let id = ClusterId(u128::from_be_bytes(id));
        self.node
            .enlist(id, request.history)
            .await
            .map_err(Status::failed_precondition)?;
        Ok(Response::new(v1::EnlistResponse {}))
    }

    async fn inspect(
        &self,
        request: Request<v1::InspectRequest>,
    ) -> Result<Response<v1::InspectResponse>, Status> {
        // A server of no cluster reports its version for the bootstrap, and no state.
        if self.node.log().is_pristine() {
            self.addressed(request)?;
        } else {
            self.validated(request)?;
        }
        Ok(Response::new(self.node.report().await))
    }

    async fn read_index(
        &self,
        request: Request<v1::ReadIndexRequest>,
    ) -> Result<Response<v1::ReadIndexResponse>, Status> {
        self.validated(request)?;
        let read = propose::local_read_index(&self.node).await;
        let read = read.map_err(Status::unavailable)?;
        Ok(Response::new(v1::ReadIndexResponse {
            read_log_id: Some(wire::log_id_out(read)),
        }))
    }
}

fn not_appended(mut status: Status) -> Status {
    status.metadata_mut().insert(
        NOT_APPENDED,
        tonic::metadata::MetadataValue::from_static("1"),
    );
    status
}
