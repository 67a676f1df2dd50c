//! Replaces a leader that has exited or frozen, without waiting for its lease to expire.
//!
//! A follower probes a leader whose heartbeat is overdue. It suspects the leader if the connection is
//! refused, or if the probe times out and nothing else was late recently. Under overload, leaders therefore
//! keep the full timeouts. Once a majority suspects the leader, one follower starts an election that
//! ignores leases, as in a leadership transfer. A wrong suspicion is safe, because no response relies on
//! the lease.

use std::time::Duration;

use futures::{StreamExt as _, stream::FuturesUnordered};
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::dial::was_refused;
use super::network::Lane;
use super::types::{TypeConfig, Vote};
use super::{Leader, Node, Role, Standing, wire};

/// Probes the leader if its heartbeat is overdue. Returns the time until the next check.
pub(super) async fn check(node: &Node) -> Duration {
    let timing = node.timing();
    let silence = node.last_heard().unwrap_or_default();
    if silence < timing.heartbeat_overdue() {
        return timing.heartbeat_overdue() - silence;
    }
    let (vote, standing) = (node.vote(), node.standing());
    // openraft would let a learner campaign in a leadership transfer, and win.
    let can_lead = standing.role == Role::Follower && standing.is_voter(node.server_id());
    let Some(leader) = standing.leader.as_ref().filter(|_| can_lead) else {
        return timing.heartbeat_overdue();
    };
    if leader.id == node.server_id() || !fails_probe(node, leader, vote).await {
        return timing.campaign_delay(0);
    }
    let ahead = standing.servers.range(..node.server_id());
    let rank = ahead
        .filter(|(id, server)| server.voter && **id != leader.id)
        .count();
    sleep(timing.campaign_delay(rank)).await;
    let may_lead = || {
        let is_healthy = node.cannot_lead().is_none() && node.shared().divergence().is_none();
        is_healthy && node.contact().suspects(vote)
    };
    if may_lead() && majority_agrees(node, &standing, leader, vote).await && may_lead() {
        // openraft ignores this if `vote` is outdated. It fails only when Raft has stopped, which the
        // node reports.
        let elect = TransferLeaderRequest::new(vote, node.server_id(), None);
        let _ = node.raft().handle_transfer_leader(elect).await;
    }
    timing.vote_timeout()
}

/// Grants the pre-vote of an early election if this server also suspects the leader. `None` leaves the
/// response to openraft.
pub(super) fn grant(
    node: &Node,
    request: &VoteRequest<TypeConfig>,
) -> Option<VoteResponse<TypeConfig>> {
    let (vote, last_log_id) = (node.vote(), node.log().last_log_id());
    let is_granted = request.leadership_transfer_from == Some(vote)
        && node.contact().suspects(vote)
        && request.last_log_id >= last_log_id;
    is_granted.then(|| VoteResponse::new(vote, last_log_id, true))
}

/// Sends the leader a pre-vote, which has no effect on a live one. Returns whether it is now suspected.
async fn fails_probe(node: &Node, leader: &Leader, vote: Vote) -> bool {
    let (timing, began) = (node.timing(), Instant::now());
    let probe = VoteRequest::new(vote, None);
    let call = pre_vote(node, leader.id, &leader.endpoint, &probe);
    let symptom = match timeout(timing.probe_timeout(), call).await {
        Ok(Err(status)) if was_refused(&status) => "refuses connections",
        Ok(_) => return false,
        Err(_elapsed) => {
            let mut contact = node.contact();
            // A late timer shows that this process was short of CPU, and may have missed the response.
            if began.elapsed() > timing.probe_timeout() + timing.campaign_delay(0) {
                contact.record_delay();
            }
            if !contact.is_steady() {
                return false;
            }
            "has stopped responding"
        }
    };
    let is_suspected = node.contact().suspect(vote, began);
    if is_suspected {
        tracing::info!(leader = leader.id, "the leader {symptom}");
    }
    is_suspected
}

/// Whether a majority of the voters, counting this one, would elect this server.
async fn majority_agrees(node: &Node, standing: &Standing, leader: &Leader, vote: Vote) -> bool {
    let candidacy = Vote::new(vote.leader_id.term + 1, node.server_id());
    let mut request = VoteRequest::new(candidacy, node.log().last_log_id());
    request.leadership_transfer_from = Some(vote);
    let voters = standing.servers.iter().filter(|(_, server)| server.voter);
    let needed = voters.clone().count() / 2;
    let others = voters.filter(|(id, _)| ![leader.id, node.server_id()].contains(id));
    let calls = others.map(|(id, server)| pre_vote(node, *id, &server.endpoint, &request));
    let grants = calls
        .collect::<FuturesUnordered<_>>()
        .filter(|granted| std::future::ready(matches!(granted, Ok(true))));
    let counted = timeout(node.timing().vote_timeout(), grants.take(needed).count());
    counted.await == Ok(needed)
}

async fn pre_vote(
    node: &Node,
    to: u64,
    endpoint: &str,
    request: &VoteRequest<TypeConfig>,
) -> Result<bool, Status> {
    let client = node.peers().client(endpoint, Lane::Heartbeat);
    let mut client = client.map_err(|error| Status::unavailable(error.to_string()))?;
    let (deadline, request) = (
        node.timing().vote_timeout(),
        wire::vote_request_out(request),
    );
    let response = client.pre_vote(node.peers().addressed(to, deadline, request));
    Ok(response.await?.into_inner().granted)
}
