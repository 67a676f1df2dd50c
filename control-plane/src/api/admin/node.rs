//! Calls about nodes, zones and their membership changes.

use std::collections::{BTreeMap, BTreeSet};

use annulus_membership::{
    Blocked, Change, ForcedRemoval, Rejection, Reports, Restart, RingCommand, join_and_remove,
    restart,
};
use annulus_proto::{
    convert,
    risk::{Consent, Risk},
    v1,
};
use annulus_ring::{NodeId, RingName};

use super::{
    Admin, Decoded, change_command, consent, hold_down, reconnect::await_members, request_id_of,
};
use crate::{
    api::{
        changes, count,
        forwarding::{Call, Place, forward},
        status::ApiError,
    },
    hints,
};

pub(super) async fn join(
    admin: &Admin,
    call: &Call,
    request: v1::JoinNodeRequest,
) -> Result<v1::MutationResponse, ApiError> {
    let command = join_command(&request)?;
    let mut consent = consent::of(request.accept, &request.accept_risks)?;
    if request.keep_keys && consent.is_unnamed() {
        consent = Consent::Named([Risk::EverySlot].into());
    }
    let (id, ring) = (&request.request_id, &request.ring);
    admin.change(call, id, ring, command, &consent).await
}

fn join_command(request: &v1::JoinNodeRequest) -> Decoded {
    let zone = match request.zone.as_str() {
        "" => None,
        zone => Some(convert::zone("zone", zone)?),
    };
    let weight = request
        .weight
        .map(|weight| convert::weight("weight", weight))
        .transpose()?;
    let node = convert::node_id("node", &request.node)?;
    let change = Change::Join {
        node,
        zone,
        weight,
        accept: request.accept,
    };
    Ok(change_command(change, None, request.expected_layout_epoch))
}

pub(super) async fn drain(
    admin: &Admin,
    call: &Call,
    mut request: v1::DrainNodeRequest,
) -> Result<v1::MutationResponse, ApiError> {
    let node = convert::node_id("node", &request.node)?;
    let mut command = change_command(
        Change::Drain { node: node.clone() },
        request.steps,
        request.expected_layout_epoch,
    );
    let consent = consent::of(request.accept, &request.accept_risks)?;
    let (id, ring) = admin
        .screen(
            call,
            &request.request_id,
            &request.ring,
            &command,
            consent.is_given(),
        )
        .await?;
    if hold_down::blocks_drain(&admin.context, &ring, &node, request.on_exit) {
        // Only the leader knows whether the node is running again.
        if let Place::Leader(leader) = call.place(&admin.context).await? {
            request.request_id = convert::id128_bytes(id.0);
            return forward!(admin, call, leader.drain_node(request), Write);
        }
        hold_down::end(&admin.context, call, &ring, &node, request.on_exit).await;
    }
    if request.on_exit {
        command = super::self_service::on_exit(command);
    }
    admin
        .propose_change(call, id, ring, command, &consent)
        .await
}

pub(super) async fn replace(
    admin: &Admin,
    call: &Call,
    mut request: v1::ReplaceNodeRequest,
) -> Result<v1::MutationResponse, ApiError> {
    let command = replace_command(&request)?;
    // Only the leader knows which replicas are present.
    if matches!(command, RingCommand::Rebuild { .. })
        && let Place::Leader(leader) = call.place(&admin.context).await?
    {
        request.request_id = convert::id128_bytes(request_id_of(&request.request_id)?.0);
        return forward!(admin, call, leader.replace_node(request), Write);
    }
    let (id, ring) = (&request.request_id, &request.ring);
    let consent = consent::of(request.accept, &request.accept_risks)?;
    let replaced = admin.change(call, id, ring, command, &consent).await;
    replaced.map_err(|error| advise_other_zone(admin, &request, error))
}

/// The rejection of a replacement in another zone advises a drain, which a dead member refuses.
fn advise_other_zone(admin: &Admin, request: &v1::ReplaceNodeRequest, error: ApiError) -> ApiError {
    let ApiError::Rejected(
        rejection @ Rejection::ReplacementZone {
            node,
            zone,
            by,
            other,
        },
    ) = &error
    else {
        return error;
    };
    let name = RingName::new(&request.ring).ok();
    let steps = name.and_then(|name| {
        let view = admin.context.view(&name)?;
        let removal = changes::forced_removal(request.burial.clone()?);
        Some(join_and_remove(view.ring(), node, by, &removal))
    });
    let Some(steps) = steps else {
        return error;
    };
    let advice = hints::join_then_remove(&steps);
    ApiError::Reworded {
        message: format!(
            "{node} is in zone {zone}, but its replacement {by} is in zone {other}; run {advice}"
        ),
        rejection: Box::new(rejection.clone()),
    }
}

