//! Read-only queries on a ring's state: its replica sets, members and changes.

use std::collections::BTreeSet;

use annulus_ring::{
    Availability, Candidate, Handle, Incarnation, Member, MemberState, NodeId, Quorums, RangeSets,
    Slot, Step, TransitionId, copies::Retained, place::Rules,
};

use super::{ChangeRecord, QuorumChange, Registered, RetainedCopies, RingState, TransitionState};
use crate::model::{ChangeId, ForcedRemoval, Rejection};

impl RingState {
    /// A slot's old replica set, new replica set and transition step.
    #[must_use]
    pub fn sets(&self, slot: Slot) -> RangeSets<'_> {
        let old = self.slots.list(slot);
        if let Some(transition) = &self.transition
            && let Some(new) = transition.target.get(&slot)
        {
            let step = Some(transition.step);
            return RangeSets { old, new, step };
        }
        RangeSets::steady(old)
    }

    /// The slots whose old replica set begins with this member. O(slots).
    pub(crate) fn owned_by(&self, owner: Handle) -> impl Iterator<Item = Slot> {
        let owns = move |slot: &Slot| self.slots.list(*slot).first() == Some(&owner);
        self.slots.slots().filter(owns)
    }

    /// How many slots have `node` first in their old replica set. O(slots).
    #[must_use]
    pub fn owned_count(&self, node: &NodeId) -> u32 {
        self.handle(node)
            .map_or(0, |own| self.owned_by(own).count() as u32)
    }

    /// The replication settings of the old and the new replica sets.
    #[must_use]
    pub fn quorums(&self) -> Quorums {
        let running = self.transition.as_ref();
        match running.and_then(|transition| transition.requorum) {
            Some(QuorumChange { from, to }) => Quorums { old: from, new: to },
            None => {
                let replication = self.replication();
                Quorums {
                    old: replication,
                    new: replication,
                }
            }
        }
    }

    /// A member's retained slots by session, with or without a deletion permit. O(retained slots).
    #[must_use]
    pub fn retained_by(&self, node: &NodeId) -> Retained {
        let incarnation = self.members.get(node).map(|member| member.incarnation);
        let of_it = |copies: &&RetainedCopies| {
            copies.node == *node && Some(copies.incarnation) == incarnation
        };
        let copies = self.retained.iter().filter(of_it);
        copies
            .map(|copies| (copies.session, &copies.kept | &copies.permitted))
            .collect()
    }

    /// The member with this handle. O(log members).
    #[must_use]
    pub fn by_handle(&self, handle: Handle) -> Option<&Member> {
        self.members.by_handle(handle)
    }

    /// The member with this ID, or [`Rejection::NotMember`].
    pub(crate) fn member(&self, node: &NodeId) -> Result<&Member, Rejection> {
        let member = self.members.get(node);
        member.ok_or_else(|| Rejection::NotMember { node: node.clone() })
    }

    pub(crate) fn handle(&self, node: &NodeId) -> Option<Handle> {
        Some(self.members.get(node)?.handle)
    }

    /// Whether `node` is a member with this incarnation.
    pub(crate) fn has_incarnation(&self, node: &NodeId, incarnation: Incarnation) -> bool {
        let member = self.members.get(node);
        member.is_some_and(|member| member.incarnation == incarnation)
    }

    /// Whether the handle belongs to a member that is marked up.
    pub(crate) fn is_up(&self, handle: Handle) -> bool {
        let member = self.by_handle(handle);
        member.is_some_and(|member| member.availability == Availability::Up)
    }

    /// [`Self::is_up`] in O(1) per call, for a walk over the slots.
    pub(crate) fn marked_up(&self) -> impl Fn(&Handle) -> bool + use<> {
        let mut is_up = vec![false; self.handle_limit()];
        for member in self.members.values() {
            is_up[member.handle.index()] = member.availability == Availability::Up;
        }
        move |handle| is_up.get(handle.index()) == Some(&true)
    }

    /// The length of a table that is indexed by the members' handles.
    pub(crate) fn handle_limit(&self) -> usize {
        let ends = self
            .members
            .values()
            .map(|member| member.handle.index() + 1);
        ends.max().unwrap_or(0)
    }

    /// Whether the member is up, and can be counted on to hold the writes that it acknowledged.
    pub(crate) fn is_intact(&self, handle: Handle) -> bool {
        let registered = self
            .by_handle(handle)
            .and_then(|member| self.registered(&member.node_id));
        self.is_up(handle) && registered.is_none_or(|registration| !registration.rebuilding)
    }

    /// Whether `node` is a member that is marked down.
    pub(crate) fn is_down(&self, node: &NodeId) -> bool {
        let member = self.members.get(node);
        member.is_some_and(|member| member.availability == Availability::Down)
    }

    /// The running transition if it has this ID, or [`Rejection::NoTransition`].
    pub(crate) fn running(&self, id: TransitionId) -> Result<&TransitionState, Rejection> {
        let running = self
            .transition
            .as_ref()
            .filter(|transition| transition.id == id);
        running.ok_or(Rejection::NoTransition { transition: id })
    }

    /// The running transition, if it is at `step`.
    pub(crate) fn transition_at(&self, step: Step) -> Option<&TransitionState> {
        self.transition
            .as_ref()
            .filter(|transition| transition.step == step)
    }

    /// The queued and running changes, in order of acceptance.
    pub(crate) fn open_changes(&self) -> impl Iterator<Item = (&ChangeId, &ChangeRecord)> {
        self.changes
            .iter()
            .filter(|(_, record)| !record.phase.ended())
    }

    /// The handles of the members that queued or running changes declare dead.
    pub(crate) fn dead_handles(&self) -> BTreeSet<Handle> {
        let removals = self.forced_removals();
        removals.filter_map(|(node, _)| self.handle(node)).collect()
    }

    /// The members that are not draining, as input for placement and its checks.
    #[must_use]
    pub fn candidates(&self) -> Vec<Candidate> {
        self.members
            .values()
            .filter(|member| member.state != MemberState::Draining)
            .map(Candidate::from)
            .collect()
    }

    /// The members that queued or running changes declare dead, with the confirmed risks.
    pub fn forced_removals(&self) -> impl Iterator<Item = (&NodeId, &ForcedRemoval)> {
        self.changes.values().filter_map(ChangeRecord::removal)
    }

    /// Whether a member that was declared dead has certainly stopped serving: an operator confirmed that
    /// its process is stopped, or its safety window expired.
    #[must_use]
    pub fn is_known_stopped(&self, node: &NodeId) -> bool {
        // The service of an exclusive ring keeps its lease when its sidecar is stopped.
        let trusts_operator = !self.capabilities().has_leases;
        self.changes.values().any(|record| {
            let confirmed = record.removal().filter(|(dead, _)| *dead == node);
            confirmed.is_some_and(|(_, removal)| {
                record.ran_out || (removal.stopped.is_some() && trusts_operator)
            })
        })
    }

    /// Whether a queued or running change declares this member dead.
    #[must_use]
    pub fn is_force_removed(&self, node: &NodeId) -> bool {
        self.forced_removals().any(|(dead, _)| dead == node)
    }

    /// Whether a queued or running change makes this node a member.
    pub(crate) fn joins(&self, node: &NodeId) -> bool {
        let mut open = self.open_changes();
        open.any(|(_, record)| record.change.joiner() == Some(node))
    }

    /// The current pins, as placement rules.
    #[must_use]
    pub fn rules(&self) -> Rules {
        self.pins.rules(|node| self.handle(node))
    }

    /// The node's current registration.
    #[must_use]
    pub fn registered(&self, node: &NodeId) -> Option<&Registered> {
        self.roster.get(node)?.registered.as_ref()
    }

    /// See [`Registered::keeps_on_restart`].
    #[must_use]
    pub fn keeps_on_restart(&self, node: &NodeId) -> bool {
        self.registered(node)
            .is_some_and(|registration| registration.keeps_on_restart)
    }
}
