//! Publishes this server's [`Standing`], and limits how often log progress wakes its subscribers.
//!
//! One commit changes the log indexes several times. Each wakeup runs the reconciler, the publisher and the
//! health check, and the first two already follow the applied index.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::Standing;

/// The shortest time between two wakeups that report only log progress.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(super) struct StandingFeed {
    woken_at: Option<Instant>,
    pending: bool,
}

impl StandingFeed {
    /// Stores `standing`, so that readers see it at once. Wakes the subscribers, unless only log indexes
    /// have changed and the last wakeup was recent.
    pub(super) fn publish(&mut self, sender: &watch::Sender<Standing>, standing: Standing) {
        sender.send_if_modified(|known| {
            self.pending |= *known != standing;
            let is_recent = self
                .woken_at
                .is_some_and(|at| at.elapsed() < PROGRESS_INTERVAL);
            let wake = self.pending && !(is_recent && same_apart_from_progress(known, &standing));
            *known = standing;
            if wake {
                self.woken_at = Some(Instant::now());
                self.pending = false;
            }
            wake
        });
    }

    /// Whether a wakeup was withheld. The caller must then publish again after [`PROGRESS_INTERVAL`].
    pub(super) fn is_pending(&self) -> bool {
        self.pending
    }
}

fn same_apart_from_progress(old: &Standing, new: &Standing) -> bool {
    (old.role, old.term, &old.leader) == (new.role, new.term, &new.leader)
        && members(old).eq(members(new))
}

fn members(standing: &Standing) -> impl Iterator<Item = (u64, &str, bool)> {
    let servers = standing.servers.iter();
    servers.map(|(id, server)| (*id, server.endpoint.as_str(), server.voter))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{Leader, Role, Voter};

    /// Changes the standing, and returns whether that woke a subscriber.
    fn wakes(
        feed: &mut StandingFeed,
        sender: &watch::Sender<Standing>,
        change: impl FnOnce(&mut Standing),
    ) -> bool {
        let subscriber = sender.subscribe();
        let mut standing = sender.borrow().clone();
        change(&mut standing);
        feed.publish(sender, standing.clone());
        assert_eq!(*subscriber.borrow(), standing);
        subscriber.has_changed().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn log_progress_wakes_subscribers_once_per_interval() {
        let mut feed = StandingFeed::default();
        let sender = watch::Sender::new(Standing::default());
        assert!(wakes(&mut feed, &sender, |now| now.applied_index = Some(1)));
        assert!(!wakes(&mut feed, &sender, |now| now.applied_index = Some(2)));
        assert!(feed.is_pending());
        tokio::time::advance(PROGRESS_INTERVAL).await;
        assert!(wakes(&mut feed, &sender, |_| {}));
        tokio::time::advance(PROGRESS_INTERVAL).await;
        assert!(!wakes(&mut feed, &sender, |_| {}));
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_role_term_leader_or_membership_wakes_subscribers_at_once() {
        let mut feed = StandingFeed::default();
        let sender = watch::Sender::new(Standing::default());
        let changes: [fn(&mut Standing); 7] = [
            |now| now.applied_index = Some(1),
            |now| now.role = Role::Follower,
            |now| now.term = 1,
            |now| {
                let endpoint = "a:1".to_owned();
                now.leader = Some(Leader { id: 1, endpoint });
            },
            |now| {
                let server = Voter {
                    endpoint: "a:1".to_owned(),
                    voter: false,
                    matched: None,
                };
                now.servers.insert(1, server);
            },
            |now| now.servers.get_mut(&1).unwrap().voter = true,
            |now| now.servers.get_mut(&1).unwrap().endpoint = "b:1".to_owned(),
        ];
        for (number, change) in changes.into_iter().enumerate() {
            assert!(wakes(&mut feed, &sender, change), "change {number}");
        }
    }
}
