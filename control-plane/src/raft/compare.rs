//! Each server regularly compares its state hash with the others' and checks its own state.

use std::time::Duration;

use bytes::Bytes;

use super::divergence::{Attestation, Published};
use super::inspect::{Reports, hash_at};
use super::{Divergence, Node, Standing};

const INTERVAL: Duration = Duration::from_secs(2);

/// The result of a comparison, with its log index.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Agrees(u64),
    Differs(u64),
}

/// Compares state hashes until the future is dropped. A diverged server stops campaigning, and transfers
/// the leadership if it has it.
pub(crate) async fn run(node: Node) {
    loop {
        let reports = node.inspect_all().await;
        let standing = node.standing();
        if let Some(verdict) = verdict(&standing, &reports) {
            record(&node, verdict).await;
        }
        let is_wrong = node.shared().wrong_at().is_some();
        node.update_candidacy();
        if is_wrong && standing.is_leader() {
            let healthy = reports.iter().find(|(id, report)| {
                **id != standing.server_id && standing.is_voter(**id) && report.divergence.is_none()
            });
            if let Some((id, _)) = healthy {
                // Ignore a failure, because the next comparison tries again.
                let _ = node.transfer_leader(*id).await;
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

pub(super) async fn record(node: &Node, verdict: Verdict) {
    let shared = node.shared();
    match (verdict, shared.wrong_at()) {
        (Verdict::Differs(index), None) => {
            shared.diverge(Divergence::Hash { index });
            node.log().attest(Attestation::Diverged { index }).await;
        }
        (Verdict::Agrees(index), Some(wrong_at)) if index >= wrong_at => {
            shared.recover();
            let published = shared.read_indexed(Published::of);
            node.log().attest(Attestation::Published(published)).await;
        }
        _ => {}
    }
}

/// Decides whether this server's state hash is correct, at the newest index with enough hashes. A
/// majority of the voters wins. Without a majority the leader's hash wins, so clients never see two
/// different states.
fn verdict(standing: &Standing, reports: &Reports) -> Option<Verdict> {
    let own_id = standing.server_id;
    let voters = standing.servers.values().filter(|server| server.voter);
    let quorum = voters.count() / 2 + 1;
    let peers: Vec<_> = reports
        .iter()
        .filter(|(id, report)| {
            **id != own_id
                && standing.is_voter(**id)
                && !report.replay_failed
                && !report.hashes.is_empty()
        })
        .collect();
    let leader = standing
        .leader
        .as_ref()
        .and_then(|leader| reports.get(&leader.id));
    let leader = leader.filter(|report| report.divergence.is_none());
    reports.get(&own_id)?.hashes.iter().rev().find_map(|own| {
        let theirs: Vec<&Bytes> = peers
            .iter()
            .filter_map(|(_, report)| hash_at(report, own.index))
            .collect();
        let votes = |hash: &Bytes| theirs.iter().filter(|other| **other == hash).count();
        let agreeing = votes(&own.sha256);
        if agreeing > 0 && agreeing + usize::from(standing.is_voter(own_id)) >= quorum {
            return Some(Verdict::Agrees(own.index));
        }
        let outvoted = theirs.iter().any(|hash| votes(hash) >= quorum);
        let loses_tie = theirs.len() == peers.len()
            && leader
                .and_then(|report| hash_at(report, own.index))
                .is_some_and(|hash| *hash != own.sha256);
        (outvoted || loses_tie).then_some(Verdict::Differs(own.index))
    })
}

#[cfg(test)]
mod tests {
    use annulus_proto::v1;

    use super::Verdict::{Agrees, Differs};
    use super::*;
    use crate::raft::{Leader, Voter};

    /// Server 1's verdict. Each string lists one server's hashes, a letter per log index. A trailing `!`
    /// marks a failed replay.
    fn verdict_of(leader: u64, servers: &[&str]) -> Option<Verdict> {
        let mut standing = Standing {
            server_id: 1,
            leader: Some(Leader {
                id: leader,
                endpoint: String::new(),
            }),
            ..Standing::default()
        };
        let mut reports = Reports::new();
        for (id, text) in (1..).zip(servers) {
            standing.servers.insert(
                id,
                Voter {
                    endpoint: String::new(),
                    voter: true,
                    matched: None,
                },
            );
            let hashes = (0..).zip(text.trim_end_matches('!').bytes());
            let replay_failed = text.ends_with('!');
            let report = v1::InspectResponse {
                build: None,
                hashes: hashes
                    .map(|(index, hash)| v1::StateHash {
                        index,
                        sha256: vec![hash].into(),
                    })
                    .collect(),
                divergence: replay_failed.then(String::new),
                replay_failed,
                ..v1::InspectResponse::default()
            };
            reports.insert(id, report);
        }
        verdict(&standing, &reports)
    }

    #[test]
    fn majority_state_hash_wins_even_against_the_leader() {
        assert_eq!(verdict_of(1, &["ax", "ab", "ab"]), Some(Differs(1)));
        assert_eq!(verdict_of(2, &["ab", "ax", "ab"]), Some(Agrees(1)));
    }

    #[test]
    fn a_state_hash_tie_goes_to_the_leader_unless_a_lagging_server_has_yet_to_report() {
        assert_eq!(verdict_of(2, &["ab", "ax", ""]), Some(Differs(1)));
        assert_eq!(verdict_of(1, &["b", "x", ""]), None);
        assert_eq!(verdict_of(2, &["ab", "ax", "a"]), Some(Agrees(0)));
    }

    #[test]
    fn state_hashes_of_peers_that_failed_replay_are_ignored() {
        assert_eq!(verdict_of(2, &["x!", "x!", "x!"]), None);
        assert_eq!(verdict_of(2, &["a", "x!", "x!"]), None);
        assert_eq!(verdict_of(1, &["x!"]), None);
        assert_eq!(verdict_of(2, &["a!", "a", ""]), Some(Agrees(0)));
    }
}
