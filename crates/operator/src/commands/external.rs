//! What the commands that all rings share do differently on an external ring.

use std::time::Duration;

use annulus_client::{AdminClient, admin::Read};
use annulus_proto::v1::MutationResponse;
use annulus_ring::RingName;

use crate::{
    admin::ring_view,
    exit::{Failure, Kind, Result},
    input::Global,
    output::{progress, views::ChangeView},
};

/// How long to ask for a ring's kind. Data commands must keep working while the servers do not answer.
const KIND_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a server says that the ring is external. Snapshots do not tell.
pub async fn is_external(global: &Global, ring: &RingName) -> bool {
    let quick = global.at(global.endpoints.clone(), global.timeout.min(KIND_TIMEOUT));
    let Some(admin) = quick.admin().ok().filter(|_| global.may_read_status()) else {
        return false;
    };
    let status = admin.ring(ring, Read::Local).await;
    status.is_ok_and(|status| status.external.is_some())
}

/// Replaces advice about agents in a rejection, if the command's ring is external.
pub async fn advise(global: &Global, ring: Option<&RingName>, failure: Failure) -> Failure {
    let next = match failure.reason.as_deref().unwrap_or_default() {
        "NotRegistered" | "NoFounders" => {
            "declare each node with `annulus node add RING NODE --address HOST:PORT --zone ZONE`"
        }
        "TooFewNodes" | "TooFewZones" => {
            "declare more nodes with `annulus node add`, or pass --accept to bootstrap anyway"
        }
        "EndpointTaken" => "give each node a store and an address of its own",
        "NodeDown" => "once its store serves, run `annulus node up RING NODE`",
        "NodeUp" => "if it is lost, first run `annulus node down RING NODE`",
        "ShortensLists" | "EmptiesZone" => {
            "declare a node in the same zone, then run `annulus node replace RING OLD NEW`"
        }
        _ => return failure,
    };
    match ring {
        Some(ring) if is_external(global, ring).await => failure.with_advice(next),
        _ => failure,
    }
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
        let waited = progress::wait(global, admin, ring, id).await;
        // That wait reports an aborted change as a failure. Only an interruption matters here.
        if waited
            .as_ref()
            .is_err_and(|failure| failure.kind() == Kind::Unknown)
        {
            waited?;
        }
        let view = ring_view(admin, ring).await?;
        let joiner = view.change(id).and_then(ChangeView::joiner);
        let reversal = view
            .changes
            .iter()
            .find(|one| one.is_open() && one.kind == "drain" && Some(one.node.as_str()) == joiner);
        if let Some(drain) = reversal {
            progress::wait(global, admin, ring, drain.id.0).await?;
        }
    }
    response.epoch = ring_view(admin, ring).await?.epoch.0;
    Ok("aborted")
}
