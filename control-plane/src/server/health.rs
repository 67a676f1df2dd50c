//! A server's readiness.
//!
//! After it makes contact with a leader, a server must reach the leader's commit index of that moment.
//! The index then stays fixed until contact is lost, so neither write load nor an election affects
//! readiness. Raft never waits for readiness, so servers that start together cannot block each other.

use std::{sync::Arc, time::Duration};

use annulus_daemon::{Health, Readiness};
use tokio::time::Instant;

use crate::{api::publish, context::Context};

const POLL: Duration = Duration::from_millis(500);

/// Keeps `health` current until the server stops.
pub(crate) async fn run(context: Arc<Context>, health: Health) {
    tokio::select! {
        biased;
        () = context.stop.cancelled() => {}
        () = track(&context, &health) => {}
    }
}

async fn track(context: &Context, health: &Health) {
    let node = &context.node;
    let mut standings = node.standings();
    let bound = Duration::from_millis(context.config.watch.behind_ms.get().into());
    let mut progress = Progress::new(bound);
    let mut was_ready = false;
    loop {
        progress.observe(Instant::now(), node.last_heard());
        let applied = node.applied().borrow().clone();
        let readiness = match node.shared().divergence() {
            Some(_) => Err("this server's state has diverged"),
            None => progress.readiness(applied.index),
        };
        let readiness = match readiness {
            Ok(()) if !node.has_cluster_id() => {
                Err("the cluster's initialization has not finished")
            }
            other => other,
        };
        if readiness.is_ok() && !was_ready {
            // The publisher's task may lag behind the state, and subscribing publishes the newest epoch.
            for ring in applied.epochs.keys() {
                publish::subscribe(context, ring);
            }
        }
        was_ready = readiness.is_ok();
        health.set_ready(readiness);
        if progress.in_contact && progress.target.is_none() {
            progress.target = node.read_index(node.timing().leader_wait()).await;
            if progress.target.is_some() {
                continue;
            }
        }
        tokio::select! {
            biased;
            changed = standings.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(POLL) => {}
        }
    }
}

/// A server's contact with the leader, and the log index that it must reach.
#[derive(Debug)]
struct Progress {
    /// The longest time without contact for which the server stays ready.
    bound: Duration,
    /// The latest contact in any role. Raft forgets it when a server becomes or stops being the leader.
    heard_at: Option<Instant>,
    in_contact: bool,
    /// The leader's commit index after the current contact began.
    target: Option<u64>,
}

impl Progress {
    fn new(bound: Duration) -> Self {
        Self {
            bound,
            heard_at: None,
            in_contact: false,
            target: None,
        }
    }

    /// Records that Raft's last contact was `ago` before `now`.
    fn observe(&mut self, now: Instant, ago: Option<Duration>) {
        let previous = self.heard_at;
        self.heard_at = previous.max(ago.and_then(|ago| now.checked_sub(ago)));
        self.in_contact = self.heard_at.is_some_and(|at| now - at <= self.bound);
        // A process that was suspended may have new contact before it sees the gap.
        let suspended = previous.is_some_and(|at| now - at > self.bound + 2 * POLL);
        if !self.in_contact || suspended {
            self.target = None;
        }
    }

    fn readiness(&self, applied: u64) -> Readiness {
        match self.target {
            _ if !self.in_contact => Err("no contact with a leader"),
            Some(target) if applied >= target => Ok(()),
            Some(_) | None => Err("catching up with the leader"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUND: Duration = Duration::from_secs(10);
    const JUST_NOW: Option<Duration> = Some(Duration::ZERO);

    fn in_contact(now: Instant) -> Progress {
        let mut progress = Progress::new(BOUND);
        progress.observe(now, JUST_NOW);
        progress
    }

    #[test]
    fn a_server_is_ready_only_once_it_has_applied_the_leaders_commit_index() {
        let mut progress = in_contact(Instant::now());
        assert!(progress.readiness(100).is_err());
        progress.target = Some(100);
        assert_eq!(progress.readiness(99), Err("catching up with the leader"));
        assert_eq!(progress.readiness(100), Ok(()));
    }

    #[test]
    fn a_server_stays_ready_through_an_election() {
        let now = Instant::now();
        let mut progress = in_contact(now);
        progress.target = Some(100);
        for (seconds, ago) in [(1, None), (2, Some(BOUND * 2)), (3, JUST_NOW)] {
            progress.observe(now + Duration::from_secs(seconds), ago);
            assert_eq!(progress.readiness(100), Ok(()));
        }
    }

    #[test]
    fn a_server_must_catch_up_again_after_a_partition_or_a_suspension() {
        let now = Instant::now();
        for (ago, reason) in [
            (Some(BOUND * 2), "no contact with a leader"),
            (JUST_NOW, "catching up with the leader"),
        ] {
            let mut progress = in_contact(now);
            progress.target = Some(100);
            progress.observe(now + BOUND * 2, ago);
            assert_eq!(progress.readiness(100), Err(reason));
            assert_eq!(progress.target, None);
        }
    }
}
