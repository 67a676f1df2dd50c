//! Asks the leader to move ownership off this node before a planned stop, and waits for that.

use std::{fmt, time::Duration};

use annulus_ring::Availability;
use tokio::time::{Instant, sleep, timeout_at};

use crate::{context::Shared, store::Health};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long after its last message a leader is given up on, with an open stream and without one. The
/// latter covers a transfer of the leadership.
const LEADER_SILENCE: (Duration, Duration) = (Duration::from_secs(3), Duration::from_millis(1_500));
/// How long the node keeps serving after a handover or after it is marked down, so that clients learn of that,
/// and requests that it forwarded end, before its connections close.
const LINGER: Duration = Duration::from_secs(1);

/// How [`Agent::hand_over`](crate::Agent::hand_over) ended. Slots that the node still owns take no writes
/// until it is back or they fail over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HandOver {
    /// The node owns no slot.
    Complete,
    /// No other replica can take the remaining slots now, as with one replica or on a paused ring.
    Partial {
        /// The number of slots that the node still owns.
        owned: usize,
    },
    /// The time ran out.
    TimedOut {
        /// The number of slots that the node still owns.
        owned: usize,
    },
    /// No leader is reachable, or it runs a version without planned stops.
    NoControlPlane,
}

impl fmt::Display for HandOver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Complete => f.write_str("no slot is left to hand over"),
            Self::Partial { owned } => write!(
                f,
                "no other replica can take {owned} slot(s) now; start this node again soon, because a cache \
                 that fails them over loses the keys that only this node has"
            ),
            Self::TimedOut { owned } => {
                write!(f, "the handover timed out with {owned} slot(s) left")
            }
            Self::NoControlPlane => f.write_str("no leader is available to hand over the slots"),
        }
    }
}

pub(crate) async fn run(shared: &Shared, away: Duration, timeout: Duration) -> HandOver {
    let deadline = Instant::now() + timeout.min(Duration::from_secs(u32::MAX.into()));
    let (before, was_down) = (owned(shared), is_marked_down(shared));
    shared.restart.get().away_ms = Some(u64::try_from(away.as_millis()).unwrap_or(u64::MAX));
    shared.board.touch();
    let released = timeout_at(deadline, is_released(shared)).await;
    if owned(shared) < before || (!was_down && is_marked_down(shared)) {
        // The deadline only shortens this wait.
        let _late = timeout_at(deadline, sleep(LINGER)).await;
    }
    match (released, owned(shared)) {
        (Ok(false), 0) if shared.status.borrow().refused.is_some() => HandOver::Complete,
        (Ok(false), _) => HandOver::NoControlPlane,
        (_, 0) => HandOver::Complete,
        (Ok(true), owned) => HandOver::Partial { owned },
        (Err(_), owned) => HandOver::TimedOut { owned },
    }
}

/// Waits until the leader lets this node exit. Returns false if no leader will.
async fn is_released(shared: &Shared) -> bool {
    loop {
        let silence = match shared.status.borrow().linked_to {
            Some(_) => LEADER_SILENCE.0.max(2 * shared.config.renew),
            None => LEADER_SILENCE.1,
        };
        let contact = *shared.telemetry.leader_contact.borrow();
        let directive = shared.directive.borrow().clone();
        match directive.restart {
            Some(restart) if restart.may_exit => return true,
            None if !directive.epoch.is_zero() => return false,
            _ if contact.is_none_or(|at| at.elapsed() > silence) => return false,
            _ if has_stopped_serving(shared) => return true,
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Whether a cache node owns nothing and its store is down. It then cannot adopt the view that would release it.
fn has_stopped_serving(shared: &Shared) -> bool {
    shared.guard.terms().may_lose_entries()
        && matches!(shared.store.inner().health(), Health::Down(_))
        && owned(shared) == 0
}

fn is_marked_down(shared: &Shared) -> bool {
    let view = shared.guard.view();
    let member = view.own.and_then(|own| view.lookup.as_ref()?.member(own));
    member.is_some_and(|member| member.availability == Availability::Down)
}

fn owned(shared: &Shared) -> usize {
    shared.guard.owned_slots().len()
}
