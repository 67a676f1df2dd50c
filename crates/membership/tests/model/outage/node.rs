//! What a node does without a leader, by the rules in `annulus_ring::outage`.

use std::collections::{BTreeMap, BTreeSet};

use annulus_membership::{Directive, RingState};
use annulus_ring::{
    Availability, Epoch, MemberState, NodeId, Slot,
    admission::Stamp,
    copies::{Retained, Told},
    outage::{Statement, Vouch},
};

use crate::{
    node::Node,
    suite::{EpochView, World},
};

#[derive(Clone, Debug, Default)]
pub struct Outage {
    /// The newest view received. It is durable.
    pub saved: Option<EpochView>,
    /// Whether a leader has rejected the node since it last sent a view. It is durable.
    is_forbidden: bool,
    /// These are durable.
    pub vouches: BTreeMap<NodeId, Vouch>,
    /// The slots that the process has resumed. `None` unless it runs on its saved view.
    pub resumed: Option<BTreeSet<Slot>>,
    statements: BTreeMap<NodeId, Statement>,
}

impl Outage {
    pub fn restart(&mut self) {
        self.resumed = None;
        self.statements.clear();
    }

    pub fn forbid(&mut self) {
        self.is_forbidden = true;
        self.resumed.iter_mut().for_each(BTreeSet::clear);
    }

    pub fn takes_part(&self, slot: Slot) -> bool {
        self.resumed
            .as_ref()
            .is_none_or(|slots| slots.contains(&slot))
    }

    fn blocks_view(&self, id: &NodeId, shown: &EpochView, ring: &RingState) -> bool {
        let restarted = restarted_on(id, ring);
        self.vouches
            .iter()
            .any(|(peer, vouch)| vouch.blocks_view(peer, shown.lookup.snapshot(), &restarted))
    }

    /// Takes the leader's view and directive. Returns the directive to follow, or `None` if the node holds
    /// back the view too.
    pub fn receive(
        &mut self,
        id: &NodeId,
        shown: &EpochView,
        ring: &RingState,
        directive: Directive,
    ) -> Option<Directive> {
        (self.saved, self.is_forbidden) = (Some(shown.clone()), false);
        let (snapshot, restarted) = (shown.lookup.snapshot(), restarted_on(id, ring));
        self.vouches.retain(|peer, vouch| {
            vouch.blocks_directive(peer, snapshot, &directive.dead)
                || vouch.blocks_view(peer, snapshot, &restarted)
        });
        if self.blocks_view(id, shown, ring) {
            return None;
        }
        self.resumed = None;
        Some(match self.vouches.is_empty() {
            true => directive,
            false => Directive::default(),
        })
    }
}

/// The slots that have restarted empty on this node.
fn restarted_on(id: &NodeId, ring: &RingState) -> BTreeMap<Slot, Epoch> {
    let (own, mut restarted) = (ring.members.get(id), ring.begun_empty.clone());
    restarted
        .retain(|slot, _| own.is_some_and(|own| ring.sets(*slot).read_set().contains(&own.handle)));
    restarted
}

fn stamp(view: &EpochView) -> Stamp {
    Stamp {
        generation: view.lookup.snapshot().generation,
        epoch: view.lookup.epoch(),
    }
}

impl Node {
    /// The view that the node states and passes on, with the state that it was made from.
    fn offer(&self) -> Option<(&EpochView, &RingState)> {
        let is_in_use = self.runs && self.view.lookup.is_some() && !self.outage.is_forbidden;
        let saved = self.outage.saved.as_ref().filter(|_| is_in_use)?;
        Some((saved, saved.state.as_deref()?))
    }

    /// Adopts the newest view received, but retains nothing and does not acknowledge it.
    fn adopt_provisionally(&mut self) {
        let Some(shown) = self.outage.saved.clone() else {
            return;
        };
        let ring = shown.state.as_deref().expect("only such views are used");
        self.persisted.clone_from(&shown.state);
        if self.outage.blocks_view(self.id(), &shown, ring) {
            return;
        }
        let facts = Told {
            retained: &Retained::new(),
            snapshot: shown.lookup.snapshot(),
            reigns: &ring.reigns,
            begun_empty: &ring.begun_empty,
            is_cache: false,
        };
        let (was_member, me) = (self.view.own.is_some(), self.handle(ring));
        if let Some(me) = me.filter(|_| ring.epoch > self.adopted) {
            self.prepare(facts.before(me, &self.held(), true, self.adopted));
        }
        self.view = self.judges_by(ring, &shown, me);
        self.seal_for_switch(facts);
        if was_member && me.is_none() {
            self.outage.forbid();
        }
        self.review();
    }

