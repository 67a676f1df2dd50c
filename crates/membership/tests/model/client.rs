//! Simulated clients. Each routes by a possibly stale epoch, and retries by the client library's own
//! rules (`ring/src/forward.rs`). Once a write is acknowledged to any client, every later linearizable
//! read must see it.

use std::{sync::Arc, time::Duration};

use annulus_ring::{
    Availability, Endpoint, Epoch, Handle, Lookup, Member, NodeId, Position, Slot, Step,
    admission::{Intent, NodeView, Reason, Refusal, ReplicaStamp, Stamp},
    copies::Copy,
    forward::{Answer, Facts, Hint, MAX_HOPS, Next, decide},
};

use super::{node::Node, suite::World};

/// The client library's default.
const MAX_TRIES: u32 = 8;
const PAUSE: Duration = Duration::from_millis(20);
/// The timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// When a client receives new epochs from the control plane during a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum News {
    /// The client gets the newest epoch when it waits for one.
    Comes,
    /// The client gets the newest epoch during its first attempt, and when it waits for one.
    Early,
    /// The client gets no new epoch.
    Never,
}

/// Why a node did not serve a request.
enum Unserved {
    /// No process listens at the node's address.
    Unreached,
    Refused(Refusal),
    /// The owner stored the write, but it did not reach a quorum.
    Unknown,
}

impl<E: Into<Refusal>> From<E> for Unserved {
    fn from(refusal: E) -> Self {
        Self::Refused(refusal.into())
    }
}

/// The retry state of one request.
struct PendingRequest {
    held: Arc<Lookup>,
    tries: u32,
    left: Duration,
    waited: Epoch,
    hinted: Option<NodeId>,
    /// The nodes tried since the last backoff.
    asked: Vec<NodeId>,
}

impl PendingRequest {
    /// The first untried replica that may serve the request.
    fn choose(&self, key: &[u8], intent: Intent) -> Option<Member> {
        let route = self.held.route(key).ok()?;
        let fresh = |member: &&Member| !self.has_asked(member);
        let members = || route.members();
        let best = match intent {
            Intent::Write | Intent::ReadExact => return Some(route.owner().clone()),
            Intent::ReadAny => members()
                .filter(fresh)
                .min_by_key(|member| member.availability == Availability::Down),
        };
        best.or_else(|| members().next()).cloned()
    }

    fn has_asked(&self, member: &Member) -> bool {
        self.asked.contains(&member.node_id)
    }

    fn untried(&self, key: &[u8], intent: Intent) -> usize {
        let route = self.held.route(key).ok();
        let route = route.filter(|_| intent == Intent::ReadAny);
        let members = route.into_iter().flat_map(annulus_ring::Route::members);
        members.filter(|member| !self.has_asked(member)).count()
    }

    fn answer(&self, why: &Unserved) -> Answer {
        let refusal = match why {
            Unserved::Unreached => return Answer::Unavailable,
            Unserved::Unknown => return Answer::Unknown,
            Unserved::Refused(refusal) => refusal,
        };
        let epoch = refusal.epoch();
        match refusal.reason() {
            Reason::Stale => Answer::Stale { epoch },
            Reason::Behind => Answer::Behind { epoch },
            Reason::Sealed => Answer::Sealed,
            Reason::Unavailable => Answer::Unavailable,
            Reason::NotOwner => {
                let named = refusal.owner().map(|owner| &owner.node_id);
                let hint = Hint::of(named, &self.asked, Some(self.held.snapshot()));
                Answer::NotOwner { epoch, hint }
            }
        }
    }
}

impl World {
    /// Runs a client's request with all its retries, atomically. Returns whether it was served.
    pub fn ask(&mut self, client: usize, intent: Intent, key: &[u8], news: News) -> bool {
        let Some(newest) = self.newest() else {
            return false;
        };
        // A client needs a snapshot with owners before it can route.
        let held = self.clients[client].take();
        let held = held.filter(|held| held.route(key).is_ok());
        let mut trip = PendingRequest {
            held: held.unwrap_or_else(|| newest.clone()),
            tries: 0,
            left: REQUEST_TIMEOUT,
            waited: Epoch(0),
            hinted: None,
            asked: Vec::new(),
        };
        let is_served = self.follow(&mut trip, intent, key, news, &newest);
        self.coverage.request(intent, is_served);
        self.clients[client] = Some(trip.held);
        is_served
    }

