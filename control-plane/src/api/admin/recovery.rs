//! Inspecting and ending a ring's recovery. The leader answers, because nodes report to it.

use std::{sync::Arc, time::Duration};

use annulus_membership::{
    Command, Rejection, RequestId, RingCommand, State,
    recovery::{Assessment, Entries, NodeState, ViewId, external::LOST_SLOTS_LABEL},
};
use annulus_proto::{convert, v1};
use annulus_ring::{NodeId, RingName};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::{Admin, access, audit, request_id_of, respond, surveys, unknown_ring, upgrade::commit};
use crate::{
    api::{
        forwarding::{Call, Place, forward},
        run_blocking,
        status::ApiError,
    },
    context::Context,
};

/// How long to wait for a node to send the view from which the ring will be recovered, and how often to
/// check.
const VIEW_TIMEOUT: Duration = Duration::from_secs(2);
const VIEW_POLL: Duration = Duration::from_millis(20);

struct Findings {
    reason: String,
    /// Whether the start of the recovery is in the Raft log. If not, only this leader's memory blocks
    /// changes to the ring.
    committed: bool,
    assessment: Assessment,
    nodes: Vec<NodeState>,
    lost_revocations: Vec<String>,
}

/// Assesses the nodes' reports. Returns `None` if the ring is not in recovery.
async fn findings(context: &Arc<Context>, ring: &RingName) -> Result<Option<Findings>, ApiError> {
    let deadline = Instant::now() + VIEW_TIMEOUT;
    while Instant::now() < deadline
        && context.read_state(|state| context.recoveries.awaits_view(state, ring))
    {
        sleep(VIEW_POLL).await;
    }
    let (context, ring) = (Arc::clone(context), ring.clone());
    run_blocking(move || {
        let state = &context.read_state(State::clone);
        match context.recoveries.reason(state, &ring) {
            Some(reason) => {
                let (assessment, nodes) = context.recoveries.assess(state, &ring)?;
                Ok(Some(Findings {
                    committed: state
                        .rings
                        .get(&ring)
                        .is_some_and(|known| known.recovery.is_some()),
                    reason,
                    assessment,
                    nodes,
                    lost_revocations: context.recoveries.lost_revocations(state, &ring),
                }))
            }
            None if state.rings.contains_key(&ring) => Ok(None),
            None => Err(unknown_ring(&ring)),
        }
    })
    .await?
}

pub(super) async fn status(
    admin: &Admin,
    call: &Call,
    request: v1::GetRecoveryRequest,
) -> Result<v1::RecoveryStatus, ApiError> {
    let context = &admin.context;
    let ring = convert::ring_name("ring", &request.ring)?;
    if let Place::Leader(leader) = call.place(context).await? {
        return forward!(admin, call, leader.get_recovery(request), Read);
    }
    if let Some(status) = context
        .view(&ring)
        .and_then(|view| surveys::status(&view.state, &ring))
    {
        return Ok(status);
    }
    let Some(found) = findings(context, &ring).await? else {
        return Ok(v1::RecoveryStatus {
            ring: request.ring,
            ..v1::RecoveryStatus::default()
        });
    };
    let assessment = found.assessment;
    let mut differences = assessment.differences();
    differences.extend(access::describe_lost(call, &found.lost_revocations));
    let reported = found.nodes.iter().map(|node| v1::recovery_status::Node {
        node_id: node.hello.registration.node.to_string(),
        incarnation: node.hello.incarnation.0,
        generation: node.view_id.generation.0,
        epoch: node.view_id.epoch.0,
        member: assessment.reported.contains(&node.hello.registration.node),
    });
    Ok(v1::RecoveryStatus {
        ring: request.ring,
        reason: Some(found.reason),
        servers: reference(assessment.servers),
        newest: reference(assessment.newest),
        source: assessment.source.as_ref().map(ToString::to_string),
        reported: reported.collect(),
        absent: assessment.absent.iter().map(ToString::to_string).collect(),
        differences,
        survey: None,
        entries: assessment.entries.as_ref().map(ToString::to_string),
        purges: matches!(
            assessment.entries,
            Some(Entries::Purged(_) | Entries::PurgedIfEmbedded(_))
        ),
    })
}

