//! Checks that pending changes and handovers are advancing.

use std::time::Duration;

use annulus_client::{AdminClient, AdminError};
use annulus_membership::condition::Code;
use futures::future::join_all;

use super::{
    conditions, current_rings, epoch_age,
    external::running_copy,
    report::{Check, Status},
};
use crate::{
    input::values::millis,
    output::{
        progress::unreadable_advice,
        render::span,
        views::{ChangeView, ClusterView, RingView},
    },
};

pub const NAME: &str = "changes";

const STUCK_AFTER: Duration = Duration::from_secs(5 * 60);
/// The servers see no progress within a mover's task, so a large copy looks like one that hangs.
const COPY_STUCK_AFTER: Duration = Duration::from_secs(60 * 60);

pub async fn check(admin: &AdminClient, cluster: &ClusterView, limit: Option<Duration>) -> Check {
    let repartitions = cluster.rings.iter().flat_map(|ring| &ring.repartition);
    let count = cluster.rings.iter().flat_map(pending).count() + repartitions.count();
    let mut check = Check::new(NAME, format!("{count} queued or running"));
    let mut ages = Vec::new();
    for ring in current_rings(cluster) {
        let name = Some(ring.ring.as_str());
        super::external::obstacles(&mut check, ring);
        last_result(&mut check, ring);
        missing_warm_up(&mut check, ring);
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
        for (_, missing) in conditions(ring).filter(|(code, _)| *code == Code::CopiesMissing) {
            let remedy = "if you need that data, abort the change, and repeat it when the new node can copy \
                          within the warm-up; the node's log has any errors";
            check.warn("copies_missing", name, missing.message.clone(), remedy);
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
            Ok(age) => idle(&mut check, ring, age, limit),
            Err(error) => check.incomplete(Some(&ring.ring), error),
        }
    }
    check
}

/// Notes that a cache's next change will drop the entries that it moves.
fn missing_warm_up(check: &mut Check, ring: &RingView) {
    let limit_ms = ring.warm_up.as_ref().map_or(0, |one| one.limit_ms.0);
    if ring.mode() == "cache" && limit_ms == 0 {
        let message = "the cache has no warm-up, so slots that move start empty";
        let remedy = "to copy their entries, run `annulus ring set RING --warm-up 10m`, which needs feature level 5";
        check.add(
            Status::Notice,
            "no_warm_up",
            Some(&ring.ring),
            message,
            remedy,
        );
    }
}

/// Notes that the last change of a cache dropped keys, or was aborted to keep them.
fn last_result(check: &mut Check, ring: &RingView) {
    let last = (ring.changes.iter()).rfind(|one| matches!(one.state, "done" | "aborted"));
    let Some(change) = last.filter(|one| !one.reason.is_empty()) else {
        return;
    };
    let (code, remedy) = match &change.accept_command {
        Some(_) if pending(ring).next().is_some() => return,
        Some(command) => ("unreadable_keys", unreadable_advice(command)),
        None => (
            "cold_move",
            "the dropped keys miss until they are written again".to_owned(),
        ),
    };
    let ChangeView {
        id, state, reason, ..
    } = change;
    let message = format!("change {id} ({}) is {state}: {reason}", change.sentence());
    check.add(Status::Notice, code, Some(&ring.ring), message, remedy);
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

fn idle(check: &mut Check, ring: &RingView, age: Duration, limit: Option<Duration>) {
    if age < limit.unwrap_or(STUCK_AFTER) {
        return;
    }
    let Some(copy) = running_copy(ring) else {
        return stuck(check, ring, age);
    };
    let message = format!(
        "no move has advanced for {}, and a mover is still working on the {} of move {}",
        span(millis(age)),
        copy.task,
        copy.id
    );
    let remedy = format!(
        "if the target's data is growing, wait; if the task hangs, restart it with `annulus move fail RING {}`",
        copy.token.as_deref().unwrap_or_default()
    );
    let (status, code) = if age < limit.unwrap_or(COPY_STUCK_AFTER) {
        (Status::Notice, "long_copy")
    } else {
        (Status::Warning, "change_stuck")
    };
    check.add(status, code, Some(&ring.ring), message, remedy);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::views::{ExternalView, MoveView};

    #[test]
    fn a_copy_that_a_mover_is_working_on_is_stuck_only_after_an_hour() {
        let minutes = |count: u64| Duration::from_secs(count * 60);
        for (token, failures, age, limit, expected) in [
            (Some("1.9"), 0, 4, None, &[][..]),
            (Some("1.9"), 0, 59, None, &["long_copy"]),
            (Some("1.9"), 0, 60, None, &["change_stuck"]),
            (Some("1.9"), 0, 60, Some(120), &[]),
            (Some("1.9"), 0, 2, Some(1), &["change_stuck"]),
            (Some("1.9"), 3, 5, None, &["change_stuck"]),
            (None, 0, 5, None, &["change_stuck"]),
        ] {
            let moves = vec![MoveView {
                task: "copy".to_owned(),
                token: token.map(str::to_owned),
                failures,
                ..MoveView::default()
            }];
            let ring = RingView {
                external: Some(ExternalView {
                    moves,
                    ..ExternalView::default()
                }),
                ..RingView::default()
            };
            let mut check = Check::new(NAME, "");
            idle(&mut check, &ring, minutes(age), limit.map(minutes));
            assert_eq!(
                check.codes(),
                expected,
                "{token:?} {failures} {age} {limit:?}"
            );
        }
    }
}
