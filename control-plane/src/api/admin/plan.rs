//! Calls about plans: sets of membership changes that an operator previews before committing them. The
//! leader creates plans and estimates their cost from node reports. Every server stores them.

use annulus_membership::{
    Change, Held, Plan, PlanId, Rejection, RingCommand, RingState,
    plan::{
        Base, Facts, Load, NodeOutlook, Outlook, PairOutlook, Undo, UndoMethod, ZoneOutlook,
        outlook,
    },
    plan_command,
};
use annulus_proto::{convert, v1};
use annulus_ring::{Handle, NodeId, Snapshot};

use super::{Admin, Decoded, decode_stored, request_id_of, respond, unknown_ring};
use crate::api::{
    changes, count,
    forwarding::{Call, Place, forward},
    run_blocking,
    status::ApiError,
};
use crate::hints;

/// The number of the last transition step (end). After it, only a new change can undo the plan.
const SETTLED: u32 = 8;

pub(super) async fn make(
    admin: &Admin,
    call: &Call,
    mut request: v1::MakePlanRequest,
) -> Result<v1::MutationResponse, ApiError> {
    let request_id = request_id_of(&request.request_id)?;
    let ring = convert::ring_name("ring", &request.ring)?;
    let planned = decode(&request.changes)?;
    // Plan on the leader, whose state includes every committed entry.
    if let Place::Leader(leader) = call.place(&admin.context).await? {
        // The leader must use the ID that this server may have chosen.
        request.request_id = convert::id128_bytes(request_id.0);
        return forward!(admin, call, leader.make_plan(request), Write);
    }
    let base = admin.context.read_state(|state| {
        if let Some(outcome) = state.answer(request_id) {
            return Err(respond(outcome.clone(), &ring));
        }
        // Computing the new replica sets is slow, so it runs on a copy of the ring. The state machine
        // rejects the plan if the layout changes meanwhile.
        let base = state
            .rings
            .contains_key(&ring)
            .then(|| state.with_only(&ring));
        base.ok_or_else(|| Err(unknown_ring(&ring)))
    });
    let base = match base {
        Ok(base) => base,
        Err(answer) => return answer,
    };
    for change in &planned {
        if let Change::Replication { to, accept: false } = change
            && let Some((_, refusal)) = super::consent::replication_risks(&base, &ring, *to).pop()
        {
            return Err(refusal);
        }
    }
    let name = ring.clone();
    match run_blocking(move || plan_command(&name, &base.rings[&name], &planned)).await? {
        Ok(command) => {
            super::risk::check(admin, call, request_id, &ring, &command).await?;
            admin.propose(call, request_id, ring, command).await
        }
        Err(rejection) => Err(super::risk::unless_held(admin, call, &ring, rejection.into()).await),
    }
}

fn decode(planned: &[v1::PlannedChange]) -> Result<Vec<Change>, ApiError> {
    planned.iter().cloned().map(changes::change).collect()
}

pub(super) async fn commit(
    admin: &Admin,
    call: &Call,
    request: v1::PlanRequest,
) -> Result<v1::MutationResponse, ApiError> {
    let request_id = request_id_of(&request.request_id)?;
    let ring = convert::ring_name("ring", &request.ring)?;
    let plan = PlanId(request.plan_id);
    let command = RingCommand::CommitPlan { plan };
    let consent = super::consent::of(request.accept, &request.accept_risks)?;
    super::risk::check(admin, call, request_id, &ring, &command).await?;
    if !request.ignore_space {
        super::space::check(admin, call, request_id, &ring, &command).await?;
    }
    admin
        .propose_change(call, request_id, ring, command, &consent)
        .await
}

pub(super) fn discard(request: &v1::PlanRequest) -> Decoded {
    let plan = PlanId(request.plan_id);
    Ok(RingCommand::DropPlan { plan })
}

pub(super) async fn list(
    admin: &Admin,
    call: &Call,
    request: v1::ListPlansRequest,
) -> Result<v1::ListPlansResponse, ApiError> {
    let name = convert::ring_name("ring", &request.ring)?;
    let freshness = admin.freshness(call, request.mode).await?;
    let plans = admin.context.read_state(|state| {
        let ring = state.rings.get(&name).ok_or_else(|| unknown_ring(&name))?;
        let plans = ring.plans.iter();
        Ok::<_, ApiError>(plans.map(|(id, plan)| head(ring, *id, plan)).collect())
    })?;
    Ok(v1::ListPlansResponse {
        freshness: Some(freshness),
        plans,
    })
}

