//! Sends replicated writes and ownership confirmation requests to other nodes, in batches.
//!
//! ```text
//!   writes ------> queue for n2 ----------\   one task per queue takes the waiting items,
//!            \---> queue for n3            >  stamps them with the current epoch, sends them
//!   reads -------> confirmations for n2 --/   and records the results; rejected writes are retried
//! ```
//!
//! A write stays queued until the peer has stored it or leaves the write set, even after it was
//! acknowledged, unless the [queue](super::peer_queue) grows too long.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use annulus_agent::guard::{NodeView, Peer};
use annulus_client::{Addressee, explain};
use annulus_ring::{Endpoint, Epoch, NodeId, Slot};
use annulus_util::Backoff;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};
use tonic::{Request, Response, metadata::MetadataValue};

use crate::{
    pb::{self, replica_client::ReplicaClient},
    refused::{Cause, Refused},
    server::{
        full_peers::Kind, node::Node, peer_queue::Queue, replica::POSITION_TAKEN, write::Write,
    },
    wire::{FULL_HEADER, NEEDED_HEADER, TAKES_DELETES},
};

/// The limit on ownership confirmations in one message.
const MESSAGE_CONFIRMATIONS: usize = 4_096;
/// The timeout of one call to a peer.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a peer whose disk is full is asked whether it has space again.
const FULL_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The initial and maximum backoff after a failed call.
const FAILURE_BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// The writes and ownership confirmations that are queued for one peer.
pub(crate) struct PeerQueues {
    node: NodeId,
    queue: Mutex<Queue>,
    queued: Notify,
    confirmations: Mutex<Vec<ConfirmRequest>>,
    confirmation_queued: Notify,
    closed: AtomicBool,
}

/// A request that a peer confirm this node's ownership term, and the channel for its response.
struct ConfirmRequest {
    slot: Slot,
    reign: Epoch,
    epoch: Epoch,
    answer: oneshot::Sender<Result<(), Refused>>,
}

impl PeerQueues {
    pub fn new(node: NodeId) -> Arc<Self> {
        Arc::new(Self {
            node,
            queue: Mutex::default(),
            queued: Notify::new(),
            confirmations: Mutex::default(),
            confirmation_queued: Notify::new(),
            closed: AtomicBool::new(false),
        })
    }

    /// Ends the sending tasks once they have emptied their queues.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.queued.notify_one();
        self.confirmation_queued.notify_one();
    }

    fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    fn writes(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    /// The number of queued writes.
    pub fn backlog(&self) -> usize {
        self.writes().count()
    }

    /// Their cost.
    pub fn bytes(&self) -> usize {
        self.writes().bytes()
    }
}

impl Node {
    /// Queues locally committed writes for each other replica in the write set that lacks them.
    pub(crate) fn send(self: &Arc<Self>, writes: &[Arc<Write>]) {
        let view = self.guard.view();
        let mut set: Option<(Slot, Vec<Peer>)> = None;
        let mut woken: Vec<Arc<PeerQueues>> = Vec::new();
        for write in writes {
            let slot = write.lane.slot;
            let (_, peers) = match set.take() {
                Some(known) if known.0 == slot => set.insert(known),
                _ => set.insert((slot, view.write_set(slot))),
            };
            for peer in peers.iter().filter(|peer| Some(peer.handle) != view.own) {
                if write.is_held_by(peer.handle) {
                    continue;
                }
                let queues = self.peer_queues(&peer.node_id);
                queues.writes().push(write.clone());
                if !woken.iter().any(|known| Arc::ptr_eq(known, &queues)) {
                    woken.push(queues);
                }
            }
        }
        for queues in woken {
            if self.exceeds_backlog(queues.bytes()) {
                queues.writes().shorten();
            }
            queues.queued.notify_one();
        }
    }

    /// Asks a peer to confirm this node's ownership term. The request goes out with the next batch.
    pub(crate) fn request_confirmation(
        self: &Arc<Self>,
        peer: &NodeId,
        slot: Slot,
        reign: Epoch,
        epoch: Epoch,
    ) -> oneshot::Receiver<Result<(), Refused>> {
        let (answer, answered) = oneshot::channel();
        let queues = self.peer_queues(peer);
        queues.confirmations.lock().push(ConfirmRequest {
            slot,
            reign,
            epoch,
            answer,
        });
        queues.confirmation_queued.notify_one();
        answered
    }

