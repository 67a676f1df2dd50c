//! Proposals and linearizable reads, on the leader or forwarded to it.

use std::future::Future;
use std::time::Duration;

use annulus_membership::{Command, Entry, Outcome, Request, RingCommand};
use annulus_proto::v1;
use annulus_ring::FeatureLevel;
use openraft::ReadPolicy;
use openraft::errors::{ClientWriteError, RaftError};
use tokio::time::Instant;
use tonic::Status;

use super::dial::was_not_delivered;
use super::network::Lane;
use super::node::Node;
use super::runtime::offload_if;
use super::service::NOT_APPENDED;
use super::types::{LogEntry, LogId};
use super::{Leader, ProposeError, ReadError, Standing, floor, wire};

/// The size limit of a log entry, in bytes. A change that needs more is rejected when it is planned.
pub const MAX_ENTRY_BYTES: u64 = 8 << 20;

/// The delay between two attempts, unless the Raft status changes sooner.
const RETRY_DELAY: Duration = Duration::from_millis(50);

const LEADER_REPLACED: &str = "the leader was replaced before it responded";

/// The result of one attempt to propose.
pub(super) enum Attempt {
    Done(Outcome),
    /// Nothing was appended, so any request may be retried.
    NotAppended(String),
    /// The entry may have been appended, so only a request with an ID may be retried.
    MaybeAppended(String),
    Refused(ProposeError),
}

enum Route {
    Local,
    Remote(Leader),
    NoLeader,
}

fn route(standing: &Standing) -> Result<Route, ()> {
    if !standing.initialised() {
        return Err(());
    }
    Ok(match &standing.leader {
        Some(leader) if leader.id == standing.server_id => Route::Local,
        Some(leader) => Route::Remote(leader.clone()),
        None => Route::NoLeader,
    })
}

fn left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}

/// Waits until the Raft status changes or the retry delay has passed.
async fn pause(node: &Node, until: Instant) {
    let mut standings = node.standings();
    standings.mark_unchanged();
    tokio::select! {
        biased;
        _ = standings.changed() => {}
        () = tokio::time::sleep(RETRY_DELAY.min(left(until))) => {}
    }
}

pub(super) async fn propose(
    node: &Node,
    request: Request,
    deadline: Duration,
) -> Result<Outcome, ProposeError> {
    let until = Instant::now() + deadline;
    let leader_wait = node.timing().leader_wait();
    node.await_voters(deadline).await;
    // The leader may be too old to read the command, so check here first that the cluster's feature level
    // allows it.
    if request.command.level() > node.shared().level().max(FeatureLevel::FLOOR)
        && node.linearize(deadline.min(leader_wait)).await.is_ok()
        && let Err(rejection) = node
            .shared()
            .read(|state, _| state.check_level(&request.command))
    {
        return Ok(Outcome::Rejected(rejection));
    }
    let mut maybe_appended: Option<String> = None;
    let mut last: Option<(String, String)> = None;
    let mut leaderless_since: Option<Instant> = None;
    loop {
        if let Some(reason) = node.fatal_reason() {
            return Err(match maybe_appended {
                Some(_) => ProposeError::Unknown { reason },
                None => ProposeError::Fatal { reason },
            });
        }
        let attempt = match route(&node.standing()) {
            Err(()) => return Err(ProposeError::NotInitialised),
            Ok(Route::NoLeader) => {
                last = None;
                Attempt::NotAppended("no leader".to_owned())
            }
            Ok(Route::Local) => as_leader(node, &request, until).await,
            Ok(Route::Remote(leader)) => {
                let attempt = forward_to_leader(node, &leader, &request, until);
                // Without an ID the request cannot be retried, so only this leader can tell its outcome.
                let attempt = match request.request_id {
                    Some(_) => leader.unless_replaced(node.standings(), attempt).await,
                    None => Some(attempt.await),
                };
                let attempt =
                    attempt.unwrap_or_else(|| Attempt::MaybeAppended(LEADER_REPLACED.to_owned()));
                if let Attempt::NotAppended(reason) = &attempt {
                    last = Some((leader.endpoint, reason.clone()));
                }
                attempt
            }
        };
        match attempt {
            Attempt::Done(outcome) => return Ok(outcome),
            Attempt::NotAppended(reason) => tracing::debug!(reason, "proposal not appended yet"),
            Attempt::MaybeAppended(reason) if request.request_id.is_none() => {
                return Err(ProposeError::Unknown { reason });
            }
            // The request ID makes a retry safe, because a duplicate gets the same outcome.
            Attempt::MaybeAppended(reason) => maybe_appended = Some(reason),
            Attempt::Refused(error) => return Err(error),
        }
        let is_leaderless = matches!(route(&node.standing()), Ok(Route::NoLeader));
        leaderless_since = is_leaderless.then(|| leaderless_since.unwrap_or_else(Instant::now));
        let gave_up = leaderless_since.is_some_and(|since| since.elapsed() >= leader_wait);
        if left(until).is_zero() || (gave_up && maybe_appended.is_none()) {
            break;
        }
        pause(node, until).await;
    }
    let waited_ms = u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX);
    Err(match (maybe_appended, last) {
        (Some(reason), _) => ProposeError::Unknown { reason },
        (None, Some((leader, reason))) => ProposeError::Unavailable { leader, reason },
        (None, None) => ProposeError::NoLeader { waited_ms },
    })
}

