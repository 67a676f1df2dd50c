//! Finds the cache nodes to which a change copies more keys than their memory holds.

use annulus_membership::{
    Change, Command, Entry, PlanId, RingCommand, RingState,
    plan::space::{Disk, Disks, fills_memory},
    plan_command,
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
    let memory = scarce_memory(admin, call, name, command).await?;
    let ring = admin.context.view(name)?.ring().clone();
    let command = command.clone();
    run_blocking(move || memory.memory_warnings(ring, &command))
        .await
        .ok()
}

/// The [`warnings`] for a plan of `changes` that is not stored. `None` also if such a plan is invalid now.
pub(super) async fn warnings_for_unstored_plan(
    admin: &Admin,
    call: &Call,
    name: &RingName,
    changes: Vec<Change>,
) -> Option<Vec<String>> {
    let plan = PlanId(admin.context.view(name)?.ring().last_plan.0 + 1);
    let commit = RingCommand::CommitPlan { plan };
    let memory = scarce_memory(admin, call, name, &commit).await?;
    let mut copy = admin.context.read_state(|state| state.with_only(name));
    let ring = name.clone();
    let checked = run_blocking(move || {
        let command = plan_command(&ring, copy.rings.get(&ring)?, &changes).ok()?;
        copy.apply(&Entry {
            wall_ms: 0,
            request_id: None,
            command: Command::Ring {
                ring: ring.clone(),
                command,
            },
        });
        Some(memory.memory_warnings(copy.rings.get(&ring)?.clone(), &commit))
    });
    checked.await.ok()?
}

/// The nodes' memory, if `command` fills it and some node could not hold the whole ring.
async fn scarce_memory(
    admin: &Admin,
    call: &Call,
    name: &RingName,
    command: &RingCommand,
) -> Option<Disks> {
    let context = &admin.context;
    let copies = |ring: &RingState| fills_memory(ring, command);
    if !context.read_state(|state| state.rings.get(name).is_some_and(copies)) {
        return None;
    }
    let timeout = ASK_TIMEOUT.min(call.work_timeout() / 4);
    let asked = tokio::time::timeout(timeout, leader_status(admin, call, name)).await;
    let loads = asked.ok()?.ok()?.node_load;
    let memory = Disks(loads.into_iter().filter_map(capacity).collect());
    (!memory.fit_anything()).then_some(memory)
}

fn capacity((node, load): (String, v1::Load)) -> Option<(NodeId, Disk)> {
    let (held, room) = (load.bytes, load.memory_room_bytes);
    Some((NodeId::new(node).ok()?, Disk { held, room }))
}
