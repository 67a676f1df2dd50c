//! Checks that pending changes and handovers are advancing.

use std::time::{Duration, UNIX_EPOCH};

use annulus_client::{AdminClient, AdminError};
use annulus_control_plane::health;
use annulus_membership::condition::Code;
use futures::future::join_all;

use super::{
    current_rings, epoch_age,
    external::{self, running_copy},
    judged::{self, Advice},
    report::{Check, Status},
};
use crate::{
    input::values::millis,
    output::{
        progress::unreadable_advice,
        render::span,
        views::{ChangeState, ChangeView, ClusterView, ConditionView, RingView, Severity},
    },
};

pub const NAME: &str = "changes";

pub async fn check(admin: &AdminClient, cluster: &ClusterView, limit: Option<Duration>) -> Check {
    let mut check = of_status(cluster, limit);
    let rings = current_rings(cluster).into_iter();
    let waiting = rings.filter(|ring| ring.is_waiting && limit.is_some());
    let ages =
        Vec::from_iter(waiting.map(|ring| async move { (ring, idle_time(admin, ring).await) }));
    for (ring, age) in join_all(ages).await {
        match age {
            Ok(age) => idle(&mut check, ring, millis(age), limit.map(millis)),
            Err(error) => check.incomplete(Some(&ring.ring), error),
        }
    }
    check
}

/// The findings that need no further call.
pub(super) fn of_status(cluster: &ClusterView, limit: Option<Duration>) -> Check {
    let repartitions = cluster.rings.iter().flat_map(|ring| &ring.repartition);
    let count = cluster.rings.iter().flat_map(pending).count() + repartitions.count();
    let mut check = Check::new(NAME, format!("{count} queued or running"));
    for ring in current_rings(cluster) {
        let own = limit.map(|_| Code::ChangeStuck);
        judged::report_except(&mut check, ring, own, |code, condition| {
            advice(ring, code, condition)
        });
        last_result(&mut check, ring);
        missing_warm_up(&mut check, ring);
    }
    check
}

fn advice(ring: &RingView, code: Code, one: &ConditionView) -> Advice {
    let reason = |reason: &Option<String>| reason.clone().unwrap_or_default();
    match code {
        Code::DeletionHeld => {
            Advice::new("when retained replicas may be deleted, run `annulus ring unhold RING`")
                .with_message(format!("deletion is on hold: {}", reason(&ring.held)))
        }
        Code::RingPaused => Advice::new("when data may move again, run `annulus ring resume RING`")
            .with_message(format!("movement is paused: {}", reason(&ring.paused))),
        Code::RepartitionBlocked => {
            Advice::new("resolve the cause, or run `annulus ring convert RING --abort`")
        }
        Code::SlotsBusy => Advice::new(
            "make handlers and tasks end when their slot is leaving or their caller has left; \
             the middleware closes connections only if it has a grace",
        ),
        Code::CopiesMissing => Advice::new(
            "if you need that data, abort the change, and repeat it when the new node can copy \
             within the warm-up; the node's log has any errors",
        ),
        Code::ChangeStuck => {
            let now_ms = millis(UNIX_EPOCH.elapsed().unwrap_or_default());
            let by_clock = now_ms.saturating_sub(one.since_ms.unwrap_or_default().0);
            let idle_ms = ring
                .transition
                .as_ref()
                .and_then(|transition| transition.idle_ms);
            stalled(ring, idle_ms.map_or(by_clock, |ms| ms.0), one.severity)
        }
        _ => external::advice(ring, code, one),
    }
}

/// Notes that a cache's next change cannot copy the entries that it moves.
fn missing_warm_up(check: &mut Check, ring: &RingView) {
    let limit_ms = ring
        .warm_up
        .as_ref()
        .map_or(0, |warm_up| warm_up.limit_ms.0);
    if ring.mode().capabilities().may_drop_entries && limit_ms == 0 {
        let message = "the cache has no warm-up, so a move cannot copy its entries";
        let remedy = "to copy them, run `annulus ring set RING --warm-up 10m`";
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
    let last = (ring.changes.iter())
        .rfind(|change| matches!(change.state, ChangeState::Done | ChangeState::Aborted));
    let Some(change) = last.filter(|change| !change.reason.is_empty()) else {
        return;
    };
    let (code, remedy) = match &change.accept_command {
        Some(_) if pending(ring).next().is_some() => return,
        Some(command) => ("unreadable_keys", unreadable_advice(command)),
        None => (
            "cold_move",
            "the dropped keys miss until they are written again, unless another replica has them"
                .to_owned(),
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

async fn idle_time(admin: &AdminClient, ring: &RingView) -> Result<Duration, AdminError> {
    match ring
        .transition
        .as_ref()
        .and_then(|transition| transition.idle_ms)
    {
        Some(ms) => Ok(Duration::from_millis(ms.0)),
        // Other progress, such as starting a queued change or finishing a handover batch, publishes an
        // epoch. The latest epoch's age is therefore the idle time.
        None => epoch_age(admin, ring, ring.epoch.0).await,
    }
}

/// Judges a ring whose leader has not, or has used another limit.
pub(super) fn idle(check: &mut Check, ring: &RingView, idle_ms: u64, limit_ms: Option<u64>) {
    let stall = health::stall(idle_ms, running_copy(ring).is_some(), limit_ms);
    if let Some(severity) = stall.and_then(|level| Severity::from_wire(level.into())) {
        let condition = ConditionView {
            code: Code::ChangeStuck.as_str().to_owned(),
            ..ConditionView::default()
        };
        stalled(ring, idle_ms, Some(severity)).record(check, ring, severity.into(), &condition);
    }
}

fn stalled(ring: &RingView, idle_ms: u64, severity: Option<Severity>) -> Advice {
    let Some(copy) = running_copy(ring) else {
        return stuck(ring, idle_ms);
    };
    let advice = Advice::new(format!(
        "if the target's data is growing, wait; if the task hangs, restart it with `annulus move fail RING {}`",
        copy.token.as_deref().unwrap_or_default()
    ))
    .with_message(format!(
        "no move has advanced for {}, and a mover is still working on the {} of move {}",
        span(idle_ms),
        copy.task,
        copy.id
    ));
    match severity {
        Some(Severity::Notice) => advice.with_code("long_copy"),
        _ => advice,
    }
}

fn stuck(ring: &RingView, idle_ms: u64) -> Advice {
    let (what, remedy) =
        match pending(ring).min_by_key(|change| change.state != ChangeState::Running) {
            Some(change @ ChangeView { id, .. }) => (
                format!("change {id} ({})", change.sentence()),
                format!(
                    "resolve what `annulus explain change RING {id}` shows, or run \
                 `annulus change abort RING {id}`"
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
    let mut message = format!("{what} has not advanced for {}", span(idle_ms));
    let transition = ring.transition.as_ref();
    if let Some(blocker) = transition.and_then(|transition| transition.waiting_for.last()) {
        message += &format!("; waiting for: {blocker}");
    }
    Advice::new(remedy).with_message(message)
}
