//! Operators' calls about the members of an external ring, and the refusal of calls that need agents.

use annulus_membership::{
    Command, DEFAULT_WEIGHT, Rejection, RingCommand, RingState, Spans, State,
    advice::for_rejection,
    external::{ExternalCommand, MOVE_LIMITS},
};
use annulus_proto::{convert, risk::Consent, v1};
use annulus_ring::{Availability, Epoch, Generation, Member, NodeId, RingName, Slot, Weight};

use super::{Admin, Decoded, request_id_of, respond, unknown_ring};
use crate::{
    api::{forwarding::Call, known_slot, status::ApiError},
    context::Context,
};

/// A recovery starts below this generation, so that later ones still fit in a JSON number.
const GENERATION_LIMIT: u64 = 1 << 52;

/// The ring with this name, which must be external.
pub(super) fn ring<'a>(state: &'a State, name: &RingName) -> Result<&'a RingState, ApiError> {
    let ring = state.rings.get(name).ok_or_else(|| unknown_ring(name))?;
    if !ring.capabilities().has_movers {
        return Err(Rejection::NotExternal { ring: name.clone() }.into());
    }
    Ok(ring)
}

/// Fails if `ring` is external. `what` names the request, and why it does not apply.
pub(crate) fn require_agents(ring: &RingState, what: &str) -> Result<(), Rejection> {
    if !ring.capabilities().has_agents {
        let what = what.to_owned();
        return Err(Rejection::NotForExternal { what });
    }
    Ok(())
}

pub(super) async fn declare(
    admin: &Admin,
    call: &Call,
    request: v1::DeclareNodeRequest,
) -> Result<v1::MutationResponse, ApiError> {
    let node = convert::node_id("node", &request.node)?;
    let mut omitted_weight = DEFAULT_WEIGHT;
    if request.weight.is_none() && request.old_address.is_none() {
        let name = convert::ring_name("ring", &request.ring)?;
        call.linearize(&admin.context).await?;
        let declared = admin
            .context
            .read_state(|state| Some(state.rings.get(&name)?.registered(&node)?.weight));
        omitted_weight = declared.map_or(DEFAULT_WEIGHT, Weight::get);
    }
    let command = declaration(&request, node, omitted_weight)?;
    admin
        .change(
            call,
            &request.request_id,
            &request.ring,
            command,
            &Consent::Withheld,
        )
        .await
}

fn declaration(request: &v1::DeclareNodeRequest, node: NodeId, omitted_weight: u32) -> Decoded {
    let address = convert::endpoint("address", &request.address)?;
    let command = match &request.old_address {
        None if request.stopped.is_some() => {
            return Err(ApiError::field(
                "old_address",
                "is required if stopped is set",
            ));
        }
        None => ExternalCommand::Declare {
            node,
            address,
            zone: convert::zone("zone", &request.zone)?,
            weight: convert::weight("weight", request.weight.unwrap_or(omitted_weight))?,
        },
        Some(_) if !request.zone.is_empty() || request.weight.is_some() => {
            let reason = "cannot be combined with a zone or weight; change those separately";
            return Err(ApiError::field("old_address", reason));
        }
        Some(old) => ExternalCommand::SetAddress {
            node,
            old: convert::endpoint("old_address", old)?,
            new: address,
            stopped: request.stopped.clone().unwrap_or_default(),
        },
    };
    Ok(RingCommand::External(command))
}

pub(super) fn begin_recovery(request: &v1::BeginRecoveryRequest) -> Decoded {
    recover("an admin requested it".to_owned(), request.generation)
}

/// The command that begins a recovery whose survey exceeds `generation`.
pub(super) fn recover(reason: String, generation: u64) -> Decoded {
    if generation >= GENERATION_LIMIT {
        let reason = format!("found {generation}, expected less than 2^52");
        return Err(ApiError::field("generation", reason));
    }
    let generation = Generation(generation);
    Ok(RingCommand::External(ExternalCommand::Recover {
        reason,
        generation,
    }))
}