    /// Sends one peer's queued writes until its queues close.
    pub(crate) async fn replicate(self: Arc<Self>, queues: Arc<PeerQueues>) {
        let mut broken = false;
        let mut backoff = Backoff::new(FAILURE_BACKOFF.0, FAILURE_BACKOFF.1);
        loop {
            let full = self.full_peers.contains(&queues.node);
            let batch = match full {
                true => self.batch_for_full_peer(&queues).await,
                false => queues.writes().take(),
            };
            if batch.is_empty() && !full {
                if self.requeue_evicted(&queues).await {
                    continue;
                }
                let next_retry = queues.writes().next_retry();
                match next_retry {
                    Some(at) => {
                        // Wake for the next retry, or when a new write is queued.
                        let _ = tokio::time::timeout_at(at, queues.queued.notified()).await;
                    }
                    None if queues.is_closed() => return,
                    None => queues.queued.notified().await,
                }
                continue;
            }
            let (bytes, began) = (batch.iter().map(|write| write.cost()).sum(), Instant::now());
            let sent = self.send_batch(&queues, batch, full).await;
            queues.writes().note_message(bytes, began.elapsed());
            if let Some(replicated) = &self.settings.replicated {
                replicated(&queues.node, sent.is_ok());
            }
            match sent {
                Ok(()) => {
                    broken = false;
                    backoff.reset();
                }
                Err((batch, why)) => {
                    queues.writes().put_back(batch);
                    if !broken {
                        let view = self.guard.view();
                        let endpoint = view.endpoint(&queues.node).map(tracing::field::display);
                        tracing::warn!(epoch = %self.epoch(), peer = %queues.node, endpoint, %why,
                            "replication to a peer failed, retrying");
                    }
                    broken = true;
                    let ceiling = backoff.next_ceiling();
                    // Full jitter, so that the owners do not all retry a recovering peer at once.
                    tokio::time::sleep(ceiling.mul_f64(fastrand::f64())).await;
                }
            }
        }
    }

    /// Reads one of the writes that a long queue has dropped, and queues it again. Returns false if none is left.
    async fn requeue_evicted(&self, queues: &PeerQueues) -> bool {
        let Some((slot, evicted)) = queues.writes().evicted.pop_first() else {
            return false;
        };
        // A newer write of the key was queued itself. If the read fails, the slot's next write or term shows the gap.
        if let Ok(Some(record)) = self.store.find_live(slot, &evicted.key).await
            && record.version == evicted.version
        {
            let write = Write::ended(self.lanes.of(slot), evicted.term, record, evicted.kind);
            queues.writes().push(write);
        }
        true
    }

    /// Waits for the next poll of a full peer, or for a delete that it takes. Returns such deletes, and the
    /// writes that have no quorum without the peer.
    async fn batch_for_full_peer(&self, queues: &PeerQueues) -> Vec<Arc<Write>> {
        let takes_deletes = self.full_peers.takes(&queues.node, Kind::Delete);
        let delete_queued = async {
            while !(takes_deletes && std::mem::take(&mut queues.writes().has_new_deletes)) {
                queues.queued.notified().await;
            }
        };
        let _ = tokio::time::timeout(FULL_POLL_INTERVAL, delete_queued).await;
        let view = self.guard.view();
        queues.writes().take_only(|write| {
            (takes_deletes && write.kind == Kind::Delete)
                || write.needs_full_peer(&self.full_peers, &view)
        })
    }

