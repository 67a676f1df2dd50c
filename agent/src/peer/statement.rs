//! States this node's view to a peer, vouches for a restarted one, and passes the view on.

use std::sync::Arc;

use annulus_proto::v1;
use annulus_ring::{Availability, outage::Vouch};
use tonic::Status;
use tracing::warn;

use crate::{
    context::{Shared, outage::Offer},
    guard::SourceStamp,
};

/// The fields of a `Witness` response that describe this node's view.
pub(super) async fn state(
    shared: &Arc<Shared>,
    caller: &SourceStamp,
    request: &v1::WitnessRequest,
) -> v1::WitnessResponse {
    let Some(offer) = shared.offer() else {
        return v1::WitnessResponse::default();
    };
    let id = offer.id();
    let is_member = offer.lookup().snapshot().member(&caller.node).is_some();
    if is_member && caller.generation == id.generation && caller.epoch > id.epoch {
        shared.outage.note_ahead(caller.node.clone());
    }
    let vouches = request.resuming && vouch(shared, &*offer, caller, request.receiver_mark).await;
    let (view, trust) = (shared.guard.view(), shared.guard.trust());
    let resumed = trust.resumed.as_deref();
    // The caller reads the slot numbers under the stated view.
    let listed = resumed.filter(|_| vouches && view.epoch() == id.epoch);
    let listed = listed.filter(|resumed| resumed.converted == view.converted);
    v1::WitnessResponse {
        view: Some(id.into()),
        vouches,
        welcomed: view.lookup.is_some() && resumed.is_none(),
        has_resumed: resumed.is_some_and(|resumed| !resumed.slots.is_empty()),
        resumed_slots: (listed.iter())
            .flat_map(|resumed| resumed.slots.iter().map(|slot| slot.0))
            .collect(),
        ..v1::WitnessResponse::default()
    }
}

/// Durably records that the caller may resume under the offered view. Returns whether it may.
async fn vouch(shared: &Arc<Shared>, offer: &dyn Offer, caller: &SourceStamp, mark: u64) -> bool {
    let (id, snapshot) = (offer.id(), offer.lookup().snapshot());
    let own = snapshot.member(&shared.config.node_id);
    let peer =
        (snapshot.member(&caller.node)).filter(|member| member.incarnation == caller.incarnation);
    let (Some(own), Some(peer)) = (own, peer) else {
        return false;
    };
    if own.incarnation != shared.identity.get().incarnation
        || peer.availability == Availability::Down
        || (caller.generation, caller.epoch) != (id.generation, id.epoch)
    {
        return false;
    }
    if !offer.policy().fences_failovers() {
        // No cache is fenced on an operator's word, so there is nothing to remember.
        return !shared.has_leader();
    }
    // A restored directory has an older view than the node once adopted.
    if shared.guard.trust().unasked || !shared.marks.get().accounts_for(mark) {
        return false;
    }
    let vouch = Vouch {
        incarnation: peer.incarnation,
        endpoint: peer.endpoint.clone(),
        epoch: id.epoch,
    };
    if !shared.vouch(caller.node.clone(), vouch) {
        return false;
    }
    let saved = shared.save_vouches().await;
    let saved = saved.inspect_err(
        |error| warn!(%error, peer = %caller.node, "cannot vouch for a restarted peer"),
    );
    saved.is_ok()
}

/// Serves `FetchView`.
pub(super) fn pass_on(shared: &Shared) -> Result<v1::FetchViewResponse, Status> {
    let offer = shared.offer().ok_or_else(|| {
        Status::failed_precondition("this node passes on no view until a leader has sent it one")
    })?;
    Ok(v1::FetchViewResponse {
        view: Some(offer.message()),
    })
}
