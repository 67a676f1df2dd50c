//! Background tasks that detect isolation from the leader, and report busy batches and cache hit rates.

use std::{sync::Arc, time::Duration};

use annulus_ring::Step;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::{context::Shared, types::sync::wait_until};

/// Marks the guard as isolated after `AgentConfig::silence` without a control stream, until one opens.
pub(crate) async fn notice_isolation(shared: Arc<Shared>) {
    let mut leader = shared.leader.subscribe();
    let silence = shared.config.silence;
    let mut isolated_at = Some(Instant::now() + silence);
    loop {
        tokio::select! {
            biased;
            () = shared.stop.cancelled() => return,
            changed = leader.changed() => {
                if changed.is_err() {
                    return;
                }
                let connected = leader.borrow_and_update().is_some();
                if connected {
                    isolated_at = None;
                    if shared.guard.isolate(false) {
                        info!(epoch = %shared.guard.view().epoch(), "leader is reachable again");
                    }
                } else {
                    isolated_at.get_or_insert(Instant::now() + silence);
                }
            }
            () = wait_until(isolated_at) => {
                isolated_at = None;
                if !shared.guard.isolate(true) && !shared.guard.terms().serves_when_isolated {
                    let epoch = shared.guard.view().epoch();
                    warn!(%epoch, ?silence, "leader is unreachable, rejecting requests until it is back, as the ring's \
                     policy requires");
                } else if let Some(window) = shared.guard.terms().safety_window {
                    let epoch = shared.guard.view().epoch();
                    warn!(%epoch, ?silence, ?window, "leader is unreachable, no longer acting as owner once the safety window expires");
                }
            }
        }
    }
}

/// Tells the leader which batches hold up requests, so that it commits those first.
pub(crate) async fn report_busy_batches(shared: Arc<Shared>) {
    let mut busy = shared.guard.busy_slots();
    busy.mark_changed();
    while let Some(Ok(())) = shared.stop.run_until_cancelled(busy.changed()).await {
        let slots = busy.borrow_and_update().clone();
        let mut seals = shared.identity.get().seals;
        seals.retain(|_, sealed| sealed.iter().any(|(slot, _)| slots.contains(slot)));
        shared.board.busy(seals.into_keys().collect());
    }
}

/// Reports a cache's lost slots at once, because their writes wait for a new owner.
pub(crate) async fn report_lost_slots(shared: Arc<Shared>) {
    let mut lost = shared.guard.lost_slots().subscribe();
    while let Some(Ok(())) = shared.stop.run_until_cancelled(lost.changed()).await {
        shared.board.touch();
    }
}

/// Reports the hit rate of this node's staging replicas while a cache warms up, and any new loss.
pub(crate) async fn report_hit_rate(shared: Arc<Shared>) {
    let pause = shared.config.tend.max(Duration::from_millis(10));
    let mut reported = None;
    let mut reported_reset = None;
    loop {
        tokio::select! {
            biased;
            () = shared.stop.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
        let loss = shared.guard.warm_up_loss();
        if std::mem::replace(&mut reported, loss) != loss {
            shared.board.touch();
        }
        let reset = shared.guard.recent_reset();
        if reset != reported_reset {
            reported_reset = reset;
            shared.board.touch();
        }
        let view = shared.guard.view();
        let (Some(session), Some(Step::Copying)) = (view.session(), view.step()) else {
            continue;
        };
        if !shared.guard.terms().warms_up() {
            continue;
        }
        let hits = shared.store.call(move |store| store.hit_permille(session));
        match hits.await {
            Ok(rate) => shared.board.hits(rate.map(|rate| (session, rate))),
            Err(error) => warn!(%error, %session, "cannot read the warm-up hit rate"),
        }
    }
}