/// Makes one attempt to propose on this server, as the leader.
///
/// An appended entry is validated again when it is applied, so the check here may use stale state. A
/// rejection has no entry, so it is returned only after a majority has confirmed that the state is
/// current. The leader's lease cannot confirm that, because followers may elect a new leader before it
/// expires (see `early_election`).
pub(super) async fn as_leader(node: &Node, request: &Request, until: Instant) -> Attempt {
    if node.shared().wrong_at().is_some() {
        return Attempt::NotAppended("the leader has diverged".to_owned());
    }
    if node.shared().level() < FeatureLevel::FLOOR {
        match tokio::time::timeout(left(until), local_read_index(node)).await {
            Ok(Ok(_)) => {}
            Ok(Err(reason)) => return Attempt::NotAppended(reason),
            Err(_elapsed) => {
                return Attempt::NotAppended("the feature level was not raised".to_owned());
            }
        }
    }
    let raft = node.raft();
    let check = || {
        let (node, request) = (node.clone(), request.clone());
        offload_if(affects_all_slots(&request.command), move || {
            prepare(&node, request)
        })
    };
    let mut prepared = check().await;
    if matches!(prepared, Ok(Err(Attempt::Done(Outcome::Rejected(_))))) {
        let confirm = raft.ensure_linearizable(ReadPolicy::ReadIndex);
        match tokio::time::timeout(left(until), confirm).await {
            Ok(Ok(_)) => prepared = check().await,
            Ok(Err(RaftError::APIError(error))) => return Attempt::NotAppended(error.to_string()),
            Ok(Err(RaftError::Fatal(error))) => return fatal(node, &error),
            Err(_elapsed) => {
                return Attempt::NotAppended("leadership was not confirmed".to_owned());
            }
        }
    }
    let entry = match prepared {
        Ok(Ok(entry)) => entry,
        Ok(Err(attempt)) => return attempt,
        Err(error) => return Attempt::NotAppended(error.to_string()),
    };
    let start = Instant::now();
    let written = tokio::time::timeout(left(until), raft.client_write(entry)).await;
    // Timeouts count too, or the slowest commits would be invisible.
    if matches!(written, Ok(Ok(_)) | Err(_)) {
        node.metrics().commit.observe(start.elapsed().as_secs_f64());
    }
    match written {
        Ok(Ok(written)) => Attempt::Done(written.data),
        Ok(Err(RaftError::APIError(error))) => match error {
            ClientWriteError::ForwardToLeader(_) => Attempt::NotAppended(error.to_string()),
            ClientWriteError::LogEntryDiscarded(_)
            | ClientWriteError::ChangeMembershipError(_)
            | ClientWriteError::PreconditionFailed(_) => Attempt::MaybeAppended(error.to_string()),
        },
        Ok(Err(RaftError::Fatal(error))) => Attempt::MaybeAppended(error.to_string()),
        Err(_elapsed) => Attempt::MaybeAppended("not committed within the deadline".to_owned()),
    }
}

