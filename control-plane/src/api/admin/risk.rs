//! The slots that a forced removal puts at risk, and the running nodes that still hold them.

use std::time::Duration;

use annulus_membership::{
    Change, Command, Rejection, Reports, Request, RequestId, RingCommand, RingState, Spans, State,
    at_risk_from_old_replicas, check_rebuild_sources, condition::running_but_down,
};
use annulus_proto::{convert, grpc, v1};
use annulus_ring::{NodeId, RingName};
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::{Admin, reconnect::await_members};
use crate::api::{
    changes,
    forwarding::{Access, Call, Place, admin_of, await_leader, forward},
    status::ApiError,
};

/// How long a rebuild waits for the other replicas to reconnect.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn slots_at_risk(
    admin: &Admin,
    call: &Call,
    request: v1::SlotsAtRiskRequest,
) -> Result<v1::SlotsAtRisk, ApiError> {
    let context = &admin.context;
    let name = convert::ring_name("ring", &request.ring)?;
    let node = convert::node_id("node", &request.node)?;
    // Only the leader receives heartbeats.
    if let Place::Leader(leader) = call.place(context).await? {
        return forward!(admin, call, leader.get_slots_at_risk(request), Read);
    }
    await_peers(admin, call, &name, &node).await?;
    assess(admin, &name, &node)
}

/// On a new leader, waits for the other members' reports, which show whose replicas are old.
async fn await_peers(
    admin: &Admin,
    call: &Call,
    name: &RingName,
    node: &NodeId,
) -> Result<(), ApiError> {
    await_members(&admin.context, call, |ring, member| {
        ring == name && member != node
    })
    .await
}

/// The risk according to this server's state and reports.
fn assess(admin: &Admin, name: &RingName, node: &NodeId) -> Result<v1::SlotsAtRisk, ApiError> {
    let (view, now_ms) = (admin.view(name)?, admin.context.clock.now_ms());
    let (ring, no_reports) = (view.ring(), Reports::default());
    let reports = view.reports().unwrap_or(&no_reports);
    super::external::require_agents(ring, "finding slots at risk, which only the store can tell")?;
    let (lost, empty) = annulus_membership::slots_at_risk(ring, node)?;
    let old = at_risk_from_old_replicas(ring, reports, &ring.members[node]);
    let lost = Spans::of(lost.slots().chain(old));
    let running = running_but_down(ring, reports, lost.slots().chain(empty.slots()), now_ms);
    Ok(v1::SlotsAtRisk {
        lost: changes::span_messages(&lost),
        empty: changes::span_messages(&empty),
        lost_digest: grpc::slots_digest(&lost.quote()),
        empty_digest: grpc::slots_digest(&empty.quote()),
        running: running.iter().map(ToString::to_string).collect(),
    })
}

/// Fails if `command` gives up a directory without confirming the slots that old replicas put at risk. Only
/// the leader's reports show those, so the state machine cannot check them.
pub(super) async fn check(
    admin: &Admin,
    call: &Call,
    request_id: RequestId,
    name: &RingName,
    command: &RingCommand,
) -> Result<(), ApiError> {
    super::reported_loss::check(admin, call, request_id, name, command).await?;
    let may_remove = match command {
        RingCommand::Rebuild { node, .. } => {
            return check_rebuild(admin, call, request_id, name, command, node).await;
        }
        RingCommand::Change { change, .. } => change.forced_removal().is_some(),
        RingCommand::StorePlan { changes, .. } => changes
            .iter()
            .any(|change| change.forced_removal().is_some()),
        command => matches!(command, RingCommand::CommitPlan { .. }),
    };
    if !may_remove {
        return Ok(());
    }
    let context = &admin.context;
    // A follower may lack the plan, or the answer to an earlier try.
    call.linearize(context).await?;
    let changes = context.read_state(|state| changes_of(state, name, command));
    for (node, removal) in changes.iter().filter_map(Change::forced_removal) {
        let recorded = context
            .view(name)
            .filter(|view| view.ring().capabilities().has_agents)
            .and_then(|view| annulus_membership::slots_at_risk(view.ring(), node).ok());
        // The proposal gives the reason why the node cannot be removed. An external ring has no reports.
        let Some((recorded, _)) = recorded else {
            continue;
        };
        let slots = lost_slots(admin, call, name, node).await?;
        if slots == recorded || slots.slots().all(|slot| removal.gives_up(slot)) {
            continue;
        }
        if context.read_state(|state| needs_only_confirmation(state, request_id, name, command)) {
            let (node, ranges) = (node.clone(), slots.count());
            let rejection = Rejection::MayLose {
                node,
                ranges,
                slots,
            };
            return Err(unless_held(admin, call, name, rejection.into()).await);
        }
    }
    Ok(())
}

