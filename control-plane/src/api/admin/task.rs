//! Tasks that the leader passes on to one node. They change no replicated state except the audit trail.

use annulus_membership::{Rejection, audit::Verdict};
use annulus_proto::{convert, v1};
use annulus_ring::{NodeId, RingName};

use super::{Admin, audit, unknown_ring};
use crate::{
    api::{
        check_not_recovering,
        forwarding::{Call, Place, forward},
        reports::printable,
        status::ApiError,
    },
    context::{Context, tasks::Tasks},
};

pub(super) async fn run(
    admin: &Admin,
    call: &Call,
    request: v1::NodeTaskRequest,
) -> Result<v1::NodeTaskResponse, ApiError> {
    let context = &admin.context;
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
    check_not_recovering(context, &ring)?;
    context.read_state(|state| {
        let known = state.rings.get(&ring).ok_or_else(|| unknown_ring(&ring))?;
        match known.members.contains_key(&node) {
            true => Ok(()),
            false => Err(ApiError::from(Rejection::NotMember { node: node.clone() })),
        }
    })?;
    with_tasks(context, &ring, &node, |_| ())?;
    // The record is committed first, so that no node acts without one.
    audit::start(context, call).await?;
    let result = with_tasks(context, &ring, &node, |tasks| tasks.add(task))?;
    let Ok(Ok(result)) = tokio::time::timeout(call.work_timeout(), result).await else {
        return Err(ApiError::Unknown(format!("node {node} has not answered")));
    };
    let Some(mut response) = result.done else {
        let reason = printable(&result.error);
        return Err(ApiError::TaskFailed { node, reason });
    };
    audit::record(context, call, Verdict::DONE).await;
    response.message = printable(&response.message);
    Ok(response)
}

fn with_tasks<T>(
    context: &Context,
    ring: &RingName,
    node: &NodeId,
    work: impl FnOnce(&mut Tasks) -> T,
) -> Result<T, ApiError> {
    match context
        .streams
        .with_tasks(ring, node, |tasks| tasks.map(work))
    {
        Some(Some(done)) => Ok(done),
        Some(None) => Err(ApiError::TasksUnsupported(node.clone())),
        None => Err(ApiError::NodeNotConnected(node.clone())),
    }
}
