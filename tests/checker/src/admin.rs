//! An admin client that records its requests and status reads, so that the history checker can verify
//! EXACTLY-ONCE and DURABLE-ACK.

use std::time::Duration;

use annulus_client::{AdminClient, AdminError, admin::Read};
use annulus_proto::v1;
use annulus_ring::{Epoch, HashName, NodeId, RingName, Strategy};
use bytes::Bytes;

use crate::judge::{Accepted, Listed, Observation, Outcome, Recorder, Request, Span};

/// An operator's request to change a ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminRequest {
    /// Make a registered node a member.
    Join(String),
    /// Drain a member and remove it from the ring.
    Drain(String),
    /// Replace the first node with the second, which takes over its slots.
    Replace(String, String),
    /// Set a member's weight.
    Weigh(String, u32),
    /// Convert the ring to another layout.
    Layout(Strategy),
    /// Change the hash and seed of a durable ring.
    Repartition(HashName, u64),
    /// Abort the running repartition and keep the current hash and seed.
    AbortRepartition,
    /// Split every slot in two.
    Double,
    /// Change the replication factor, with majority writes and the smallest safe read quorum.
    Replication(u32),
    /// Force the removal of a dead member, without accepting any data loss.
    Remove(String),
    /// Like [`Self::Remove`], and confirm that the member's process is stopped.
    RemoveStopped(String),
    /// Like [`Self::RemoveStopped`], and give up the data of every slot that the removal puts at risk.
    RemoveLosing(String),
    /// Declare a dead member's directory lost, so that an empty one may replace it.
    Rebuild(String),
    /// Set how long a member may miss heartbeats before it is marked down.
    DownAfter(Duration),
    /// Abort the change with this ID.
    Abort(u64),
    /// End the soak period now.
    Settle,
}

impl std::fmt::Display for AdminRequest {
    /// Describes the request as the ring's status lists its change, so that the checker can match the two.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Join(node) => write!(f, "join {node}"),
            Self::Drain(node) => write!(f, "drain {node}"),
            Self::Replace(node, by) => write!(f, "replace {node} by {by}"),
            Self::Weigh(node, weight) => write!(f, "weight {node} {weight}"),
            Self::Layout(to) => write!(f, "layout {to}"),
            Self::Repartition(hash, seed) => write!(f, "repartition {hash} {seed}"),
            Self::AbortRepartition => write!(f, "abort repartition"),
            Self::Double => write!(f, "double"),
            Self::Replication(rf) => write!(f, "replication {rf}"),
            Self::Remove(node) | Self::RemoveStopped(node) | Self::RemoveLosing(node) => {
                write!(f, "remove {node}")
            }
            Self::Rebuild(node) => write!(f, "rebuild {node}"),
            Self::DownAfter(time) => write!(f, "down after {time:?}"),
            Self::Abort(change) => write!(f, "abort {change}"),
            Self::Settle => write!(f, "settle"),
        }
    }
}

/// Sends admin requests for one ring and records each request and response in a history.
#[derive(Clone, Debug)]
pub struct Admin {
    /// The connection to the control plane.
    pub client: AdminClient,
    /// The ring that requests apply to.
    pub ring: RingName,
    /// Records the history for the checker.
    pub seen: Recorder,
}

impl Admin {
    /// Reads the ring's status linearizably and records its epoch and changes.
    ///
    /// # Errors
    /// If the control plane rejects the read or is unreachable.
    pub async fn look(&self) -> Result<v1::RingStatus, AdminError> {
        let begin = self.seen.now();
        let status = self.client.ring(&self.ring, Read::Linearizable).await?;
        let end = self.seen.now();
        let about = |change: &v1::ChangeStatus| {
            let words = [&*change.kind, &*change.node, &*change.about];
            let words = words.into_iter().filter(|word| !word.is_empty());
            (change.id, words.collect::<Vec<_>>().join(" "))
        };
        let mut changes: Vec<_> = status.changes.iter().map(about).collect();
        changes.sort();
        self.seen.note(Observation::Listed(Listed {
            span: Span { begin, end },
            epoch: Epoch(status.epoch),
            changes,
        }));
        Ok(status)
    }

    /// Sends the request once with this request ID and records the outcome.
    pub async fn ask(&self, admin_request: &AdminRequest, id: Bytes) -> Outcome<Accepted> {
        let begin = self.seen.now();
        let answer = self.call(admin_request.clone(), id.clone()).await;
        let end = self.seen.now();
        let outcome = match answer {
            Ok(answer) => Outcome::Ok(Accepted {
                change: answer.change_id,
                epoch: Epoch(answer.epoch),
            }),
            Err(AdminError::Unknown { .. }) => Outcome::Unknown,
            Err(error) => Outcome::Refused(error.to_string()),
        };
        self.seen.note(Observation::Request(Request {
            id: id.iter().map(|byte| format!("{byte:02x}")).collect(),
            what: admin_request.to_string(),
            span: Span { begin, end },
            outcome: outcome.clone(),
        }));
        outcome
    }

