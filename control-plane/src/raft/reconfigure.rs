//! Adds, removes and moves servers, with learners and joint consensus. openraft skips the joint
//! configuration where all old and new majorities intersect, as when one voter is added or removed.
//!
//! Each step follows from the current Raft membership, so any leader can continue a change when
//! its request is repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_membership::{Command, Request};
use annulus_proto::v1;
use futures::{FutureExt, future::BoxFuture};
use openraft::rt::WatchReceiver;
use openraft::{BasicNode, ChangeMembers, Precondition, ReadPolicy};
use tokio::sync::MutexGuard;
use tokio::time::{Instant, sleep};

use super::propose::{self, Attempt};
use super::types::LogId;
use super::{Node, init};

const POLL: Duration = Duration::from_millis(20);
/// How long one call waits for a server to start or catch up.
const WAIT: Duration = Duration::from_secs(1);

/// An operator's request to change the servers or the leader.
#[derive(Debug)]
pub(crate) enum ServerChange {
    Add {
        id: u64,
        endpoint: String,
        replaces: Option<u64>,
    },
    Remove {
        id: u64,
    },
    SetAddress {
        id: u64,
        endpoint: String,
    },
    TransferLeadership {
        id: u64,
    },
}

/// Why a server change was refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServerChangeError {
    #[error("server {0} is not in the cluster; `annulus cluster status` lists the servers")]
    Unknown(u64),
    #[error(
        "server {0} was removed, and IDs are never reused; start the new server with a new ID and an empty data directory"
    )]
    Retired(u64),
    #[error("server {id} is already in the cluster, at {endpoint}; give the new server a new ID")]
    IdUsed { id: u64, endpoint: String },
    #[error(
        "{endpoint} is the address of server {id}; replace or move that server, or choose another address"
    )]
    AddressUsed { id: u64, endpoint: String },
    #[error("server {id} at {endpoint} {problem}")]
    NotReady {
        id: u64,
        endpoint: String,
        problem: String,
    },
    #[error("server {id} at {endpoint} is unavailable ({reason}); {remedy}")]
    Unavailable {
        id: u64,
        endpoint: String,
        reason: String,
        remedy: String,
    },
    #[error("server {0} is the only voter; add another server first")]
    LastVoter(u64),
    #[error("the change would lose quorum: {live} of the resulting {total} voters respond, and {} are needed; first start, replace or remove server {down}", total / 2 + 1)]
    Quorum {
        live: usize,
        total: usize,
        down: String,
    },
}

impl ServerChangeError {
    /// The stable reason name.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Unknown(_) => "UnknownServer",
            Self::Retired(_) | Self::IdUsed { .. } => "ServerIdUsed",
            Self::AddressUsed { .. } => "ServerAddressUsed",
            Self::NotReady { .. } | Self::Unavailable { .. } => "ServerNotReady",
            Self::LastVoter(_) | Self::Quorum { .. } => "QuorumAtRisk",
        }
    }
}

/// Why a call returned before its change was complete.
#[derive(Debug)]
pub(crate) enum Unfinished {
    Refused(ServerChangeError),
    /// The change is in progress. The text says what it is waiting for.
    Waiting(String),
    /// Raft did not confirm a step, usually because the leader changed.
    Interrupted(String),
}

impl From<ServerChangeError> for Unfinished {
    fn from(error: ServerChangeError) -> Self {
        Self::Refused(error)
    }
}

type Step<T = ()> = Result<T, Unfinished>;

fn interrupted(error: impl ToString) -> Unfinished {
    Unfinished::Interrupted(error.to_string())
}

fn not_ready(id: u64, endpoint: &str, problem: impl Into<String>) -> Unfinished {
    ServerChangeError::NotReady {
        id,
        endpoint: endpoint.to_owned(),
        problem: problem.into(),
    }
    .into()
}

