//! The two calls that a node without a leader makes to a peer.

use std::time::Duration;

use annulus_client::explain;
use annulus_proto::{
    convert::{self, EpochRef},
    v1,
};
use annulus_ring::{Endpoint, NodeId, Slot, admission::Stamp, outage::Statement};
use tokio::time::timeout;
use tonic::{Response, Status};

use crate::context::Shared;

const ASK_TIMEOUT: Duration = Duration::from_secs(3);
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Answer {
    /// `None` if the peer has no view that it may state.
    pub statement: Option<Statement>,
    /// Whether the peer serves a slot from its saved view.
    pub has_resumed: bool,
}

/// Tells `peer` that this node has the view `own`, and asks for the peer's. A node that is `resuming`
/// also asks the peer to vouch for it.
pub(super) async fn ask(
    shared: &Shared,
    own: EpochRef,
    peer: &NodeId,
    endpoint: &Endpoint,
    resuming: bool,
) -> Result<Answer, String> {
    let incarnation = shared.offer().and_then(|offer| {
        let member = offer.lookup().snapshot().member(peer);
        member.map(|member| member.incarnation)
    });
    let held = shared.marks.get().peers.get(peer).copied();
    let request = v1::WitnessRequest {
        stamp: Some(v1::PeerStamp {
            generation: own.generation.0,
            epoch: own.epoch.0,
            ..stamp(shared)
        }),
        receiver: peer.to_string(),
        resuming,
        receiver_mark: (held.filter(|(of, _)| Some(*of) == incarnation))
            .map_or(0, |(_, mark)| mark),
        ..v1::WitnessRequest::default()
    };
    let mut client = (shared.transient_peer(peer, endpoint)).map_err(|error| error.to_string())?;
    let response = within(ASK_TIMEOUT, client.witness(request)).await?;
    let view = response.view.map(EpochRef::try_from).transpose();
    let view = view.map_err(|error| error.to_string())?;
    // The check for a restored directory will act on such a mark. Until then, do not resume.
    let is_current = shared.marks.get().accounts_for(response.mark);
    let resumed = response.resumed_slots.into_iter().map(Slot);
    Ok(Answer {
        statement: view.map(|view| Statement {
            stamp: Stamp {
                generation: view.generation,
                epoch: view.epoch,
            },
            checksum: view.checksum,
            vouches: response.vouches && is_current,
            resumed: (!response.welcomed).then(|| resumed.collect()),
        }),
        has_resumed: response.has_resumed,
    })
}

/// The peer's newest view, not yet verified.
pub(super) async fn fetch(
    shared: &Shared,
    peer: &NodeId,
    endpoint: &Endpoint,
) -> Result<v1::View, String> {
    let request = v1::FetchViewRequest {
        stamp: Some(stamp(shared)),
    };
    let mut client = (shared.transient_peer(peer, endpoint)).map_err(|error| error.to_string())?;
    let response = within(FETCH_TIMEOUT, client.fetch_view(request)).await?;
    convert::required("view", response.view).map_err(|error| error.to_string())
}

/// Names this node from its identity, because the guard may have no view yet.
fn stamp(shared: &Shared) -> v1::PeerStamp {
    let known = shared.identity.get();
    v1::PeerStamp {
        cluster_id: known.cluster_id.map(|id| convert::id128_bytes(id.0)),
        ring: known.ring.to_string(),
        node_id: known.node_id.to_string(),
        incarnation: known.incarnation.0,
        ..v1::PeerStamp::default()
    }
}

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, String> {
    match timeout(limit, call).await {
        Ok(response) => {
            (response.map(Response::into_inner)).map_err(|status| explain::status(&status))
        }
        Err(_) => Err(format!("no response within {limit:?}")),
    }
}
