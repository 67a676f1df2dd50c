//! Makes and commits a plan in one step, for commands that request several changes together.

use std::time::Duration;

use annulus_client::{AdminClient, AdminError, admin::Read};
use annulus_membership::plan::MAX_PLAN_CHANGES;
use annulus_proto::{
    risk::{Consent, Risk},
    v1::{self, MutationResponse, planned_change::Change},
};
use annulus_ring::RingName;

use super::{projection::Projection, syntax};
use crate::{
    exit::{Failure, Result},
    input::{Global, accept::spend},
    output::{progress, render, views::RingView},
};

/// How long the layout must stay unchanged before a ring counts as idle. It is longer than the gap
/// between two handover batches.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// How often a plan may lose the race against another change of the ring.
const MAX_CONFLICTS: u32 = 10;
/// The rejections which mean that the ring changed after it was read.
const CONFLICTS: &[&str] = &[
    "ChangesPending",
    "TransitionRuns",
    "WaveRuns",
    "StaleTarget",
    "StalePlan",
    "PlanOutdated",
    "PlanCommitted",
    "UnknownPlan",
];
/// The rejections which mean that the changes need more than one transition.
const TOO_MUCH_AT_ONCE: &[&str] = &["PlanSplits", "BadTarget"];

/// The result of [`submit`].
pub struct Submitted {
    /// The ring from which the changes were derived.
    pub ring: Projection,
    /// The IDs of the accepted changes, with notes. It has no IDs if nothing had to change.
    pub accepted: MutationResponse,
}