/// Whether a command may affect the replica set of every slot, which makes it slow to validate.
fn affects_all_slots(command: &Command) -> bool {
    matches!(
        command.inner(),
        Command::Ring {
            command: RingCommand::Found { .. }
                | RingCommand::Start { .. }
                | RingCommand::Advance { .. }
                | RingCommand::BeginEmpty { .. }
                | RingCommand::StorePlan { .. }
                | RingCommand::AcceptUnreadable(_)
                | RingCommand::KeepForeignKeys(_)
                | RingCommand::CommitPlan { .. },
            ..
        }
    )
}

/// Validates a request and builds its log entry. `Err` holds the result if nothing is to be appended.
fn prepare(node: &Node, request: Request) -> Result<LogEntry, Attempt> {
    let (answer, checked) = node.shared().read(|state, _| {
        let digest = request.command.request_digest();
        let answer = request
            .request_id
            .and_then(|id| state.answer_to(id, digest));
        (answer, state.check(&request))
    });
    if let Some(outcome) = answer {
        return Err(Attempt::Done(outcome));
    }
    let entry = LogEntry::new(Entry {
        wall_ms: node.wall_ms(),
        request_id: request.request_id,
        command: request.command,
    });
    let entry =
        entry.map_err(|error| Attempt::NotAppended(format!("cannot encode the entry: {error}")))?;
    let bytes = entry.json().len() as u64;
    if bytes > MAX_ENTRY_BYTES {
        return Err(too_large(bytes));
    }
    match checked {
        Ok(()) => Ok(entry),
        Err(rejection) => Err(Attempt::Done(Outcome::Rejected(rejection))),
    }
}

fn too_large(bytes: u64) -> Attempt {
    let limit = MAX_ENTRY_BYTES;
    Attempt::Refused(ProposeError::TooLarge { bytes, limit })
}

fn fatal(node: &Node, error: &impl ToString) -> Attempt {
    let reason = node.fatal_reason().unwrap_or_else(|| error.to_string());
    Attempt::Refused(ProposeError::Fatal { reason })
}

/// Makes one attempt to propose by forwarding the request to the leader.
async fn forward_to_leader(
    node: &Node,
    leader: &Leader,
    request: &Request,
    until: Instant,
) -> Attempt {
    let bytes = match serde_json::to_vec(request) {
        Ok(bytes) => bytes,
        Err(error) => return Attempt::NotAppended(format!("cannot encode the request: {error}")),
    };
    let size = bytes.len() as u64;
    if size > MAX_ENTRY_BYTES {
        return too_large(size);
    }
    let mut client = match node.peers().client(&leader.endpoint, Lane::Request) {
        Ok(client) => client,
        Err(error) => return Attempt::NotAppended(error.to_string()),
    };
    let message = v1::ProposeRequest {
        request: bytes.into(),
    };
    let request = node.peers().addressed(leader.id, left(until), message);
    match tokio::time::timeout(left(until), client.propose(request)).await {
        Ok(Ok(response)) => match Outcome::from_json(&response.into_inner().outcome) {
            Ok(outcome) => Attempt::Done(outcome),
            Err(error) => {
                Attempt::MaybeAppended(format!("cannot decode the leader's response: {error}"))
            }
        },
        Ok(Err(status)) if status.code() == tonic::Code::OutOfRange => too_large(size),
        Ok(Err(status)) if was_not_appended(&status) => {
            Attempt::NotAppended(status.message().to_owned())
        }
        Ok(Err(status)) => Attempt::MaybeAppended(status.message().to_owned()),
        Err(_elapsed) => Attempt::MaybeAppended("the leader did not respond in time".to_owned()),
    }
}