pub(super) async fn get(
    admin: &Admin,
    call: &Call,
    request: v1::GetPlanRequest,
) -> Result<v1::GetPlanResponse, ApiError> {
    let name = convert::ring_name("ring", &request.ring)?;
    let (place, freshness) = admin.place(call, request.mode).await?;
    if let Place::Leader(leader) = place {
        return forward!(admin, call, leader.get_plan(request), Read);
    }
    if !request.changes.is_empty() {
        let planned = decode(&request.changes)?;
        let warnings = super::memory::warnings_for_unstored_plan(admin, call, &name, planned);
        return Ok(v1::GetPlanResponse {
            freshness: Some(freshness),
            plan: None,
            memory_warnings: warnings.await.unwrap_or_default(),
        });
    }
    let id = PlanId(request.plan_id);
    let (view, kept) = admin.context.node.shared().read(|state, snapshot_store| {
        let view = admin.context.view_in(state, &name);
        let view = view.ok_or_else(|| unknown_ring(&name))?;
        let ring = view.ring();
        let plan = ring
            .plans
            .get(&id)
            .ok_or(Rejection::UnknownPlan { plan: id })?;
        // If the layout has changed since the plan was made, read the plan's base from the snapshot
        // store.
        let outdated = plan.base_layout_epoch != ring.layout_epoch;
        let kept = outdated.then(|| snapshot_store.get(&name, plan.base_layout_epoch));
        Ok::<_, ApiError>((view, kept))
    })?;
    let mut facts = view
        .reports()
        .map(|reports| match view.ring().capabilities().has_movers {
            true => Facts::of_stores(view.ring(), reports, admin.context.clock.now_ms()),
            false => Facts::of(reports),
        });
    if let Some(facts) = &mut facts {
        for (node, load) in admin.context.streams.loads(&name, 0) {
            let deleted = load.foreign_keys.max(load.unserved_keys);
            facts.add_usage(&node, load.keys, load.bytes, deleted);
        }
    }
    let commit = RingCommand::CommitPlan { plan: id };
    let warnings = super::memory::warnings(admin, call, &name, &commit).await;
    let memory_warnings = warnings.unwrap_or_default();
    let mut plan = run_blocking(move || {
        let base = kept.map(|bytes| decode_stored(&name, &bytes?));
        status(view.ring(), id, base.as_ref(), facts.as_ref(), &request)
    })
    .await?;
    let uncommitted = plan.as_mut().filter(|plan| plan.committed.is_empty());
    if let Some(outlook) = uncommitted.and_then(|plan| plan.outlook.as_mut()) {
        outlook.warnings.extend_from_slice(&memory_warnings);
    }
    Ok(v1::GetPlanResponse {
        freshness: Some(freshness),
        plan,
        memory_warnings,
    })
}

/// The fields that both `ListPlans` and `GetPlan` return.
fn head(ring: &RingState, id: PlanId, plan: &Plan) -> v1::PlanStatus {
    v1::PlanStatus {
        id: id.0,
        changes: plan.changes.iter().map(changes::message).collect(),
        base_layout_epoch: plan.base_layout_epoch.0,
        layout_epoch: ring.layout_epoch.0,
        assigner_version: plan.assigner_version,
        created_at_ms: plan.created_at_ms,
        committed: plan.committed.iter().map(|change| change.0).collect(),
        changed_ranges: count(plan.target.len()),
        slot_bits: ring.config.slot_bits.into(),
        ..v1::PlanStatus::default()
    }
}

/// A plan's full status. `outdated` is `Some` if the layout has changed since the plan was made, and then
/// holds the snapshot of the plan's base epoch, if that is still stored.
fn status(
    ring: &RingState,
    id: PlanId,
    outdated: Option<&Option<Snapshot>>,
    facts: Option<&Facts>,
    request: &v1::GetPlanRequest,
) -> Option<v1::PlanStatus> {
    let plan = ring.plans.get(&id)?;
    let base = match outdated {
        None => Some(Base::of(ring)),
        Some(kept) => kept.as_ref().map(Base::of_snapshot),
    };
    let limit = request.copy_bytes_per_second.filter(|limit| *limit > 0);
    let outlook = base
        .as_ref()
        .map(|base| outlook(base, plan, ring, facts, limit));
    Some(v1::PlanStatus {
        outlook: outlook.map(|outlook| outlook_message(&request.ring, ring, outlook)),
        lists: if request.lists {
            lists(plan, base.as_ref())
        } else {
            Vec::new()
        },
        ..head(ring, id, plan)
    })
}

