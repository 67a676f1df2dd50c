//! Reads from one specific data node, bypassing the client library's routing and retries.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_kv::pb::{self, kv_client::KvClient};
use annulus_ring::{Epoch, Member, NodeId, Position, Snapshot};
use futures::{StreamExt, stream};
use tonic::transport::Channel;

use crate::{dial, ledger::Ack, wait::until};

/// How long to retry a node that is lagging or busy.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of keys that are probed concurrently.
const CONCURRENCY: usize = 64;

/// A connection to each member of a ring.
#[derive(Clone, Debug, Default)]
pub struct Probe {
    nodes: BTreeMap<NodeId, KvClient<Channel>>,
}

/// A node's response to a direct read.
#[derive(Clone, Debug)]
pub struct Answer {
    /// The node's epoch when it responded.
    pub epoch: Epoch,
    /// The key's version in the node's replica (`None` if it has no record), or the reason for a
    /// rejection.
    pub found: Result<Option<Position>, Refusal>,
}

/// Acknowledged writes that too few replicas hold, each with the nodes that do hold it.
pub type UnderReplicated = Vec<(Ack, Vec<NodeId>)>;

/// Formats the first few under-replicated writes for a failure message.
#[must_use]
pub fn show(short: &UnderReplicated) -> String {
    const SHOWN: usize = 5;
    let mut lines = vec![format!("{} held by too few:", short.len())];
    for (ack, holders) in short.iter().take(SHOWN) {
        let key = String::from_utf8_lossy(&ack.key);
        lines.push(format!(
            "  {key:?} in slot {}, acknowledged at {} in epoch {}, held by {holders:?} alone",
            ack.slot, ack.version, ack.epoch
        ));
    }
    lines.join("\n")
}

/// The reason why a node rejected a direct read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The request's epoch is too old for this slot.
    Stale,
    /// The node has not yet adopted the request's epoch.
    Behind,
    /// The node does not own the slot.
    NotOwner,
    /// The node is not in the slot's read set.
    NotMember,
    /// Any other reason.
    Other,
}

impl Probe {
    /// Creates a lazy connection to each member of the snapshot.
    #[must_use]
    pub fn of(snapshot: &Snapshot) -> Self {
        let connect = |member: &Member| {
            let channel = dial::channel(member.endpoint.as_str());
            (member.node_id.clone(), KvClient::new(channel))
        };
        Self {
            nodes: snapshot.members.iter().map(connect).collect(),
        }
    }

    /// Reads `key` from `node`, stamping the request with the epoch of `snapshot`.
    ///
    /// # Errors
    /// If the call fails or `node` is not a member.
    pub async fn read(
        &self,
        node: &NodeId,
        snapshot: &Snapshot,
        key: &[u8],
        mode: pb::ReadMode,
    ) -> Result<Answer, String> {
        let request = pb::GetRequest {
            stamp: Some(pb::Stamp {
                ring: snapshot.ring.to_string(),
                generation: snapshot.generation.0,
                epoch: snapshot.epoch.0,
                // With the hop limit reached, the node must answer or reject the read instead of
                // forwarding it.
                hops: 2,
            }),
            key: key.to_vec().into(),
            mode: mode.into(),
            timeout_ms: 2_000,
        };
        let mut kv = self.nodes.get(node).ok_or("no such member")?.clone();
        let answer = kv
            .get(request)
            .await
            .map_err(|status| status.to_string())?
            .into_inner();
        let found = match answer.result.ok_or("an answer without a result")? {
            pb::get_response::Result::Found(found) => Ok(found
                .version
                .map(|at| Position::new(Epoch(at.reign), at.seq))),
            pb::get_response::Result::Refused(refused) => {
                use pb::refused::Cause;
                Err(match refused.cause {
                    Some(Cause::Stale(_)) => Refusal::Stale,
                    Some(Cause::Behind(_)) => Refusal::Behind,
                    Some(Cause::NotOwner(_)) => Refusal::NotOwner,
                    Some(Cause::NotMember(_)) => Refusal::NotMember,
                    _ => Refusal::Other,
                })
            }
        };
        Ok(Answer {
            epoch: Epoch(answer.epoch),
            found,
        })
    }

    /// Returns the members of the key's read set whose own replica holds this write or a newer one.
    pub async fn holders(&self, snapshot: &Snapshot, ack: &Ack) -> Vec<NodeId> {
        let mut holders = Vec::new();
        for handle in snapshot.sets(ack.slot).read_set() {
            let member = snapshot
                .member_by_handle(*handle)
                .expect("a checked snapshot");
            let what = format!("{} to answer for its copy", member.node_id);
            let version = until(REQUEST_TIMEOUT, what, || async {
                let mode = pb::ReadMode::Any;
                let answer = self.read(&member.node_id, snapshot, &ack.key, mode).await?;
                answer
                    .found
                    .map_err(|refusal| format!("{refusal:?} at epoch {}", answer.epoch))
            })
            .await;
            // A collected tombstone leaves no record.
            if version.map_or(ack.delete, |version| version >= ack.version) {
                holders.push(member.node_id.clone());
            }
        }
        holders
    }

    /// Returns the writes in `acks` that fewer than w members of the read set hold. A quorum read of r
    /// replicas could miss such a write, so it counts as lost (NO-LOST-WRITE).
    pub async fn under_replicated(
        &self,
        snapshot: &Arc<Snapshot>,
        acks: Vec<Ack>,
    ) -> UnderReplicated {
        let w = usize::from(snapshot.layout.replication.w);
        stream::iter(acks)
            .map(|ack| async move {
                let holders = self.holders(snapshot, &ack).await;
                (ack, holders)
            })
            .buffer_unordered(CONCURRENCY)
            .filter(|(_, holders)| {
                let short = holders.len() < w;
                async move { short }
            })
            .collect()
            .await
    }
}