    /// Retries the request until it is accepted, then repeats it once more to test idempotency. Returns
    /// the change ID.
    ///
    /// # Panics
    /// If the request is rejected.
    pub async fn change(&self, admin_request: &AdminRequest) -> u64 {
        let id = self.client.request_id();
        loop {
            match self.ask(admin_request, id.clone()).await {
                Outcome::Ok(accepted) => {
                    let _ = self.ask(admin_request, id).await;
                    return accepted.change;
                }
                Outcome::Refused(reason) => panic!("{admin_request} is refused: {reason}"),
                Outcome::Unknown => {}
            }
        }
    }

    /// Sends the request once, without recording it.
    ///
    /// # Errors
    /// If the control plane rejects the request or is unreachable.
    pub async fn call(
        &self,
        admin_request: AdminRequest,
        request_id: Bytes,
    ) -> Result<v1::MutationResponse, AdminError> {
        let ring = self.ring.to_string();
        let is_stopped = !matches!(admin_request, AdminRequest::Remove(_));
        let at_risk = match &admin_request {
            AdminRequest::RemoveLosing(node) => {
                let node = NodeId::new(node).expect("a valid name");
                self.client.slots_at_risk(&self.ring, &node).await?
            }
            _ => v1::SlotsAtRisk::default(),
        };
        match admin_request {
            AdminRequest::Join(node) => {
                let request = v1::JoinNodeRequest {
                    request_id,
                    ring,
                    node,
                    ..v1::JoinNodeRequest::default()
                };
                self.client.join_node(request).await
            }
            AdminRequest::Drain(node) => {
                let request = v1::DrainNodeRequest {
                    // Half of the nodes drain as if their processes were stopping.
                    on_exit: node.ends_with(['1', '3', '5', '7', '9']),
                    request_id,
                    ring,
                    node,
                    ..v1::DrainNodeRequest::default()
                };
                self.client.drain_node(request).await
            }
            AdminRequest::Replace(node, by) => {
                let request = v1::ReplaceNodeRequest {
                    request_id,
                    ring,
                    node,
                    by,
                    ..v1::ReplaceNodeRequest::default()
                };
                self.client.replace_node(request).await
            }
            AdminRequest::Weigh(node, weight) => {
                let request = v1::SetWeightRequest {
                    request_id,
                    ring,
                    node,
                    weight: Some(weight),
                    ..v1::SetWeightRequest::default()
                };
                self.client.set_weight(request).await
            }
            AdminRequest::Layout(to) => {
                let request = v1::ConvertRequest {
                    request_id,
                    ring,
                    layout: Some(to.name().to_owned()),
                    tokens: match to {
                        Strategy::Tokens { count } => Some(count),
                        _ => None,
                    },
                    ..v1::ConvertRequest::default()
                };
                self.client.convert_ring(request).await
            }
            AdminRequest::Repartition(hash, seed) => {
                let request = v1::ConvertRequest {
                    request_id,
                    ring,
                    hash: Some(hash.to_string()),
                    seed: Some(seed),
                    ..v1::ConvertRequest::default()
                };
                self.client.convert_ring(request).await
            }
            AdminRequest::AbortRepartition => {
                let request = v1::AbortRepartitionRequest { request_id, ring };
                self.client.abort_repartition(request).await
            }
            AdminRequest::Double => {
                let request = v1::ConvertRequest {
                    request_id,
                    ring,
                    double: true,
                    ..v1::ConvertRequest::default()
                };
                self.client.convert_ring(request).await
            }
            AdminRequest::Replication(rf) => {
                let request = v1::SetReplicationRequest {
                    request_id,
                    ring,
                    rf,
                    w: rf / 2 + 1,
                    r: rf - rf / 2,
                    ..v1::SetReplicationRequest::default()
                };
                self.client.set_replication(request).await
            }
            AdminRequest::Remove(node)
            | AdminRequest::RemoveStopped(node)
            | AdminRequest::RemoveLosing(node) => {
                let request = v1::RemoveNodeRequest {
                    request_id,
                    ring,
                    node,
                    burial: Some(v1::Burial {
                        stopped: is_stopped.then(|| "the test killed it".to_owned()),
                        lost: at_risk.lost,
                        empty: at_risk.empty,
                    }),
                    ..v1::RemoveNodeRequest::default()
                };
                self.client.remove_node(request).await
            }
            AdminRequest::Rebuild(node) => {
                let request = v1::ReplaceNodeRequest {
                    request_id,
                    ring,
                    by: node.clone(),
                    node,
                    burial: Some(v1::Burial::default()),
                    ..v1::ReplaceNodeRequest::default()
                };
                self.client.replace_node(request).await
            }
            AdminRequest::DownAfter(time) => {
                let request = v1::SetLivenessRequest {
                    request_id,
                    ring,
                    down_ms: time.as_millis().try_into().ok(),
                    ..v1::SetLivenessRequest::default()
                };
                self.client.set_liveness(request).await
            }
            AdminRequest::Abort(change_id) => {
                let request = v1::AbortChangeRequest {
                    request_id,
                    ring,
                    change_id,
                    accept: true,
                };
                self.client.abort_change(request).await
            }
            AdminRequest::Settle => {
                let request = v1::SettleRequest { request_id, ring };
                self.client.settle(request).await
            }
        }
    }
}
