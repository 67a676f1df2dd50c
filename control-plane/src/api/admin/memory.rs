//! Finds the cache nodes to which a change copies more keys than their memory holds.

use annulus_membership::{
    RingCommand, RingState,
    plan::space::{Disk, Disks, fills_memory},
};
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};

use super::{Admin, foreign_keys::leader_status, space::ASK_TIMEOUT};
use crate::api::{forwarding::Call, run_blocking, status::ApiError};

/// The refusal for a command that has these [`warnings`].
pub(super) fn refusal(command: &RingCommand, warnings: &[String]) -> Option<ApiError> {
    // The slots of a dead member lack a replica until it is removed.
    let is_removal =
        matches!(command, RingCommand::Change { change, .. } if change.forced_removal().is_some());
    let (worst, others) = warnings.split_first().filter(|_| !is_removal)?;
    Some(ApiError::NotEnoughMemory(match others.len() {
        0 => worst.clone(),
        more => format!("{worst}; {more} more node(s) lack memory"),
    }))
}

/// The warnings for `command`, which must not have been proposed yet. `None` if the check does not apply, or if
/// the leader does not respond.
pub(super) async fn warnings(
    admin: &Admin,
    call: &Call,
    name: &RingName,
    command: &RingCommand,
) -> Option<Vec<String>> {
    let context = &admin.context;
    let copies = |ring: &RingState| fills_memory(ring, command);
    if !context.read_state(|state| state.rings.get(name).is_some_and(copies)) {
        return None;
    }
    let timeout = ASK_TIMEOUT.min(call.work_timeout() / 4);
    let asked = tokio::time::timeout(timeout, leader_status(admin, call, name)).await;
    let loads = asked.ok()?.ok()?.node_load;
    let memory = Disks(loads.into_iter().filter_map(capacity).collect());
    if memory.fit_anything() {
        return None;
    }
    let ring = context.view(name)?.ring().clone();
    let command = command.clone();
    run_blocking(move || memory.memory_warnings(ring, &command))
        .await
        .ok()
}

fn capacity((node, load): (String, v1::Load)) -> Option<(NodeId, Disk)> {
    let (held, room) = (load.bytes, load.memory_room_bytes);
    Some((NodeId::new(node).ok()?, Disk { held, room }))
}