    fn follow(
        &mut self,
        trip: &mut PendingRequest,
        intent: Intent,
        key: &[u8],
        news: News,
        newest: &Arc<Lookup>,
    ) -> bool {
        loop {
            let hinted = trip.hinted.take();
            let hinted = hinted.and_then(|node| trip.held.snapshot().member(&node).cloned());
            let hops = if hinted.is_some() { MAX_HOPS } else { 1 };
            let Some(member) = hinted.or_else(|| trip.choose(key, intent)) else {
                return false;
            };
            let epoch = trip.held.epoch();
            if trip.has_asked(&member) || trip.tries == MAX_TRIES {
                let what = format!("{} again, after {} tries", member.node_id, trip.tries);
                self.fail("BOUNDED", what);
                return false;
            }
            trip.asked.push(member.node_id.clone());
            trip.tries += 1;
            let generation = trip.held.snapshot().generation;
            let stamp = Stamp { generation, epoch };
            let Err(why) = self.serve(&member, stamp, intent, key) else {
                return true;
            };
            if news == News::Early {
                trip.held = newest.clone();
            }
            let facts = Facts {
                asked: epoch,
                held: trip.held.epoch(),
                waited: trip.waited,
                tries: trip.tries,
                max_tries: MAX_TRIES,
                hops,
                untried: trip.untried(key, intent),
                repeatable: intent != Intent::Write,
                left: trip.left,
                pause: PAUSE,
            };
            let next = decide(trip.answer(&why), &facts);
            self.coverage.next(next);
            match next {
                Next::GiveUp => return false,
                Next::Other => continue,
                Next::Hinted => {
                    if let Unserved::Refused(refusal) = why {
                        trip.hinted = refusal.owner().map(|owner| owner.node_id.clone());
                    }
                    continue;
                }
                Next::Reroute => {}
                Next::Pause | Next::PauseForNews => trip.left -= PAUSE,
                Next::Await(awaited) if news == News::Never => trip.waited = awaited,
                Next::Await(awaited) if newest.epoch() < awaited => {
                    let what = format!(
                        "a node speaks of {awaited}, the newest is {}",
                        newest.epoch()
                    );
                    self.fail("EPOCH-COMMITTED", what);
                    return false;
                }
                Next::Await(_) => {}
            }
            trip.asked.clear();
            if news != News::Never {
                trip.held = newest.clone();
            }
        }
    }

    /// Serves one attempt, as the reference store would.
    fn serve(
        &mut self,
        asked: &Member,
        stamp: Stamp,
        intent: Intent,
        key: &[u8],
    ) -> Result<(), Unserved> {
        let node = self.listens(&asked.node_id, &asked.endpoint);
        let view = node.ok_or(Unserved::Unreached)?.view.clone();
        let Some(place) = view.locate(key) else {
            return Err(Unserved::Unreached);
        };
        let slot = place.slot;
        if intent != Intent::ReadAny {
            self.in_window(&asked.node_id, slot)?;
            if self.nodes[&asked.node_id].old.contains(&slot) {
                return Err(Unserved::Unreached);
            }
        }
        let outage = &self.nodes[&asked.node_id].outage;
        let (takes_part, has_restarted) = (outage.takes_part(slot), outage.resumed.is_some());
        // As the guard of a node without a leader does, which admits the most.
        let is_ahead = view.serves_newer(stamp) && !self.is_cache();
        view.judge(place, if is_ahead { view.stamp() } else { stamp }, intent)?;
        if !takes_part {
            let epoch = view.epoch();
            return Err(Refusal::Isolated { epoch, slot }.into());
        }
        if self.newest().map(|newest| newest.slot(key)) != Some(slot) {
            let what = format!("{} serves a key from its former slot {slot}", asked.node_id);
            self.fail("RIGHT-PLACE", what);
        }
        let Some(mut at) = self.nodes[&asked.node_id].live.get(&slot).copied() else {
            let what = format!("{} serves slot {slot}, and has no copy", asked.node_id);
            self.fail("NO-EARLY-READ", what);
            return Ok(());
        };
        match intent {
            Intent::ReadAny => {}
            Intent::ReadExact => {
                if self.voters(&asked.node_id, slot) < view.confirmations(slot) {
                    return Err(Unserved::Unreached);
                }
                self.check_not_stale(slot, at, "read");
            }
            Intent::Write => {
                let before = at;
                at.seq += 1;
                let holders = self.replicate(&asked.node_id, slot, at);
                if !view
                    .groups(slot)
                    .iter()
                    .all(|group| group.satisfied(&holders))
                {
                    return Err(Unserved::Unknown);
                }
                self.check_not_stale(slot, before, "written");
                self.check_current_term(&view, slot, at);
                self.acknowledged.insert(slot, at);
                if has_restarted {
                    self.coverage.outage("served after a restart");
                }
                if is_ahead {
                    self.coverage.outage("served a newer client");
                }
            }
        }
        Ok(())
    }

