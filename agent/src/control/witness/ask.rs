//! Makes one `Witness` call, and checks the response for evidence that this directory was restored from
//! an older copy.

use std::sync::Arc;

use annulus_client::explain;
use annulus_proto::v1;
use annulus_ring::{NodeId, Position, Slot};

use super::verdict::Evidence;
use crate::{
    context::Shared,
    guard::NodeView,
    peer::detour::Peer,
    store::{RangeStore, StoreError, exchange},
};

/// Sends `mark` to `peer`, and asks for newer records of `slots`, which this node owns in `view`.
pub(super) async fn call(
    shared: &Arc<Shared>,
    view: Arc<NodeView>,
    mut client: Peer,
    peer: &NodeId,
    mark: Option<u64>,
    slots: Vec<Slot>,
) -> Result<Option<Evidence>, String> {
    let mut owned = Vec::new();
    if !slots.is_empty() {
        let view = view.clone();
        let positions = shared
            .store
            .call(move |store| positions(store, &view, slots));
        owned = positions.await.map_err(|error| error.to_string())?;
    }
    let request = v1::WitnessRequest {
        stamp: Some(shared.stamp(&view, Slot(0))),
        receiver: peer.to_string(),
        mark: mark.unwrap_or(0),
        owned,
        ..v1::WitnessRequest::default()
    };
    let v1::WitnessResponse { mark, newer, .. } = match client.witness(request).await {
        Ok(response) => response.into_inner(),
        Err(status) => return Err(explain::status(&status)),
    };
    if !shared.marks.get().accounts_for(mark) {
        let reason = format!("{peer} has seen a later state of it");
        return Ok(Some(Evidence { mark, reason }));
    }
    if newer.is_empty() {
        return Ok(None);
    }
    let lacking = shared.store.call(move |store| lacking(store, newer));
    let lacking = lacking.await.map_err(|error| error.to_string())?;
    // In a newer term, this node may rightly have dropped an unacknowledged record.
    let now = shared.guard.view();
    let unchanged = |(slot, _): &(Slot, Position)| now.reign(*slot) == view.reign(*slot);
    Ok(lacking.into_iter().find(unchanged).map(|(slot, version)| {
        let reason = format!("{peer} holds write {version} of slot {slot}, which it lacks");
        Evidence { mark, reason }
    }))
}

/// Those of `slots` that this node owns and `peer` replicates.
pub(super) fn replicated_by(view: &NodeView, slots: &[Slot], peer: &NodeId) -> Vec<Slot> {
    let member = (view.lookup.as_ref()).and_then(|lookup| lookup.snapshot().member(peer));
    let replicates = |slot: Slot| {
        member.is_some_and(|member| view.sets(slot).read_set().contains(&member.handle))
    };
    Vec::from_iter((slots.iter().copied()).filter(|slot| view.owns(*slot) && replicates(*slot)))
}

/// This node's watermark in each of `slots`.
fn positions(
    store: &dyn RangeStore,
    view: &NodeView,
    slots: Vec<Slot>,
) -> Result<Vec<v1::OwnedSlot>, StoreError> {
    let mut owned = Vec::new();
    for slot in slots {
        let held = match exchange::witnessed_position(store, slot, view.converted) {
            Err(StoreError::Missing { .. }) => continue,
            held => held?,
        };
        owned.push(v1::OwnedSlot {
            slot: slot.0,
            term: view.reign(slot).0,
            held: held.map(Into::into),
        });
    }
    Ok(owned)
}

/// The records that this node neither holds nor has overwritten.
fn lacking(
    store: &dyn RangeStore,
    newer: Vec<v1::NewerRecord>,
) -> Result<Vec<(Slot, Position)>, StoreError> {
    let mut lacking = Vec::new();
    for record in newer {
        let Some(version) = record.version.map(Position::from) else {
            continue;
        };
        let slot = Slot(record.slot);
        match exchange::has_lost(store, slot, &record.key, version) {
            Ok(true) => lacking.push((slot, version)),
            Ok(false) | Err(StoreError::Missing { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(lacking)
}