fn lists(plan: &Plan, base: Option<&Base<'_>>) -> Vec<v1::PlannedList> {
    let name = |handle: &Handle| -> String {
        let holder = plan.holders.iter().find(|holder| holder.handle == *handle);
        let holder = holder.map(|holder| &holder.node);
        let node: Option<&NodeId> = holder.or_else(|| base?.node(*handle));
        node.map(ToString::to_string).unwrap_or_default()
    };
    let change = |change: &annulus_ring::SlotChange| v1::PlannedList {
        slot: change.slot.0,
        before: base
            .map(|base| base.list(change.slot).iter().map(name).collect())
            .unwrap_or_default(),
        after: change.to.iter().map(name).collect(),
    };
    plan.target.iter().map(change).collect()
}

fn outlook_message(ring_name: &str, ring: &RingState, outlook: Outlook) -> v1::PlanOutlook {
    v1::PlanOutlook {
        changed_ranges: outlook.changed_ranges,
        copies: outlook.copies,
        copied: outlook.copied.map(amount),
        pairs: outlook.pairs.into_iter().map(pair).collect(),
        nodes: outlook.nodes.into_iter().map(node).collect(),
        zones: outlook.zones.into_iter().map(zone).collect(),
        short_ranges_before: outlook.spread.short_before,
        short_ranges_after: outlook.spread.short_after,
        unspread_ranges_before: outlook.spread.unspread_before,
        unspread_ranges_after: outlook.spread.unspread_after,
        leaving_hand_overs: outlook.hand_overs.leaving,
        leaving_waves: outlook.hand_overs.leaving_waves,
        evening_hand_overs: outlook.hand_overs.evening,
        copy_ms: outlook.copy_ms,
        external: ring.capabilities().has_movers,
        soak_ms: ring.config.soak_ms,
        grace_ms: ring.config.grace_ms,
        undo: outlook.undo.into_iter().map(undo).collect(),
        unknown: outlook.unknown.iter().map(ToString::to_string).collect(),
        warnings: hints::fill_all(&outlook.warnings, ring_name),
    }
}

fn amount(held: Held) -> v1::Amount {
    v1::Amount {
        bytes: held.bytes,
        keys: held.keys,
    }
}

fn pair(pair: PairOutlook) -> v1::PlanPair {
    v1::PlanPair {
        source: pair.source.to_string(),
        gainer: pair.gainer.to_string(),
        ranges: pair.ranges,
        amount: pair.estimate.map(amount),
        crosses_zones: pair.crosses_zones,
    }
}

fn load(load: Load) -> v1::PlanLoad {
    v1::PlanLoad {
        ranges: load.ranges,
        owned: load.owned,
        share_ppm: load.share_ppm,
        held: load.held.map(amount),
    }
}

fn node(node: NodeOutlook) -> v1::PlanNode {
    v1::PlanNode {
        node: node.node.to_string(),
        zone: node.zone.to_string(),
        weight_before: node.weight_before,
        weight_after: node.weight_after,
        before: Some(load(node.before)),
        after: Some(load(node.after)),
        gained: node.gained,
        gained_amount: node.gained_estimate.map(amount),
        lost: node.lost,
        retained: node.retained,
        peak_bytes: node.peak_bytes,
        free_bytes: node.free_bytes,
        lacking_bytes: node.lacking_bytes,
        copy_bytes_per_second: node.copy_bytes_per_second,
        copy_ms: node.copy_ms,
    }
}

fn zone(zone: ZoneOutlook) -> v1::PlanZone {
    v1::PlanZone {
        zone: zone.zone.to_string(),
        nodes_before: zone.nodes_before,
        nodes_after: zone.nodes_after,
        weight_before: zone.weight_before,
        weight_after: zone.weight_after,
        ranges_before: zone.ranges_before,
        ranges_after: zone.ranges_after,
        copies_in: zone.copies_in,
    }
}

fn undo(undo: Undo) -> v1::PlanUndo {
    let step = match (undo.step, undo.way) {
        (Some(step), _) => u32::from(step.number()),
        (None, UndoMethod::NewChange) => SETTLED,
        (None, UndoMethod::Drop | UndoMethod::Abort | UndoMethod::FlipBack) => 0,
    };
    v1::PlanUndo {
        step,
        way: undo.way.as_str().to_owned(),
        copies: undo.copies,
        wasted: undo.wasted.map(amount),
        words: undo.words,
    }
}
