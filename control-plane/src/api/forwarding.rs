//! Call deadlines, forwarding to the leader, and probes of the other servers.
//!
//! A call is forwarded at most once, and every wait has a timeout. A call to an unhealthy cluster
//! therefore ends with an error that names the unresponsive servers and differs from a rejection.

use std::{collections::BTreeMap, future::Future, time::Duration};

use annulus_membership::audit::Action;
use annulus_proto::{
    MAX_MESSAGE_BYTES, convert, grpc,
    v1::{self, admin_client::AdminClient},
};
use annulus_ring::ClusterId;
use annulus_security::Caller;
use annulus_security::handshake_failure;
use bytes::Bytes;
use futures::future::join_all;
use tokio::{sync::watch, time::Instant};
use tonic::{
    Code, Request, Status,
    metadata::{BinaryMetadataValue, MetadataMap},
    transport::Channel,
};

use super::status::ApiError;
use crate::{
    config::ms,
    context::Context,
    raft::{Leader, Standing, dial::was_not_delivered},
};

/// Metadata that marks a forwarded call, which must not be forwarded again.
const FORWARDED: &str = "annulus-passed-on";
/// The limit of [`Call::caller_deadline`].
const MAX_WAIT: Duration = Duration::from_secs(3_600);

/// One call's originator and deadline, and whether it came from another server.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) caller: Caller,
    /// The caller's reason for the audit trail, not yet validated.
    pub(crate) reason: Option<BinaryMetadataValue>,
    /// What the audit trail records, if the call is audited.
    pub(crate) action: Option<Action>,
    deadline: Instant,
    caller_deadline: Instant,
    forwarded: bool,
    /// This server's cluster. The leader's address may have passed to a server of another one.
    cluster_id: Option<ClusterId>,
    /// How long another server may take to respond to a probe.
    probe: Duration,
    /// The longest wait for an election.
    election: Duration,
    standings: watch::Receiver<Standing>,
}

/// The server that should handle a call.
#[derive(Debug)]
pub(crate) enum Place {
    /// This server. A majority has just confirmed it as leader, and it has applied every committed entry.
    Here,
    /// Another server is the leader, so the call must be forwarded.
    Leader(Leader),
}

impl Call {
    /// Reads the caller and the deadline from a request.
    pub(crate) fn of<T>(context: &Context, request: &Request<T>) -> Self {
        Self {
            caller: Caller::of(request),
            ..Self::from_metadata(context, request.metadata())
        }
    }

    /// A call without a caller, to be used only for its deadlines.
    pub(crate) fn from_metadata(context: &Context, metadata: &MetadataMap) -> Self {
        let own = ms(context.config.limits.call_ms);
        let asked = metadata.get("grpc-timeout");
        let asked = asked.and_then(|asked| convert::grpc_timeout(asked.to_str().ok()?));
        let time = asked.map_or(own, grpc::working_time);
        let now = Instant::now();
        Self {
            caller: Caller::default(),
            action: None,
            reason: metadata.get_bin(grpc::REASON_METADATA).cloned(),
            deadline: now + time.min(own),
            caller_deadline: now + time.min(MAX_WAIT),
            forwarded: metadata.contains_key(FORWARDED),
            cluster_id: context.node.cluster_id(),
            probe: probe_timeout(context),
            election: context.node.timing().leader_wait(),
            standings: context.node.roles(),
        }
    }

    /// The deadline without the limit of `limits.call_ms`, for work that grows with the size of the state.
    pub(crate) fn caller_deadline(&self) -> Instant {
        self.caller_deadline
    }

    /// The time left until the deadline.
    pub(crate) fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// The time left for the work itself. Reserves time to probe the other servers if the work fails.
    pub(crate) fn work_timeout(&self) -> Duration {
        let left = self.time_left();
        // A short deadline has no room for a probe, so the work gets all of it.
        left.saturating_sub(self.probe)
            .max(left / 2)
            .max(left.min(self.probe / 2))
    }

    /// How long to wait for a leader: [`Self::work_timeout`], but at most the time of one failover.
    pub(crate) fn leader_timeout(&self) -> Duration {
        self.work_timeout().min(self.election)
    }

    /// Waits until this server has applied every entry committed before now. Returns the read index.
    pub(crate) async fn linearize(&self, context: &Context) -> Result<u64, ApiError> {
        match context.node.linearize(self.leader_timeout()).await {
            Ok(index) => {
                self.await_cluster_id(context).await;
                Ok(index)
            }
            Err(error) => Err(explain(context, error.into()).await),
        }
    }