    /// Sends one batch. On failure, returns the writes that may not have arrived. A peer that is `full`
    /// is told to store the batch anyway, and gets even an empty one, to learn whether it still is.
    async fn send_batch(
        self: &Arc<Self>,
        queues: &Arc<PeerQueues>,
        batch: Vec<Arc<Write>>,
        full: bool,
    ) -> Result<(), (Vec<Arc<Write>>, String)> {
        let view = self.guard.view();
        let Some(endpoint) = view.endpoint(&queues.node).cloned() else {
            // The peer is no longer a member, so no write set includes it.
            self.full_peers.set(&queues.node, None);
            return Ok(());
        };
        let mut sent = Vec::with_capacity(batch.len());
        let mut items = Vec::with_capacity(batch.len());
        let mut set: Option<(Slot, Option<Peer>)> = None;
        for write in batch {
            let slot = write.lane.slot;
            if set.as_ref().is_none_or(|(known, _)| *known != slot) {
                let peer = view
                    .write_set(slot)
                    .into_iter()
                    .find(|peer| peer.node_id == queues.node);
                set = Some((slot, peer));
            }
            if let Some((_, Some(peer))) = &set
                && let Some(item) = replicate_item(&view, &write, peer)
            {
                items.push(item);
                sent.push((write, peer.handle));
            }
        }
        if items.is_empty() && !full {
            return Ok(());
        }
        let count = items.len() as u64;
        let mut request = self.replicate_request(&view, &queues.node);
        request.get_mut().items = items;
        if full {
            let metadata = request.metadata_mut();
            metadata.insert(NEEDED_HEADER, MetadataValue::from_static("1"));
        }
        let back = |sent: Vec<(Arc<Write>, _)>| sent.into_iter().map(|(write, _)| write).collect();
        let called = self.call_replicate(&view, &queues.node, &endpoint, request);
        let results = match called.await {
            Ok(response) => {
                let full = response.metadata().get(FULL_HEADER);
                (self.full_peers).set(&queues.node, full.map(|value| value == TAKES_DELETES));
                response.into_inner().results
            }
            Err(why) => return Err((back(sent), why)),
        };
        if results.len() != sent.len() {
            let text = format!("received {} results for {count} writes", results.len());
            return Err((back(sent), text));
        }
        let first = results.first().and_then(|result| result.refused.as_ref());
        if let Err(why) = self.check_responder(&endpoint, first) {
            return Err((back(sent), why));
        }
        self.metrics.replicated.inc_by(count);
        let mut refused_count = 0;
        for ((write, handle), result) in sent.into_iter().zip(results) {
            let Some(refused) = result.refused else {
                self.hold(&write, handle);
                continue;
            };
            let refused = Refused::from(refused);
            tracing::debug!(epoch = %view.epoch(), peer = %queues.node,
                slot = %write.lane.slot, %refused, "replicated write was rejected");
            // Only a position of the present term shows that this directory has lost writes.
            if matches!(&refused.cause, Cause::Invalid { name, .. } if name == POSITION_TAKEN)
                && write.record.version.reign == self.guard.view().reign(write.lane.slot)
                && let Some(step_back) = &self.settings.step_back
            {
                step_back();
            }
            refused_count += 1;
            queues.writes().retry_later(write);
        }
        self.metrics.replicate_refused.inc_by(refused_count);
        Ok(())
    }

    /// A request for `peer` without items.
    pub(super) fn replicate_request(
        &self,
        view: &NodeView,
        peer: &NodeId,
    ) -> Request<pb::ReplicateRequest> {
        let request = pb::ReplicateRequest {
            ring: view.ring.to_string(),
            generation: view.generation().0,
            sender: view.node.to_string(),
            receiver: peer.to_string(),
            sender_endpoint: self.own_endpoint(),
            ..pb::ReplicateRequest::default()
        };
        crate::wire::with_cluster(view, request)
    }

    pub(super) async fn call_replicate(
        &self,
        view: &NodeView,
        peer: &NodeId,
        endpoint: &Endpoint,
        request: Request<pb::ReplicateRequest>,
    ) -> Result<Response<pb::ReplicateResponse>, String> {
        let channel = self
            .channels
            .addressed(endpoint, Addressee::peer(view, Some(peer)))
            .map_err(|error| error.to_string())?;
        let mut client = ReplicaClient::new(channel)
            .max_decoding_message_size(crate::limits::MAX_MESSAGE_BYTES)
            .max_encoding_message_size(crate::limits::MAX_MESSAGE_BYTES);
        tokio::time::timeout(CALL_TIMEOUT, client.replicate(request))
            .await
            .map_err(|_| format!("no response within {CALL_TIMEOUT:?}"))?
            .map_err(|status| explain::status(&status))
    }

    /// Reconnects and fails if the wrong node responded. Such a node rejects every item alike.
    fn check_responder(
        &self,
        endpoint: &Endpoint,
        first: Option<&pb::Refused>,
    ) -> Result<(), String> {
        match first.cloned().map(Refused::from) {
            Some(refused) if refused.cause.is_misdirected() => {
                self.channels.reconnect(endpoint);
                Err(refused.to_string())
            }
            Some(_) | None => Ok(()),
        }
    }

