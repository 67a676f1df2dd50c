//! `AuditStores`: gives a mover the map to compare the stores with, and keeps its findings, sizes and probes in memory.

use std::collections::BTreeMap;

use annulus_membership::{
    Command, RingCommand,
    external::{ExternalCommand, MAX_TASK_TEXT},
    reports::{StoreProbe, StoreSize},
};
use annulus_proto::{convert, v1};
use annulus_ring::{Epoch, NodeId, RingName, Slot};

use super::{Mover, running_ring, running_view};
use crate::{
    api::{
        forwarding::{Access, Call, Place, await_leader, explain},
        move_task,
        status::ApiError,
    },
    context::{Context, counters},
};

const MAX_NOTICES: usize = 100;

pub(super) async fn audit(
    service: &Mover,
    call: &Call,
    name: &RingName,
    request: v1::AuditStoresRequest,
) -> Result<v1::AuditStoresResponse, ApiError> {
    let context = &service.context;
    if let Place::Leader(leader) = call.place(context).await? {
        let mut client = service.client_of(&leader)?;
        let response = client.audit_stores(call.forwarded_request(request));
        return await_leader(call, &leader, Access::Read, response).await;
    }
    take_sizes(context, name, &request.sizes)?;
    if let Some(probes) = &request.probes {
        take_probes(context, name, probes)?;
    }
    let Some(token) = request.token.map(move_task::token_of) else {
        if request.probes.is_some() {
            return Ok(v1::AuditStoresResponse::default());
        }
        let view = running_view(context, name)?;
        return Ok(move_task::audit(&view.state, name, view.ring()));
    };
    let is_expected = context.read_state(|state| {
        let (ring, now_ms) = (running_ring(state, name)?, context.clock.now_ms());
        if request.notices.len() > MAX_NOTICES {
            return Err(ApiError::field(
                "notices",
                format!("expected at most {MAX_NOTICES}"),
            ));
        }
        for notice in &request.notices {
            check_text("notices", notice)?;
        }
        let mut findings = BTreeMap::new();
        for finding in &request.findings {
            check_text("message", &finding.message)?;
            // A member may have left during the audit.
            if let Ok(node) = finding.node.parse::<NodeId>()
                && ring.members.contains_key(&node)
            {
                findings.insert(node, (finding.diverged, finding.message.clone()));
            }
        }
        context.streams.with_reports(name, |reports| {
            reports
                .movers
                .audited(token, findings, request.notices.clone(), now_ms)
        });
        Ok(ring.external.expects_audits)
    })?;
    if !is_expected {
        let command = RingCommand::External(ExternalCommand::ExpectAudits);
        let (kind, ring) = (counters::kind(&command), name.clone());
        let command = Command::Ring { ring, command };
        // After a rejection, the next audit proposes it again.
        if let Err(error) = context
            .propose(kind, None, command, call.work_timeout())
            .await
        {
            return Err(explain(context, error.into()).await);
        }
    }
    Ok(v1::AuditStoresResponse::default())
}

fn take_sizes(context: &Context, name: &RingName, sizes: &[v1::StoreSize]) -> Result<(), ApiError> {
    if sizes
        .iter()
        .any(|size| size.slots.len() != size.bytes.len())
    {
        return Err(ApiError::field(
            "sizes",
            "expected one number of bytes for each slot",
        ));
    }
    context.read_state(|state| {
        let (ring, now_ms) = (running_ring(state, name)?, context.clock.now_ms());
        for reported in sizes {
            let slots = reported.slots.iter().copied().map(Slot);
            let size = StoreSize {
                epoch: Epoch(reported.epoch),
                slots: slots.zip(reported.bytes.iter().copied()).collect(),
                room_bytes: reported.room_bytes,
            };
            let node = convert::node_id("node", &reported.node)?;
            context.streams.with_reports(name, |reports| {
                reports.movers.sizes.take(ring, &node, &size, now_ms)
            });
        }
        Ok(())
    })
}

fn take_probes(
    context: &Context,
    name: &RingName,
    probes: &v1::StoreProbes,
) -> Result<(), ApiError> {
    let mover = convert::id128("probes.mover_id", &probes.mover_id)?;
    let mut results = BTreeMap::new();
    for result in &probes.results {
        check_text("probes.results.error", result.error())?;
        let probe = StoreProbe {
            address: convert::endpoint("probes.results.address", &result.address)?,
            error: result.error.clone(),
        };
        results.insert(
            convert::node_id("probes.results.node", &result.node)?,
            probe,
        );
    }
    context.read_state(|state| {
        let (ring, now_ms) = (running_ring(state, name)?, context.clock.now_ms());
        context.streams.with_reports(name, |reports| {
            reports.movers.probes.record(ring, mover, results, now_ms);
        });
        Ok(())
    })
}

pub(super) fn check_text(field: &'static str, text: &str) -> Result<(), ApiError> {
    if text.len() > MAX_TASK_TEXT || text.contains(char::is_control) {
        let reason = format!("expected at most {MAX_TASK_TEXT} printable bytes");
        return Err(ApiError::field(field, reason));
    }
    Ok(())
}