    /// Waits for a new cluster's ID, which is committed shortly after the first election. If initialization
    /// was interrupted, the call continues after [`Self::leader_timeout`] and finds no ID.
    async fn await_cluster_id(&self, context: &Context) {
        let mut applied = context.node.applied();
        let committed =
            async { while !context.node.has_cluster_id() && applied.changed().await.is_ok() {} };
        let _ = tokio::time::timeout(self.leader_timeout(), committed).await;
    }

    /// Finds the leader. If that is this server, confirms its leadership with a majority.
    ///
    /// # Errors
    /// No leader was found within [`Self::leader_timeout`]. The error names any unresponsive servers.
    pub(crate) async fn place(&self, context: &Context) -> Result<Place, ApiError> {
        let deadline = Instant::now() + self.leader_timeout();
        context.node.await_voters(self.leader_timeout()).await;
        let mut standings = context.node.standings();
        loop {
            let standing = standings.borrow_and_update().clone();
            if !standing.initialised() {
                return Err(ApiError::NotInitialised);
            }
            if standing.is_leader() {
                let left = deadline.saturating_duration_since(Instant::now());
                match context.node.linearize(left).await {
                    // `linearize` also succeeds on a follower, so check that this server is still the
                    // leader.
                    Ok(_) if context.node.standing().is_leader() => {
                        self.await_cluster_id(context).await;
                        return Ok(Place::Here);
                    }
                    Ok(_) => continue,
                    Err(error) => return Err(explain(context, error.into()).await),
                }
            }
            if self.forwarded {
                return Err(ApiError::LeaderMoved);
            }
            if let Some(leader) = standing.leader
                && leader.id != standing.server_id
            {
                return Ok(Place::Leader(leader));
            }
            let woken = tokio::time::timeout_at(deadline, standings.changed()).await;
            if !matches!(woken, Ok(Ok(()))) {
                return Err(no_leader(context).await);
            }
        }
    }

    /// Builds the request to forward to the leader, with the caller's identity, reason and deadline.
    pub(crate) fn forwarded_request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.time_left());
        let metadata = request.metadata_mut();
        self.caller.forward(metadata);
        if let Some(cluster_id) = self.cluster_id {
            grpc::require_cluster(metadata, cluster_id);
        }
        if let Some(reason) = &self.reason {
            metadata.insert_bin(grpc::REASON_METADATA, reason.clone());
        }
        metadata.insert(grpc::STANDARD_ERRORS, 1.into());
        metadata.insert(FORWARDED, tonic::metadata::MetadataValue::from_static("1"));
        request
    }
}

/// A client of another server's Admin service.
pub(crate) fn admin_of(
    context: &Context,
    endpoint: &str,
) -> Result<AdminClient<Channel>, ApiError> {
    Ok(AdminClient::new(channel_to(context, endpoint)?)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES))
}

/// A new channel to another server.
pub(crate) fn channel_to(context: &Context, endpoint: &str) -> Result<Channel, ApiError> {
    context
        .dial
        .dial(endpoint)
        .map_err(|error| ApiError::LeaderSilent {
            leader: endpoint.to_owned(),
            reason: error.to_string(),
        })
}

/// Whether a forwarded call may change state. If so, a broken connection leaves its outcome unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
    /// A write that may itself replace the leader, as a transfer does.
    ServerChange,
}

/// Forwards an admin RPC to the leader and awaits the response. The last argument is an [`Access`].
macro_rules! forward {
    ($admin:ident, $call:ident, $leader:ident.$rpc:ident($request:expr), $access:ident) => {{
        let mut client = $crate::api::forwarding::admin_of(&$admin.context, &$leader.endpoint)?;
        let response = client.$rpc($call.forwarded_request($request));
        let access = $crate::api::forwarding::Access::$access;
        $crate::api::forwarding::await_leader($call, &$leader, access, response).await
    }};
}
pub(super) use forward;