impl Node {
    /// Advances `change` on the leader. The caller sets the deadline; cancelling is safe.
    pub(crate) fn change_servers(&self, change: ServerChange) -> BoxFuture<'_, Step> {
        async move {
            let mut group = Group::lock(self).await?;
            match change {
                ServerChange::Add {
                    id,
                    endpoint,
                    replaces,
                } => group.add(id, &endpoint, replaces).await,
                ServerChange::Remove { id } => group.remove(id, None).await,
                ServerChange::SetAddress { id, endpoint } => group.set_address(id, &endpoint).await,
                ServerChange::TransferLeadership { id } => group.transfer(id).await,
            }
        }
        .boxed()
    }

    /// Completes an interrupted change that left the cluster in a joint configuration, which needs two
    /// majorities.
    pub(crate) async fn finish_joint_consensus(&self) {
        let metrics = self.raft().metrics();
        let stored = metrics.borrow_watched().membership_config.clone();
        if stored.membership().get_joint_config().len() > 1
            && self.standing().is_leader()
            && let Err(error) = Group::lock(self).await
        {
            tracing::debug!(?error, "cannot leave joint consensus yet");
        }
    }

    /// Whether server `id` may never be used again. An ID is retired before its server is removed, so a
    /// retired server may still be a member.
    fn is_retired(&self, id: u64) -> bool {
        self.shared()
            .read(|state, _| state.retired_servers.contains(&id))
    }
}

/// The leader's exclusive handle for changing the Raft membership, which is not in joint consensus.
struct Group<'a> {
    node: &'a Node,
    membership: openraft::Membership<u64, BasicNode>,
    /// The entry that holds `membership`.
    log_id: Option<LogId>,
    _lock: MutexGuard<'a, ()>,
}

impl<'a> Group<'a> {
    async fn lock(node: &'a Node) -> Step<Self> {
        let lock = node.reconfiguring().lock().await;
        let raft = node.raft();
        raft.ensure_linearizable(ReadPolicy::ReadIndex)
            .await
            .map_err(interrupted)?;
        let metrics = raft.metrics().borrow_watched().clone();
        let stored = metrics.membership_config;
        if stored.log_id() != metrics.committed_membership_config.log_id() {
            return Err(interrupted("an earlier server change is not committed yet"));
        }
        let mut group = Self {
            node,
            membership: stored.membership().clone(),
            log_id: *stored.log_id(),
            _lock: lock,
        };
        if group.membership.get_joint_config().len() > 1 {
            group
                .commit(ChangeMembers::AddVoterIds(BTreeSet::new()))
                .await?;
        }
        Ok(group)
    }

    async fn add(&mut self, id: u64, endpoint: &str, replaces: Option<u64>) -> Step {
        if let Some(old) = replaces {
            self.check_known(old)?;
        }
        match self.endpoint(id) {
            Ok(known) if known == endpoint => {}
            Ok(endpoint) => return Err(ServerChangeError::IdUsed { id, endpoint }.into()),
            Err(_) => self.add_learner(id, endpoint, replaces).await?,
        }
        self.check_member(id, endpoint).await?;
        self.catch_up(id).await?;
        match replaces {
            Some(old) => self.remove(old, Some(id)).await,
            None => self.promote(id).await,
        }
    }

    /// Stores the cluster ID on a new server and adds it as a learner. Never use this on a member: one
    /// that lost its disk could then vote again.
    async fn add_learner(&mut self, id: u64, endpoint: &str, replaces: Option<u64>) -> Step {
        let node = self.node;
        if node.is_retired(id) {
            return Err(ServerChangeError::Retired(id).into());
        }
        self.check_address_free(endpoint, replaces)?;
        let remedy = "start it there with this ID and an empty data directory";
        let report = self.reach(id, endpoint, remedy).await?;
        let level = node.shared().level();
        if report.build.unwrap_or_default().level() < level {
            let problem = format!(
                "does not support feature level {level}, or is not a control-plane server; upgrade it or correct the address"
            );
            return Err(not_ready(id, endpoint, problem));
        }
        let identity = node.log().cluster();
        let cluster = identity
            .get()
            .ok_or_else(|| interrupted("the cluster has no ID yet"))?;
        let history = Some(identity.history().unwrap_or_default());
        let timeout = node.timing().leader_wait();
        let enlisted = init::enlist_peer(node, id, endpoint, cluster, history, timeout).await;
        enlisted.map_err(|reason| {
            let problem = format!("cannot join ({reason}); start it with an empty data directory");
            not_ready(id, endpoint, problem)
        })?;
        self.commit(ChangeMembers::AddNodes(address(id, endpoint)))
            .await
    }

    async fn promote(&mut self, id: u64) -> Step {
        let mut voters = self.voters();
        if voters.insert(id) {
            self.check_quorum(&voters).await?;
            self.commit(ChangeMembers::ReplaceAllVoters(voters)).await?;
        }
        Ok(())
    }

