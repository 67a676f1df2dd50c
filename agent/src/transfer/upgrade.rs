//! Compares each replica with its owner's once, in a directory that a release before 0.7.0 has used. Such a release
//! could leave a record that a read had returned on the owner alone, below the other replicas' watermarks.

use std::sync::Arc;

use annulus_ring::Slot;
use futures::{StreamExt, stream};

use super::catch_up::{AT_ONCE, compare_one};
use crate::{context::Shared, guard::trust::shared_slots};

/// Returns when every replica has matched, or the agent stops.
pub(crate) async fn compare_once(shared: Arc<Shared>) {
    let has_data = shared.identity.get().held;
    let work = async {
        while has_data && !shared.marks.get().is_compared {
            shared.numbering.until_renumbered(rounds(&shared)).await;
        }
        shared.marks.get().is_compared = true;
    };
    shared.stop.run_until_cancelled(work).await;
}

async fn rounds(shared: &Arc<Shared>) {
    let mut left: Option<Vec<Slot>> = None;
    while left.as_ref().is_none_or(|left| !left.is_empty()) {
        tokio::time::sleep(shared.config.tend).await;
        let (view, trust) = (shared.guard.view(), shared.guard.trust());
        let Some(own) = view.own.filter(|_| trust.resumed.is_none()) else {
            continue;
        };
        let mut slots = left.unwrap_or_else(|| shared_slots(&view).collect());
        slots.retain(|slot| {
            trust.is_durable && !view.owns(*slot) && view.sets(*slot).read_set().contains(&own)
        });
        let compare = |slot: Slot| async move {
            let matched = matches!(compare_one(shared, slot).await, Ok(true));
            (!matched).then_some(slot)
        };
        let results = stream::iter(slots).map(compare).buffer_unordered(AT_ONCE);
        left = Some(results.filter_map(std::future::ready).collect().await);
    }
    shared.marks.get().is_compared = true;
}
