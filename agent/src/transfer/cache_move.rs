//! Keeps a move from leaving outdated records in a cache whose replicas the agent repairs.
//!
//! The leader asks a cache for no proofs. So before a node acknowledges the step from which the new replica set relies
//! on it, it fetches the writes that only the old set has. If it cannot, it empties the replica.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use annulus_ring::{Slot, Step};
use futures::{StreamExt, stream};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};
use tracing::{debug, warn};

use super::{catch_up::AT_ONCE, inherit::is_down};
use crate::{
    context::Shared,
    guard::NodeView,
    peer::fetch::FetchError,
    store::{Copy, Holding, StoreError},
};

/// The longest that the acknowledgment waits for other nodes.
const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Resolves when the node may acknowledge `view`. `changed` are the slots that changed since its last acknowledgment.
pub(crate) async fn catch_up_for_move(
    shared: Arc<Shared>,
    view: Arc<NodeView>,
    changed: BTreeSet<Slot>,
) {
    if !shared.guard.trust().repairs_cache
        || !matches!(view.step(), Some(Step::Joint | Step::Switched))
    {
        return;
    }
    // The caller does not poll this while it does other work. Dropping the set ends the task.
    let mut task = JoinSet::new();
    task.spawn(async move {
        while let Err(error) = catch_up_all(&shared, &view, &changed).await {
            warn!(%error, "cannot prepare replicas for the switch, retrying");
            sleep(TIMEOUT).await;
        }
    });
    task.join_all().await;
}

fn is_due(view: &NodeView, replica: &Holding) -> bool {
    let (sets, Some(lookup), Some(own)) = (view.sets(replica.slot), &view.lookup, view.own) else {
        return false;
    };
    match (replica.copy, sets.step) {
        // An unfinished copy is repaired after the switch, unless it is then the only replica.
        (Copy::Staging(session), Some(Step::Joint)) => {
            view.session() == Some(session) && (replica.watermark.is_some() || sets.new.len() == 1)
        }
        (Copy::Live, Some(Step::Switched)) => {
            sets.old.contains(&own)
                && sets.new.contains(&own)
                && sets.stayers_must_prove(lookup.snapshot().quorums())
        }
        _ => false,
    }
}

async fn catch_up_all(
    shared: &Arc<Shared>,
    view: &NodeView,
    changed: &BTreeSet<Slot>,
) -> Result<(), StoreError> {
    let mut replicas = shared.store.call(|store| store.holdings()).await?;
    replicas.retain(|holding| changed.contains(&holding.slot) && is_due(view, holding));
    let deadline = Instant::now() + TIMEOUT;
    let one = |replica: Holding| async move {
        let is_current = timeout_at(deadline, Box::pin(catch_up(shared, view, replica))).await;
        (is_current != Ok(true)).then_some(replica)
    };
    let failed = stream::iter(replicas).map(one).buffer_unordered(AT_ONCE);
    let failed: Vec<Holding> = failed.filter_map(std::future::ready).collect().await;
    if !failed.is_empty() {
        let count = failed.len();
        let message = format!(
            "{count} replica(s) were emptied in a move, because they could not fetch the latest writes"
        );
        warn!("{message}");
        shared.guard.report_reset(&message, true, None);
    }
    for Holding {
        slot,
        copy,
        attempt,
        ..
    } in failed
    {
        let guard = shared.guard.clone();
        let emptied = shared.store.call(move |store| match copy {
            Copy::Staging(session) => store.open_staging(session, attempt + 1, &[slot]),
            // The node has become the owner meanwhile, and has every write.
            _ if guard.view().owns(slot) && guard.is_trusted(slot) => Ok(()),
            _ => store.clear_live(slot),
        });
        emptied.await?;
    }
    Ok(())
}

/// Returns false if the owner is down.
async fn catch_up(shared: &Arc<Shared>, view: &NodeView, replica: Holding) -> bool {
    let slot = replica.slot;
    if view.owns(slot) {
        shared.guard.trusted(vec![slot]).await;
        return true;
    }
    while let Err(error) = fetch(shared, replica).await {
        debug!(%error, %slot, "cannot catch up for the switch");
        if (view.read_set(slot).first()).is_none_or(|owner| is_down(view, &owner.node_id)) {
            return false;
        }
        sleep(RETRY_DELAY).await;
    }
    true
}

async fn fetch(shared: &Arc<Shared>, replica: Holding) -> Result<(), FetchError> {
    let (slot, copy) = (replica.slot, replica.copy);
    if replica.watermark.is_some() {
        return shared.repair(slot, copy, replica.watermark).await.map(drop);
    }
    let source = shared.source(slot)?;
    shared
        .sift(&source, slot, copy, None, source.term().next())
        .await
}
