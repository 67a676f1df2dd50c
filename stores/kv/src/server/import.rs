//! The owner's side of an import into an empty ring, which must not replace what an application writes meanwhile.

use std::sync::Arc;

use annulus_agent::{
    guard::{Intent, Place, Stamp},
    store::{Copy, RangeStore as _, Record},
};
use annulus_ring::Position;
use tokio::time::Instant;

use crate::{
    refused::{CHANGED, Cause, DELETIONS_FORGOTTEN, Refused},
    server::{
        full_peers::Kind,
        node::Node,
        write::{Item, Unless, cost_of, detach},
    },
};

/// Whether anything but an earlier attempt of this import has written `record` since its slot was `empty_at`.
fn has_changed(record: &Record, (_, value): &Item, empty_at: Position) -> bool {
    match &record.value {
        Some(_) => record.value != *value,
        None => record.version > empty_at,
    }
}

/// Fails if a key without a record may have been deleted since its slot was `empty_at`.
pub(crate) fn check_remembers_deletions(
    collected: Option<Position>,
    empty_at: Position,
) -> Result<(), Cause> {
    if collected <= Some(empty_at) {
        return Ok(());
    }
    let message = "the import has outlasted the ring's grace period, so the node cannot tell which keys were deleted meanwhile";
    Err(Cause::invalid(DELETIONS_FORGOTTEN, message))
}

impl Node {
    /// As [`Self::write`], but refuses each item whose key has changed since the position that comes with it.
    pub(crate) async fn write_unless_changed(
        self: &Arc<Self>,
        place: Place,
        stamp: Stamp,
        items: Vec<(Item, Position)>,
        deadline: Instant,
    ) -> Result<Vec<Result<Position, Refused>>, Refused> {
        let cost = cost_of(items.iter().map(|(item, _)| item));
        let room = self.reserve(place.slot, cost, Some(deadline)).await?;
        let admission = Arc::new(self.guard.admit(place, stamp, Intent::Write).await?);
        let (slot, epoch) = (admission.slot, admission.epoch);
        let lane = self.open_lane(&admission).await?;
        // The store shows a write only after its commit. The watch sees every write that this read can miss.
        let keys: Vec<_> = items.iter().map(|((key, _), _)| key.clone()).collect();
        let watch = lane
            .watch(admission.reign, keys.iter().cloned())
            .ok_or_else(|| Cause::Stale { nodes: Vec::new() }.at(epoch))?;
        let read = self.store.read(move |store| {
            let records = keys.iter().map(|key| store.get(slot, key));
            let records = records.collect::<Result<Vec<_>, _>>()?;
            Ok((records, store.collected(slot, Copy::Live)))
        });
        let (records, collected) = read.await.map_err(|error| Cause::from(error).at(epoch))?;
        self.check_trusted(slot)?;
        for (_, empty_at) in &items {
            check_remembers_deletions(collected, *empty_at).map_err(|cause| cause.at(epoch))?;
        }

        let (mut results, mut unchanged) = (Vec::new(), Vec::new());
        for ((item, empty_at), record) in items.into_iter().zip(records) {
            if record.is_some_and(|record| has_changed(&record, &item, empty_at)) {
                let message = "the key was written or deleted after the import began";
                results.push(Some(Err(Cause::invalid(CHANGED, message).at(epoch))));
            } else {
                results.push(None);
                unchanged.push(detach(item));
            }
        }
        if !unchanged.is_empty() {
            let kind = Kind::of(unchanged.iter().map(|(_, value)| value));
            let unless = Unless::Written(&watch);
            let writes =
                self.start_writes_unless(admission, unchanged, kind, deadline, (room, ()), unless);
            let open = results.iter_mut().filter(|result| result.is_none());
            for (result, write) in open.zip(writes.await?) {
                let acknowledged = self.acknowledged(&write, deadline).await;
                *result = Some(acknowledged.map(|()| write.record.version));
            }
        }
        Ok(results.into_iter().flatten().collect())
    }
}