/// Whether the entry was certainly not appended: the leader refused the call, or never received it.
fn was_not_appended(status: &Status) -> bool {
    status.metadata().contains_key(NOT_APPENDED)
        || status.code() == tonic::Code::FailedPrecondition
        || status.code() == tonic::Code::InvalidArgument
        || was_not_delivered(status)
}

/// On the leader, confirms leadership with a majority and returns the entry that a linearizable read must
/// wait for. First raises a level that is below the floor, so that no reader acts on it.
pub(super) async fn local_read_index(node: &Node) -> Result<LogId, String> {
    let is_below_floor = node.shared().level() < FeatureLevel::FLOOR;
    let read = node.raft().get_read_log_id(ReadPolicy::ReadIndex).await;
    let read = *read.map_err(|error| error.to_string())?.0.log_id();
    if is_below_floor {
        return Box::pin(floor::raise(node, read)).await;
    }
    Ok(read)
}

pub(super) async fn linearize(node: &Node, deadline: Duration) -> Result<u64, ReadError> {
    let until = Instant::now() + deadline;
    let waited_ms = u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX);
    node.await_voters(deadline).await;
    loop {
        if let Some(reason) = node.fatal_reason() {
            return Err(ReadError::Fatal { reason });
        }
        if let Some(divergence) = node.shared().divergence() {
            return Err(ReadError::Diverged(divergence));
        }
        if let Some(read) = read_index(node, until).await? {
            let mut applied = node.applied();
            let reached = applied.wait_for(|applied| applied.index >= read.index);
            return match tokio::time::timeout(left(until), reached).await {
                Ok(Ok(_)) => Ok(read.index),
                Ok(Err(_)) | Err(_) => Err(ReadError::NoLeader { waited_ms }),
            };
        }
        if left(until).is_zero() {
            return Err(ReadError::NoLeader { waited_ms });
        }
        pause(node, until).await;
    }
}

/// Makes one attempt to get the last committed entry from the leader. `None` if no leader confirmed it.
pub(super) async fn read_index(node: &Node, until: Instant) -> Result<Option<LogId>, ReadError> {
    Ok(match route(&node.standing()) {
        Err(()) => return Err(ReadError::NotInitialised),
        Ok(Route::NoLeader) => None,
        Ok(Route::Local) => within(until, local_read_index(node)).await,
        Ok(Route::Remote(leader)) => within(until, remote_read_index(node, &leader, until)).await,
    })
}

async fn within(
    until: Instant,
    read: impl Future<Output = Result<LogId, String>>,
) -> Option<LogId> {
    match tokio::time::timeout(left(until), read).await {
        Ok(Ok(read)) => Some(read),
        Ok(Err(reason)) => {
            tracing::debug!(reason, "read not confirmed yet");
            None
        }
        Err(_elapsed) => None,
    }
}

async fn remote_read_index(node: &Node, leader: &Leader, until: Instant) -> Result<LogId, String> {
    let client = node.peers().client(&leader.endpoint, Lane::Request);
    let mut client = client.map_err(|error| error.to_string())?;
    let request = node
        .peers()
        .addressed(leader.id, left(until), v1::ReadIndexRequest {});
    let response = leader.unless_replaced(node.standings(), client.read_index(request));
    let response = response.await.ok_or(LEADER_REPLACED)?;
    let response = response.map_err(|status| status.message().to_owned())?;
    let read = response.into_inner().read_log_id;
    read.map(wire::log_id_in)
        .ok_or_else(|| "the leader returned no read index".to_owned())
}
