//! The recovery of an external ring. The caller brings the surveys, so the leader keeps nothing in memory.

use annulus_membership::{
    Spans, State,
    recovery::external::{Rebuilt, Record, SlotState, Survey, rebuild},
};
use annulus_proto::{convert, v1};
use annulus_ring::{NodeId, RingName, Slot};

use crate::api::{changes::spans, move_task, status::ApiError};

/// `None` unless the ring is external and in recovery.
pub(super) fn status(state: &State, name: &RingName) -> Option<v1::RecoveryStatus> {
    let ring = state.rings.get(name)?;
    Some(v1::RecoveryStatus {
        survey: Some(move_task::survey(state, name, ring)?),
        ring: name.to_string(),
        reason: Some(ring.recovery.as_ref()?.reason.clone()),
        servers: Some(v1::EpochRef {
            generation: ring.generation.0,
            epoch: ring.epoch.0,
            checksum: convert::checksum_bytes(ring.checksum),
        }),
        absent: ring.members.keys().map(ToString::to_string).collect(),
        ..v1::RecoveryStatus::default()
    })
}

/// Whether the ring is external, or the request treats it as such. Another ring must not ignore `dry_run`.
pub(super) fn apply_to(state: &State, name: &RingName, request: &v1::AdoptRingRequest) -> bool {
    state
        .rings
        .get(name)
        .is_some_and(|ring| ring.capabilities().has_movers)
        || request.dry_run
        || request.stopped.is_some()
        || !request.surveys.is_empty()
        || !request.lost.is_empty()
}

/// The ring that the request's surveys describe, and the slots whose loss it confirms.
pub(super) fn assess(
    state: &State,
    name: &RingName,
    request: &v1::AdoptRingRequest,
    absent: &[NodeId],
) -> Result<(Rebuilt, Spans), ApiError> {
    let surveys: Vec<Survey> = request
        .surveys
        .iter()
        .map(survey)
        .collect::<Result<_, _>>()?;
    let lost = spans(&request.lost);
    if !lost
        .0
        .iter()
        .flat_map(|(first, last)| [first, last])
        .is_sorted()
    {
        return Err(ApiError::field(
            "lost",
            "the ranges must be sorted, and must not overlap",
        ));
    }
    Ok((rebuild(state, name, &surveys, absent)?, lost))
}

fn survey(survey: &v1::MemberSurvey) -> Result<Survey, ApiError> {
    let node = convert::node_id("surveys.node", &survey.node)?;
    let records = survey.entries.iter().map(|entry| record(&node, entry));
    Ok(Survey {
        records: records.collect::<Result<_, _>>()?,
        address: convert::endpoint("surveys.address", &survey.address)?,
        zone: present(&survey.zone)
            .map(|zone| convert::zone("surveys.zone", zone))
            .transpose()?,
        weight: survey
            .weight
            .map(|weight| convert::weight("surveys.weight", weight))
            .transpose()?,
        token: move_task::token_of(convert::required("surveys.token", survey.token)?),
        node,
    })
}

fn record(node: &NodeId, entry: &v1::member_survey::Entry) -> Result<Record, ApiError> {
    let state = match entry.state.as_str() {
        "serving" => SlotState::Serving,
        "fenced" => SlotState::Fenced,
        "staged" => SlotState::Staged,
        "retained" => SlotState::Retained,
        "absent" => SlotState::Absent,
        other => {
            let found = format!("{other:.32}");
            let reason = format!(
                "{node} reports {found:?}; expected serving, fenced, staged, retained or absent"
            );
            return Err(ApiError::field("surveys.entries.state", reason));
        }
    };
    let to = present(&entry.to_node).map(|to| convert::node_id("surveys.entries.to_node", to));
    let address =
        present(&entry.to_address).map(|to| convert::endpoint("surveys.entries.to_address", to));
    let address = address.transpose()?;
    let replicas = entry
        .replicas
        .iter()
        .map(|replica| convert::node_id("surveys.entries.replicas", replica));
    Ok(Record {
        slots: entry.slots.iter().copied().map(Slot).collect(),
        state,
        // No ring has generation 0, and many stores keep zeros where they have no token.
        activation: entry
            .activation
            .filter(|token| token.generation > 0)
            .map(move_task::token_of),
        destination: to.transpose()?.map(|to| (to, address)),
        replicas: replicas.collect::<Result<_, _>>()?,
    })
}

fn present(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}
