//! Refuses a change that will not fit on a node's disk, before it is proposed.

use std::time::Duration;

use annulus_membership::{
    Change, Command, Request, RequestId, RingCommand,
    plan::space::{Disk, Disks, Shortage},
};
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};

use super::Admin;
use crate::{
    api::{
        forwarding::{Access, Call, admin_of, await_leader},
        run_blocking,
        status::ApiError,
    },
    raft::Leader,
};

/// The longest time that a follower waits for the leader's figures.
pub(super) const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// The most nodes that a refusal names.
const NAMED_NODES: usize = 3;

/// Fails if `command` would give a node more data than it has room for. Unknown space refuses nothing.
pub(super) async fn check(
    admin: &Admin,
    call: &Call,
    request_id: RequestId,
    name: &RingName,
    command: &RingCommand,
) -> Result<(), ApiError> {
    if !matches!(
        command,
        RingCommand::Change { .. }
            | RingCommand::ChangeBySteps { .. }
            | RingCommand::CommitPlan { .. }
            | RingCommand::Convert { double: true, .. }
    ) {
        return Ok(());
    }
    let context = &admin.context;
    let (disks, slot_bytes) = disks(admin, call, name).await;
    if disks.fit_anything() {
        return Ok(());
    }
    // A follower may lack the node's registration, or the answer to an earlier try.
    call.linearize(context).await?;
    let ring = context
        .view_for(request_id, name)
        .map(|view| view.ring().clone());
    let Some(ring) = ring else { return Ok(()) };
    let (planned, is_external) = (command.clone(), ring.capabilities().has_movers);
    let shortages =
        run_blocking(move || disks.lacks(disks.incoming(ring, &planned, &slot_bytes))).await?;
    if !shortages.is_empty() && is_new_and_valid(admin, request_id, name, command) {
        return Err(refusal(&shortages, command, is_external));
    }
    Ok(())
}

/// Whether a proposal of `command` would take effect now. Otherwise it gives a better response than a check can.
pub(super) fn is_new_and_valid(
    admin: &Admin,
    request_id: RequestId,
    name: &RingName,
    command: &RingCommand,
) -> bool {
    let request = Request {
        request_id: None,
        command: Command::Ring {
            ring: name.clone(),
            command: command.clone(),
        },
    };
    admin
        .context
        .read_state(|state| state.answer(request_id).is_none() && state.check(&request).is_ok())
}

/// A sentence for each of the first shortages, and one for the rest.
pub(super) fn describe(shortages: &[Shortage], sentence: fn(&Shortage) -> String) -> Vec<String> {
    let mut lacks: Vec<_> = shortages.iter().take(NAMED_NODES).map(sentence).collect();
    if let more @ 1.. = shortages.len().saturating_sub(NAMED_NODES) {
        lacks.push(format!("{more} more node(s) lack room"));
    }
    lacks
}

fn refusal(shortages: &[Shortage], command: &RingCommand, is_external: bool) -> ApiError {
    let (sentence, remedy): (fn(&Shortage) -> String, _) = match is_external {
        true => (
            Shortage::beyond_capacity,
            "raise the capacity and wait for a mover to report it,",
        ),
        false => (Shortage::to_string, "free up space"),
    };
    let lacks = describe(shortages, sentence);
    let anyway = match command {
        RingCommand::CommitPlan { plan } => {
            format!("run `annulus plan commit RING {plan} --ignore-space`")
        }
        RingCommand::Convert { .. }
        | RingCommand::Change {
            change: Change::Layout { .. },
            ..
        } => "repeat the command with --ignore-space".to_owned(),
        _ => "save the change as a plan (see `annulus plan make --help`) and commit that with \
              --ignore-space"
            .to_owned(),
    };
    ApiError::NotEnoughSpace(format!(
        "{}; {remedy} or add nodes first. To {verb} anyway, {anyway}",
        lacks.join("; "),
        verb = if is_external { "start it" } else { "go ahead" }
    ))
}

/// What `command` will copy to the nodes of an external ring whose room is unknown. It must not have been proposed
/// yet. `None` unless the ring's movers audit or measure its stores.
pub(super) async fn unchecked(
    admin: &Admin,
    call: &Call,
    name: &RingName,
    command: &RingCommand,
) -> Option<Vec<String>> {
    use RingCommand::{Change, ChangeBySteps, CommitPlan};
    if !matches!(
        command,
        Change { .. } | ChangeBySteps { .. } | CommitPlan { .. }
    ) {
        return None;
    }
    let ring = admin
        .context
        .view(name)
        .filter(|view| view.ring().capabilities().has_movers)
        .map(|view| view.ring().clone())?;
    let (disks, slot_bytes) = disks(admin, call, name).await;
    if slot_bytes.is_empty() {
        let note =
            "no mover has reported the slots' sizes lately, so the stores' room was not checked";
        return ring.external.expects_audits.then(|| vec![note.to_owned()]);
    }
    let command = command.clone();
    let mut notes =
        run_blocking(move || disks.unchecked(&disks.incoming(ring, &command, &slot_bytes)))
            .await
            .ok()?;
    if let more @ 1.. = notes.len().saturating_sub(NAMED_NODES) {
        notes.truncate(NAMED_NODES);
        notes.push(format!("the room of {more} more node(s) was not checked"));
    }
    Some(notes)
}

/// The disks as the leader knows them, and the slots' sizes if movers report them. Empty if there is no leader or
/// it does not respond.
pub(super) async fn disks(admin: &Admin, call: &Call, name: &RingName) -> (Disks, Vec<u64>) {
    let context = &admin.context;
    let standing = context.node.standing();
    let Some(leader) = standing.leader.as_ref().filter(|_| !standing.is_leader()) else {
        let own = context.view(name).and_then(|view| {
            let (ring, reports, now_ms) = (view.ring(), view.reports()?, context.clock.now_ms());
            Some(match ring.capabilities().has_movers {
                true => (
                    Disks::of_stores(ring, &view.totals, reports, now_ms),
                    reports.movers.sizes.slot_bytes(now_ms).to_vec(),
                ),
                false => (Disks::of(ring, reports), Vec::new()),
            })
        });
        return own.unwrap_or_default();
    };
    let timeout = ASK_TIMEOUT.min(call.work_timeout() / 4);
    let asked = tokio::time::timeout(timeout, ring_status(admin, call, leader, name)).await;
    let Ok(Ok(status)) = asked else {
        tracing::debug!(ring = %name, "cannot ask the leader for free disk space, skipping the check");
        return Default::default();
    };
    let disks = status.node_load.into_iter().filter_map(|(node, load)| {
        let (held, room) = (load.bytes, load.room_bytes);
        Some((NodeId::new(node).ok()?, Disk { held, room }))
    });
    (
        Disks(disks.collect()),
        status.external.unwrap_or_default().slot_bytes,
    )
}

/// The ring's status as `leader` knows it.
pub(super) async fn ring_status(
    admin: &Admin,
    call: &Call,
    leader: &Leader,
    name: &RingName,
) -> Result<v1::RingStatus, ApiError> {
    let request = v1::GetRingRequest {
        mode: v1::ReadMode::Local.into(),
        ring: name.to_string(),
    };
    // Ask as this server, because a caller that may make the change need not be allowed to read.
    let mut client = admin_of(&admin.context, &leader.endpoint)?;
    await_leader(call, leader, Access::Read, client.get_ring(request)).await
}
