//! Records the store's [positions](crate::identity::positions), and compares it with them after a start.

use std::sync::Arc;

use annulus_ring::{Epoch, Position, Slot, copies::Held};
use tracing::{debug, error, warn};

use crate::{
    context::Shared,
    guard::{
        EpochGuard, NodeView,
        trust::{acknowledges_alone, written_slots},
    },
    identity::positions::Watermarks,
    store::{Copy, RangeStore, StoreError},
};

/// The store's revision, the epoch of the slots' numbering, and the recorded positions.
type Reading = (u64, Epoch, Vec<(Slot, Position)>);

/// Keeps the positions current. They are saved with the next mark.
pub(super) async fn record_positions(shared: &Arc<Shared>) {
    let mut before = Watermarks::new();
    // Set if the store held all positions, so that the same reading would change nothing.
    let mut settled: Option<Reading> = None;
    loop {
        // Read before the store, so that old slot numbers are never recorded under a new numbering.
        let view = super::membership_if(shared, EpochGuard::repairs_replicas).await;
        let converted = view.converted;
        let revision = shared.store.inner().revision();
        let recorded = shared.marks.get().store.clone();
        let current = revision.map(|revision| (revision, converted, recorded.recent));
        if recorded.is_checked && (current.is_none() || current != settled) {
            match shared.store.call(watermarks).await {
                Ok(now) => {
                    let trust = shared.guard.trust();
                    let awaits_repair = |slot: Slot| {
                        let is_assigned = |own| view.sets(slot).write_set().contains(&own);
                        let is_old =
                            || trust.is_old(&view, slot) && !acknowledges_alone(&view, slot);
                        view.own.is_some_and(is_assigned) && (!now.contains_key(&slot) || is_old())
                    };
                    let positions = &mut shared.marks.get().store;
                    if std::mem::replace(&mut positions.converted, converted) != converted {
                        positions.recent.clear();
                        before.clear();
                    }
                    positions.update(&before, &now, awaits_repair);
                    let is_held = |(slot, at): &(Slot, Position)| now.get(slot) >= Some(at);
                    settled = revision
                        .filter(|_| positions.recent.iter().all(is_held))
                        .map(|revision| (revision, converted, positions.recent.clone()));
                    before = now;
                }
                Err(error) => debug!(%error, "cannot read the store's positions"),
            }
        }
        tokio::time::sleep(super::MARK_INTERVAL).await;
    }
}

fn watermarks(store: &dyn RangeStore) -> Result<Watermarks, StoreError> {
    let live = (store.holdings()?.into_iter()).filter(|holding| holding.copy == Copy::Live);
    let held = live.filter_map(|holding| Some((holding.slot, holding.watermark?)));
    Ok(held.collect())
}

/// Returns whether the store is an old copy, and if so records the replicas of other owners' slots as old.
/// Owned slots are compared with their peers instead, if those must have their writes: they are intact if the
/// store was only absent for a while. A cache is emptied.
pub(crate) async fn distrust_old_store(
    shared: &Arc<Shared>,
    view: &NodeView,
) -> Result<bool, StoreError> {
    let positions = shared.marks.get().store.clone();
    if !positions.is_checked
        && shared.guard.trust().repairs_cache
        && super::cache::is_restored(shared, view).await
    {
        clear_cache(shared, None).await?;
        shared.marks.get().is_restored_cache = false;
        return Ok(true);
    }
    if positions.is_checked || positions.recent.is_empty() || positions.converted != view.converted
    {
        return Ok(false);
    }
    let find = move |store: &dyn RangeStore| find_lost(store, &positions.recent);
    let Some((slot, position)) = shared.store.call(find).await? else {
        return Ok(false);
    };
    if shared.guard.terms().may_lose_entries() {
        clear_cache(shared, Some(slot)).await?;
        return Ok(true);
    }
    let node = &view.node;
    error!(epoch = %view.epoch(), %slot, %position,
        "the store of {node} is older than what {node} acknowledged; its replicas serve nothing until they are repaired or accepted");
    let is_old = |slot: &Slot| !view.owns(*slot) || acknowledges_alone(view, *slot);
    shared.add_old(view, written_slots(view).into_iter().filter(is_old));
    Ok(true)
}

/// Drops the staging replicas and empties the live ones. That of `outdated` comes last, so that a restart still
/// finds the store to be old.
async fn clear_cache(shared: &Shared, outdated: Option<Slot>) -> Result<(), StoreError> {
    let clear = move |store: &dyn RangeStore| {
        let held = Held::from(store.holdings()?);
        for session in held.sessions() {
            store.drop_staging(session)?;
        }
        let others = held.live.into_keys().filter(|slot| Some(*slot) != outdated);
        others
            .chain(outdated)
            .try_for_each(|slot| store.clear_live(slot))
    };
    shared.store.call(clear).await?;
    let message = "the store was emptied, because it was restored from an older copy";
    warn!("{message}");
    shared.guard.report_reset(message, true, None);
    Ok(())
}

/// The first recorded position that a live replica no longer holds.
fn find_lost(
    store: &dyn RangeStore,
    recorded: &[(Slot, Position)],
) -> Result<Option<(Slot, Position)>, StoreError> {
    let now = watermarks(store)?;
    for &(slot, at) in recorded {
        let Some(held) = now.get(&slot).filter(|held| **held < at) else {
            continue;
        };
        // A power loss can undo the start of a term, which leaves the term's records above the watermark.
        let versions = store.versions(slot, Copy::Live, Some(*held));
        let mut versions = versions.into_iter().flatten().map_while(Result::ok);
        if !versions.any(|(_, version)| version >= at) {
            return Ok(Some((slot, at)));
        }
    }
    Ok(None)
}
