//! Sends reads directly to random data nodes, to catch one that serves a slot when it must not, such as
//! an incoming replica before the switch or a removed node.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_client::{Client, ConfigError, Dial};
use annulus_kv::pb::{self, kv_client::KvClient};
use annulus_ring::{Epoch, Incarnation, Member, NodeId, Snapshot};
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::{
    judge::{Observation, Recorder, Served, Service, Span},
    slots::same_slots,
};

const REQUEST_TIMEOUT: Duration = Duration::from_millis(800);

/// A background reader that records which nodes answer which reads.
#[derive(Clone, Debug)]
pub struct Prober {
    /// Supplies the ring's current members.
    pub client: Client,
    /// The connection settings for data nodes.
    pub dial: Dial,
    /// The keys to read.
    pub keys: Vec<Vec<u8>>,
    /// The mean interval between two reads.
    pub pause: Duration,
    /// The seed for choosing intervals, nodes and keys.
    pub seed: u64,
    /// Records the history for the checker.
    pub seen: Recorder,
}

impl Prober {
    /// Sends reads until the task is cancelled.
    ///
    /// # Errors
    /// If a member's address is invalid.
    pub async fn run(self) -> Result<(), ConfigError> {
        let mut random = fastrand::Rng::with_seed(self.seed);
        // Every current or former member, with its last known incarnation.
        let mut known: BTreeMap<NodeId, (Incarnation, KvClient<Channel>)> = BTreeMap::new();
        // Responses wait here until this client reaches their epoch and can rule out a slot renumbering.
        let mut answers: Vec<(Arc<Snapshot>, Served)> = Vec::new();
        loop {
            tokio::time::sleep(self.pause.mul_f64(random.f64() * 2.0)).await;
            let Some(ring) = self.client.current() else {
                continue;
            };
            let snapshot = ring.snapshot();
            for (then, served) in answers.extract_if(.., |(_, one)| one.epoch <= snapshot.epoch) {
                // A response does not name its incarnation. If the node was replaced at its address in an
                // epoch that this client had missed, either incarnation may have answered.
                let replaces = |member: &Member| {
                    let at_same_address = |old: &Member| {
                        old.node_id == member.node_id && old.endpoint == member.endpoint
                    };
                    member.node_id == served.node
                        && member.incarnation != served.incarnation
                        && then.members.iter().any(at_same_address)
                };
                let is_ambiguous =
                    served.epoch > then.epoch && snapshot.members.iter().any(replaces);
                if same_slots(&then, snapshot) && !is_ambiguous {
                    self.seen.note(Observation::Served(served));
                }
            }
            for member in &snapshot.members {
                let life = known.get(&member.node_id).map(|(life, _)| *life);
                if life != Some(member.incarnation) {
                    let channel = self.dial.channel(&member.endpoint)?;
                    let asked = (member.incarnation, KvClient::new(channel));
                    known.insert(member.node_id.clone(), asked);
                }
            }
            let nodes: Vec<_> = known.iter().collect();
            let Some((node, (incarnation, kv))) = nodes.get(random.usize(..nodes.len().max(1)))
            else {
                continue;
            };
            let key = &self.keys[random.usize(..self.keys.len())];
            let request = pb::GetRequest {
                stamp: Some(pb::Stamp {
                    ring: snapshot.ring.to_string(),
                    generation: snapshot.generation.0,
                    epoch: snapshot.epoch.0,
                    // With the hop limit reached, the node must answer or reject the read instead of
                    // forwarding it.
                    hops: 2,
                }),
                key: key.clone().into(),
                mode: pb::ReadMode::Any.into(),
                timeout_ms: 500,
            };
            let begin = self.seen.now();
            let answer = timeout(REQUEST_TIMEOUT, kv.clone().get(request)).await;
            let end = self.seen.now();
            let Ok(Ok(answer)) = answer else { continue };
            let answer = answer.into_inner();
            if let Some(pb::get_response::Result::Found(_)) = answer.result {
                let served = Served {
                    node: (*node).clone(),
                    incarnation: *incarnation,
                    slot: ring.slot(key),
                    what: Service::Read,
                    epoch: Epoch(answer.epoch),
                    reign: None,
                    span: Span { begin, end },
                };
                answers.push((Arc::clone(snapshot), served));
            }
        }
    }
}