    /// Checks that a response is not older than any write that was already acknowledged.
    fn check_not_stale(&mut self, slot: Slot, at: Position, done: &str) {
        let before = self.acknowledged.get(&slot).copied();
        if before > Some(at) {
            let what =
                format!("slot {slot}: {done} by who holds {at}, {before:?} was acknowledged");
            self.fail("NO-LOST-WRITE", what);
        }
    }

    /// Checks that no request is acknowledged in an ownership term that has ended.
    fn check_current_term(&mut self, view: &NodeView, slot: Slot, at: Position) {
        let ring = self.ring_state().expect("it has members");
        let reign = ring.reigns.get(slot.index()).copied();
        // The rollback of a single replica takes effect when the old owner adopts it. Until then that
        // node stores each write of the outgoing owner, and its next term starts from them.
        let is_inherited = || {
            let sets = ring.sets(slot);
            let heir = sets.owner().and_then(|owner| ring.by_handle(owner));
            let held = heir.and_then(|heir| self.nodes[&heir.node_id].live.get(&slot));
            sets.step == Some(Step::FlippingBack) && sets.replaces_all() && held == Some(&at)
        };
        // A slot that was given up restarts empty when a new replica adopts that epoch.
        let is_not_begun = || {
            let begun = ring
                .begun_empty
                .get(&slot)
                .filter(|begun| at.reign < **begun);
            let has_begun = |node: &Node| node.live.get(&slot).map(|held| &held.reign) >= begun;
            begun.is_some() && !self.nodes.values().any(has_begun)
        };
        let is_current = reign == Some(at.reign) || is_inherited() || is_not_begun();
        if ring.converted != view.converted || !is_current {
            let what = format!("slot {slot}: {at} is acknowledged in the reign of {reign:?}");
            self.fail("ONE-OWNER", what);
        }
    }

    /// The node, if it is running and listens at `endpoint`.
    fn listens(&self, node: &NodeId, endpoint: &Endpoint) -> Option<&Node> {
        let node = self.nodes.get(node)?;
        (node.runs && node.registration.endpoint == *endpoint).then_some(node)
    }

    /// Rejects the request if the node's safety window has expired.
    fn in_window(&self, node: &NodeId, slot: Slot) -> Result<(), Refusal> {
        let (node, ring) = (&self.nodes[node], self.ring_state());
        let window = ring.and_then(|ring| ring.config.safety_window_ms);
        if window.is_none_or(|window| self.now_ms < node.renewed_ms + window) {
            return Ok(());
        }
        let epoch = node.view.epoch();
        Err(Refusal::WindowOver { epoch, slot })
    }

    /// How many nodes of the read set, including the owner, confirm the owner's term.
    fn voters(&self, owner: &NodeId, slot: Slot) -> usize {
        let view = &self.nodes[owner].view;
        let (reign, epoch) = (view.reign(slot), view.epoch());
        let confirms = |peer: &annulus_ring::admission::Peer| {
            let node = self.listens(&peer.node_id, &peer.endpoint);
            node.is_some_and(|node| {
                self.in_window(node.id(), slot).is_ok()
                    && node.outage.takes_part(slot)
                    && node.view.judge_voter(slot, reign, epoch).is_ok()
            })
        };
        view.read_set(slot)
            .iter()
            .filter(|handle| confirms(handle))
            .count()
    }

    /// Writes on the owner and replicates to the write set. Returns the nodes that stored the write.
    fn replicate(&mut self, owner: &NodeId, slot: Slot, at: Position) -> Vec<Handle> {
        let view = self.nodes[owner].view.clone();
        let mut holders = Vec::new();
        for peer in view.write_set(slot) {
            let stamp = ReplicaStamp {
                generation: view.generation(),
                epoch: view.epoch(),
                reign: view.reign(slot),
                session: peer.session,
            };
            let copy = if peer.node_id == *owner {
                Ok(Copy::Live)
            } else if let Some(node) = self.listens(&peer.node_id, &peer.endpoint)
                && node.outage.takes_part(slot)
            {
                let in_time = self.in_window(&peer.node_id, slot);
                let new = node.view.await_epoch(stamp.generation, stamp.epoch);
                in_time
                    .and_then(|()| new.map_err(Refusal::from))
                    .and_then(|()| node.view.judge_replica(slot, stamp))
            } else {
                continue;
            };
            let node = self.nodes.get_mut(&peer.node_id);
            if let (Ok(copy), Some(node)) = (copy, node)
                && node.take(slot, copy, at)
            {
                holders.push(peer.handle);
            }
        }
        holders
    }
}
