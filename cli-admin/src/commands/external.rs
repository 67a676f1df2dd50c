//! What the commands that all rings share do differently on an external ring.

use crate::output::views::ChangeKind;
use crate::output::views::ChangeState;
use crate::output::views::NodeState;
use std::time::Duration;

use annulus_client::{AdminClient, admin::Read};
use annulus_proto::v1::MutationResponse;
use annulus_ring::RingName;

use crate::{
    admin::ring_view,
    exit::{Failure, Kind, Result},
    input::Global,
    output::{
        progress,
        views::{ChangeView, NodeView, RingView},
    },
};

/// How long to ask for a ring's kind. Data commands must keep working while the servers do not answer.
const KIND_TIMEOUT: Duration = Duration::from_secs(2);
/// A relay refuses every attempt, so the usual backoff would only delay the command.
const KIND_BACKOFF: Duration = Duration::from_millis(1);

/// Whether a server says that the ring is external. Snapshots do not tell.
pub async fn is_external(global: &Global, ring: &RingName) -> bool {
    external_view(global, ring).await.is_some()
}

async fn external_view(global: &Global, ring: &RingName) -> Option<RingView> {
    if !global.may_read_status() {
        return None;
    }
    let quick = global.at(global.endpoints.clone(), global.timeout.min(KIND_TIMEOUT));
    let admin = quick
        .admin_over(quick.dial().ok()?, Some(KIND_BACKOFF))
        .ok()?;
    let status = admin.ring(ring, Read::Local).await.ok()?;
    status.external.is_some().then(|| status.into())
}

/// Replaces advice about agents in a rejection, if the command's ring is external.
pub async fn advise(global: &Global, ring: Option<&RingName>, failure: Failure) -> Failure {
    let Some(ring) = ring else {
        return failure;
    };
    let node = failure.node.as_deref().unwrap_or("NODE");
    let next = match failure.reason.as_deref().unwrap_or_default() {
        "NotRegistered" | "NoFounders" => Some(format!(
            "run `annulus node add RING {node} --address HOST:PORT --zone ZONE` for each new node"
        )),
        "TooFewNodes" | "TooFewZones" => Some(
            "declare more nodes (see `annulus node add --help`), or pass --accept to bootstrap anyway".to_owned(),
        ),
        "EndpointTaken" => Some("give each node a store and an address of its own".to_owned()),
        "NodeUp" => Some(format!("if it is lost, first run `annulus node down RING {node}`")),
        // The server has chosen commands that suit the ring's state.
        "NodeDown" | "EmptiesZone" | "ShortensLists" => None,
        "AlreadyMember" | "AlreadyDraining" => return advise_rejoin(global, ring, failure).await,
        _ => return failure,
    };
    match next {
        _ if !is_external(global, ring).await => failure,
        Some(next) => failure.with_advice(&next),
        None => failure.with_own_advice(),
    }
}

/// A drained member keeps its name until its copies are deleted.
async fn advise_rejoin(global: &Global, ring: &RingName, failure: Failure) -> Failure {
    let view = external_view(global, ring).await.unwrap_or_default();
    let drained = view.nodes.iter().find(|member| {
        Some(&member.node) == failure.node.as_ref()
            && member.state == NodeState::Draining
            && member.replica_ranges == 0
    });
    let Some(NodeView { node, .. }) = drained else {
        return failure;
    };
    failure.with_advice(&format!(
        "to bring a drained member back, run `annulus ring discard-retained RING --node {node}`; once a \
         mover has deleted its copies, run \
         `annulus node add RING {node} --address HOST:PORT --zone ZONE` and join it"
    ))
}

/// Follows the accepted abort of `changes`, and returns their state in words. An external ring's abort lasts until
/// a mover has ended the running moves, and has drained the joiners that already held slots.
pub(super) async fn follow_abort(
    global: &Global,
    admin: &AdminClient,
    ring: &RingName,
    changes: &[u64],
    detach: bool,
    response: &mut MutationResponse,
) -> Result<&'static str> {
    let view = match ring_view(admin, ring).await {
        Ok(view) if view.is_external() => view,
        _ => return Ok("aborted"),
    };
    if detach {
        let is_open = |id: &u64| view.change(*id).is_some_and(ChangeView::is_open);
        return Ok(if changes.iter().any(is_open) {
            "being aborted"
        } else {
            "aborted"
        });
    }
    progress::announce(global, "the abort is accepted", ring, response);
    for &id in changes {
        let view = wait_for_end(global, admin, ring, id).await?;
        if let Some(drain) = drain_of_joiner(&view, id) {
            let view = wait_for_end(global, admin, ring, drain.id.0).await?;
            check_drained(&view, id, drain.id.0)?;
        }
    }
    response.epoch = ring_view(admin, ring).await?.epoch.0;
    Ok("aborted")
}

/// Waits until a change has ended in any way, and returns the ring. Fails if the user interrupts the wait.
async fn wait_for_end(
    global: &Global,
    admin: &AdminClient,
    ring: &RingName,
    change: u64,
) -> Result<RingView> {
    match progress::wait(global, admin, ring, change).await {
        Err(failure) if failure.kind() == Kind::Unknown => Err(failure),
        _ => Ok(ring_view(admin, ring).await?),
    }
}

/// The drain that follows the aborted change `join`. The leader may have refused that drain already.
fn drain_of_joiner(view: &RingView, join: u64) -> Option<&ChangeView> {
    let joiner = view.change(join)?.joiner()?;
    let later = view.changes.iter().filter(|change| change.id.0 > join);
    later
        .filter(|change| change.kind == ChangeKind::Drain && change.node == joiner)
        .max_by_key(|change| (change.is_open(), change.id.0))
}

/// Fails if `drain` ended without taking back the slots that the aborted change `join` had switched.
fn check_drained(view: &RingView, join: u64, drain: u64) -> Result {
    let Some(drain) = view
        .change(drain)
        .filter(|change| change.state != ChangeState::Done)
    else {
        return Ok(());
    };
    let (ring, name) = (&view.ring, &drain.node);
    let mut nodes = view.nodes.iter();
    let Some(node) = nodes.find(|member| member.node == *name && member.replica_ranges > 0) else {
        return Ok(());
    };
    let message = format!(
        "change {join} is aborted, but {name} still holds {} slot(s), because its drain (change {}) was {}",
        node.replica_ranges, drain.id, drain.state
    );
    let first = if node.down {
        format!("once its store serves, run `annulus node up {ring} {name}`")
    } else {
        format!("see `annulus change show {ring} {}`", drain.id)
    };
    let remove = format!("run `annulus node remove {ring} {name} --dead --stopped REASON`");
    let if_lost = match (node.owned_ranges, view.rf) {
        (0, _) => remove,
        (_, 1) => "see `annulus node address --help` or `annulus ring recover --help`".to_owned(),
        _ => format!(
            "report the new owners of its slots (see `annulus node promote --help`), and {remove}"
        ),
    };
    let next =
        format!("{first}, then run `annulus node drain {ring} {name}`; if it is lost, {if_lost}");
    Err(Failure::failed(message, next))
}
