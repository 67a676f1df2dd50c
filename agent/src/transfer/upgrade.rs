//! Compares each replica with its owner's after an upgrade from a release before 0.7.0. Such a release could leave a
//! record that a read had returned on the owner alone, below the other replicas' watermarks.
//!
//! The comparison at the node's upgrade saves that record from its owner's handover. The one after the cluster is
//! finalized makes the replicas equal, because owners change and older nodes keep running until then.

use std::sync::Arc;

use annulus_ring::Slot;
use futures::{StreamExt, stream};
use tracing::info;

use super::catch_up::{AT_ONCE, compare_one};
use crate::{context::Shared, guard::trust::shared_slots};

/// The first level at which no node of such a release is left.
const ALL_UPGRADED: u32 = 8;

/// Returns when every replica has matched at that level, or the agent stops.
pub(crate) async fn compare_after_upgrade(shared: Arc<Shared>) {
    let has_data = shared.identity.get().held;
    let level = || shared.identity.get().format.min(ALL_UPGRADED);
    let work = async {
        if !has_data {
            let mut views = shared.guard.changes();
            // The handshake that precedes a view records the level.
            drop(views.wait_for(|view| view.lookup.is_some()).await);
            let level = level();
            shared.marks.get().compared_at_level = level;
        }
        while shared.marks.get().compared_at_level < ALL_UPGRADED {
            let level = level();
            if shared.marks.get().compared_at_level >= level {
                tokio::time::sleep(shared.config.tend).await;
            } else if shared
                .numbering
                .until_renumbered(rounds(&shared))
                .await
                .is_some()
            {
                shared.marks.get().compared_at_level = level;
                info!(level, "the replicas match their owners' after the upgrade");
            }
        }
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
}