    fn own_endpoint(&self) -> String {
        let endpoint = self.settings.endpoint.as_ref();
        endpoint.map_or_else(String::new, ToString::to_string)
    }

    /// Sends one peer's ownership confirmations until its queues close. One message is in flight at a time.
    /// Reads that arrive meanwhile share the next one, so each is confirmed after it arrived.
    pub(crate) async fn run_confirmations(self: Arc<Self>, queues: Arc<PeerQueues>) {
        loop {
            let confirmations = {
                let mut confirmations = queues.confirmations.lock();
                // Skip reads that have timed out, or already have a quorum from other replicas.
                confirmations.retain(|waiter| !waiter.answer.is_closed());
                let count = confirmations.len().min(MESSAGE_CONFIRMATIONS);
                confirmations.drain(..count).collect::<Vec<_>>()
            };
            if confirmations.is_empty() {
                if queues.is_closed() {
                    return;
                }
                queues.confirmation_queued.notified().await;
                continue;
            }
            // On failure the response channels are dropped, which the reads treat as not confirmed.
            if let Err(why) = self.send_confirmations(&queues, confirmations).await {
                tracing::debug!(epoch = %self.epoch(), peer = %queues.node, %why,
                    "ownership confirmation request failed");
            }
        }
    }

    async fn send_confirmations(
        self: &Arc<Self>,
        queues: &PeerQueues,
        confirmations: Vec<ConfirmRequest>,
    ) -> Result<(), String> {
        let view = self.guard.view();
        let endpoint = view
            .endpoint(&queues.node)
            .cloned()
            .ok_or("the peer is no longer a member")?;
        // Reads of the same slot share one confirmation.
        let mut items: Vec<(Slot, Epoch, Epoch)> = confirmations
            .iter()
            .map(|waiter| (waiter.slot, waiter.reign, waiter.epoch))
            .collect();
        items.sort_unstable();
        items.dedup();
        let request = pb::ConfirmReignRequest {
            ring: view.ring.to_string(),
            generation: view.generation().0,
            sender: view.node.to_string(),
            receiver: queues.node.to_string(),
            sender_endpoint: self.own_endpoint(),
            items: items
                .iter()
                .map(|(slot, reign, epoch)| pb::ConfirmItem {
                    slot: slot.0,
                    reign: reign.0,
                    epoch: epoch.0,
                })
                .collect(),
        };
        let request = crate::wire::with_cluster(&view, request);
        self.metrics.confirm_rounds.inc();
        let channel = self
            .channels
            .addressed(&endpoint, Addressee::peer(&view, Some(&queues.node)))
            .map_err(|error| error.to_string())?;
        let mut client = ReplicaClient::new(channel);
        let results = tokio::time::timeout(CALL_TIMEOUT, client.confirm_reign(request))
            .await
            .map_err(|_| format!("no response within {CALL_TIMEOUT:?}"))?
            .map_err(|status| explain::status(&status))?
            .into_inner()
            .results;
        if results.len() != items.len() {
            return Err(format!(
                "received {} results for {} slots",
                results.len(),
                items.len()
            ));
        }
        let first = results.first().and_then(|result| result.refused.as_ref());
        self.check_responder(&endpoint, first)?;
        for waiter in confirmations {
            let at = items
                .binary_search(&(waiter.slot, waiter.reign, waiter.epoch))
                .expect("every question is in the sorted list of them");
            let answer = results[at]
                .refused
                .clone()
                .map_or(Ok(()), |refused| Err(refused.into()));
            // The read may no longer be waiting.
            drop(waiter.answer.send(answer));
        }
        Ok(())
    }
}

/// The item that replicates a write to a peer. `None` if the peer has it or should no longer get it.
fn replicate_item(view: &NodeView, write: &Write, peer: &Peer) -> Option<pb::ReplicateItem> {
    let slot = write.lane.slot;
    // Skip a write from an earlier ownership term. It was failed, and peers sync with the new owner.
    if write.is_held_by(peer.handle) || view.reign(slot) != write.term || !view.owns(slot) {
        return None;
    }
    let record = &write.record;
    Some(pb::ReplicateItem {
        slot: slot.0,
        epoch: view.epoch().0,
        reign: write.term.0,
        session: peer.session.map_or(0, |session| session.0),
        version: Some(record.version.into()),
        key: record.key.clone(),
        value: record.value.clone(),
        acknowledged: write.lane.acknowledged(write.term).map(Into::into),
    })
}
