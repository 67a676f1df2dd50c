//! Keeps a node current and serving while it has no leader.
//!
//! ```text
//!   no leader --> start from the saved view, if the process has none
//!             --> call peers --> one is ahead: fetch its view
//!                            '-> after a restart: collect statements, and resume slots
//! ```
//!
//! Calls go to random peers, and each side learns if the other is ahead. A view therefore reaches n nodes
//! in about log n rounds.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_proto::convert::EpochRef;
use annulus_ring::{Endpoint, NodeId};
use futures::{StreamExt, future::join3, stream::FuturesUnordered};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info, warn};

use super::{inbox::Inbox, views::Unusable};
use crate::context::{Shared, outage::Offer};

mod call;
pub(super) mod doubts;
mod pace;
mod resume;

use pace::Calls;
use resume::Resumer;

/// How long after its start a node waits for a leader before it uses its saved view.
const SAVED_VIEW_DELAY: Duration = Duration::from_secs(1);
/// How long a node is without a leader before it calls its peers. Most elections take less.
const LEADERLESS_DELAY: Duration = Duration::from_millis(500);
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The interval and number of the rounds that follow a new view while a few statements are missing.
const QUICK_ROUNDS: (Duration, u32) = (Duration::from_millis(200), 15);
const RANDOM_PEERS_PER_ROUND: usize = 2;
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs until the agent stops.
pub(crate) async fn run(shared: Arc<Shared>, inbox: Arc<Inbox>) {
    let work = join3(
        Gossip::new(&shared, &inbox).run(),
        doubts::resolve(&shared, &inbox),
        save_changes(&shared),
    );
    shared.stop.run_until_cancelled(work).await;
}

/// Saves the resume record in the background, so that a stalled disk does not block the control stream.
async fn save_changes(shared: &Arc<Shared>) {
    loop {
        shared.outage.unsaved.notified().await;
        while let Err(error) = shared.save_marks().await {
            debug!(%error, "cannot save whether this node may serve without a leader, retrying");
            sleep(SAVE_RETRY_DELAY).await;
        }
    }
}

struct Gossip<'a> {
    shared: &'a Arc<Shared>,
    inbox: &'a Inbox,
    resumer: Resumer<'a>,
    calling: Calls,
    /// The view that each peer last sent and this node could not use.
    declined: BTreeMap<NodeId, EpochRef>,
    has_tried_saved: bool,
}

impl<'a> Gossip<'a> {
    fn new(shared: &'a Arc<Shared>, inbox: &'a Inbox) -> Self {
        Self {
            shared,
            inbox,
            resumer: Resumer::new(shared, inbox),
            calling: Calls::default(),
            declined: BTreeMap::new(),
            has_tried_saved: false,
        }
    }

    async fn run(mut self) {
        let mut leader = self.shared.leader.subscribe();
        futures::future::join(sleep(SAVED_VIEW_DELAY), self.inbox.attempted()).await;
        loop {
            // These cannot fail, because `shared` keeps the sender alive.
            drop(leader.wait_for(Option::is_none).await);
            let connected = async { drop(leader.wait_for(Option::is_some).await) };
            tokio::select! {
                biased;
                () = connected => {}
                () = self.without_leader() => {}
            }
            self.calling = Calls::default();
            self.shared.outage.waiting.set(0);
        }
    }