fn replace_command(request: &v1::ReplaceNodeRequest) -> Decoded {
    let node = convert::node_id("node", &request.node)?;
    let by = convert::node_id("by", &request.by)?;
    let removal = request.burial.clone().map(changes::forced_removal);
    if let Some(ForcedRemoval { stopped, .. }) = removal.clone().filter(|_| node == by) {
        if request.expected_layout_epoch.is_some() {
            let reason = "a rebuild does not depend on the layout; omit the expected epoch";
            return Err(ApiError::field("expected_layout_epoch", reason));
        }
        return Ok(RingCommand::Rebuild { node, stopped });
    }
    let accept = request.accept;
    let change = Change::Replace {
        node,
        by,
        removal,
        accept,
    };
    Ok(change_command(change, None, request.expected_layout_epoch))
}

pub(super) fn remove(request: &v1::RemoveNodeRequest) -> Decoded {
    let node = convert::node_id("node", &request.node)?;
    let removal = ForcedRemoval {
        accepts_zone_loss: request.accept,
        ..changes::forced_removal(request.burial.clone().unwrap_or_default())
    };
    let change = Change::Remove { node, removal };
    Ok(change_command(change, None, request.expected_layout_epoch))
}

pub(super) fn forget(request: &v1::ForgetNodeRequest) -> Decoded {
    let node = convert::node_id("node", &request.node)?;
    Ok(RingCommand::Forget { node })
}

pub(super) fn set_weight(request: &v1::SetWeightRequest) -> Decoded {
    let node = convert::node_id("node", &request.node)?;
    let weight = convert::weight("weight", request.weight())?;
    let change = Change::Weight { node, weight };
    let expected = request.expected_layout_epoch;
    Ok(change_command(change, request.steps, expected))
}

pub(super) fn set_zone(request: &v1::SetZoneRequest) -> Decoded {
    let change = Change::Zone {
        node: convert::node_id("node", &request.node)?,
        zone: convert::zone("zone", &request.zone)?,
        accept: request.accept,
    };
    Ok(change_command(change, None, request.expected_layout_epoch))
}

pub(super) fn drain_zone(request: &v1::DrainZoneRequest) -> Decoded {
    let change = Change::DrainZone {
        zone: convert::zone("zone", &request.zone)?,
        accept: request.accept,
    };
    Ok(change_command(change, None, request.expected_layout_epoch))
}

pub(super) async fn maintain(
    admin: &Admin,
    call: &Call,
    mut request: v1::MaintainRequest,
) -> Result<v1::MutationResponse, ApiError> {
    let context = &admin.context;
    let node = convert::node_id("node", &request.node)?;
    let command = RingCommand::Maintain {
        node: node.clone(),
        for_ms: request.for_ms,
        accept: request.accept,
    };
    let (id, name) = admin
        .screen(call, &request.request_id, &request.ring, &command, false)
        .await?;
    let (has_refills, is_durable) = context.read_state(|state| {
        state.rings.get(&name).map_or((false, false), |ring| {
            (
                ring.refills_replicas(),
                ring.capabilities().fences_failovers,
            )
        })
    });
    if !(has_refills || is_durable) || request.for_ms.is_none() || request.accept {
        return admin.propose(call, id, name, command).await;
    }
    // Only the leader knows which replicas lack keys.
    if let Place::Leader(leader) = call.place(context).await? {
        request.request_id = convert::id128_bytes(id.0);
        return forward!(admin, call, leader.maintain_node(request), Write);
    }
    if is_durable {
        check_comparisons(admin, call, &name, &node).await?;
    } else {
        await_members(context, call, |ring, _| *ring == name).await?;
        super::store_checks::refresh(context, call, &name).await;
        let slots = context.view_for(id, &name).and_then(|view| {
            let reports = view.reports()?;
            Some(restart::slots_with_only_copies(view.ring(), reports, &node))
        });
        if let Some(slots @ 1..) = slots {
            return Err(ApiError::KeysAtRisk { node, slots });
        }
    }
    admin.propose(call, id, name, command).await
}

