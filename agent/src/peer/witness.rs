//! Serves `Witness` calls: returns the caller's last known mark, and records that it may have lost.

use std::sync::Arc;

use annulus_proto::v1;
use annulus_ring::{Epoch, Position, Slot};
use tonic::Status;

use super::{CHUNK_BYTES, broken, interrupt::Interrupt, statement};
use crate::{
    context::Shared,
    guard::SourceStamp,
    store::{RangeStore, StoreError, exchange},
};

/// Handles one call. It works without a view, because all nodes may be starting at once.
pub(super) async fn answer(
    shared: &Arc<Shared>,
    caller: SourceStamp,
    request: v1::WitnessRequest,
) -> Result<v1::WitnessResponse, Status> {
    if request.receiver != shared.config.node_id.as_str() {
        let own = &shared.config.node_id;
        return Err(Status::failed_precondition(format!(
            "this node is {own}, but the request is for {:?}",
            request.receiver
        )));
    }
    let statement = statement::state(shared, &caller, &request).await;
    let is_member = super::member(&shared.guard.view(), &caller).is_ok();
    let mark = {
        let peers = &mut shared.marks.get().peers;
        let held = (peers.get(&caller.node)).filter(|(of, _)| *of == caller.incarnation);
        let held = held.map_or(0, |(_, mark)| *mark);
        if is_member && request.mark > held {
            peers.insert(caller.node, (caller.incarnation, request.mark));
        }
        held
    };
    let mut newer = Vec::new();
    if !request.owned.is_empty() {
        let (interrupt, _running) = Interrupt::on_drop(&shared.stop);
        let found = shared.store.call(move |store| {
            let mut bytes = 0;
            for owned in &request.owned {
                match newest_above(store, owned, &interrupt) {
                    Ok(Some(record)) if bytes < CHUNK_BYTES => {
                        bytes += record.key.len() + 32;
                        newer.push(record);
                    }
                    Ok(_) | Err(StoreError::Missing { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(newer)
        });
        newer = found.await.map_err(|error| broken(&error))?;
    }
    Ok(v1::WitnessResponse {
        mark,
        newer,
        ..statement
    })
}

/// The newest record above the owner's position that the owner must hold.
fn newest_above(
    store: &dyn RangeStore,
    owned: &v1::OwnedSlot,
    interrupt: &Interrupt,
) -> Result<Option<v1::NewerRecord>, StoreError> {
    let (slot, term) = (Slot(owned.slot), Epoch(owned.term));
    let from = owned.held.map(Position::from);
    let newest = exchange::newest_above(store, slot, term, from, |scan| interrupt.scan(scan))?;
    Ok(newest.map(|(version, key)| v1::NewerRecord {
        slot: slot.0,
        key,
        version: Some(version.into()),
    }))
}
