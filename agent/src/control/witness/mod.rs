//! Detects a restored directory: a node must hold everything that a peer has seen it hold.
//!
//! Every second, the node advances its directory's [mark](crate::identity::marks) and sends it to peers
//! in rotation. After a start it first asks every peer for its last known mark, and for records that this
//! node lacks as owner, unless the directory is too new to be a copy. The same writes and calls reveal a
//! stalled disk and unreachable peers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_ring::{Availability, Endpoint, Member, NodeId, Slot};
use futures::{StreamExt, future::join4, stream::FuturesUnordered};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tracing::{debug, warn};

use crate::{
    context::Shared,
    guard::{
        EpochGuard, NodeView,
        trust::{acknowledges_alone, written_slots},
    },
    peer::detour::Peer,
    types::slot_set::SlotSet,
};

mod ask;
mod cache;
pub(crate) mod leader;
mod old_store;
mod rotation;
mod verdict;

pub(crate) use cache::watch_cache;
pub(crate) use old_store::distrust_old_store;
use rotation::{PeerState, Rotation};
pub(crate) use verdict::{accept_old_data, record_as_empty};

const MARK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between rounds of calls while peers have yet to confirm that a replica is current.
const PROOF_INTERVAL: Duration = Duration::from_millis(200);
/// How long the startup check waits for a peer that is up, and for one that is marked down.
const PROOF_WAIT: (Duration, Duration) = (Duration::from_secs(2), Duration::from_millis(500));
/// The timeouts for a call that only sends a mark, and for one that also reads the peer's store.
const CALL_TIMEOUT: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(10));

/// Runs until the agent stops. A cache has [its own exchange](cache).
pub(crate) async fn run(shared: Arc<Shared>) {
    let (durable, marks) = watch::channel(0);
    let exchange = async {
        loop {
            let view = membership(&shared).await;
            let round = shared.guard.trust().round;
            Round::new(&shared, round, &view).run(&marks).await;
        }
    };
    let work = join4(
        advance(&shared, durable),
        exchange,
        old_store::record_positions(&shared),
        verdict::watch_store_signal(&shared),
    );
    shared.stop.run_until_cancelled(work).await;
}

/// Waits until this node is a member of a durable ring.
async fn membership(shared: &Shared) -> Arc<NodeView> {
    membership_if(shared, |guard| !guard.terms().may_lose_entries()).await
}

/// Waits until this node is a member of a ring for which `applies` holds.
async fn membership_if(shared: &Shared, applies: fn(&EpochGuard) -> bool) -> Arc<NodeView> {
    let mut views = shared.guard.changes();
    loop {
        let view = views.borrow_and_update().clone();
        if view.own.is_some() && applies(&shared.guard) {
            return view;
        }
        // Cannot fail, because the guard keeps the sender alive.
        drop(views.changed().await);
    }
}

async fn advance(shared: &Arc<Shared>, durable: watch::Sender<u64>) {
    let mut failed = false;
    loop {
        let view = membership(shared).await;
        (shared.marks.get().peers).retain(|node, _| view.endpoint(node).is_some());
        shared.faults.get().writing_since = Some(Instant::now());
        // This too can hang on a stalled disk.
        verdict::accept_if_asked(shared).await;
        let saved = shared.save_marks().await;
        shared.faults.get().writing_since = None;
        match &saved {
            Ok(mark) => drop(durable.send_replace(*mark)),
            Err(error) if !failed => warn!(%error, "cannot save the directory's mark, retrying"),
            Err(_) => {}
        }
        failed = saved.is_err();
        sleep(MARK_INTERVAL).await;
    }
}

fn peers(view: &NodeView) -> impl Iterator<Item = &Member> + Clone {
    let members = (view.lookup.iter()).flat_map(|lookup| lookup.snapshot().members.iter());
    members.filter(|member| member.node_id != view.node)
}

/// The exchange of marks since startup, or since this process took its node ID back from another one.
struct Round<'a> {
    shared: &'a Arc<Shared>,
    number: u64,
    began: Instant,
    /// The peers that have not responded since this round began. They are sent no mark, because it could
    /// overwrite the one that shows this directory to be old.
    unresponsive: BTreeSet<NodeId>,
    calling: BTreeSet<NodeId>,
    rotation: Rotation,
    /// In a large ring, the connections to the peers that were called last.
    clients: BTreeMap<NodeId, (Endpoint, Peer)>,
    /// The [`written_slots`] of the view with this `seq`. Listing them reads the whole table.
    slots: Option<(u64, Arc<[Slot]>)>,
}