/// Requests the changes that `derive` returns for the ring's current state.
///
/// A plan needs an idle ring, so this waits for one and calls `derive` again. With `detach` it fails
/// instead of waiting for another change. Changes that cannot share the plan's transition are queued
/// behind it. An unnamed `consent` is spent on the first risk that `derive` or the servers find.
pub async fn submit(
    global: &Global,
    admin: &AdminClient,
    name: &RingName,
    detach: bool,
    consent: &mut Consent,
    mut derive: impl FnMut(&Projection, &mut Consent) -> Result<Vec<Change>>,
) -> Result<Submitted> {
    let mut conflicts = 0;
    loop {
        let ring = Projection::read(admin, name).await?;
        let changes = derive(&ring, consent)?;
        if changes.is_empty() {
            let accepted = MutationResponse {
                epoch: ring.view.epoch.0,
                ..MutationResponse::default()
            };
            return Ok(Submitted { ring, accepted });
        }
        if let Some(reason) = &ring.view.paused {
            let message = format!("ring {name} is paused: {reason}");
            let next = "run `annulus ring resume RING`, then retry";
            return Err(Failure::rejected("Paused", &message, next));
        }
        if moves_data(&ring) && detach {
            return Err(Failure::rejected(
                "ChangesPending",
                &format!("ring {name} is busy, and changes that go together cannot be queued"),
                "retry without --detach to wait; `annulus status RING` shows what is running",
            ));
        }
        // Storing a plan stops the balancer, so the first attempt does not wait for its moves.
        let stops_balancer = conflicts == 0 && ring.view.is_balancing() && !moves_data(&ring);
        if is_busy(&ring) && !stops_balancer {
            wait_until_idle(global, admin, name, ring).await?;
            continue;
        }
        match commit(admin, name, ring.view.layout_epoch.0, &changes, consent).await {
            Ok((mut accepted, planned)) => {
                spend(consent, &accepted.accepted_risks);
                queue_rest(admin, name, &changes[planned..], consent, &mut accepted).await?;
                return Ok(Submitted { ring, accepted });
            }
            Err(error) if is_among(&error, CONFLICTS) && conflicts < MAX_CONFLICTS => {
                conflicts += 1;
                tokio::time::sleep(QUIET_PERIOD).await;
                let ring = Projection::read(admin, name).await?;
                if !moves_data(&ring) {
                    wait_until_idle(global, admin, name, ring).await?;
                }
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// The cache nodes that lack memory for `changes`, for a refusal that must name every risk. Empty if the servers
/// cannot tell now; they check again when the changes are submitted.
pub async fn memory_warnings(
    admin: &AdminClient,
    name: &RingName,
    changes: &[Change],
) -> Vec<String> {
    if changes.is_empty() {
        return Vec::new();
    }
    let request = v1::GetPlanRequest {
        ring: name.to_string(),
        mode: Read::Linearizable.into(),
        changes: changes.iter().take(MAX_PLAN_CHANGES).map(message).collect(),
        ..Default::default()
    };
    admin
        .plan(request)
        .await
        .unwrap_or_default()
        .memory_warnings
}

/// Waits for `changes`, and returns the ring's epoch afterward if it can be read.
pub async fn wait_for_all(
    global: &Global,
    admin: &AdminClient,
    name: &RingName,
    changes: &[u64],
) -> Result<Option<u64>> {
    let waiting = async {
        for change in changes {
            if let Err(failure) = progress::wait(global, admin, name, *change).await {
                // The leader aborts the changes of a transition together, so the advice must repeat them all.
                let ring = admin
                    .ring(name, Read::Linearizable)
                    .await
                    .map(RingView::from);
                let all = ring.iter().flat_map(|ring| &ring.changes);
                let own = Vec::from_iter(all.filter(|change| changes.contains(&change.id.0)));
                return Err(progress::aborted_by_leader(&own, name).unwrap_or(failure));
            }
        }
        Ok::<(), Failure>(())
    };
    tokio::select! {
        // Each single wait also ends on Ctrl-C, with advice for only its own change.
        biased;
        interrupted = tokio::signal::ctrl_c() => {
            interrupted?;
            let ids = render::commas(changes);
            let message = format!("stopped waiting; change {ids} of ring {name} continues");
            return Err(Failure::unknown(message, progress::follow_up_hint(global, name, changes)));
        }
        ended = waiting => ended?,
    }
    let Ok(status) = admin.ring(name, Read::Linearizable).await else {
        return Ok(None);
    };
    let view = RingView::from(status);
    for shortfall in progress::shortfalls(&view, changes) {
        eprintln!("note: {shortfall}");
    }
    Ok(Some(view.epoch.0))
}

/// The note for nodes that a change has drained.
pub fn keep_running(nodes: &[String], is_external: bool) -> String {
    let names = nodes.join(", ");
    if is_external {
        format!(
            "keep {names} running until a mover has deleted the old copies, after the grace period; \
             see `annulus why-kept RING`"
        )
    } else if nodes.len() == 1 {
        format!(
            "keep {names} running while `annulus status` lists it; its log says when it can be stopped"
        )
    } else {
        format!(
            "keep {names} running while `annulus status` lists them; their logs say when they can be stopped"
        )
    }
}

fn is_among(error: &AdminError, reasons: &[&str]) -> bool {
    matches!(error, AdminError::Refused { name, .. } if reasons.contains(&name.as_str()))
}

/// Whether an operator's change is queued or running.
fn moves_data(ring: &Projection) -> bool {
    let view = &ring.view;
    let runs = view.change_transition().is_some() || view.transitions_left.is_some();
    view.founded && (runs || ring.open_changes().next().is_some())
}

/// Whether the servers would reject a plan, because slots are moving for any reason.
fn is_busy(ring: &Projection) -> bool {
    moves_data(ring) || ring.view.batches > 0 || ring.view.is_balancing()
}

/// Waits for the open changes, or else until no transition or handover runs.
async fn wait_until_idle(
    global: &Global,
    admin: &AdminClient,
    name: &RingName,
    mut ring: Projection,
) -> Result {
    let open: Vec<u64> = ring.open_changes().map(|change| change.id.0).collect();
    if !open.is_empty() {
        eprintln!("waiting for change {} first", render::commas(&open));
        return wait_for_all(global, admin, name, &open).await.map(drop);
    }
    eprintln!("waiting until ring {name} is idle; `annulus status {name}` shows what is running");
    loop {
        let before = ring.view.layout_epoch;
        tokio::time::sleep(QUIET_PERIOD).await;
        ring = Projection::read(admin, name).await?;
        let view = &ring.view;
        let is_idle = !is_busy(&ring) && view.layout_epoch == before;
        if is_idle || view.paused.is_some() || ring.open_changes().next().is_some() {
            return Ok(());
        }
    }
}

/// Commits a plan of as many leading `changes` as one transition can carry out, and returns their number.
async fn commit(
    admin: &AdminClient,
    name: &RingName,
    layout_epoch: u64,
    changes: &[Change],
    consent: &Consent,
) -> Result<(MutationResponse, usize), AdminError> {
    let mut planned: Vec<v1::PlannedChange> = (changes.iter().take(MAX_PLAN_CHANGES))
        .map(message)
        .collect();
    let made = loop {
        let request = v1::MakePlanRequest {
            request_id: admin.request_id(),
            ring: name.to_string(),
            changes: planned.clone(),
        };
        match admin.make_plan(request).await {
            Err(error) if is_among(&error, TOO_MUCH_AT_ONCE) && planned.len() > 1 => {
                planned.pop();
            }
            made => break made?,
        }
    };
    let committed = async {
        if admin.ring(name, Read::Linearizable).await?.layout_epoch != layout_epoch {
            return Err(AdminError::refused(
                "StaleTarget",
                format!("the layout of ring {name} keeps changing"),
            ));
        }
        let request = v1::PlanRequest {
            accept: consent.is_unnamed(),
            accept_risks: consent.names(),
            ..plan_request(admin, name, made.plan_id)
        };
        admin.commit_plan(request).await
    };
    let committed = committed.await;
    // After an outage the servers cannot be reached for this either. The next run drops the plan.
    if !committed.as_ref().is_err_and(AdminError::is_retryable) {
        drop_plans(admin, name, made.plan_id, &planned).await;
    }
    let mut accepted = committed?;
    accepted.notes.extend(made.notes);
    Ok((accepted, planned.len()))
}

/// Drops plan `id`, and the uncommitted plans of the same changes that interrupted runs left behind.
/// Errors are ignored, because a leftover plan has no effect and is evicted in time.
async fn drop_plans(admin: &AdminClient, name: &RingName, id: u64, changes: &[v1::PlannedChange]) {
    let request = v1::ListPlansRequest {
        ring: name.to_string(),
        mode: Read::Linearizable.into(),
    };
    for plan in admin.plans(request).await.unwrap_or_default().plans {
        let is_leftover = plan.id < id && plan.committed.is_empty() && plan.changes == changes;
        if plan.id == id || is_leftover {
            let _ = admin.drop_plan(plan_request(admin, name, plan.id)).await;
        }
    }
}

fn plan_request(admin: &AdminClient, name: &RingName, plan_id: u64) -> v1::PlanRequest {
    v1::PlanRequest {
        request_id: admin.request_id(),
        ring: name.to_string(),
        plan_id,
        ..Default::default()
    }
}

fn message(change: &Change) -> v1::PlannedChange {
    v1::PlannedChange {
        change: Some(change.clone()),
    }
}

/// Queues the changes that did not fit into the plan, and adds their IDs to `accepted`.
async fn queue_rest(
    admin: &AdminClient,
    name: &RingName,
    rest: &[Change],
    consent: &mut Consent,
    accepted: &mut MutationResponse,
) -> Result {
    for change in rest {
        let text = syntax::show(&message(change));
        let queued = match queue(admin, name, change.clone(), consent).await {
            Err(error @ AdminError::Refused { .. }) => {
                let ids = render::commas(&accepted.change_ids);
                return Err(Failure::failed(
                    format!("change {ids} was accepted, but `{text}` was refused: {error}"),
                    "`annulus change list RING` lists the accepted changes",
                ));
            }
            queued => queued?,
        };
        spend(consent, &queued.accepted_risks);
        accepted.change_ids.push(queued.change_id);
        accepted.notes.push(format!(
            "`{text}` cannot share the first transition, and is queued behind it"
        ));
    }
    Ok(())
}

/// Requests one change without a plan. The client assigns the request ID.
async fn queue(
    admin: &AdminClient,
    name: &RingName,
    change: Change,
    consent: &Consent,
) -> Result<MutationResponse, AdminError> {
    let (ring, accept, accept_risks) = (name.to_string(), consent.is_unnamed(), consent.names());
    match change {
        Change::Join(join) => {
            let request = join_request(name, join.clone(), consent);
            match admin.join_node(request).await {
                // The caller has checked this risk for the ring as it will be after all the changes.
                Err(error) if is_among(&error, &["CarriesAll"]) => {
                    let confirmed = join_request(name, join, &consent.and(Risk::EverySlot));
                    admin.join_node(confirmed).await
                }
                joined => joined,
            }
        }
        Change::Drain(v1::PlannedDrain { node }) => {
            let request = v1::DrainNodeRequest {
                ring,
                node,
                accept,
                accept_risks,
                ..Default::default()
            };
            admin.drain_node(request).await
        }
        Change::Weight(v1::PlannedWeight { node, weight }) => {
            let request = v1::SetWeightRequest {
                ring,
                node,
                weight,
                accept,
                accept_risks,
                ..Default::default()
            };
            admin.set_weight(request).await
        }
        Change::Zone(v1::PlannedZone { node, zone, .. }) => {
            let request = v1::SetZoneRequest {
                ring,
                node,
                zone,
                accept,
                accept_risks,
                ..Default::default()
            };
            admin.set_zone(request).await
        }
        Change::Replication(v1::PlannedReplication { rf, w, r, .. }) => {
            let request = v1::SetReplicationRequest {
                ring,
                rf,
                w,
                r,
                accept,
                accept_risks,
                ..Default::default()
            };
            admin.set_replication(request).await
        }
        Change::Layout(v1::PlannedLayout { layout, tokens }) => {
            let request = v1::ConvertRequest {
                ring,
                layout: Some(layout),
                tokens,
                accept,
                accept_risks,
                ..Default::default()
            };
            admin.convert_ring(request).await
        }
        other => Err(AdminError::Invalid {
            message: format!("`{}` needs its own command", syntax::show(&message(&other))),
        }),
    }
}

/// The request for a planned join.
pub fn join_request(
    name: &RingName,
    join: v1::PlannedJoin,
    consent: &Consent,
) -> v1::JoinNodeRequest {
    v1::JoinNodeRequest {
        ring: name.to_string(),
        node: join.node,
        zone: join.zone,
        weight: join.weight,
        accept: consent.is_unnamed(),
        accept_risks: consent.names(),
        ..Default::default()
    }
}
