//! The leader's judgments about restarts: whose absence is expected, when a stopping process may exit, and
//! when a started one is ready.

use std::collections::BTreeSet;

use annulus_ring::{Availability, Handle, Member, NodeId};

use crate::{
    health::LivenessState,
    model::RingState,
    reconcile::{
        leaving::{self, Exit},
        serving::outages,
    },
    reports::{NodeReport, Reports, current},
};

/// How long a member without a control stream is expected to open one, as after a change of leader, in ms.
const RECONNECT_MS: u64 = 3_000;

impl Reports {
    /// Excuses the missed heartbeats of members in maintenance, once they have handed over their slots.
    /// Not on a cache ring, whose clients fail their writes until a stopped replica is marked down.
    pub(super) fn excuse(&mut self, ring: &RingState, now_ms: u64) {
        self.restarts.absent.clear();
        if ring.maintenance.is_empty() || ring.config.is_cache() {
            return;
        }
        let lists = ring.slots.slots().map(|slot| ring.slots.list(slot));
        let mut owners = BTreeSet::from_iter(
            ring.batches
                .values()
                .filter_map(|one| ring.handle(&one.successor)),
        );
        owners.extend(lists.filter(|list| list.len() > 1).map(|list| list[0]));
        let maintained = ring
            .maintenance
            .keys()
            .filter_map(|node| ring.members.get(node));
        for member in maintained.filter(|member| !owners.contains(&member.handle)) {
            let node = &member.node_id;
            self.excused.insert(node.clone(), now_ms);
            let report = current(ring, self, node);
            if report.is_some_and(|report| report.stopping_ms.is_some() && !report.linked)
                || self.unresponsive_ms(member, now_ms) >= self.liveness.down_ms
            {
                self.restarts.absent.insert(node.clone());
            }
        }
    }

    /// Whether a member is stopped, although its maintenance keeps it marked up.
    pub(crate) fn is_absent(&self, node: &NodeId) -> bool {
        self.restarts.absent.contains(node)
    }

    /// Whether a member has no control stream, but is expected to open one shortly.
    pub(crate) fn is_reconnecting(&self, member: Handle) -> bool {
        self.restarts.reconnecting.contains(&member)
    }

    fn refresh_restarts(&mut self, ring: &RingState, now_ms: u64) {
        self.restarts.reconnecting.clear();
        let mut is_returning = false;
        for member in ring.members.values() {
            let linked = current(ring, self, &member.node_id).filter(|report| report.linked);
            is_returning |= linked.is_some_and(|report| !report.ready);
            if linked.is_none()
                && leaving::takes_slots(ring, self, member)
                && self.unresponsive_ms(member, now_ms) < RECONNECT_MS
            {
                self.restarts.reconnecting.insert(member.handle);
            }
        }
        self.restarts.stopped.clear();
        let outages = is_returning.then(|| outages(ring, self, now_ms));
        let lasting = outages.iter().flatten().filter(|one| !one.recoverable);
        for slot in lasting.flat_map(|outage| &outage.slots) {
            for replica in ring.sets(*slot).read_set() {
                *self.restarts.stopped.entry(*replica).or_default() += 1;
            }
        }
    }

    /// Updates [`ready`](NodeReport::ready) and [`may_exit`](NodeReport::may_exit).
    pub(super) fn judge_restarts(&mut self, ring: &RingState, now_ms: u64) {
        self.refresh_restarts(ring, now_ms);
        let undecided = (self.nodes.iter())
            .filter(|(_, report)| report.linked && (!report.ready || report.stopping_ms.is_some()));
        let judge = |(node, report): (&NodeId, &NodeReport)| {
            let member = ring.members.get(node);
            let is_back = |member| {
                let is_restarting = ring.maintenance.get(node).is_some_and(|one| one.by_node);
                !is_restarting && self.has_returned(ring, member, now_ms)
            };
            let stops = report.stopping_ms.is_some();
            let ready = report.ready || (!stops && member.is_none_or(is_back));
            let may_exit = stops && member.is_none_or(|member| self.may_exit(ring, member));
            (node.clone(), ready, may_exit)
        };
        for (node, ready, may_exit) in Vec::from_iter(undecided.map(judge)) {
            if let Some(report) = self.nodes.get_mut(&node) {
                (report.ready, report.may_exit) = (ready, may_exit);
            }
        }
    }

    /// Whether a stopping member gets a maintenance. With no peer to stand in for it, a maintenance would
    /// only hide its absence. O(slots x rf).
    pub(crate) fn takes_maintenance(&self, ring: &RingState, member: &Member) -> bool {
        self.plans_restarts && shares_slots(ring, member)
    }

    fn may_exit(&self, ring: &RingState, member: &Member) -> bool {
        let node = &member.node_id;
        if !ring.maintenance.contains_key(node) && self.takes_maintenance(ring, member) {
            return false;
        }
        // An owner or successor that exits in the middle of a handover leaves its slots sealed.
        let mut batches = ring.batches.planned();
        if batches.any(|batch| batch.owner == *node || batch.successor == *node) {
            return false;
        }
        let can_leave = |slot| !matches!(leaving::exit(ring, self, slot), Exit::None);
        ring.paused.is_some()
            || member.availability == Availability::Down
            || !ring.owned_by(member.handle).any(can_leave)
    }

    /// Whether a member can take a peer's place in every quorum: it is up, has caught up, and its peers'
    /// calls reach it. O(members).
    pub(crate) fn can_stand_in(&self, ring: &RingState, member: &Member, now_ms: u64) -> bool {
        let node = &member.node_id;
        // A peer that cannot call other running members either is itself at fault.
        let is_linked = |node: &NodeId| self.node(node).is_some_and(|report| report.linked);
        let is_unreached = self.nodes.values().any(|peer| {
            let failing = peer.failing.keys().filter(|other| is_linked(other));
            peer.linked && failing.eq([node])
        });
        self.lagging(ring, member) == Some(0)
            && member.availability == Availability::Up
            && self.liveness_of(member, now_ms) == LivenessState::Up
            && !is_unreached
            && !leaving::is_full(ring, self, member)
    }

    /// Whether a member has done all that it can after a start. It need not catch up in slots that have
    /// stopped for good, since they may be waiting for a node that is started only after this one is ready.
    pub(crate) fn has_returned(&self, ring: &RingState, member: &Member, now_ms: u64) -> bool {
        if self.can_stand_in(ring, member, now_ms) || !shares_slots(ring, member) {
            return true;
        }
        // A full node stands in for no peer, but its reads are wanted once writes have stopped anyway.
        let full = usize::from(leaving::is_full(ring, self, member));
        let Some(lagging @ 1..) = self.lagging(ring, member).map(|count| count.max(full)) else {
            return false;
        };
        self.restarts.stopped.get(&member.handle) >= Some(&lagging)
    }

    /// How many of a connected member's replicas lag; `None` until it has reported.
    fn lagging(&self, ring: &RingState, member: &Member) -> Option<usize> {
        let report = current(ring, self, &member.node_id).filter(|report| report.linked)?;
        report
            .has_reported()
            .then(|| report.lagging(ring, member.handle))
    }
}

/// Whether the member is in a replica set beside others. O(slots x rf).
fn shares_slots(ring: &RingState, member: &Member) -> bool {
    let mut lists = ring.slots.slots().map(|slot| ring.slots.list(slot));
    lists.any(|list| list.len() > 1 && list.contains(&member.handle))
}