impl<'a> Round<'a> {
    fn new(shared: &'a Arc<Shared>, number: u64, view: &NodeView) -> Self {
        // Otherwise a bootstrap would connect every node to every other.
        let is_current = std::mem::take(&mut shared.restart.get().is_sole_user);
        let asked = peers(view).filter(|_| !is_current);
        Self {
            shared,
            number,
            began: Instant::now(),
            unresponsive: asked.map(|peer| peer.node_id.clone()).collect(),
            calling: BTreeSet::new(),
            // Nodes begin at different peers, so that each peer gets about the same number of calls.
            rotation: Rotation::starting_at(view.own.map_or(0, |own| usize::from(own.0))),
            clients: BTreeMap::new(),
            slots: None,
        }
    }

    async fn run(mut self, marks: &watch::Receiver<u64>) {
        let shared = self.shared;
        let mut calls = FuturesUnordered::new();
        let mut next = Instant::now();
        while shared.guard.trust().round == self.number {
            if let Some(evidence) = leader::exchange(shared, self.mark_to_send(marks)) {
                verdict::record_as_old(shared, evidence).await;
            }
            let view = shared.guard.view();
            if Instant::now() >= next {
                for peer in self.next_peers(&view) {
                    let mark =
                        (!self.unresponsive.contains(&peer)).then(|| self.mark_to_send(marks));
                    let limit = mark.map_or(CALL_TIMEOUT.1, |_| CALL_TIMEOUT.0);
                    let client = self.client(&view, &peer);
                    let slots = mark.map_or_else(
                        || ask::replicated_by(&view, &self.written_slots(&view), &peer),
                        |_| Vec::new(),
                    );
                    let view = view.clone();
                    calls.push(async move {
                        let call =
                            async { ask::call(shared, view, client?, &peer, mark, slots).await };
                        let answer = timeout(limit, call).await;
                        let answer = answer.unwrap_or_else(|late| Err(late.to_string()));
                        (peer, answer)
                    });
                }
                // Quick retries to many peers would slow down the very processes that are still starting.
                let is_quick = self.prove(&view) && !rotation::is_large(self.unresponsive.len());
                next = Instant::now()
                    + if is_quick {
                        PROOF_INTERVAL
                    } else {
                        MARK_INTERVAL
                    };
            }
            let (peer, answer) = tokio::select! {
                biased;
                Some(call) = calls.next() => call,
                () = tokio::time::sleep_until(next) => continue,
            };
            self.calling.remove(&peer);
            match answer {
                Ok(evidence) => {
                    if shared.faults.get().unanswered.remove(&peer) {
                        shared.detours.all().remove(&peer);
                        self.record_change(&view, &peer, false);
                    }
                    // Send the peer no new mark until the directory is durably recorded as old.
                    let settled = match evidence {
                        Some(evidence) => verdict::record_as_old(shared, evidence).await,
                        None => true,
                    };
                    if settled {
                        self.unresponsive.remove(&peer);
                    }
                }
                Err(error) => {
                    debug!(%peer, %error, "cannot exchange marks with a peer");
                    if shared.faults.get().unanswered.insert(peer.clone()) {
                        self.record_change(&view, &peer, true);
                    }
                }
            }
            self.prove(&shared.guard.view());
        }
    }

    /// A restarted node that may not resume serves nothing, and sends no mark. A copy that was started by
    /// mistake therefore does not make the real directory look old.
    fn mark_to_send(&self, marks: &watch::Receiver<u64>) -> u64 {
        match self.shared.guard.trust().resumed.is_some() && self.shared.offer().is_none() {
            true => 0,
            false => *marks.borrow(),
        }
    }

    fn written_slots(&mut self, view: &NodeView) -> Arc<[Slot]> {
        self.slots.take_if(|(seq, _)| *seq != view.seq);
        let list = || (view.seq, written_slots(view).into_iter().collect());
        self.slots.get_or_insert_with(list).1.clone()
    }

    fn record_change(&mut self, view: &NodeView, peer: &NodeId, is_failing: bool) {
        if let Some(member) = peers(view).find(|member| member.node_id == *peer) {
            self.rotation.record_change(PeerState {
                availability: member.availability,
                is_failing,
            });
        }
    }

