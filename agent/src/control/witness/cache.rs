//! Finds a cache's directory that may hold old values: a restored one, or one from a release without repairs.
//!
//! A starting node checks the leader's mark, and asks its peers for theirs, but waits only briefly. It can empty its
//! store only before it serves, so it fails if a mark reveals a restore later.

use std::{collections::BTreeSet, sync::Arc};

use annulus_ring::{Availability, Member};
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::{
    CALL_TIMEOUT, MARK_INTERVAL, PROOF_WAIT, PeerState, Rotation, ask, leader, peers,
    verdict::Evidence,
};
use crate::{
    context::Shared,
    guard::{EpochGuard, NodeView, trust::shared_slots},
};

/// Whether the directory is known to be restored, or the leader or a peer now says so. The guard need not have
/// `view` yet.
pub(super) async fn is_restored(shared: &Arc<Shared>, view: &NodeView) -> bool {
    exchange_with_leader(shared, None);
    let is_new = shared.restart.get().is_sole_user;
    if !is_new && !shared.marks.get().is_restored_cache {
        let view = &Arc::new(view.clone());
        let mut calls = Vec::new();
        for peer in peers(view) {
            let limit = match peer.availability {
                Availability::Up => PROOF_WAIT.0,
                Availability::Down => PROOF_WAIT.1,
            };
            calls.push(timeout(limit, exchange(shared, view, peer, None)));
        }
        join_all(calls).await;
    }
    shared.marks.get().is_restored_cache
}

/// Runs until the agent stops. Returns a reason if the node must restart.
pub(crate) async fn watch_cache(shared: Arc<Shared>) -> Option<String> {
    let exchange = exchange_marks(&shared);
    shared.stop.run_until_cancelled(exchange).await?;
    let message =
        "the data directory was restored from an older copy, and may have served old values";
    shared.guard.report_reset(message, true, None);
    // If this fails, the next process has to hear of the mark again.
    drop(shared.save_marks().await);
    Some(format!(
        "{message}; start the node again, and it empties its store"
    ))
}

/// Exchanges marks while this node is a member of a cache whose replicas the agent repairs. Returns if one
/// reveals a restore.
async fn exchange_marks(shared: &Arc<Shared>) {
    let is_repaired = |guard: &EpochGuard| guard.trust().repairs_cache;
    let had_data = shared.identity.get().held;
    let view = super::membership_if(shared, is_repaired).await;
    let was_repaired = std::mem::replace(&mut shared.marks.get().repairs_cache, true);
    if had_data && !was_repaired && shared_slots(&view).next().is_some() {
        shared.guard.report_unrepaired();
    }
    let mut rotation = Rotation::starting_at(view.own.map_or(0, |own| usize::from(own.0)));
    // The others are sent no mark, because it could overwrite the one that shows this directory to be old.
    let mut answered = BTreeSet::new();
    loop {
        let view = super::membership_if(shared, is_repaired).await;
        (shared.marks.get().peers).retain(|node, _| view.endpoint(node).is_some());
        let mark = shared.save_marks().await.ok();
        exchange_with_leader(shared, mark);
        if shared.marks.get().is_restored_cache {
            return;
        }
        let states = Vec::from_iter(peers(&view).map(|peer| PeerState {
            availability: peer.availability,
            is_failing: false,
        }));
        let (mut called, mut calls) = (Vec::new(), Vec::new());
        for (peer, is_due) in peers(&view).zip(rotation.next(&states)) {
            if is_due {
                let mark = mark.filter(|_| answered.contains(&peer.node_id));
                called.push(peer.node_id.clone());
                calls.push(exchange(shared, &view, peer, mark));
            }
        }
        let results = join_all(calls).await;
        for (peer, result) in called.into_iter().zip(results) {
            match result {
                Ok(()) => _ = answered.insert(peer),
                Err(error) => debug!(%peer, %error, "cannot exchange marks with a peer"),
            }
        }
        if shared.marks.get().is_restored_cache {
            return;
        }
        sleep(MARK_INTERVAL).await;
    }
}

async fn exchange(
    shared: &Arc<Shared>,
    view: &Arc<NodeView>,
    peer: &Member,
    mark: Option<u64>,
) -> Result<(), String> {
    let node = &peer.node_id;
    let endpoint = view.endpoint(node).ok_or("it is no longer a member")?;
    // A connection that is made without a view does not check its peer's cluster, so it must not be kept.
    let has_view = shared.guard.view().lookup.is_some();
    let client = match !has_view || super::rotation::is_large(peers(view).count()) {
        true => shared.transient_peer(node, endpoint),
        false => shared.peer(node, endpoint),
    };
    let client = client.map_err(|error| error.to_string())?;
    let call = ask::call(shared, view.clone(), client, node, mark, Vec::new());
    let answer = timeout(CALL_TIMEOUT.0, call).await;
    if let Some(evidence) = answer.map_err(|late| late.to_string())?? {
        record_restore(shared, &evidence);
    }
    Ok(())
}

fn exchange_with_leader(shared: &Shared, mark: Option<u64>) {
    if let Some(evidence) = leader::exchange(shared, mark.unwrap_or(0)) {
        record_restore(shared, &evidence);
    }
}

fn record_restore(shared: &Shared, evidence: &Evidence) {
    debug!(
        reason = evidence.reason,
        "the data directory is an older copy"
    );
    let mut marks = shared.marks.get();
    marks.cover(evidence.mark);
    marks.is_restored_cache = true;
}
