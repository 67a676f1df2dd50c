//! Tasks that the leader passes on to one node. They change no replicated state except the audit trail and the
//! stored reports of lost records.
//!
//! Clients hedge and retry, so the attempts of one request run in turn, and the first answer holds for all.
//! A task is sent again only if its answer was lost. From then on the request can succeed, but cannot be
//! refused, because a refusal means that nothing happened.

use annulus_membership::{Command, Rejection, RingCommand, audit::Verdict};
use annulus_proto::{convert, grpc, v1};
use annulus_ring::{NodeId, RingName};
use tokio::time::timeout;
use tonic::Code;

use super::{
    Admin, audit, earlier, reconnect::await_members, request_id_of, unknown_ring, upgrade::commit,
};
use crate::{
    api::{
        check_not_recovering,
        forwarding::{Call, Place, forward},
        reports::printable,
        status::ApiError,
    },
    context::{Context, task_requests::Progress, tasks::Tasks},
};

pub(super) async fn run(
    admin: &Admin,
    call: &Call,
    request: v1::NodeTaskRequest,
) -> Result<v1::NodeTaskResponse, ApiError> {
    let context = &admin.context;
    // The audit trail could not match the attempts of a request with a malformed ID.
    request_id_of(&request.request_id)?;
    let ring = convert::ring_name("ring", &request.ring)?;
    let node = convert::node_id("node", &request.node)?;
    let task = request.task();
    if task == v1::NodeTask::Unspecified {
        let reason = format!("found {}, expected a NodeTask", request.task);
        return Err(ApiError::field("task", reason));
    }
    if let Place::Leader(leader) = call.place(context).await? {
        return forward!(admin, call, leader.run_node_task(request), Write);
    }
    let term = context.node.standing().term;
    let progress = context.streams.task_requests.progress(term, &request);
    let Ok(mut progress) = timeout(call.work_timeout(), progress.lock()).await else {
        return Err(unanswered(&node));
    };
    if progress.answer.is_none() {
        recall(context, call, &mut progress);
    }
    if let Some(answer) = progress.answer.clone() {
        return answer.map_err(ApiError::Passed);
    }
    let is_repeat = progress.is_started;
    match attempt(context, call, &ring, &node, task, &mut progress).await {
        Ok(mut response) => {
            if is_repeat && !response.changed {
                response.message += "; an earlier attempt of this request may have done the work";
            }
            progress.answer = Some(Ok(response.clone()));
            audit::record(context, call, Verdict::DONE).await;
            Ok(response)
        }
        Err(error @ ApiError::Unknown(_)) => Err(error),
        Err(ApiError::NodesReconnecting(_) | ApiError::LeaderMoved) if is_repeat => {
            Err(unanswered(&node))
        }
        Err(error) if is_repeat => Err(ApiError::Unknown(format!(
            "node {node} may have acted on an earlier attempt, and this one failed ({error})"
        ))),
        Err(error) if error.code() == Code::Unavailable => Err(error),
        Err(refusal) => {
            // A deposed leader must not refuse, because its successor may be running another attempt.
            call.linearize(context).await?;
            let standing = context.node.standing();
            if !standing.is_leader() || standing.term != term {
                return Err(ApiError::LeaderMoved);
            }
            let status = Box::new(earlier::failed(context, call, refusal).await);
            progress.answer = Some(Err(status.clone()));
            Err(ApiError::Passed(status))
        }
    }
}

/// Adds what the audit trail says about the request, which includes its attempts under other leaders.
fn recall(context: &Context, call: &Call, progress: &mut Progress) {
    let verdicts = audit::verdicts(context, call);
    progress.is_started |= verdicts.contains(&Verdict::Started);
    if verdicts.contains(&Verdict::DONE) {
        progress.answer = Some(Ok(v1::NodeTaskResponse {
            changed: false,
            message: "has already completed this request".to_owned(),
        }));
    } else if let Some(Verdict::Rejected { name, message }) = verdicts.first() {
        // Other refusals follow from the replicated state. After a start, only the node's own is reliable.
        let is_final = match name.as_str() {
            "TaskFailed" => true,
            "NodeNotConnected" => !progress.is_started,
            _ => false,
        };
        if is_final {
            let status = grpc::error(Code::FailedPrecondition, name, message, [].into());
            progress.answer = Some(Err(Box::new(status)));
        }
    }
}

/// Sends the task to the node once, and awaits its answer.
async fn attempt(
    context: &Context,
    call: &Call,
    ring: &RingName,
    node: &NodeId,
    task: v1::NodeTask,
    progress: &mut Progress,
) -> Result<v1::NodeTaskResponse, ApiError> {
    check_not_recovering(context, ring)?;
    if task == v1::NodeTask::ClearDamage
        && let Some(response) = clear_orphaned_losses(context, call, ring, node, progress).await?
    {
        return Ok(response);
    }
    context.read_state(|state| {
        let known = state.rings.get(ring).ok_or_else(|| unknown_ring(ring))?;
        super::external::require_agents(known, "node tasks, because its members run no agent")?;
        match known.members.contains_key(node) {
            true => Ok(()),
            false => Err(ApiError::from(Rejection::NotMember { node: node.clone() })),
        }
    })?;
    await_members(context, call, |name, member| name == ring && member == node).await?;
    with_tasks(context, ring, node, |_| ())?;
    if !progress.is_started {
        // The record is committed first, so that no node acts without one.
        audit::start(context, call).await?;
        progress.is_started = true;
    }
    let result = with_tasks(context, ring, node, |tasks| tasks.add(task))?;
    let Ok(Ok(result)) = timeout(call.work_timeout(), result).await else {
        return Err(unanswered(node));
    };
    let Some(mut response) = result.done else {
        let (node, reason) = (node.clone(), printable(&result.error));
        return Err(ApiError::TaskFailed { node, reason });
    };
    response.message = printable(&response.message);
    Ok(response)
}

/// Clears the reports of the node's directories that have left the ring. Returns `None` if there are none.
async fn clear_orphaned_losses(
    context: &Context,
    call: &Call,
    ring: &RingName,
    node: &NodeId,
    progress: &mut Progress,
) -> Result<Option<v1::NodeTaskResponse>, ApiError> {
    let commands: Vec<RingCommand> = context.read_state(|state| {
        let Some(known) = state.rings.get(ring) else {
            return Vec::new();
        };
        let losses = known.losses.iter();
        let orphaned = losses.filter(|loss| loss.node == *node && known.is_orphaned(loss));
        orphaned
            .map(|loss| RingCommand::SetLoss {
                node: node.clone(),
                birth: loss.birth,
                report: None,
            })
            .collect()
    });
    if commands.is_empty() {
        return Ok(None);
    }
    if !progress.is_started {
        audit::start(context, call).await?;
        progress.is_started = true;
    }
    for command in commands {
        let ring = ring.clone();
        commit(context, call, "set_loss", Command::Ring { ring, command }).await?;
    }
    Ok(Some(v1::NodeTaskResponse {
        changed: true,
        message: "is no longer reported for lost records".to_owned(),
    }))
}

fn unanswered(node: &NodeId) -> ApiError {
    ApiError::Unknown(format!("node {node} has not answered"))
}

fn with_tasks<T>(
    context: &Context,
    ring: &RingName,
    node: &NodeId,
    work: impl FnOnce(&mut Tasks) -> T,
) -> Result<T, ApiError> {
    let done = context.streams.with_tasks(ring, node, work);
    done.ok_or_else(|| ApiError::NodeNotConnected(node.clone()))
}