    fn review(&mut self) {
        let (Some((shown, ring)), Some(resumed)) = (self.offer(), &self.outage.resumed) else {
            return;
        };
        let (mut next, view) = (BTreeSet::new(), &self.view);
        if view.may_resume(&self.registration.endpoint).is_ok() {
            let is_intact = |slot: &Slot| !self.old.contains(slot) && !self.awaits_refill(*slot);
            let is_written = |slot: &Slot| {
                view.own
                    .is_some_and(|own| view.sets(*slot).write_set().contains(&own))
            };
            next.clone_from(resumed);
            if stamp(shown) == view.stamp() {
                let slots = ring.slots.slots().filter(is_written).filter(is_intact);
                next.extend(view.resumable(slots, ring.checksum, &self.outage.statements));
            }
        }
        self.outage.resumed = Some(next);
    }
}

impl World {
    /// Whether the model can use `view`. It renumbers every node's slots as soon as a conversion commits.
    fn has_numbering_of(&self, view: &RingState) -> bool {
        self.ring_state()
            .is_some_and(|ring| ring.converted == view.converted)
    }

    /// Whether the node is a member whose drain has ended, and no transition runs.
    pub fn is_drained(&self, id: &NodeId) -> bool {
        let ring = self.ring_state().filter(|ring| ring.transition.is_none());
        let member = ring.and_then(|ring| ring.members.get(id));
        member.is_some_and(|member| member.state == MemberState::Draining)
    }

    /// A running process without a view starts from its saved one.
    pub fn use_saved_view(&mut self, id: &NodeId) {
        let Some(node) = self.nodes.get(id) else {
            return;
        };
        let saved = node
            .outage
            .saved
            .as_ref()
            .and_then(|saved| saved.state.as_ref());
        let is_usable = saved.is_some_and(|ring| {
            let member = ring.members.get(id);
            self.has_numbering_of(ring)
                && ring.config.safety_window_ms.is_none()
                && ring.config.kind.is_durable()
                && member.is_none_or(|member| member.endpoint == node.registration.endpoint)
        });
        let is_fresh = node.runs && !node.linked && node.view.lookup.is_none();
        if is_usable && is_fresh && !node.outage.is_forbidden {
            let node = self.nodes.get_mut(id).unwrap();
            node.outage.resumed = Some(BTreeSet::new());
            node.adopt_provisionally();
        }
    }

    /// `caller` asks `peer` for its view. It fetches a newer one, gets a vouch, or settles its own.
    pub fn asks_peer(&mut self, caller: &NodeId, peer: &NodeId) {
        let (Some(from), Some(to)) = (self.nodes.get(caller), self.nodes.get(peer)) else {
            return;
        };
        let Some((own, ring)) = from.offer().filter(|_| caller != peer && to.runs) else {
            return;
        };
        let offer = to.offer().map(|(shown, _)| shown.clone());
        if let Some(vouch) = from.outage.vouches.get(peer).filter(|_| from.linked) {
            let has_resumed = to.outage.resumed.iter().any(|slots| !slots.is_empty());
            if !has_resumed && offer.is_none_or(|shown| shown.lookup.epoch() > vouch.epoch) {
                self.nodes
                    .get_mut(caller)
                    .unwrap()
                    .outage
                    .vouches
                    .remove(peer);
                self.coverage.outage("settled by the peer");
            }
            return;
        }
        let is_listed = ring
            .members
            .get(peer)
            .is_some_and(|member| member.endpoint == to.registration.endpoint);
        let Some(shown) = offer.filter(|_| !from.linked && is_listed) else {
            return;
        };
        let (own, stated) = (stamp(own), shown.state.clone().unwrap());
        let member = |id: &NodeId, node: &Node| {
            stated
                .members
                .get(id)
                .filter(|member| member.incarnation == node.incarnation)
        };
        let vouch = member(caller, from)
            .filter(|member| member.availability == Availability::Up)
            .filter(|_| from.outage.resumed.is_some() && own == stamp(&shown))
            .filter(|_| !to.linked && member(peer, to).is_some())
            .map(|member| Vouch {
                incarnation: member.incarnation,
                endpoint: member.endpoint.clone(),
                epoch: own.epoch,
            });
        let statement = Statement {
            stamp: stamp(&shown),
            checksum: stated.checksum,
            vouches: vouch.is_some(),
            resumed: to.outage.resumed.clone(),
        };
        let fetches = stated.generation == own.generation
            && stated.epoch > own.epoch
            && stated.conversion.is_none()
            && stated.converted == ring.converted
            && self.has_numbering_of(&stated);
        if let Some(vouch) = vouch {
            let to = self.nodes.get_mut(peer).unwrap();
            to.outage.vouches.insert(caller.clone(), vouch);
            self.coverage.outage("vouch");
        }
        let from = self.nodes.get_mut(caller).unwrap();
        from.outage.statements.insert(peer.clone(), statement);
        from.review();
        if fetches {
            from.outage.saved = Some(shown);
            from.adopt_provisionally();
            self.coverage.outage("fetch");
        }
    }
}