/// Awaits the leader's response to a forwarded call, and converts its error.
pub(crate) async fn await_leader<T>(
    call: &Call,
    leader: &Leader,
    access: Access,
    answer: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, ApiError> {
    let answer = async {
        match access {
            Access::Read | Access::Write => {
                leader.unless_replaced(call.standings.clone(), answer).await
            }
            Access::ServerChange => Some(answer.await),
        }
    };
    // Time out locally too, in case the leader accepts the call and never responds.
    let status = match tokio::time::timeout(call.time_left(), answer).await {
        Ok(Some(Ok(response))) => return Ok(response.into_inner()),
        Ok(Some(Err(status))) => status,
        Ok(None) if access == Access::Read => return Err(ApiError::LeaderMoved),
        Ok(None) => {
            let leader = &leader.endpoint;
            return Err(ApiError::Unknown(format!(
                "the leader at {leader} was replaced before it responded"
            )));
        }
        Err(_) => Status::deadline_exceeded(""),
    };
    Err(forwarding_error(leader, access, status))
}

fn forwarding_error(leader: &Leader, access: Access, status: Status) -> ApiError {
    if let Some(cause) = grpc::cause(&status).filter(|cause| cause.name == grpc::WRONG_CLUSTER) {
        return ApiError::LeaderSilent {
            leader: leader.endpoint.clone(),
            reason: cause.message,
        };
    }
    // UNAUTHENTICATED concerns the hop between the servers, not the caller's own connection.
    if grpc::cause(&status).is_some() && status.code() != Code::Unauthenticated {
        return ApiError::Passed(Box::new(status));
    }
    let leader = leader.endpoint.clone();
    let reason = match status.code() {
        Code::DeadlineExceeded | Code::Cancelled => "no response within the deadline".to_owned(),
        Code::Unimplemented => return ApiError::LeaderTooOld(leader),
        _ => status.message().to_owned(),
    };
    if access != Access::Read && !was_not_delivered(&status) {
        return ApiError::Unknown(format!("the leader at {leader}: {reason}"));
    }
    ApiError::LeaderSilent { leader, reason }
}

/// Adds to a `NoLeader` error which servers are reachable. Other errors are returned unchanged.
pub(crate) async fn explain(context: &Context, error: ApiError) -> ApiError {
    match error {
        ApiError::NoLeader { .. } => no_leader(context).await,
        other => other,
    }
}

/// Probes every voter. Returns `NoLeader` if a majority responds, and `NoQuorum` otherwise.
pub(crate) async fn no_leader(context: &Context) -> ApiError {
    let standing = context.node.standing();
    let voters: Vec<_> = standing
        .servers
        .iter()
        .filter(|(_, server)| server.voter)
        .collect();
    let alive = join_all(voters.iter().map(|(id, server)| async {
        **id == standing.server_id || probe(context, &server.endpoint).await.is_ok()
    }))
    .await;
    let reachable = alive.iter().filter(|alive| **alive).count();
    let total = voters.len();
    if reachable > total / 2 {
        return ApiError::NoLeader { reachable, total };
    }
    let silent: Vec<String> = voters
        .iter()
        .zip(&alive)
        .filter(|(_, alive)| !**alive)
        .map(|((id, server), _)| format!("{id} ({})", server.endpoint))
        .collect();
    ApiError::NoQuorum {
        reachable,
        total,
        silent: silent.join(", "),
    }
}

/// A server's problem, as shown in the cluster status.
#[derive(Debug)]
pub(crate) struct Trouble {
    pub(crate) text: String,
    pub(crate) diverged: bool,
    pub(crate) timed_out: bool,
}

/// Why a server did not answer a status probe.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProbeError {
    #[error("no response within {} ms", .0.as_millis())]
    TimedOut(Duration),
    /// The server is running, but one side rejects the other's credentials.
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    Unreachable(String),
}

/// The other servers' local status, or why they did not respond, by ID.
pub(crate) type Probes = BTreeMap<u64, Result<v1::ClusterStatus, ProbeError>>;

pub(crate) async fn probe_others(context: &Context) -> Probes {
    let standing = context.node.standing();
    let others = standing
        .servers
        .iter()
        .filter(|(id, _)| **id != standing.server_id);
    let probes = others.map(|(id, server)| async { (*id, probe(context, &server.endpoint).await) });
    join_all(probes).await.into_iter().collect()
}

/// The problems of the probed servers, by ID.
pub(crate) fn troubles(context: &Context, probes: Probes) -> BTreeMap<u64, Trouble> {
    let cluster_id = context.read_state(|state| state.cluster_id);
    let cluster_id = cluster_id.map(|id| convert::id128_bytes(id.0));
    let troubles = probes.into_iter().filter_map(|(id, answer)| {
        let mut servers = answer.iter().flat_map(|status| &status.servers);
        let divergence = servers
            .find(|server| server.diverged)
            .and_then(|server| server.trouble.clone());
        let diverged = divergence.is_some();
        let timed_out = matches!(answer, Err(ProbeError::TimedOut(_)));
        let text = trouble(id, cluster_id.as_ref(), answer).or(divergence)?;
        let trouble = Trouble {
            text,
            diverged,
            timed_out,
        };
        Some((id, trouble))
    });
    troubles.collect()
}

