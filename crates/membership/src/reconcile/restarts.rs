//! Tells a stopping process when it may exit, and a started one when it is ready.

use annulus_ring::{Availability, Member, NodeId};

use crate::{
    health::Fault,
    model::RingState,
    reconcile::{
        leaving::{self, Exit},
        outages::outages,
    },
    reports::{NodeReport, Reports, current},
};

impl Reports {
    fn refresh_restarts(&mut self, ring: &RingState, now_ms: u64) {
        self.expect_reconnections(ring, now_ms);
        let mut reports = ring
            .members
            .keys()
            .filter_map(|node| current(ring, self, node));
        let is_returning = reports.any(|report| report.linked && !report.ready);
        self.restarts.stopped.clear();
        let outages = is_returning.then(|| outages(ring, self, now_ms));
        let lasting = outages
            .iter()
            .flatten()
            .filter(|outage| !outage.recoverable);
        for slot in lasting.flat_map(|outage| &outage.slots) {
            for replica in ring.sets(*slot).read_set() {
                *self.restarts.stopped.entry(*replica).or_default() += 1;
            }
        }
    }

    /// Updates [`ready`](NodeReport::ready) and [`may_exit`](NodeReport::may_exit).
    pub(super) fn judge_restarts(&mut self, ring: &RingState, now_ms: u64) {
        self.refresh_restarts(ring, now_ms);
        let undecided = self
            .nodes
            .iter()
            .filter(|(_, report)| report.linked && (!report.ready || report.stopping_ms.is_some()));
        let judge = |(node, report): (&NodeId, &NodeReport)| {
            let member = ring.members.get(node);
            let is_back = |member| {
                !self.health(ring, member).has(Fault::OwnMaintenance)
                    && self.has_returned(ring, member)
            };
            let stops = report.stopping_ms.is_some();
            let ready = report.ready || (!stops && member.is_none_or(is_back));
            let may_exit = stops && member.is_none_or(|member| self.may_exit(ring, member));
            (node.clone(), ready, may_exit)
        };
        for (node, ready, may_exit) in undecided.map(judge).collect::<Vec<_>>() {
            if let Some(report) = self.nodes.get_mut(&node) {
                (report.ready, report.may_exit) = (ready, may_exit);
            }
        }
    }

    fn may_exit(&self, ring: &RingState, member: &Member) -> bool {
        let node = &member.node_id;
        if !ring.maintenance.contains_key(node) && self.maintenance_ms(ring, member).is_some() {
            return false;
        }
        // Its store may stop right after it, and writers skip only the replicas that are marked down.
        if self.restarts.announced.contains(node) && member.availability == Availability::Up {
            return false;
        }
        // An owner or successor that exits in the middle of a handover leaves its slots sealed.
        let mut batches = ring.batches.planned();
        if batches.any(|batch| batch.owner == *node || batch.successor == *node) {
            return false;
        }
        // The source of a refill can hand the slot over once the refill has ended.
        let is_source = |slot| {
            ring.running_refill()
                .is_some_and(|refill| refill.target.contains_key(&slot))
        };
        let can_leave =
            |slot| is_source(slot) || !matches!(leaving::exit(ring, self, slot), Exit::None);
        ring.paused.is_some()
            || member.availability == Availability::Down
            || !ring.owned_by(member.handle).any(can_leave)
    }
}
