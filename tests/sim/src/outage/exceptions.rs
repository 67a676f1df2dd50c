//! The exceptions to OUTAGE-CALM. They are restated here from the faults that the driver injected, and from
//! the views and seals that the nodes had, so that a node which wrongly stays out excuses nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use annulus_agent::NodeView;
use annulus_ring::{Availability, Handle, Lookup, Member, Slot};

/// What the driver knows about the nodes during one outage.
#[derive(Debug, Default)]
pub(super) struct Nodes {
    /// The last view of each running node, from this process or the one before.
    pub views: BTreeMap<String, Arc<NodeView>>,
    /// Nodes that have restarted since the outage began.
    pub restarted: BTreeSet<String>,
    /// Nodes that were removed, declared dead or rebuilt, and so may rightly take no part.
    pub rejected: BTreeSet<String>,
}

impl Nodes {
    /// The newest view that a member can pass on.
    pub(super) fn newest(&self) -> Option<&Arc<NodeView>> {
        let views = self.views.iter();
        let offered =
            views.filter(|(node, view)| view.own.is_some() && !self.rejected.contains(*node));
        offered
            .map(|(_, view)| view)
            .max_by_key(|view| view.epoch())
    }

    fn answers(&self, member: &Member) -> bool {
        let node = member.node_id.as_str();
        !self.rejected.contains(node) && self.views.get(node).is_some_and(|view| view.own.is_some())
    }

    fn has_restarted(&self, member: &Member) -> bool {
        self.restarted.contains(member.node_id.as_str())
    }

    /// Whether the member must take part in the slot.
    fn takes_part(&self, ring: &Lookup, member: &Member, slot: Slot, is_cache: bool) -> bool {
        if !self.answers(member) || !self.has_restarted(member) {
            return self.answers(member);
        }
        let (members, sets) = (&ring.snapshot().members, ring.sets(slot));
        let is_up = |member: &&Member| member.availability == Availability::Up;
        if is_cache {
            let mut up = members.iter().filter(is_up);
            return is_up(&member) && up.clone().count() > 1 && up.all(|one| self.answers(one));
        }
        let of = |handle: &Handle| ring.member(*handle);
        let written = sets.write_set();
        let staying = sets.old.iter().filter(|one| sets.new.contains(one));
        is_up(&member)
            && sets.old.len().min(sets.new.len()) > 1
            && written.iter().filter_map(of).all(|one| self.answers(one))
            && (members.iter().all(|one| self.answers(one))
                || staying.filter_map(of).any(|one| !self.has_restarted(one)))
    }

    /// Whether the member must report itself as ready after a restart.
    pub(super) fn must_be_ready(&self, node: &str, is_cache: bool) -> bool {
        let Some((view, ring)) = self
            .newest()
            .and_then(|view| Some((view, view.lookup.as_ref()?)))
        else {
            return false;
        };
        let members = &ring.snapshot().members;
        let mut slots = ring.snapshot().layout.slots.slots();
        !view.converting
            && members.iter().any(|one| one.node_id.as_str() == node)
            && slots.all(|slot| {
                members
                    .iter()
                    .all(|one| self.takes_part(ring, one, slot, is_cache))
            })
    }

    /// Why a client with the snapshot `held` may fail to write or read `key`. `None` if it must succeed.
    pub(super) fn excuse(&self, held: &Lookup, key: &[u8], is_cache: bool) -> Option<&'static str> {
        let Some((view, ring)) = self
            .newest()
            .and_then(|view| Some((view, view.lookup.as_ref()?)))
        else {
            return Some("no member runs");
        };
        if view.converting {
            return Some("conversion");
        }
        let slot = ring.slot(key);
        let is_sealed = |other: &Arc<NodeView>| {
            other.converted == view.converted && other.seals.get(&slot) == Some(&view.reign(slot))
        };
        if self.views.values().any(is_sealed) {
            return Some("sealed slot");
        }
        if is_cache && held.epoch() > view.epoch() {
            return Some("cache client that is ahead");
        }
        let takes_part = |handle: &Handle| {
            (ring.member(*handle)).is_some_and(|one| self.takes_part(ring, one, slot, is_cache))
        };
        // Any member forwards the request, except a cache node that has not resumed.
        let first = held.route(key).ok().map(|route| route.owner());
        let first = first.and_then(|first| ring.snapshot().member(&first.node_id));
        if !first.is_some_and(|one| self.answers(one) && (!is_cache || takes_part(&one.handle))) {
            return Some("the client's owner is gone");
        }
        let holders = Vec::from_iter(ring.sets(slot).write_set().into_iter().filter(takes_part));
        let has_owner = ring
            .sets(slot)
            .owner()
            .is_some_and(|one| holders.contains(&one));
        let has_quorums = view
            .groups(slot)
            .iter()
            .all(|group| group.satisfied(&holders));
        (!has_owner || !has_quorums).then_some("dead or excluded replicas")
    }
}
