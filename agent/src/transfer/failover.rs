//! The successor's part in a failover: before it becomes the owner, it stores the tails of the replicas
//! that have fenced the old owner.

use std::{sync::Arc, time::Duration};

use annulus_ring::{NodeId, Slot};
use annulus_util::Backoff;
use futures::StreamExt;
use tracing::{debug, warn};

use crate::{context::Shared, types::directive::HandoverBatch};

/// How many tails are fetched at once.
const AT_ONCE: usize = 128;
/// The retry backoff range. It is short, because the slots accept no writes meanwhile.
const RETRY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

/// Stores each named node's tail of every slot in the batch that the node replicates, then reports
/// success. Retries until it is canceled; the leader names other nodes if one is gone.
pub(super) async fn succeed(shared: Arc<Shared>, batch: HandoverBatch) {
    let view = shared.guard.view();
    let mut tails: Vec<(NodeId, Slot)> = Vec::new();
    let others = batch.tails.unwrap_or_default();
    for node in &others {
        let handle = view
            .lookup
            .as_ref()
            .and_then(|lookup| lookup.snapshot().member(node))
            .map(|member| member.handle);
        let listed =
            |slot: &Slot| handle.is_some_and(|handle| view.sets(*slot).old.contains(&handle));
        let slots = batch.slots.iter().copied().filter(listed);
        tails.extend(slots.map(|slot| (node.clone(), slot)));
    }
    futures::stream::iter(tails)
        .for_each_concurrent(AT_ONCE, |(node, slot)| {
            let (shared, batch) = (shared.clone(), batch.id);
            async move { store_tail(&shared, batch, &node, slot).await }
        })
        .await;
    let (count, from) = (batch.slots.len(), others.len());
    debug!(
        wave = batch.id,
        count, from, "caught up, ready for failover"
    );
    shared.board.progress(|batches| {
        batches.succeeded.insert(batch.id, others);
    });
}

async fn store_tail(shared: &Arc<Shared>, batch: u64, node: &NodeId, slot: Slot) {
    let mut pauses = Backoff::new(RETRY.0, RETRY.1);
    while let Err(error) = shared.fenced_tail(batch, node, slot).await {
        warn!(%error, %slot, %node, "cannot fetch latest writes, retrying");
        tokio::time::sleep(pauses.next_delay()).await;
    }
}
