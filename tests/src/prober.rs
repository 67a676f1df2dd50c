//! Asks data nodes directly, past all routing: whoever answers a read that it may not answer is
//! caught, also a gainer before the switch and a node that was removed.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_client::{Client, ConfigError, Dial};
use annulus_kv::pb::{self, kv_client::KvClient};
use annulus_ring::{Epoch, Incarnation, NodeId, Snapshot};
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::{
    judge::{Observation, Recorder, Served, Service, Span},
    slots::same_slots,
};

const PATIENCE: Duration = Duration::from_millis(800);

/// Who asks, and for what.
#[derive(Clone, Debug)]
pub struct Prober {
    /// Tells whom there is to ask.
    pub client: Client,
    /// How nodes are reached.
    pub dial: Dial,
    /// Keys asked for.
    pub keys: Vec<Vec<u8>>,
    /// Between two questions, on average.
    pub pause: Duration,
    /// Its draws follow from this.
    pub seed: u64,
    /// What is judged.
    pub seen: Recorder,
}

impl Prober {
    /// Asks for ever.
    ///
    /// # Errors
    /// A member's address that cannot be one.
    pub async fn run(self) -> Result<(), ConfigError> {
        let mut random = fastrand::Rng::with_seed(self.seed);
        // Everybody who ever was a member, in the life that was last seen.
        let mut known: BTreeMap<NodeId, (Incarnation, KvClient<Channel>)> = BTreeMap::new();
        // An answer's slot is certain once this client has seen the answer's epoch.
        let mut answers: Vec<(Arc<Snapshot>, Served)> = Vec::new();
        loop {
            tokio::time::sleep(self.pause.mul_f64(random.f64() * 2.0)).await;
            let Some(ring) = self.client.current() else {
                continue;
            };
            let snapshot = ring.snapshot();
            for (then, served) in answers.extract_if(.., |(_, one)| one.epoch <= snapshot.epoch) {
                if same_slots(&then, snapshot) {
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
                    // The last hop allowed: the node must answer itself or refuse, not pass it on.
                    hops: 2,
                }),
                key: key.clone().into(),
                mode: pb::ReadMode::Any.into(),
                timeout_ms: 500,
            };
            let begin = self.seen.now();
            let answer = timeout(PATIENCE, kv.clone().get(request)).await;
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