/// Fails if the directory of `node` may be the only one that holds some writes. Runs on the leader.
async fn check_rebuild(
    admin: &Admin,
    call: &Call,
    request_id: RequestId,
    name: &RingName,
    command: &RingCommand,
    node: &NodeId,
) -> Result<(), ApiError> {
    let context = &admin.context;
    let check = |state: &State| {
        let has_begun = |ring: &RingState| {
            ring.registered(node)
                .is_some_and(|registration| registration.rebuilding)
        };
        let is_open = needs_only_confirmation(state, request_id, name, command);
        let Some(ring) = state
            .rings
            .get(name)
            .filter(|ring| is_open && !has_begun(ring))
        else {
            return Ok(());
        };
        let now_ms = context.clock.now_ms();
        context.streams.with_reports(name, |reports| {
            check_rebuild_sources(ring, reports, node, now_ms)
        })
    };
    let deadline = Instant::now() + RECONNECT_TIMEOUT.min(call.work_timeout() / 2);
    loop {
        match context.read_state(check) {
            Err(_) if Instant::now() < deadline => {
                await_peers(admin, call, name, node).await?;
                sleep(RECONNECT_TIMEOUT / 10).await;
            }
            checked => return Ok(checked?),
        }
    }
}

fn changes_of(state: &State, name: &RingName, command: &RingCommand) -> Vec<Change> {
    match command {
        RingCommand::Change { change, .. } => vec![change.clone()],
        RingCommand::StorePlan { changes, .. } => changes.clone(),
        RingCommand::CommitPlan { plan } => {
            let plan = state.rings.get(name).and_then(|ring| ring.plans.get(plan));
            plan.map(|plan| plan.changes.clone()).unwrap_or_default()
        }
        _ => Vec::new(),
    }
}

/// Whether the request is new, and the state machine would accept it or ask for a confirmation. Otherwise
/// the proposal gives the better response.
fn needs_only_confirmation(
    state: &State,
    request_id: RequestId,
    name: &RingName,
    command: &RingCommand,
) -> bool {
    let request = Request {
        request_id: None,
        command: Command::Ring {
            ring: name.clone(),
            command: command.clone(),
        },
    };
    state.answer(request_id).is_none()
        && matches!(
            state.check(&request),
            Ok(_) | Err(Rejection::MayLose { .. } | Rejection::NotStopped { .. })
        )
}

/// The slots that may lose acknowledged writes, as the leader knows them.
async fn lost_slots(
    admin: &Admin,
    call: &Call,
    name: &RingName,
    node: &NodeId,
) -> Result<Spans, ApiError> {
    let standing = admin.context.node.standing();
    let risk = match standing.leader.as_ref().filter(|_| !standing.is_leader()) {
        None => {
            await_peers(admin, call, name, node).await?;
            assess(admin, name, node)
        }
        Some(leader) => {
            let request = v1::SlotsAtRiskRequest {
                ring: name.to_string(),
                node: node.to_string(),
            };
            // Ask as this server, because a caller that may make the change need not be allowed to read.
            let mut client = admin_of(&admin.context, &leader.endpoint)?;
            await_leader(
                call,
                leader,
                Access::Read,
                client.get_slots_at_risk(request),
            )
            .await
        }
    };
    match risk {
        Ok(risk) => Ok(changes::spans(&risk.lost)),
        Err(error) if error.code() == Code::Unavailable => Err(error),
        // A leader that refuses will refuse the proposal too.
        Err(ApiError::Passed(_)) => Ok(Spans::default()),
        Err(error) => Err(error),
    }
}

/// If `error` asks the operator to accept data loss while a running node still holds that data, returns
/// an error that says to wait for that node instead.
pub(super) async fn unless_held(
    admin: &Admin,
    call: &Call,
    ring: &RingName,
    error: ApiError,
) -> ApiError {
    let node = match &error {
        ApiError::Rejected(
            rejection @ (Rejection::MayLose { node, .. }
            | Rejection::NoSurvivor { node, .. }
            | Rejection::Survivors { node, .. }),
        ) if rejection.slots_to_confirm().is_some() => node.clone(),
        _ => return error,
    };
    let request = v1::SlotsAtRiskRequest {
        ring: ring.to_string(),
        node: node.to_string(),
    };
    match slots_at_risk(admin, call, request).await {
        Ok(risk) if risk.running.is_empty() => error,
        Ok(v1::SlotsAtRisk { running, .. }) => ApiError::ReplicasRunning { node, running },
        // The check failed, so report that failure. Following the original error's advice unchecked might
        // destroy data.
        Err(error) => error,
    }
}