    fn next_peers(&mut self, view: &NodeView) -> Vec<NodeId> {
        let mut faults = self.shared.faults.get();
        let is_member = |peer: &NodeId| view.endpoint(peer).is_some();
        faults.unanswered.retain(is_member);
        faults.unreplicated.retain(is_member);
        let states = Vec::from_iter(peers(view).map(|peer| PeerState {
            availability: peer.availability,
            is_failing: faults.unanswered.contains(&peer.node_id),
        }));
        let chosen = (peers(view).zip(self.rotation.next(&states)))
            .filter(|(peer, is_due)| *is_due || self.unresponsive.contains(&peer.node_id));
        let mut chosen = Vec::from_iter(chosen.map(|(peer, _)| peer.node_id.clone()));
        self.clients.retain(|peer, _| chosen.contains(peer));
        chosen.retain(|peer| self.calling.insert(peer.clone()));
        chosen
    }

    /// In a large ring, a peer's connection lasts only for its turn, because the keepalive pings of idle
    /// connections to all peers would cost far more than the calls.
    fn client(&mut self, view: &NodeView, peer: &NodeId) -> Result<Peer, String> {
        let endpoint = view.endpoint(peer).ok_or("it is no longer a member")?;
        if !rotation::is_large(peers(view).count()) {
            let client = self.shared.peer(peer, endpoint);
            return client.map_err(|error| error.to_string());
        }
        if let Some((known, client)) = self.clients.get(peer)
            && known == endpoint
        {
            return Ok(client.clone());
        }
        let client = self.shared.transient_peer(peer, endpoint);
        let client = client.map_err(|error| error.to_string())?;
        (self.clients).insert(peer.clone(), (endpoint.clone(), client.clone()));
        Ok(client)
    }

    /// Records a replica as current once enough of its peers have responded. Returns whether any
    /// replica is still unconfirmed.
    fn prove(&mut self, view: &NodeView) -> bool {
        let trust = self.shared.guard.trust();
        if !trust.unasked && trust.unproven.slots.is_empty() {
            return false;
        }
        if leader::unrecorded_proof(self.shared).is_some() {
            return true;
        }
        let is_awaited = |peer: &Member| {
            let wait = match peer.availability {
                Availability::Up => PROOF_WAIT.0,
                Availability::Down => PROOF_WAIT.1,
            };
            self.unresponsive.contains(&peer.node_id)
                && !self.shared.faults.get().unanswered.contains(&peer.node_id)
                && self.began.elapsed() < wait
        };
        if view.own.is_none() || peers(view).any(is_awaited) {
            return true;
        }
        let slots = self.written_slots(view);
        let unresponsive = peers(view).filter(|peer| self.unresponsive.contains(&peer.node_id));
        let unresponsive = BTreeSet::from_iter(unresponsive.map(|peer| peer.handle));
        let directive = self.shared.directive.borrow().clone();
        let mut living = peers(view)
            .filter(|peer| !directive.dead.contains(&peer.handle))
            .peekable();
        let lacks_witness = !trust.needs_no_witness
            && living.peek().is_some()
            && living.all(|peer| unresponsive.contains(&peer.handle));
        let lacks_answers = |slot: &Slot| {
            if acknowledges_alone(view, *slot) {
                // No replica needs to have its writes, but every member receives this node's marks.
                return lacks_witness;
            }
            let mut living = directive.living_peers(view, *slot);
            if !living.any(|peer| unresponsive.contains(&peer)) {
                // No more responses can come, and a forced removal needs this replica as its source.
                return false;
            }
            let replicas = view.sets(*slot).read_set();
            let others = replicas.iter().filter(|handle| Some(**handle) != view.own);
            let answers = others
                .filter(|handle| !unresponsive.contains(handle))
                .count();
            // Need no more responses than a write or a fence does, to preserve availability.
            let w = view.confirmations(*slot);
            let to_write = w.saturating_sub(1);
            let to_fence = replicas.len().saturating_sub(w);
            answers < to_write && (view.owns(*slot) || answers < to_fence)
        };
        let unproven = (slots.iter().copied()).filter(|slot| trust.is_unproven(view, *slot));
        let unproven = SlotSet::of(view, unproven.filter(lacks_answers));
        let left = !unproven.slots.is_empty();
        self.shared.faults.get().lacked_a_witness |=
            !self.unresponsive.is_empty() && unproven.slots.len() < slots.len();
        if trust.unasked || trust.unproven != unproven {
            self.shared.guard.change_trust(|trust| {
                if trust.round == self.number {
                    (trust.unasked, trust.unproven) = (false, unproven);
                }
            });
            self.shared.board.touch();
        }
        left
    }
}