pub(super) fn set_move_limit(request: &v1::SetMoveLimitRequest) -> Decoded {
    let moves = request.concurrent_moves;
    if !MOVE_LIMITS.contains(&moves) {
        let (least, most) = MOVE_LIMITS.into_inner();
        let reason = format!("found {moves}, expected {least} to {most}");
        return Err(ApiError::field("concurrent_moves", reason));
    }
    Ok(RingCommand::External(ExternalCommand::SetMoveLimit {
        moves,
    }))
}

pub(super) fn even_owners(_: &v1::EvenOwnersRequest) -> Decoded {
    Ok(RingCommand::External(ExternalCommand::EvenOwners))
}

pub(super) async fn set_availability(
    admin: &Admin,
    call: &Call,
    request: v1::SetAvailabilityRequest,
) -> Result<v1::MutationResponse, ApiError> {
    let node = convert::node_id("node", &request.node)?;
    let availability = if request.down() {
        Availability::Down
    } else {
        Availability::Up
    };
    propose_derived(admin, call, &request.request_id, &request.ring, |ring| {
        Ok(RingCommand::Availability {
            incarnation: member(ring, &node)?.incarnation,
            node,
            availability,
            others: Vec::new(),
        })
    })
    .await
}

pub(super) async fn set_owner(
    admin: &Admin,
    call: &Call,
    request: v1::SetOwnerRequest,
) -> Result<v1::MutationResponse, ApiError> {
    let node = convert::node_id("node", &request.node)?;
    if request.slots.is_empty() == request.from.is_empty() {
        return Err(ApiError::field(
            "slots",
            "set exactly one of slots and from",
        ));
    }
    if request.expected_term == 0 {
        let reason = "is required: the epoch that the caller read before it asked the store";
        return Err(ApiError::field("expected_term", reason));
    }
    let mut selection = None;
    let response = propose_derived(admin, call, &request.request_id, &request.ring, |ring| {
        let slots = match request.from.as_str() {
            "" => named_slots(ring, &request.slots)?,
            from => {
                let slots = inherited_slots(ring, &convert::node_id("from", from)?, &node)?;
                selection = Some(format!(
                    "{node} took slots {} from {from}",
                    Spans::of(slots.clone())
                ));
                slots
            }
        };
        let expected_term = Epoch(request.expected_term);
        let generation = Generation(request.expected_generation);
        let checked = ring.check_history(generation, expected_term, slots[0]);
        checked.map_err(|rejection| ApiError::Reworded {
            rejection: Box::new(rejection),
            message: other_history(&request.ring, generation, ring.generation),
        })?;
        Ok(RingCommand::External(ExternalCommand::SetOwner {
            node,
            slots,
            expected_term,
        }))
    })
    .await;
    if let Err(ApiError::Rejected(Rejection::StaleTerm { found, .. })) = &response {
        renew_epoch(
            &admin.context,
            call,
            convert::ring_name("ring", &request.ring)?,
            *found,
        )
        .await;
    }
    let mut response = response?;
    response.notes.extend(selection);
    Ok(response)
}

fn other_history(ring: &str, reported: Generation, current: Generation) -> String {
    let found = if reported.is_zero() {
        format!(
            "ring {ring} is in generation {current}, and may have used this epoch in an earlier one, so the report \
             needs --generation (expected_generation in the API)"
        )
    } else {
        format!("the report is from generation {reported}, but the ring is in generation {current}")
    };
    format!(
        "{found}; read the generation and the epoch again with `annulus status {ring} -o json`, and then ask the store"
    )
}

/// Publishes the epoch that a refused reporter needs for its next attempt. If this fails, that attempt does it again.
async fn renew_epoch(context: &Context, call: &Call, name: RingName, needed: Epoch) {
    if context.read_state(|state| ring(state, &name).is_ok_and(|ring| ring.epoch < needed)) {
        let command = Command::Ring {
            ring: name,
            command: RingCommand::External(ExternalCommand::RenewEpoch { needed }),
        };
        let _ = context
            .propose("renew_epoch", None, command, call.work_timeout())
            .await;
    }
}

