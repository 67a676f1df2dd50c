//! Refuses a change that copies more keys to a cache node than its memory holds, unless that is accepted.

use annulus_membership::{
    RequestId, RingCommand, RingState,
    plan::space::{Disk, Disks, fills_memory},
};
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};

use super::{
    Admin,
    foreign_keys::leader_status,
    space::{ASK_TIMEOUT, is_new_and_valid},
};
use crate::api::{forwarding::Call, run_blocking, status::ApiError};

/// Returns the [`warnings`] for a command that may go ahead despite them, and otherwise fails with the first.
pub(super) async fn check(
    admin: &Admin,
    call: &Call,
    request_id: RequestId,
    name: &RingName,
    command: &RingCommand,
    accept: bool,
) -> Result<Option<Vec<String>>, ApiError> {
    let warnings = warnings(admin, call, name, command).await;
    // The slots of a dead member lack a replica until it is removed.
    let is_removal =
        matches!(command, RingCommand::Change { change, .. } if change.forced_removal().is_some());
    if let Some([worst, others @ ..]) = warnings.as_deref().filter(|_| !accept && !is_removal) {
        // A follower may lack the answer to an earlier try.
        call.linearize(&admin.context).await?;
        if is_new_and_valid(admin, request_id, name, command) {
            return Err(ApiError::NotEnoughMemory(match others.len() {
                0 => worst.clone(),
                more => format!("{worst}; {more} more node(s) lack memory"),
            }));
        }
    }
    Ok(warnings)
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