/// Fails while other members have yet to compare their replicas with those that `node` would hand over.
async fn check_comparisons(
    admin: &Admin,
    call: &Call,
    name: &RingName,
    node: &NodeId,
) -> Result<(), ApiError> {
    let context = &admin.context;
    let view = admin.view(name)?;
    if view
        .reports()
        .is_some_and(|reports| reports.is_compared(view.ring()))
    {
        return Ok(());
    }
    await_members(context, call, |ring, _| ring == name).await?;
    let view = admin.view(name)?;
    let reports = view.reports().ok_or(ApiError::LeaderMoved)?;
    let now_ms = context.clock.now_ms();
    let awaited = restart::awaited_comparisons(view.ring(), reports, node, now_ms);
    if awaited.is_empty() {
        return Ok(());
    }
    let members: Vec<_> = awaited
        .iter()
        .map(|pending| pending.node.as_str())
        .collect();
    Err(ApiError::ComparisonPending {
        node: node.clone(),
        members: members.join(", "),
    })
}

pub(super) fn settle(_: &v1::SettleRequest) -> Decoded {
    Ok(RingCommand::Settle)
}

pub(super) async fn ok_to_restart(
    admin: &Admin,
    call: &Call,
    request: v1::OkToRestartRequest,
) -> Result<v1::OkToRestartResponse, ApiError> {
    let name = convert::ring_name("ring", &request.ring)?;
    let requested: BTreeSet<NodeId> = request
        .nodes
        .iter()
        .map(|node| convert::node_id("nodes", node))
        .collect::<Result<_, _>>()?;
    // Only the leader receives heartbeats.
    if let Place::Leader(leader) = call.place(&admin.context).await? {
        return forward!(admin, call, leader.ok_to_restart(request), Read);
    }
    await_members(&admin.context, call, |ring, _| *ring == name).await?;
    let unchecked = super::store_checks::run(&admin.context, call, &name).await;
    let now_ms = admin.context.clock.now_ms();
    let view = admin.view(&name)?;
    let (ring, no_reports) = (view.ring(), Reports::default());
    if ring.config.replication.rf == 1 {
        let what = "restart checks with one replica, because every restart stops some slots";
        super::external::require_agents(ring, what)?;
    }
    let reports = view.reports().unwrap_or(&no_reports);
    let answer = restart::assess_without(ring, reports, &requested, &unchecked, now_ms)?;
    let comparisons: BTreeMap<_, _> = answer
        .awaiting_comparison
        .iter()
        .flat_map(|node| restart::awaited_comparisons(ring, reports, node, now_ms))
        .map(|pending| (&pending.node, super::upgrade::comparison(&name, pending)))
        .collect();
    Ok(v1::OkToRestartResponse {
        comparisons: comparisons.into_values().collect(),
        ..restart_response(answer, admin.freshness_now(true))
    })
}

fn restart_response(answer: Restart, freshness: v1::Freshness) -> v1::OkToRestartResponse {
    use v1::ok_to_restart_response::{Batch, Blocked as BlockedMessage, HandingOver, KeysAtRisk};

    let batch = |nodes: Vec<NodeId>| Batch {
        nodes: nodes.iter().map(ToString::to_string).collect(),
    };
    let blocked = |blocked: Blocked| BlockedMessage {
        node: blocked.node.to_string(),
        slot: blocked.slot.0,
        up: count(blocked.up),
        need: count(blocked.need),
    };
    let handing_over = |(node, slots): (NodeId, usize)| HandingOver {
        node: node.to_string(),
        slots: count(slots),
    };
    let at_risk = |risk: restart::KeysAtRisk| KeysAtRisk {
        node: risk.node.to_string(),
        slots: count(risk.slots),
        uncopied: risk.is_uncopied,
        evicted: risk.is_evicted,
    };
    v1::OkToRestartResponse {
        keys_at_risk: answer.keys_at_risk.into_iter().map(at_risk).collect(),
        handing_over: answer.handing_over.into_iter().map(handing_over).collect(),
        moving: answer.moving.into_iter().map(handing_over).collect(),
        catching_up: answer.catching_up.into_iter().map(Into::into).collect(),
        disk_full: answer.disk_full.into_iter().map(Into::into).collect(),
        awaiting_comparison: answer
            .awaiting_comparison
            .into_iter()
            .map(Into::into)
            .collect(),
        comparisons: Vec::new(),
        freshness: Some(freshness),
        together: answer.together,
        batches: answer.batches.into_iter().map(batch).collect(),
        blocked: answer.blocked.into_iter().map(blocked).collect(),
    }
}