    /// Removes `id`, and gives its vote to `successor` in the same joint configuration.
    async fn remove(&mut self, id: u64, successor: Option<u64>) -> Step {
        self.check_known(id)?;
        let mut voters = self.voters();
        voters.remove(&id);
        voters.extend(successor);
        if voters.is_empty() {
            return Err(ServerChangeError::LastVoter(id).into());
        }
        let live = self.check_quorum(&voters).await?;
        if id == self.node.server_id() {
            return self.step_down(live).await;
        }
        self.retire(id).await?;
        if voters != self.voters() {
            self.commit(ChangeMembers::ReplaceAllVoters(voters)).await?;
        }
        if self.endpoint(id).is_ok() {
            self.commit(ChangeMembers::RemoveNodes([id].into())).await?;
        }
        Ok(())
    }

    /// Transfers the leadership to one of the nonempty `candidates`. A leader does not remove itself, so
    /// its successor finishes the removal.
    async fn step_down(&mut self, candidates: BTreeSet<u64>) -> Step {
        let voters = self.voters();
        let best = candidates
            .into_iter()
            .max_by_key(|id| (voters.contains(id), self.matched(*id)));
        let next = best.expect("a quorum is not empty");
        self.promote(next).await?;
        self.transfer(next).await?;
        Err(Unfinished::Waiting(format!(
            "server {next} to take over as leader"
        )))
    }

    async fn set_address(&mut self, id: u64, endpoint: &str) -> Step {
        if self.endpoint(id)? == endpoint {
            return Ok(());
        }
        self.check_address_free(endpoint, None)?;
        self.check_member(id, endpoint).await?;
        self.commit(ChangeMembers::SetNodes(address(id, endpoint)))
            .await
    }

    async fn transfer(&self, id: u64) -> Step {
        let (node, endpoint) = (self.node, self.endpoint(id)?);
        if id == node.server_id() {
            return Ok(());
        }
        if !self.voters().contains(&id) {
            let problem =
                format!("is a learner; promote it with `annulus cluster add {id}={endpoint}`");
            return Err(not_ready(id, &endpoint, problem));
        }
        self.check_member(id, &endpoint).await?;
        self.catch_up(id).await?;
        node.transfer_leader(id).await.map_err(interrupted)?;
        let leads = || node.standing().leader.is_some_and(|leader| leader.id == id);
        if !wait_until(node.timing().leader_wait(), leads).await {
            return Err(interrupted(format!("server {id} was not elected in time")));
        }
        tracing::info!(to = id, "transferred leadership");
        Ok(())
    }

    /// Commits a membership change. Fails if another leader changed the membership since it was read.
    async fn commit(&mut self, change: ChangeMembers<u64, BasicNode>) -> Step {
        let unchanged = Precondition::LastMembershipLogId {
            last_membership_log_id: self.log_id,
        };
        // A removed voter stays a learner at first, so it learns to stop campaigning.
        let retain = true;
        let write = self
            .node
            .raft()
            .change_membership_if(change, retain, [unchanged]);
        let written = write.boxed().await.map_err(interrupted)?;
        self.log_id = Some(written.log_id);
        self.membership = written.membership.expect("the entry is a membership");
        // Later steps and the response read Raft's metrics, so wait until those show the write.
        let metrics = self.node.raft().metrics();
        wait_until(WAIT, || {
            *metrics
                .borrow_watched()
                .committed_membership_config
                .log_id()
                >= self.log_id
        })
        .await;
        let learners: Vec<u64> = self.membership.non_write_voter_ids().collect();
        tracing::info!(voters = ?self.voters(), ?learners, "changed the servers");
        Ok(())
    }

    async fn retire(&self, id: u64) -> Step {
        if self.node.is_retired(id) {
            return Ok(());
        }
        let request = Request {
            request_id: None,
            command: Command::RetireServer { id },
        };
        let until = Instant::now() + self.node.timing().leader_wait();
        match propose::as_leader(self.node, &request, until).await {
            Attempt::Done(_) if self.node.is_retired(id) => Ok(()),
            _ => Err(interrupted(format!(
                "the removal of server {id} was not committed"
            ))),
        }
    }

