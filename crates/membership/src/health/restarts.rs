//! Whose absence is expected, and when a started process has done all that it can.

use std::collections::BTreeSet;

use annulus_ring::{Handle, Member};

use super::{Fault, Purpose};
use crate::{
    model::RingState,
    reports::{Reports, current},
};

/// How long a member without a control stream is expected to open one, as after a change of leader, in ms.
const RECONNECT_MS: u64 = 3_000;
/// The longest maintenance for an agent whose store has the only copy of its slots, in ms. A member is spared for
/// another 30 s, so an automatic removal that is due after 15 s comes 60 s later.
const AGENT_RESTART_MS: u64 = 45_000;

impl Reports {
    /// Excuses the missed heartbeats of members in maintenance, once they have handed over their slots.
    /// Not on a cache ring, whose clients fail their writes until a stopped replica is marked down.
    pub(crate) fn excuse(&mut self, ring: &RingState, now_ms: u64) {
        self.restarts.absent.clear();
        if ring.maintenance.is_empty() || !ring.capabilities().writes_to_quorum {
            return;
        }
        let lists = ring.slots.slots().map(|slot| ring.slots.list(slot));
        let mut owners: BTreeSet<_> = ring
            .batches
            .values()
            .filter_map(|batch| ring.handle(&batch.successor))
            .collect();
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

    /// Finds the replicas of a cache that writers should skip without waiting for the down time.
    pub(crate) fn find_announced_stops(&mut self, ring: &RingState) {
        let config = &ring.config;
        let applies = !config.capabilities().writes_to_quorum && config.replication.rf > 1;
        let stopping = ring
            .members
            .values()
            .filter(|member| applies && self.stops_as_announced(ring, member));
        self.restarts.announced = stopping.map(|member| member.node_id.clone()).collect();
    }

    /// A replica that is marked down loses its entries. Only an operator's maintenance counts as an announcement,
    /// because an agent that restarts by itself may leave its store running. O(slots x rf) during such a stop.
    fn stops_as_announced(&self, ring: &RingState, member: &Member) -> bool {
        let (health, node) = (self.health(ring, member), &member.node_id);
        let exits = health.has(Fault::Stopping) || health.has(Fault::StreamClosed);
        if health.has(Fault::MarkedDown) {
            // Its last heartbeats must not mark it up, even if the maintenance has ended.
            return exits && self.watched.get(node).is_some_and(|record| record.planned);
        }
        let is_store_down = self.store_down_ms(node, self.refreshed_ms).is_some();
        let is_covered = |slot| {
            let sets = ring.sets(slot);
            let owner = sets.owner().and_then(|owner| ring.by_handle(owner));
            !sets.write_set().contains(&member.handle)
                || owner.is_some_and(|member| self.health(ring, member).allows(Purpose::Outlasting))
        };
        health.has(Fault::OperatorMaintenance)
            && (exits || is_store_down)
            && ring.slots.slots().all(is_covered)
    }

    /// Whether a member has no control stream, but is expected to open one shortly.
    pub(crate) fn is_reconnecting(&self, member: Handle) -> bool {
        self.restarts.reconnecting.contains(&member)
    }

    /// How long a maintenance a stopping member gets, if any. With no peer to stand in for it, a maintenance would
    /// only hide its absence, unless its store goes on serving and a removal would empty it. O(slots x rf).
    pub(crate) fn maintenance_ms(&self, ring: &RingState, member: &Member) -> Option<u64> {
        let report = current(ring, self, &member.node_id)?;
        let away_ms = report.stopping_ms?;
        if shares_slots(ring, member) {
            return Some(away_ms);
        }
        let is_protected = report.store_outlives_agent
            && ring.auto_remove_ms.is_some()
            && self
                .store_down_ms(&member.node_id, self.refreshed_ms)
                .is_none();
        is_protected.then_some(away_ms.min(AGENT_RESTART_MS))
    }

    /// Finds the members that [are reconnecting](Self::is_reconnecting).
    pub(crate) fn expect_reconnections(&mut self, ring: &RingState, now_ms: u64) {
        self.restarts.reconnecting.clear();
        for member in ring.members.values() {
            let health = self.health(ring, member);
            if health.has(Fault::NotConnected)
                && health.allows(Purpose::ReceivingSlots)
                && self.unresponsive_ms(member, now_ms) < RECONNECT_MS
            {
                self.restarts.reconnecting.insert(member.handle);
            }
        }
    }

    /// Whether a member has done all that it can after a start. It need not catch up in slots that have
    /// stopped for good, since they may be waiting for a node that is started only after this one is ready.
    pub(crate) fn has_returned(&self, ring: &RingState, member: &Member) -> bool {
        let health = self.health(ring, member);
        if health.allows(Purpose::StandingIn) || !shares_slots(ring, member) {
            return true;
        }
        // A full node stands in for no peer, but its reads are wanted once writes have stopped anyway.
        let full = usize::from(health.has(Fault::DiskFull));
        let Some(lagging @ 1..) = health.lagging().map(|count| count.max(full)) else {
            return false;
        };
        self.restarts.stopped.get(&member.handle) >= Some(&lagging)
    }
}

/// Whether the member is in a replica set beside others. O(slots x rf).
fn shares_slots(ring: &RingState, member: &Member) -> bool {
    let table = ring.full_table();
    let mut lists = table.slots().map(|slot| table.list(slot));
    lists.any(|list| list.len() > 1 && list.contains(&member.handle))
}
