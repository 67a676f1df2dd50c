//! Repairs damaged replicas and those of a restored or rebuilt directory, and trusts each again once it
//! matches its owner's digest.

use std::sync::Arc;

use annulus_ring::Slot;
use futures::{StreamExt, stream};
use tracing::{debug, info};

use super::catch_up::{AT_ONCE, compare_one};
use crate::{context::Shared, store::Copy, types::slot_set::SlotSet};

/// The most rounds that a replica waits for its next comparison, while its scans keep finding damage.
const MAX_SKIPPED_ROUNDS: u32 = 60;

/// Repairs old and damaged replicas until the agent stops.
pub(crate) async fn heal(shared: Arc<Shared>) {
    let work = async {
        loop {
            tokio::time::sleep(shared.config.tend).await;
            shared.numbering.until_renumbered(round(&shared)).await;
        }
    };
    shared.stop.run_until_cancelled(work).await;
}

async fn round(shared: &Arc<Shared>) {
    shared.review_damage();
    let (view, trust) = (shared.guard.view(), shared.guard.trust());
    let damaged = shared.damaged_slots();
    let has_old = !trust.old.slots.is_empty();
    let Some(own) = view.own.filter(|_| has_old || !damaged.is_empty()) else {
        return;
    };
    // Recompute the set under the current slot numbering, without the slots that have moved away.
    let old = SlotSet::of(&view, trust.old_slots(&view));
    shared.change_old(|known| {
        if *known == trust.old {
            known.clone_from(&old);
        }
    });
    let comparable = |slot: &Slot| {
        let is_live = view.sets(*slot).read_set().contains(&own) && !view.unheld.contains(slot);
        is_live && !view.owns(*slot)
    };
    let slots = Vec::from_iter(old.slots.union(&damaged).copied().filter(comparable));
    let compare = |slot| async move {
        let findings = shared.damage.findings(slot, Copy::Live);
        if let Some(found) = findings
            && found.last.elapsed() < shared.config.tend * (found.count - 1).min(MAX_SKIPPED_ROUNDS)
        {
            return None;
        }
        // An empty replica lags, so the repair task is filling it. Do not fetch it twice.
        shared.store.watermark(slot, Copy::Live).await.ok()?.held?;
        let adopted = shared.board.adopted_epoch();
        let mut matched = compare_one(shared, slot).await;
        // A new epoch voids the comparison, and the next round may wait for another slot's frozen owner.
        if matches!(matched, Ok(false)) && shared.board.adopted_epoch() != adopted {
            matched = compare_one(shared, slot).await;
        }
        let matched = matched.inspect_err(|error| debug!(%error, %slot, "cannot verify a replica"));
        matched
            .is_ok_and(|matched| matched)
            .then_some((slot, findings))
    };
    let results = stream::iter(slots).map(compare).buffer_unordered(AT_ONCE);
    let mut results = results.ready_chunks(AT_ONCE);
    while let Some(results) = results.next().await {
        shared.trust_again(results.into_iter().flatten());
    }
    if has_old && shared.guard.trust().old.slots.is_empty() {
        info!("all old replicas were repaired and verified");
    }
}
