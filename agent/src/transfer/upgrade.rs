//! Compares each replica of a durable ring with its owner's after an upgrade from 0.7.0 or earlier. An owner of such a
//! release could serve a *revived* record, which other replicas lack although it lies below their watermarks.
//!
//! The comparison at the node's upgrade saves such records from their owner's handover. The one after the cluster is
//! finalized makes the replicas equal, because older owners keep running until then. It lasts until the leader has
//! seen every member pass in the same ownership terms.

use std::{collections::BTreeMap, sync::Arc};

use annulus_proto::v1::ReplicaComparison;
use annulus_ring::{Epoch, Generation, Slot};
use annulus_util::Backoff;
use futures::{StreamExt, stream};
use tracing::{debug, info, warn};

use super::catch_up::{AT_ONCE, compare_one};
use crate::{
    context::Shared,
    guard::{NodeView, REWRITE_LEVEL, trust::shared_slots},
    types::directive::Directive,
};

/// The first level at which no node of such a release is left.
const ALL_UPGRADED: u32 = REWRITE_LEVEL.0;

/// How far the cluster's upgrade has come, according to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// No leader has told its level yet, or the ring is not durable.
    Unknown,
    /// Older owners may still run.
    Rolling,
    Finalized,
    RingCompared,
}

impl Stage {
    /// Uses the leader's level, which unlike the node's own falls when the servers are restored from an older backup.
    fn of(shared: &Shared, directive: &Directive) -> Self {
        match directive.feature_level {
            _ if !shared.guard.terms().verifies_copies() => Self::Unknown,
            0 => Self::Unknown,
            1..ALL_UPGRADED => Self::Rolling,
            _ if directive.is_ring_compared || shared.marks.get().is_ring_compared => {
                Self::RingCompared
            }
            _ => Self::Finalized,
        }
    }
}

/// Applies the saved results at once, so that the store and the first report see them. The future runs until the agent
/// stops.
pub(crate) fn compare_after_upgrade(shared: Arc<Shared>) -> impl Future<Output = ()> {
    let has_data = shared.identity.get().held;
    shared.marks.get().has_compared_replicas |= !has_data;
    publish_marks(&shared);
    async move {
        shared.stop.run_until_cancelled(follow(&shared)).await;
    }
}

/// Does the work of the current stage, and starts again when the stage changes.
async fn follow(shared: &Arc<Shared>) {
    let mut directives = shared.directive.subscribe();
    loop {
        let stage = Stage::of(shared, &directives.borrow_and_update());
        let work = async {
            run_stage(shared, stage).await;
            std::future::pending().await
        };
        let has_ended = |directive: &Arc<Directive>| Stage::of(shared, directive) != stage;
        tokio::select! {
            biased;
            _ = directives.wait_for(has_ended) => {}
            () = work => {}
        }
    }
}

async fn run_stage(shared: &Arc<Shared>, stage: Stage) {
    match stage {
        Stage::Unknown => return,
        // Servers that were restored to this level admit older owners again.
        Stage::Rolling => set_ring_compared(shared, false).await,
        Stage::Finalized => {}
        Stage::RingCompared => return set_ring_compared(shared, true).await,
    }
    if stage == Stage::Rolling && shared.marks.get().has_compared_replicas {
        return;
    }
    let numbering = &shared.numbering;
    while numbering
        .until_renumbered(compare(shared, stage))
        .await
        .is_none()
    {}
    shared.marks.get().has_compared_replicas = true;
    info!("the replicas match their owners' after this node's upgrade");
}

async fn set_ring_compared(shared: &Arc<Shared>, is_compared: bool) {
    let was_compared = {
        let mut marks = shared.marks.get();
        marks.has_compared_replicas |= is_compared;
        std::mem::replace(&mut marks.is_ring_compared, is_compared)
    };
    publish_marks(shared);
    if was_compared == is_compared {
        return;
    }
    info!(
        is_compared,
        "recorded whether every member has compared its replicas"
    );
    if let Err(error) = shared.save_marks().await {
        // The marks are saved every second, so this needs no retry.
        warn!(%error, "cannot save whether the ring's replicas were compared");
    }
}