    async fn without_leader(&mut self) {
        if !self.use_saved_view() {
            sleep(LEADERLESS_DELAY).await;
        }
        let shared = self.shared;
        let mut calls = FuturesUnordered::new();
        let mut fetches = FuturesUnordered::new();
        let mut changes = shared.guard.changes();
        let (mut next_round, mut quick_rounds) = (Instant::now(), QUICK_ROUNDS.1);
        loop {
            let mut peers = BTreeSet::new();
            tokio::select! {
                biased;
                Some((peer, stated, fetched)) = fetches.next() => {
                    if self.take_view(peer, stated, fetched) {
                        (next_round, quick_rounds) = (Instant::now(), QUICK_ROUNDS.1);
                    }
                }
                Some((peer, answer)) = calls.next() => {
                    self.calling.end(&peer);
                    let ahead = self.take_answer(&peer, answer).filter(|_| fetches.is_empty());
                    if let Some((endpoint, stated)) = ahead {
                        fetches.push(async move {
                            let fetched = call::fetch(shared, &peer, &endpoint).await;
                            (peer, stated, fetched)
                        });
                    }
                }
                () = shared.outage.peer_is_ahead.notified() => {
                    peers.extend(shared.outage.take_ahead().into_iter().take(RANDOM_PEERS_PER_ROUND));
                }
                // A view was adopted, or replicas were proven to be current.
                Ok(()) = changes.changed() => self.resumer.invalidate(),
                () = sleep_until(next_round) => {
                    if let Some(offer) = shared.offer() {
                        peers = self.calling.begin_round(self.resumer.missing(&*offer));
                        quick_rounds = if peers.is_empty() { 0 } else { quick_rounds.saturating_sub(1) };
                        peers.extend(self.random_peers(&*offer));
                    }
                    let pause = if quick_rounds > 0 { QUICK_ROUNDS.0 } else { ROUND_INTERVAL };
                    next_round = Instant::now() + pause;
                }
            }
            let Some(offer) = shared.offer() else {
                continue;
            };
            self.resumer.review(&*offer);
            let resuming = self.resumer.is_waiting();
            let now = Instant::now();
            peers.extend(self.calling.next_queued(now));
            for peer in peers {
                let member = offer.lookup().snapshot().member(&peer);
                let Some(endpoint) = member.map(|member| member.endpoint.clone()) else {
                    continue;
                };
                if self.calling.begin(&peer, now) {
                    let id = offer.id();
                    calls.push(async move {
                        let answer = call::ask(shared, id, &peer, &endpoint, resuming).await;
                        (peer, answer)
                    });
                }
            }
        }
    }

    /// Tries the saved view once in the life of the process. Returns whether it is in use.
    fn use_saved_view(&mut self) -> bool {
        if std::mem::replace(&mut self.has_tried_saved, true) {
            return false;
        }
        let used = self.inbox.use_saved();
        match &used {
            Ok(true) => info!("no leader is reachable, asking the peers to confirm the saved view"),
            Ok(false) => {}
            // The leader has answered, and its reason is in the log.
            Err(_) if self.shared.status.borrow().refused.is_some() => {}
            // A new node may well start before the servers.
            Err(Unusable::Missing) => {
                info!("no leader is reachable, and this node has no saved view to serve from")
            }
            Err(reason) => {
                warn!(%reason, "no leader is reachable, and this node cannot serve from its saved view")
            }
        }
        used.unwrap_or(false)
    }

    fn random_peers(&self, offer: &dyn Offer) -> Vec<NodeId> {
        let members = offer.lookup().snapshot().members.iter();
        let peers = members.map(|member| &member.node_id);
        let peers = peers
            .filter(|peer| **peer != self.shared.config.node_id && !self.calling.is_running(peer));
        fastrand::choose_multiple(peers.cloned(), RANDOM_PEERS_PER_ROUND)
    }

    /// Records a peer's statement. Returns its address and view if that is worth fetching.
    fn take_answer(
        &mut self,
        peer: &NodeId,
        answer: Result<call::Answer, String>,
    ) -> Option<(Endpoint, EpochRef)> {
        let answer =
            answer.inspect_err(|error| debug!(%peer, %error, "cannot ask a peer for its view"));
        let statement = answer.ok()?.statement?;
        let stated = EpochRef {
            generation: statement.stamp.generation,
            epoch: statement.stamp.epoch,
            checksum: statement.checksum,
        };
        self.resumer.record(peer, statement);
        let offer = self.shared.offer()?;
        let own = offer.id();
        let is_ahead = stated.generation == own.generation && stated.epoch > own.epoch;
        let member = offer.lookup().snapshot().member(peer)?;
        (is_ahead && self.declined.get(peer) != Some(&stated))
            .then(|| (member.endpoint.clone(), stated))
    }

    /// Returns whether the node has a new view.
    fn take_view(
        &mut self,
        peer: NodeId,
        stated: EpochRef,
        fetched: Result<annulus_proto::v1::View, String>,
    ) -> bool {
        let epoch = stated.epoch;
        match fetched.map(|view| self.inbox.receive_fetched(view)) {
            Ok(Ok(())) => {
                info!(%peer, %epoch, "no leader is reachable, took a newer view from a peer");
                self.shared.outage.fetched.inc();
                self.declined.clear();
                self.resumer.invalidate();
                return true;
            }
            Ok(Err(Unusable::Unwanted)) => {}
            Ok(Err(reason)) => {
                warn!(%peer, %epoch, %reason, "cannot use a peer's newer view");
                self.declined.insert(peer, stated);
            }
            Err(error) => debug!(%peer, %epoch, %error, "cannot fetch a peer's view"),
        }
        false
    }
}