    /// Waits until `id` has every entry that the leader has now.
    async fn catch_up(&self, id: u64) -> Step {
        let target = self.node.standing().last_log_index;
        if wait_until(WAIT, || self.matched(id) >= target).await {
            return Ok(());
        }
        let (matched, target) = (self.matched(id).unwrap_or(0), target.unwrap_or(0));
        Err(Unfinished::Waiting(format!(
            "server {id} to catch up (log index {matched} of {target})"
        )))
    }

    /// Returns a majority of `voters` that acknowledged a heartbeat sent after this call began.
    async fn check_quorum(&self, voters: &BTreeSet<u64>) -> Step<BTreeSet<u64>> {
        let (node, began) = (self.node, Instant::now());
        let mut live = BTreeSet::new();
        let has_quorum = || {
            let elapsed = began.elapsed();
            let recent = node
                .answered()
                .into_iter()
                .filter(|(_, ago)| *ago <= elapsed);
            let recent = recent.map(|(id, _)| id).chain([node.server_id()]);
            live.extend(recent.filter(|id| voters.contains(id)));
            live.len() > voters.len() / 2
        };
        if wait_until(node.timing().leader_silence(), has_quorum).await {
            return Ok(live);
        }
        if !node.standing().is_leader() {
            return Err(interrupted("the leader changed"));
        }
        let down: Vec<String> = voters.difference(&live).map(u64::to_string).collect();
        Err(ServerChangeError::Quorum {
            live: live.len(),
            total: voters.len(),
            down: down.join(", "),
        }
        .into())
    }

    /// Checks that member `id` runs at `endpoint` with its data intact.
    async fn check_member(&self, id: u64, endpoint: &str) -> Step {
        let report = self
            .reach(id, endpoint, "start it there with its own data directory")
            .await?;
        let cluster = self.node.log().cluster().id_bytes();
        if report.cluster_id != cluster {
            let problem = "has lost its data directory; replace it with a server that has a new ID";
            return Err(not_ready(id, endpoint, problem));
        }
        match report.divergence {
            Some(reason) => Err(not_ready(id, endpoint, format!("has diverged: {reason}"))),
            None => Ok(()),
        }
    }

    /// Inspects a server, retrying briefly because it may be starting. The CLI retries if it stays
    /// unavailable.
    async fn reach(&self, id: u64, endpoint: &str, remedy: &str) -> Step<v1::InspectResponse> {
        let began = Instant::now();
        loop {
            match self.node.inspect_at(id, endpoint).await {
                Ok(report) => return Ok(report),
                Err(_) if began.elapsed() < WAIT => sleep(WAIT / 10).await,
                Err(reason) => {
                    return Err(ServerChangeError::Unavailable {
                        id,
                        endpoint: endpoint.to_owned(),
                        reason,
                        remedy: remedy.to_owned(),
                    }
                    .into());
                }
            }
        }
    }

    /// Checks that `id` is a member. Accepts a removed server too, so that its removal can be repeated.
    fn check_known(&self, id: u64) -> Step {
        if !self.node.is_retired(id) {
            self.endpoint(id)?;
        }
        Ok(())
    }

    fn check_address_free(&self, endpoint: &str, except: Option<u64>) -> Step {
        let mut servers = self.membership.nodes();
        match servers.find(|(id, server)| server.addr == endpoint && Some(**id) != except) {
            Some((&id, _)) => Err(ServerChangeError::AddressUsed {
                id,
                endpoint: endpoint.to_owned(),
            }
            .into()),
            None => Ok(()),
        }
    }

    fn endpoint(&self, id: u64) -> Result<String, ServerChangeError> {
        let server = self
            .membership
            .get_node(&id)
            .ok_or(ServerChangeError::Unknown(id))?;
        Ok(server.addr.clone())
    }

    fn voters(&self) -> BTreeSet<u64> {
        self.membership.voter_ids().collect()
    }

    fn matched(&self, id: u64) -> Option<u64> {
        self.node.standing().servers.get(&id)?.matched
    }
}

fn address(id: u64, endpoint: &str) -> BTreeMap<u64, BasicNode> {
    [(id, BasicNode::new(endpoint))].into()
}

/// Whether `condition` became true within `limit`.
async fn wait_until(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let began = Instant::now();
    while !condition() {
        if began.elapsed() >= limit {
            return false;
        }
        sleep(POLL).await;
    }
    true
}
