//! Decides, from the peers' statements, in which slots a restarted node takes part without a leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_ring::{
    NodeId, Slot,
    admission::Stamp,
    outage::{Statement, cache_may_resume},
};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::{
    context::{Shared, outage::Offer},
    control::inbox::Inbox,
    guard::{
        NodeView,
        trust::{Resumed, Trust, written_slots},
    },
};

/// The time before the first warning about slots that are not resumed, and between later ones.
const WARN_AFTER: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(60));
/// How many of the peers whose statements are missing a warning names.
const NAMED_PEERS: usize = 8;

pub(super) struct Resumer<'a> {
    shared: &'a Shared,
    inbox: &'a Inbox,
    statements: BTreeMap<NodeId, Statement>,
    /// Whether anything that the decision depends on has changed since it was made.
    is_outdated: bool,
    /// Whether further statements could let the node resume more slots.
    is_waiting: bool,
    /// Why the node resumes nothing, whatever its peers state.
    excluded: Option<String>,
    warn_at: Option<Instant>,
}

impl<'a> Resumer<'a> {
    pub(super) fn new(shared: &'a Shared, inbox: &'a Inbox) -> Self {
        Self {
            shared,
            inbox,
            statements: BTreeMap::new(),
            is_outdated: true,
            is_waiting: true,
            excluded: None,
            warn_at: None,
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    pub(super) fn invalidate(&mut self) {
        self.is_outdated = true;
    }

    pub(super) fn record(&mut self, peer: &NodeId, statement: Statement) {
        // A vouch stays valid for as long as this process runs, although the peer may have a leader now.
        let adds_nothing = |known: &Statement| {
            *known == statement
                || (!statement.vouches && known.confirms(statement.stamp, statement.checksum))
        };
        if !self.statements.get(peer).is_some_and(adds_nothing) {
            self.statements.insert(peer.clone(), statement);
            self.invalidate();
        }
    }

    /// The members that have yet to vouch under the newest view, if that could help.
    pub(super) fn missing(&mut self, offer: &dyn Offer) -> BTreeSet<NodeId> {
        self.review(offer);
        let id = offer.id();
        let stamp = Stamp {
            generation: id.generation,
            epoch: id.epoch,
        };
        let has_vouched = |peer: &NodeId| {
            (self.statements.get(peer))
                .is_some_and(|statement| statement.confirms(stamp, id.checksum))
        };
        let members = offer.lookup().snapshot().members.iter();
        let peers = members.map(|member| &member.node_id);
        let missing =
            peers.filter(|peer| **peer != self.shared.config.node_id && !has_vouched(peer));
        let missing = BTreeSet::from_iter(missing.filter(|_| self.is_waiting).cloned());
        self.warn_if_due(&missing);
        missing
    }

    /// Opens the slots that the statements allow, and closes all if the view excludes this node.
    pub(super) fn review(&mut self, offer: &dyn Offer) {
        let trust = self.shared.guard.trust();
        if trust
            .resumed
            .as_ref()
            .is_some_and(|resumed| resumed.is_complete)
        {
            let mut restart = self.shared.restart.get();
            restart.is_returning &= restart.catching_up > 0;
        }
        if !std::mem::take(&mut self.is_outdated) {
            return;
        }
        let view = self.shared.guard.view();
        let Some(before) = &trust.resumed else {
            self.is_waiting = view.lookup.is_none();
            if self.is_waiting && !offer.policy().resumes_by_slot() && self.cache_may_resume(offer)
            {
                self.inbox.open();
            }
            return;
        };
        if view.epoch() != offer.id().epoch {
            // The adoption of the newest view causes another review.
            return;
        }
        let slots = written_slots(&view);
        let resumed = self.decide(&view, &trust, offer, before, &slots);
        let left = slots.difference(&resumed).count();
        let next = Resumed {
            converted: view.converted,
            is_complete: left == 0 && self.excluded.is_none(),
            slots: resumed,
        };
        self.is_waiting = left > 0 && self.excluded.is_none();
        (self.shared.outage.waiting).set(i64::try_from(left).unwrap_or(i64::MAX));
        if next == **before {
            return;
        }
        if next.is_complete {
            info!(epoch = %view.epoch(), slots = slots.len(), "serving without a leader, from a view that the peers confirmed");
        }
        self.shared.guard.change_trust(|trust| {
            // A leader's view or a rejection may have arrived meanwhile.
            let is_unchanged = |now: &&mut Arc<Resumed>| Arc::ptr_eq(now, before);
            if let Some(now) = trust.resumed.as_mut().filter(is_unchanged) {
                *now = Arc::new(next);
            }
        });
    }

    fn cache_may_resume(&self, offer: &dyn Offer) -> bool {
        let (node, snapshot) = (&self.shared.config.node_id, offer.lookup().snapshot());
        cache_may_resume(node, snapshot, offer.id().checksum, &self.statements)
    }

    /// Those of `slots` in which the node takes part from now on.
    fn decide(
        &mut self,
        view: &NodeView,
        trust: &Trust,
        offer: &dyn Offer,
        before: &Resumed,
        slots: &BTreeSet<Slot>,
    ) -> BTreeSet<Slot> {
        // Checked after `before` was read, so that a rejection cannot go unnoticed.
        let is_forbidden = self.shared.offer().is_none();
        self.excluded = match offer.policy().resumes_by_slot() {
            _ if is_forbidden => Some("the control plane rejected it".to_owned()),
            // A cache adopts its view only when it may resume.
            false => None,
            true => {
                (view.may_resume(&self.shared.config.endpoint).err()).map(|why| why.to_string())
            }
        };
        if self.excluded.is_some() {
            return BTreeSet::new();
        }
        if !offer.policy().resumes_by_slot() {
            return slots.clone();
        }
        let (mut resumed, mut waiting): (BTreeSet<Slot>, BTreeSet<Slot>) =
            slots.iter().partition(|slot| before.contains(view, **slot));
        waiting.retain(|slot| !trust.is_old(view, *slot) && !trust.is_unproven(view, *slot));
        resumed.extend(view.resumable(waiting, offer.id().checksum, &self.statements));
        resumed
    }

    fn warn_if_due(&mut self, missing: &BTreeSet<NodeId>) {
        if !self.is_waiting && self.excluded.is_none() {
            self.warn_at = None;
            return;
        }
        let now = Instant::now();
        if *self.warn_at.get_or_insert(now + WARN_AFTER.0) > now {
            return;
        }
        self.warn_at = Some(now + WARN_AFTER.1);
        let slots = self.shared.outage.waiting.get();
        let named = Vec::from_iter(missing.iter().take(NAMED_PEERS).map(NodeId::as_str));
        match &self.excluded {
            Some(reason) => warn!(reason, "this node serves nothing until it reaches a leader"),
            None if named.is_empty() => warn!(
                slots,
                "slots with one replica or with old data wait for a leader"
            ),
            None => warn!(
                slots,
                peers = named.join(","),
                "slots wait for a leader, or for these peers to confirm the saved view; \
                 a peer that is stopped or was rejected cannot"
            ),
        }
    }
}