/// Tells the guard and the leader what the marks say.
fn publish_marks(shared: &Shared) {
    let (has_compared, ring_compared) = {
        let marks = shared.marks.get();
        (marks.has_compared_replicas, marks.is_ring_compared)
    };
    if shared.guard.trust().is_ring_compared != ring_compared {
        shared
            .guard
            .change_trust(|trust| trust.is_ring_compared = ring_compared);
    }
    shared.board.comparison(ReplicaComparison {
        slots_left: has_compared.then_some(0),
        ring_compared,
        ..ReplicaComparison::default()
    });
}

/// Compares the replicas until each has matched in its current ownership term. During a roll it then returns. In a
/// finalized cluster it never does, because an owner may change before the other members have passed.
async fn compare(shared: &Arc<Shared>, stage: Stage) {
    let mut views = shared.guard.changes();
    let mut matches: BTreeMap<Slot, (Generation, Epoch)> = BTreeMap::new();
    let mut retries = Backoff::new(shared.config.tend / 32, shared.config.tend);
    loop {
        views.mark_unchanged();
        let view = shared.guard.view();
        if let (Some(lookup), Some(_)) = (&view.lookup, view.own) {
            let term = |slot: Slot| (lookup.snapshot().generation, view.reign(slot));
            let mut due = slots_to_compare(&view, stage);
            due.retain(|slot| matches.get(slot) != Some(&term(*slot)));
            if !due.is_empty() {
                let count = due.len();
                let matched = compare_round(shared, stage, view.epoch(), due).await;
                // If the owner has changed meanwhile, this is a past term, and the slot is due again.
                matches.extend(matched.iter().map(|slot| (*slot, term(*slot))));
                if matched.len() < count {
                    tokio::time::sleep(retries.next_delay()).await;
                }
                continue;
            }
            report(shared, stage, view.epoch(), 0);
            if stage == Stage::Rolling {
                return;
            }
            retries.reset();
        }
        // The guard owns the sender, so the channel stays open.
        let _open = views.changed().await;
    }
}

/// This node's replicas of other owners' slots. In a finalized cluster, those include incoming replicas, which may have
/// been copied from an earlier owner. They cannot match before the switch, so the ring waits for it.
fn slots_to_compare(view: &NodeView, stage: Stage) -> Vec<Slot> {
    let is_read = |slot: Slot| {
        view.own
            .is_some_and(|own| view.sets(slot).read_set().contains(&own))
    };
    shared_slots(view)
        .filter(|slot| !view.owns(*slot) && (stage == Stage::Finalized || is_read(*slot)))
        .collect()
}

/// Compares each of the slots once, and returns those that matched.
async fn compare_round(
    shared: &Arc<Shared>,
    stage: Stage,
    epoch: Epoch,
    slots: Vec<Slot>,
) -> Vec<Slot> {
    let (count, mut matched) = (slots.len(), Vec::new());
    report(shared, stage, epoch, count);
    let mut results = stream::iter(slots)
        .map(|slot| async move { (slot, compare_one(shared, slot).await) })
        .buffer_unordered(AT_ONCE);
    while let Some((slot, result)) = results.next().await {
        match result {
            Ok(true) => {
                matched.push(slot);
                report(shared, stage, epoch, count - matched.len());
            }
            Ok(false) => {}
            Err(error) => debug!(%error, %slot, "comparison after an upgrade failed, retrying"),
        }
    }
    matched
}

fn report(shared: &Shared, stage: Stage, epoch: Epoch, slots_left: usize) {
    shared.board.comparison(ReplicaComparison {
        finalized: stage == Stage::Finalized,
        epoch: epoch.0,
        slots_left: Some(u32::try_from(slots_left).unwrap_or(u32::MAX)),
        ring_compared: false,
    });
}
