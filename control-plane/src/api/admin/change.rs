//! Listing, awaiting and aborting accepted changes.

use std::{collections::BTreeSet, time::Duration};

use annulus_membership::{
    ChangeId, Rejection, Reports, RequestId, RingCommand, advice, check_abort_without,
};
use annulus_proto::{convert, v1};
use annulus_ring::{NodeId, RingName, Step};
use tokio::time::{Instant, sleep};

use super::{Admin, reconnect::await_members, request_id_of, unknown_ring};
use crate::{
    api::{
        forwarding::{Call, Place, forward},
        run_blocking, show,
        status::ApiError,
    },
    hints,
};

/// While a waiting call sees no new log entry for its ring, it checks this often that the server still has a leader.
pub(super) const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long [`abort`] waits for a node that seems dead, but may only be reconnecting.
const RECONNECT_GRACE: Duration = Duration::from_secs(2);

pub(super) async fn list(
    admin: &Admin,
    call: &Call,
    request: v1::ListChangesRequest,
) -> Result<v1::ListChangesResponse, ApiError> {
    let name = convert::ring_name("ring", &request.ring)?;
    let freshness = Some(admin.freshness(call, request.mode).await?);
    admin.context.read_state(|state| {
        let ring = state.rings.get(&name).ok_or_else(|| unknown_ring(&name))?;
        let records = ring.changes.iter();
        let changes = records
            .map(|(id, record)| show::change(id.0, record))
            .collect();
        Ok(v1::ListChangesResponse { freshness, changes })
    })
}

pub(super) async fn wait(
    admin: &Admin,
    call: &Call,
    request: v1::WaitChangeRequest,
) -> Result<v1::ChangeStatus, ApiError> {
    let context = &admin.context;
    let name = convert::ring_name("ring", &request.ring)?;
    let change = ChangeId(request.change_id);
    if request.change_id == 0 {
        return Err(ApiError::field("change_id", "is required; IDs start at 1"));
    }
    let limit = request
        .timeout_ms
        .map_or(Duration::MAX, Duration::from_millis);
    let start = Instant::now();
    let linearizable = v1::ReadMode::Linearizable.into();
    // Catch up with the leader first: the change may have been accepted a moment ago, through another
    // server.
    admin.freshness(call, linearizable).await?;
    let mut applied = context.node.shared().entries.subscribe(&name);
    loop {
        let left = limit.saturating_sub(start.elapsed());
        let status = context.read_state(|state| {
            let ring = state.rings.get(&name).ok_or_else(|| unknown_ring(&name))?;
            let record = ring
                .changes
                .get(&change)
                .ok_or(Rejection::UnknownChange { change })?;
            let finished = record.phase.ended() || left.is_zero();
            Ok::<_, ApiError>(finished.then(|| show::change(change.0, record)))
        })?;
        if let Some(status) = status {
            return Ok(status);
        }
        tokio::select! {
            biased;
            () = context.stop.cancelled() => {
                return Err(ApiError::Stopping("the change continues".to_owned()));
            }
            Ok(()) = applied.changed() => {}
            () = sleep(left.min(LEADER_CHECK_INTERVAL)) => if left > LEADER_CHECK_INTERVAL {
                let call = &Call::from_metadata(context, &Default::default());
                admin.freshness(call, linearizable).await?;
            }
        }
    }
}

pub(super) async fn abort(
    admin: &Admin,
    call: &Call,
    mut request: v1::AbortChangeRequest,
) -> Result<v1::MutationResponse, ApiError> {
    super::self_service::check_abort(admin, call, &request).await?;
    let context = &admin.context;
    let request_id = request_id_of(&request.request_id)?;
    let name = convert::ring_name("ring", &request.ring)?;
    let change = ChangeId(request.change_id);
    // Only the leader receives heartbeats.
    if let Place::Leader(leader) = call.place(context).await? {
        request.request_id = convert::id128_bytes(request_id.0);
        return forward!(admin, call, leader.abort_change(request), Write);
    }
    let deadline = Instant::now() + RECONNECT_GRACE;
    let accepted_risk = loop {
        let rolls_back = context.read_state(|state| {
            let transition = state
                .rings
                .get(&name)
                .and_then(|ring| ring.transition.as_ref());
            transition.is_some_and(|transition| transition.step == Step::Switched)
        });
        // A store may have lost keys since its agent's last check.
        let unchecked = match rolls_back && !request.accept {
            true => super::store_checks::refresh(context, call, &name).await,
            false => BTreeSet::new(),
        };
        match abort_risk(admin, request_id, &name, change, unchecked).await? {
            Some((Rejection::RestoresDeadNode { .. }, true))
                if !request.accept && Instant::now() < deadline =>
            {
                await_members(context, call, |ring, _| *ring == name).await?;
                sleep(RECONNECT_GRACE / 20).await;
            }
            Some((risk, _)) if !request.accept => return Err(risk.into()),
            risk => break risk.map(|(risk, _)| risk),
        }
    };
    let warnings = context.read_state(|state| {
        let ring = state.rings.get(&name)?;
        Some(advice::for_abort(ring, change, accepted_risk.as_ref()))
    });
    let warnings = hints::fill_all(&warnings.unwrap_or_default(), name.as_str());
    let command = RingCommand::Abort { change };
    let mut response = admin.propose(call, request_id, name, command).await?;
    response.notes.extend(warnings);
    Ok(response)
}

/// Why the abort needs the operator's consent, and whether an agent's next report could change that. `None` also if
/// this request ID was already answered or the ring is unknown, because the proposal gives the right response then.
async fn abort_risk(
    admin: &Admin,
    request_id: RequestId,
    name: &RingName,
    change: ChangeId,
    unchecked: BTreeSet<NodeId>,
) -> Result<Option<(Rejection, bool)>, ApiError> {
    let context = &admin.context;
    let Some(view) = context.view_for(request_id, name) else {
        return Ok(None);
    };
    let (now_ms, has_agents) = (
        context.clock.now_ms(),
        view.ring().capabilities().has_agents,
    );
    let check = move || {
        let no_reports = Reports::default();
        let reports = view.reports().filter(|_| has_agents);
        let reports = reports.unwrap_or(&no_reports);
        check_abort_without(view.ring(), change, reports, &unchecked, now_ms)
    };
    // The check of an external ring reads no report, and may compute a placement.
    let checked = if has_agents {
        check()
    } else {
        run_blocking(check).await?
    };
    Ok(checked.err().map(|risk| (risk, has_agents)))
}