/// The problem that a probe shows with server `id`, if any. `ours` is this cluster's ID.
fn trouble(
    id: u64,
    ours: Option<&Bytes>,
    answer: Result<v1::ClusterStatus, ProbeError>,
) -> Option<String> {
    let status = match answer {
        Ok(status) => status,
        Err(ProbeError::Denied(why)) => {
            return Some(format!("is unreachable ({why})"));
        }
        Err(why) => return Some(format!("is unreachable ({why}); start it")),
    };
    let found = status.freshness.map_or(0, |freshness| freshness.server_id);
    if found != id {
        return Some(format!(
            "is not at this address, where server {found} responds; correct the addresses"
        ));
    }
    if status.servers.is_empty() {
        return Some(
            "belongs to no cluster: it was started without its own data directory; restart it with \
             that directory or replace it, and do not run `annulus cluster init`"
                .to_owned(),
        );
    }
    // An empty ID means that the server has not applied the cluster ID yet, which is not a problem.
    let foreign = ours.is_some_and(|ours| *ours != status.cluster_id);
    (foreign && !status.cluster_id.is_empty()).then(|| {
        "belongs to another cluster; restart it with its original data directory".to_owned()
    })
}

/// A probe opens a connection, which takes two more round trips with TLS.
fn probe_timeout(context: &Context) -> Duration {
    let plaintext = context.node.timing().vote_timeout();
    context.gate.tls().map_or(plaintext, |_| plaintext * 3 / 2)
}

/// Asks the server at `endpoint` for its local status, without rings.
pub(crate) async fn probe(
    context: &Context,
    endpoint: &str,
) -> Result<v1::ClusterStatus, ProbeError> {
    let mut client =
        admin_of(context, endpoint).map_err(|error| ProbeError::Unreachable(error.to_string()))?;
    let mut request = Request::new(v1::ClusterStatusRequest {
        mode: v1::ReadMode::Local.into(),
        rings: v1::RingDetail::Omitted.into(),
    });
    let limit = probe_timeout(context);
    request.set_timeout(limit);
    request
        .metadata_mut()
        .insert(grpc::STANDARD_ERRORS, 1.into());
    match tokio::time::timeout(limit, client.get_cluster_status(request)).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(match status.code() {
            _ if handshake_failure(&status).is_some() => {
                ProbeError::Denied(status.message().to_owned())
            }
            Code::Unauthenticated | Code::PermissionDenied => {
                ProbeError::Denied(status.message().to_owned())
            }
            // tonic reports the request's own timeout as a cancellation.
            Code::Cancelled | Code::DeadlineExceeded => ProbeError::TimedOut(limit),
            _ => ProbeError::Unreachable(status.message().to_owned()),
        }),
        Err(_) => Err(ProbeError::TimedOut(limit)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_ends_every_forwarded_call_but_a_server_change() {
        let leader = |id| Leader {
            id,
            endpoint: format!("server-{id}:7700"),
        };
        let (_sender, standings) = watch::channel(Standing {
            leader: Some(leader(2)),
            ..Standing::default()
        });
        let second = Duration::from_secs(1);
        let call = Call {
            caller: Caller::default(),
            reason: None,
            action: None,
            deadline: Instant::now() + 10 * second,
            caller_deadline: Instant::now(),
            forwarded: false,
            cluster_id: None,
            probe: second,
            election: second,
            standings,
        };
        let forward = async |to, access| {
            let response = async {
                tokio::time::sleep(second).await;
                Ok(tonic::Response::new(()))
            };
            await_leader(&call, &leader(to), access, response).await
        };
        let read = forward(1, Access::Read).await;
        assert!(matches!(read, Err(ApiError::LeaderMoved)), "{read:?}");
        let write = forward(1, Access::Write).await;
        assert!(matches!(write, Err(ApiError::Unknown(_))), "{write:?}");
        assert!(forward(1, Access::ServerChange).await.is_ok());
        assert!(forward(2, Access::Write).await.is_ok());
        assert!(forward(2, Access::Read).await.is_ok());
    }

    #[test]
    fn probe_detects_unreachable_misaddressed_empty_and_foreign_servers() {
        let ours = Bytes::from_static(b"ours");
        let answer = |server_id, cluster_id: &'static [u8], servers: usize| v1::ClusterStatus {
            freshness: Some(v1::Freshness {
                server_id,
                ..v1::Freshness::default()
            }),
            cluster_id: Bytes::from_static(cluster_id),
            servers: vec![v1::cluster_status::Server::default(); servers],
            ..v1::ClusterStatus::default()
        };
        let found = |answer| trouble(2, Some(&ours), answer);
        assert_eq!(found(Ok(answer(2, b"ours", 3))), None);
        assert_eq!(found(Ok(answer(2, b"", 3))), None, "not applied yet");
        for (answer, word) in [
            (
                Err(ProbeError::Unreachable("refused".to_owned())),
                "is unreachable (refused)",
            ),
            (Ok(answer(3, b"ours", 3)), "server 3 responds"),
            (Ok(answer(2, b"", 0)), "belongs to no cluster"),
            (Ok(answer(2, b"theirs", 3)), "another cluster"),
        ] {
            let problem = found(answer).unwrap();
            assert!(problem.contains(word), "{problem}");
        }
    }
}