fn named_slots(ring: &RingState, spans: &[v1::SlotSpan]) -> Result<Vec<Slot>, ApiError> {
    let mut slots = Vec::new();
    for &v1::SlotSpan { first, last } in spans {
        known_slot(ring, "slots", last)?;
        if first > last || slots.last() >= Some(&Slot(first)) {
            let reason =
                format!("found {first}-{last}, expected ascending intervals that do not overlap");
            return Err(ApiError::field("slots", reason));
        }
        slots.extend((first..=last).map(Slot));
    }
    Ok(slots)
}

/// The slots that `from` owns and `node` follows. Finding none is an error, because another replica may have
/// been promoted first.
fn inherited_slots(ring: &RingState, from: &NodeId, node: &NodeId) -> Result<Vec<Slot>, ApiError> {
    let (old, new) = (member(ring, from)?.handle, member(ring, node)?.handle);
    let slots: Vec<_> = ring
        .slots
        .slots()
        .filter(|slot| {
            let set = ring.slots.list(*slot);
            // Until an activation, the store can also elect the replica that has just left the set.
            let before = ring.external.unactivated_set(*slot);
            let set = before
                .filter(|_| !set.contains(&new))
                .map_or(set, |earlier| earlier.as_slice());
            set.first() == Some(&old) && set[1..].contains(&new)
        })
        .collect();
    if slots.is_empty() {
        let reason = format!("{from} owns no slot of which {node} is another replica");
        return Err(ApiError::field("from", reason));
    }
    Ok(slots)
}

fn member<'a>(ring: &'a RingState, node: &NodeId) -> Result<&'a Member, Rejection> {
    let member = ring.members.get(node);
    member.ok_or_else(|| Rejection::NotMember { node: node.clone() })
}

/// Proposes a command that depends on the ring's current state.
async fn propose_derived(
    admin: &Admin,
    call: &Call,
    request_id: &[u8],
    name: &str,
    derive: impl FnOnce(&RingState) -> Decoded,
) -> Result<v1::MutationResponse, ApiError> {
    let request_id = request_id_of(request_id)?;
    let name = convert::ring_name("ring", name)?;
    call.linearize(&admin.context).await?;
    let derived = admin
        .context
        .read_state(|state| match state.answer(request_id) {
            Some(outcome) => Err(outcome.clone()),
            None => Ok(ring(state, &name).and_then(derive)),
        });
    match derived {
        Ok(command) => admin.propose(call, request_id, name, command?).await,
        Err(outcome) => respond(outcome, &name),
    }
}

/// On an external ring, replaces a rejection's advice to start or restart an agent.
pub(super) fn reword(context: &Context, call: &Call, error: ApiError) -> ApiError {
    let ApiError::Rejected(rejection) = error else {
        return error;
    };
    let name = call.action.as_ref().and_then(|action| action.ring.as_ref());
    let message = context.read_state(|state| {
        let ring = ring(state, name?).ok()?;
        for_rejection(ring, &rejection).or_else(|| advice(&rejection))
    });
    match message {
        Some(message) => ApiError::Reworded {
            rejection: Box::new(rejection),
            message,
        },
        None => rejection.into(),
    }
}

fn advice(rejection: &Rejection) -> Option<String> {
    let add =
        |node: &str| format!("`annulus node add RING {node} --address HOST:PORT --zone ZONE`");
    Some(match rejection {
        Rejection::NoFounders => format!(
            "no nodes to bootstrap the ring with; declare each with {}",
            add("NODE")
        ),
        Rejection::NotRegistered { node } => format!(
            "node {node} is not declared; run {} first",
            add(node.as_str())
        ),
        Rejection::EndpointTaken { node, endpoint, by } => {
            format!("{by} already has the address {endpoint}; give {node} a store of its own")
        }
        Rejection::ReplacementWeight { by } => format!(
            "replacement {by} has weight 0 and cannot hold slots; declare it again with a nonzero weight"
        ),
        Rejection::TakenForDead { node } => format!(
            "node {node} was declared dead and is being removed; abort the removal, or wait for it and \
             declare an empty store"
        ),
        _ => return None,
    })
}
