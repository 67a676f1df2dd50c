//! Checks that pending changes and handovers are advancing.

use std::time::Duration;

use annulus_client::{AdminClient, AdminError};
use annulus_membership::condition::Code;
use futures::future::join_all;

use super::{conditions, current_rings, epoch_age, report::Check};
use crate::{
    input::values::millis,
    output::{
        render::span,
        views::{ChangeView, ClusterView, RingView},
    },
};

pub const NAME: &str = "changes";

pub async fn check(admin: &AdminClient, cluster: &ClusterView, limit: Duration) -> Check {
    let repartitions = cluster.rings.iter().flat_map(|ring| &ring.repartition);
    let count = cluster.rings.iter().flat_map(pending).count() + repartitions.count();
    let mut check = Check::new(NAME, format!("{count} queued or running"));
    let mut ages = Vec::new();
    for ring in current_rings(cluster) {
        let name = Some(ring.ring.as_str());
        super::external::obstacles(&mut check, ring);
        if let Some(reason) = &ring.held {
            let remedy = "when retained replicas may be deleted, run `annulus ring unhold RING`";
            let message = format!("deletion is on hold: {reason}");
            check.warn("deletion_held", name, message, remedy);
        }
        for (_, busy) in conditions(ring).filter(|(code, _)| *code == Code::SlotsBusy) {
            let remedy = "make handlers and tasks end when their slot is leaving or their caller has left; \
                          the middleware closes connections only if it has a grace";
            check.warn("slots_busy", name, busy.message.clone(), remedy);
        }
        if let Some(reason) = &ring.paused {
            let remedy = "when data may move again, run `annulus ring resume RING`";
            let message = format!("movement is paused: {reason}");
            check.warn("ring_paused", name, message, remedy);
        } else if let Some(why) =
            (ring.repartition.as_ref()).and_then(|one| one.waiting_for.first())
        {
            let remedy = "resolve the cause, or run `annulus ring convert RING --abort`";
            check.warn("repartition_blocked", name, why.clone(), remedy);
        } else if is_waiting(ring) {
            ages.push(async move { (ring, idle_time(admin, ring).await) });
        }
    }
    for (ring, age) in join_all(ages).await {
        match age {
            Ok(age) if age >= limit => stuck(&mut check, ring, age),
            Ok(_) => {}
            Err(error) => check.incomplete(Some(&ring.ring), error),
        }
    }
    check
}

fn pending(ring: &RingView) -> impl Iterator<Item = &ChangeView> {
    ring.changes.iter().filter(|change| change.is_open())
}

/// Whether the ring has unfinished work that is not waiting for a timer.
fn is_waiting(ring: &RingView) -> bool {
    let unfinished = ring.transition.is_some()
        || ring.batches > 0
        || ring.transitions_left.is_some()
        || pending(ring).next().is_some();
    unfinished && !conditions(ring).any(|(code, _)| matches!(code, Code::Soak | Code::WarmUp))
}

async fn idle_time(admin: &AdminClient, ring: &RingView) -> Result<Duration, AdminError> {
    match ring.transition.as_ref().and_then(|it| it.idle_ms) {
        Some(ms) => Ok(Duration::from_millis(ms.0)),
        // Other progress, such as starting a queued change or finishing a handover batch, publishes an
        // epoch. The latest epoch's age is therefore the idle time.
        None => epoch_age(admin, ring, ring.epoch.0).await,
    }
}

fn stuck(check: &mut Check, ring: &RingView, age: Duration) {
    let (what, remedy) = match pending(ring).min_by_key(|change| change.state != "running") {
        Some(change @ ChangeView { id, .. }) => (
            format!("change {id} ({})", change.sentence()),
            format!(
                "resolve what `annulus explain change RING {id}` shows, or run \
                 `annulus node abort RING {id}`"
            ),
        ),
        None if ring.is_balancing() => (
            "load balancing".to_owned(),
            "resolve what `annulus status RING` shows".to_owned(),
        ),
        None => (
            "slot movement".to_owned(),
            "resolve what `annulus status RING` shows".to_owned(),
        ),
    };
    let mut message = format!("{what} has not advanced for {}", span(millis(age)));
    let transition = ring.transition.as_ref();
    if let Some(blocker) = transition.and_then(|it| it.waiting_for.last()) {
        message += &format!("; waiting for: {blocker}");
    }
    check.warn("change_stuck", Some(&ring.ring), message, remedy);
}
