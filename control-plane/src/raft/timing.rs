//! Raft's timers, all derived from two settings.

use std::time::Duration;

/// The heartbeat interval and election timeout of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Time between the leader's heartbeats, in ms. May be shorter than a round trip.
    pub heartbeat_ms: u32,
    /// The shortest election timeout, in ms. Needs to be at least two round trips.
    pub election_timeout_ms: u32,
}

impl Timing {
    /// The default timers, which suit round trips of up to 150 ms.
    pub const DEFAULT: Self = Self {
        heartbeat_ms: 100,
        election_timeout_ms: 300,
    };

    fn elections(self, count: u32) -> Duration {
        Duration::from_millis(self.election_timeout_ms.into()) * count
    }

    /// The timeout of a heartbeat call. It is short enough that the next one still arrives within the
    /// leader's lease.
    pub(super) fn heartbeat_timeout(self) -> Duration {
        self.elections(1)
    }

    /// After this long without a heartbeat, a follower checks that the leader still listens.
    pub(super) fn heartbeat_overdue(self) -> Duration {
        Duration::from_millis(self.heartbeat_ms.into()) * 3 / 2
    }

    /// A gap this long between the leader's messages is a sign of overload.
    pub(super) fn heartbeat_late(self) -> Duration {
        Duration::from_millis(self.heartbeat_ms.into()) * 2
    }

    /// How long a follower waits for the leader to answer a probe. The wait ends one election timeout after
    /// the missing heartbeat was due.
    pub(super) fn probe_timeout(self) -> Duration {
        self.elections(1) - Duration::from_millis(self.heartbeat_ms.into()) / 2
    }

    /// The wait before an early election, for a follower with `rank` followers ahead of it. It lets
    /// the others notice the failure too, and differs by rank to avoid a split vote.
    pub(super) fn campaign_delay(self, rank: usize) -> Duration {
        let heartbeat = Duration::from_millis(self.heartbeat_ms.into());
        heartbeat / 4 + heartbeat * rank as u32
    }

    /// The timeout of a vote request, which allows for a new connection, one round trip and a disk sync.
    #[must_use]
    pub(crate) fn vote_timeout(self) -> Duration {
        self.elections(2)
    }

    /// After this long without contact, a server reports that it has no leader.
    pub(super) fn leader_silence(self) -> Duration {
        self.elections(6)
    }

    /// How long a request waits for a leader: one failover, including split votes.
    #[must_use]
    pub(crate) fn leader_wait(self) -> Duration {
        self.elections(10)
    }

    /// A leader whose other threads run no task for this long steps down.
    pub(super) fn stall_limit(self) -> Duration {
        self.elections(20)
    }

    /// openraft's defaults with these timers.
    pub(super) fn openraft(self) -> openraft::Config {
        let election = u64::from(self.election_timeout_ms);
        openraft::Config {
            heartbeat_interval: self.heartbeat_ms.into(),
            election_timeout_min: election,
            // openraft also uses this as the leader's lease. A follower's election timeout starts when the
            // lease ends.
            election_timeout_max: 2 * election,
            // Must cover the lease and one election.
            quorum_loss_probe_interval: Some(5 * election),
            ..openraft::Config::default()
        }
    }
}
