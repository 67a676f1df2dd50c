//! The bootstrap of an external ring with an existing map.

use annulus_membership::{
    Rejection, Reports, RequestId, State, founders,
    plan::import::{Row, SlotMap},
};
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};

use super::{Admin, respond};
use crate::api::{changes::spans, forwarding::Call, run_blocking, status::ApiError};

/// Runs on the leader. `nodes` are initial members besides those of the map.
pub(super) async fn bootstrap(
    admin: &Admin,
    call: &Call,
    (request_id, ring): (RequestId, RingName),
    mut nodes: Vec<NodeId>,
    map: v1::SlotMap,
    accept: bool,
) -> Result<v1::MutationResponse, ApiError> {
    let state = admin.context.read_state(State::clone);
    if let Some(outcome) = state.answer(request_id) {
        return respond(outcome.clone(), &ring);
    }
    let name = ring.clone();
    let (command, notes) = run_blocking(move || {
        let known = match state.rings.get(&name) {
            None => return Err(Rejection::UnknownRing { ring: name }),
            Some(known) if !known.capabilities().has_movers => {
                return Err(Rejection::NotExternal { ring: name });
            }
            Some(known) if known.founded => return Err(Rejection::AlreadyFounded { ring: name }),
            Some(known) => known,
        };
        let map = decode(map)?;
        nodes.extend(map.nodes(known)?);
        let founders = founders(&state, &name, &nodes, &Reports::default(), 0)?;
        map.bootstrap(known, founders, accept)
    })
    .await??;
    let mut response = admin.propose(call, request_id, ring, command).await?;
    response.notes.extend(notes);
    Ok(response)
}

fn decode(map: v1::SlotMap) -> Result<SlotMap, Rejection> {
    let mut rows = Vec::with_capacity(map.rows.len());
    for (position, row) in (1..).zip(map.rows) {
        let line = if row.line == 0 { position } else { row.line };
        let nodes: Result<_, _> = row
            .nodes
            .iter()
            .map(|node| node.parse::<NodeId>())
            .collect();
        rows.push(Row {
            slots: spans(&row.slots),
            nodes: nodes.map_err(|error| Rejection::BadMap {
                reason: format!("line {line}: {error}"),
            })?,
            line,
        });
    }
    Ok(SlotMap {
        rows,
        used_slots: map.used_slots,
    })
}
