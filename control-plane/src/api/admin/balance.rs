//! Configures and shows a ring's load balancer. Both need the nodes' reports, which only the leader has.

use annulus_membership::{
    Operation, Rejection, RingCommand,
    balance::{Measure, Mode},
};
use annulus_proto::{convert, v1};

use super::{Admin, request_id_of};
use crate::api::{
    balance, check_not_recovering,
    forwarding::{Call, Place, forward},
    status::ApiError,
};

pub(super) async fn set(
    admin: &Admin,
    call: &Call,
    mut request: v1::SetBalanceRequest,
) -> Result<v1::MutationResponse, ApiError> {
    let request_id = request_id_of(&request.request_id)?;
    let name = convert::ring_name("ring", &request.ring)?;
    let mode = match request.mode() {
        v1::BalanceMode::Off => Mode::Off,
        v1::BalanceMode::Suggest => Mode::Suggest,
        v1::BalanceMode::On => Mode::On,
        v1::BalanceMode::Unspecified => {
            let found = request.mode;
            let reason = format!("found {found}, expected 1 (off), 2 (suggest) or 3 (on)");
            return Err(ApiError::field("mode", reason));
        }
    };
    let by = match v1::BalanceMeasure::try_from(request.by) {
        Ok(v1::BalanceMeasure::Unspecified) => None,
        Ok(v1::BalanceMeasure::Requests) => Some(Measure::Requests),
        Ok(v1::BalanceMeasure::Bytes) => Some(Measure::Bytes),
        Ok(v1::BalanceMeasure::Keys) => Some(Measure::Keys),
        Err(_) => {
            let found = request.by;
            let reason = format!("found {found}, expected 1 (requests), 2 (bytes) or 3 (keys)");
            return Err(ApiError::field("by", reason));
        }
    };
    if let Place::Leader(leader) = call.place(&admin.context).await? {
        request.request_id = convert::id128_bytes(request_id.0);
        return forward!(admin, call, leader.set_balance(request), Write);
    }
    let unsupported = admin.context.read_state(|state| {
        let is_new = mode != Mode::Off && state.answer(request_id).is_none();
        let ring = state
            .rings
            .get(&name)
            .filter(|ring| is_new && ring.capabilities().has_agents)?;
        let streams = &admin.context.streams;
        streams.while_leading(&name, |reports| reports?.loads().immovable(ring))
    });
    if let Some(reason) = unsupported {
        return Err(Rejection::from(reason).into());
    }
    let every_ms = request.every_ms;
    let command = RingCommand::SetBalance { mode, every_ms, by };
    admin.propose(call, request_id, name, command).await
}

pub(super) async fn get(
    admin: &Admin,
    call: &Call,
    request: v1::GetBalanceRequest,
) -> Result<v1::BalanceStatus, ApiError> {
    let name = convert::ring_name("ring", &request.ring)?;
    if let Place::Leader(leader) = call.place(&admin.context).await? {
        return forward!(admin, call, leader.get_balance(request), Read);
    }
    check_not_recovering(&admin.context, &name)?;
    let now_ms = admin.context.clock.now_ms();
    let view = admin.view(&name)?;
    let ring = view.ring();
    if ring.capabilities().has_movers {
        let operation = Operation::Balance(Measure::Bytes);
        view.state.require(&ring.config, operation)?;
    }
    Ok(balance::status(&name, ring, view.reports(), now_ms, true))
}