pub(super) async fn adopt(
    admin: &Admin,
    call: &Call,
    request: v1::AdoptRingRequest,
) -> Result<v1::MutationResponse, ApiError> {
    let context = &admin.context;
    let ring = convert::ring_name("ring", &request.ring)?;
    let request_id = request_id_of(&request.request_id)?;
    let absent = request
        .absent
        .iter()
        .map(|node| convert::node_id("absent", node));
    let absent = absent.collect::<Result<Vec<_>, _>>()?;
    if let Place::Leader(leader) = call.place(context).await? {
        return forward!(admin, call, leader.adopt_ring(request), Write);
    }
    let earlier = context.read_state(|state| state.answer(request_id).cloned());
    if let Some(outcome) = earlier {
        return respond(outcome, &ring);
    }
    if context.read_state(|state| surveys::apply_to(state, &ring, &request)) {
        return adopt_surveys(admin, call, request_id, ring, request, absent).await;
    }
    let found = findings(context, &ring).await?;
    let found = found.ok_or_else(|| Rejection::NotRecovering { ring: ring.clone() })?;
    if let Some(effect @ Entries::Purged(_)) = &found.assessment.entries
        && !request.accept
    {
        let effect = effect.to_string();
        return Err(ApiError::EmptiesServers { ring, effect });
    }
    // The new generation is derived from this time. Nodes ignore a generation below that of the newest
    // backup restore they have seen, so do not go below it even if this server's clock is behind.
    let now_ms = context
        .node
        .wall_ms()
        .max(context.recoveries.history(&ring).0);
    let generation = found.assessment.newest.generation;
    let begin = (!found.committed).then_some(RingCommand::BeginRecovery {
        reason: found.reason,
        generation,
    });
    let parts = run_blocking(move || found.assessment.adopt(&absent, now_ms)).await??;
    // First, because the adoption makes the nodes replace their lists with the servers'.
    let kept = access::revoke_again(admin, call, &ring, found.lost_revocations).await?;
    let commands = begin.into_iter().chain(parts).collect();
    let call = audit::with_results(call, &kept);
    let mut response = install(admin, &call, request_id, ring, commands).await?;
    response.notes.extend(kept);
    Ok(response)
}

async fn adopt_surveys(
    admin: &Admin,
    call: &Call,
    request_id: RequestId,
    ring: RingName,
    request: v1::AdoptRingRequest,
    absent: Vec<NodeId>,
) -> Result<v1::MutationResponse, ApiError> {
    let (state, name) = (admin.context.read_state(State::clone), ring.clone());
    let (rebuilt, parts) = run_blocking(move || {
        let (rebuilt, lost) = surveys::assess(&state, &name, &request, &absent)?;
        let parts = (!request.dry_run).then(|| rebuilt.adopt(request.stopped.as_deref(), &lost));
        Ok::<_, ApiError>((rebuilt, parts.transpose()?))
    })
    .await??;
    let mut response = match parts {
        Some(parts) => {
            let call = audit::with_results(call, &rebuilt.losses);
            install(admin, &call, request_id, ring, parts).await?
        }
        None => v1::MutationResponse::default(),
    };
    let lost =
        (!rebuilt.lost.is_empty()).then(|| format!("{LOST_SLOTS_LABEL}{}", rebuilt.lost.quote()));
    let notes = rebuilt.notes.into_iter().chain(lost).chain(rebuilt.losses);
    response.notes = notes.chain(response.notes).collect();
    Ok(response)
}

/// Commits the commands of an adoption. The last one answers the request.
async fn install(
    admin: &Admin,
    call: &Call,
    request_id: RequestId,
    ring: RingName,
    mut commands: Vec<RingCommand>,
) -> Result<v1::MutationResponse, ApiError> {
    let context = &admin.context;
    let last = commands.pop().expect("an adoption has at least one part");
    for command in commands {
        let ring = ring.clone();
        commit(context, call, "adopt", Command::Ring { ring, command }).await?;
    }
    admin.propose(call, request_id, ring, last).await
}

fn reference(view_id: ViewId) -> Option<v1::EpochRef> {
    (!view_id.epoch.is_zero()).then(|| v1::EpochRef {
        generation: view_id.generation.0,
        epoch: view_id.epoch.0,
        checksum: view_id
            .checksum
            .map(|sum| Bytes::copy_from_slice(&sum.0))
            .unwrap_or_default(),
    })
}
