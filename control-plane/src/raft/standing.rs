//! This server's Raft status, in types that do not depend on openraft.

use std::collections::BTreeMap;

use tokio::sync::watch;

/// This server's current Raft role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// The server belongs to no cluster, and waits to be initialized or added.
    #[default]
    Waiting,
    /// The server replicates the leader's log, as a voter or a learner.
    Follower,
    /// The server is campaigning, or is a leader that has lost contact with a majority.
    Candidate,
    /// The server is the leader and has recent contact with a majority.
    Leader,
}

/// The leader as this server knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The leader's server ID.
    pub id: u64,
    /// The leader's endpoint, as `host:port`.
    pub endpoint: String,
}

impl Leader {
    /// Awaits this leader's response, or returns `None` once another server leads. A frozen leader
    /// keeps its connections open, so the call itself would only time out.
    pub(crate) async fn unless_replaced<T>(
        &self,
        mut standings: watch::Receiver<Standing>,
        response: impl Future<Output = T>,
    ) -> Option<T> {
        let has_other = |now: &Standing| {
            now.leader
                .as_ref()
                .is_some_and(|leader| leader.id != self.id)
        };
        let replaced = async { standings.wait_for(has_other).await.is_ok() };
        tokio::select! {
            biased;
            response = response => Some(response),
            true = replaced => None,
        }
    }
}

/// One server of the Raft group, either a voter or a learner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voter {
    /// The server's endpoint, as `host:port`.
    pub endpoint: String,
    /// True for a voter, and false for a learner, which only receives the log.
    pub voter: bool,
    /// The highest log index that the server is known to have stored. Only the leader knows it.
    pub matched: Option<u64>,
}

/// This server's Raft status at one point in time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// This server's ID.
    pub server_id: u64,
    /// This server's role.
    pub role: Role,
    /// The current Raft term.
    pub term: u64,
    /// The leader, which may be this server. `None` without recent contact.
    pub leader: Option<Leader>,
    /// The group's servers by ID. Empty until the cluster is initialized.
    pub servers: BTreeMap<u64, Voter>,
    /// The index of the last entry in this server's log.
    pub last_log_index: Option<u64>,
    /// The index of the last entry that this server has applied.
    pub applied_index: Option<u64>,
    /// The index of the last entry in this server's newest log snapshot.
    pub snapshot_index: Option<u64>,
    /// The index of the last entry purged from this server's log.
    pub purged_index: Option<u64>,
}

impl Standing {
    /// Whether this server leads.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.role == Role::Leader
    }

    /// Whether the two differ at most in their log indexes.
    pub(super) fn has_same_roles(&self, other: &Self) -> bool {
        fn servers(standing: &Standing) -> impl Iterator<Item = (u64, &str, bool)> {
            let servers = standing.servers.iter();
            servers.map(|(id, server)| (*id, server.endpoint.as_str(), server.voter))
        }
        (self.role, self.term, &self.leader) == (other.role, other.term, &other.leader)
            && servers(self).eq(servers(other))
    }

    /// Whether server `id` is a voter.
    pub(super) fn is_voter(&self, id: u64) -> bool {
        self.servers.get(&id).is_some_and(|server| server.voter)
    }

    /// Whether this server belongs to an initialized cluster.
    #[must_use]
    pub fn initialised(&self) -> bool {
        !self.servers.is_empty()
    }
}
