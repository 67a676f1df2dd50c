//! Brings the leader's memory up to date before each decision.

use annulus_ring::{Epoch, NodeId, SessionId};

use crate::{
    health::Purpose,
    model::{BatchId, ChangeId, RingState, State},
    reports::{NodeReport, Reports, Tidied, TidyAt, current},
};

impl Reports {
    /// Refreshes the leader's in-memory data from the replicated state: drops data about finished work,
    /// updates liveness, and recomputes each node's pending work. [`next`](crate::next) calls this
    /// itself.
    pub fn see(&mut self, state: &State, ring: &RingState, now_ms: u64) {
        self.refreshed_ms = now_ms;
        if ring.capabilities().has_movers {
            self.see_loads(ring, state.wall_ms, now_ms);
            return self.movers.see(ring, now_ms);
        }
        self.liveness = ring.config.liveness;
        self.probes.liveness = self.liveness;
        self.batches.see(ring, now_ms);
        let open = |id: &BatchId| *id > ring.last_batch || ring.batches.contains_key(id);
        for report in self.nodes.values_mut() {
            report.sealed.retain(|id, _| open(id));
            report.confirmed.retain(|id, _| open(id));
            report.moves.retain(|id, _| open(id));
            report.fenced.retain(open);
            report.succeeded.retain(|id, _| open(id));
        }
        self.stops.see(ring, now_ms);
        self.pace.see(ring);
        if ring.converted != self.converted {
            self.converted = ring.converted;
            // Keep reports from streams opened after the conversion, since they use the new slot numbers.
            let reports = self.nodes.values_mut();
            let older = reports.filter(|report| report.connected_at_epoch < ring.converted);
            older.for_each(NodeReport::forget_slots);
        }
        let session = ring
            .transition
            .as_ref()
            .map(|transition| transition.session());
        let live = SessionId(0);
        self.forget_sessions(|other| other == live || Some(other) == session);
        self.forget_former_members(ring);
        self.watched
            .retain(|node, _| ring.members.contains_key(node));
        self.excused
            .retain(|node, _| ring.members.contains_key(node));
        self.refusals
            .retain(|node, _| ring.members.contains_key(node));
        self.problems
            .retain(|node, _| ring.roster.contains_key(node));
        self.note_departures(ring, now_ms);
        let declared = self.declared_dead_since.keys();
        for record in declared.filter_map(|id| ring.changes.get(id)) {
            if let Some((node, _)) = record
                .change
                .forced_removal()
                .filter(|_| record.phase.ended())
            {
                self.spared.insert(node.clone(), now_ms);
            }
        }
        self.spare_occupied_stores(now_ms);
        // A maintenance may end just before its node reports that it is back.
        self.spared
            .extend(ring.maintenance.keys().map(|node| (node.clone(), now_ms)));
        self.spared
            .retain(|node, _| ring.members.contains_key(node));
        let removals = ring.changes.iter();
        let removals = removals.filter(|(_, record)| record.removal().is_some());
        let since = |id: &ChangeId| self.declared_dead_since.get(id).copied().unwrap_or(now_ms);
        self.declared_dead_since = removals.map(|(id, _)| (*id, since(id))).collect();
        self.excuse(ring, now_ms);
        self.find_announced_stops(ring);
        self.schedule_probes(ring, now_ms);
        self.recovers_cache = crate::rules::cache::recovers_by_itself(state, ring);
        self.warm_up.see(ring, now_ms);
        self.aborts_for_drops = state.rules().aborts_for_drops;
        let mut repairs = std::mem::take(&mut self.repairs);
        repairs.see(
            ring,
            &crate::reports::gaps::RingGaps::new(ring, self),
            now_ms,
        );
        self.repairs = repairs;
        self.foreign_keys.see(ring);
        self.see_comparisons(ring, state.feature_level);
        self.stored_keys
            .retain(|node, _| ring.registered(node).is_some());
        self.refresh_faults(ring, now_ms);
        let mut everyone_adopted = ring.epoch;
        for (node, member) in &ring.members {
            self.watch(member, ring, now_ms);
            let adopted = current(ring, self, node).map_or(Epoch(0), |report| report.adopted);
            everyone_adopted = everyone_adopted.min(adopted);
        }
        self.everyone_adopted = everyone_adopted;
        self.end_needed_hold_downs(ring, now_ms);
        self.judge_restarts(ring, now_ms);
        self.see_standing_faults(ring, now_ms);
        self.overtaking.retain(|id, _| {
            ring.changes
                .get(id)
                .is_some_and(|record| !record.phase.ended())
        });
        self.assignments.see(state, ring);
        super::steps::tally::refresh(ring, self);
        self.see_loads(ring, state.wall_ms, now_ms);
    }

    /// Tracks the registered non-members that are disconnected, and drops all data about forgotten nodes.
    fn note_departures(&mut self, ring: &RingState, now_ms: u64) {
        self.nodes
            .retain(|node, report| report.linked || ring.roster.contains_key(node));
        self.probes.retain(|node| ring.roster.contains_key(node));
        let has_departed = |node: &NodeId| {
            !ring.members.contains_key(node)
                && ring.registered(node).is_some()
                && !self.nodes.get(node).is_some_and(|report| report.linked)
        };
        self.departed.retain(|node, _| has_departed(node));
        for node in ring.roster.keys() {
            if !self.departed.contains_key(node) && has_departed(node) {
                self.departed.insert(node.clone(), now_ms);
            }
        }
    }

    /// Whether the ring was found complete and balanced, and its layout and availability are unchanged
    /// since.
    #[must_use]
    pub fn is_tidy(&self, ring: &RingState) -> bool {
        self.has_tidied(ring, Tidied::Fully)
    }

    pub(crate) fn has_tidied(&self, ring: &RingState, extent: Tidied) -> bool {
        self.tidy_at
            .as_ref()
            .is_some_and(|known| *known == self.tidy_inputs(ring, extent))
    }

    pub(crate) fn note_tidied(&mut self, ring: &RingState, extent: Tidied) {
        self.tidy_at = Some(self.tidy_inputs(ring, extent));
    }

    fn tidy_inputs(&self, ring: &RingState, extent: Tidied) -> TidyAt {
        let members = ring.members.values();
        let unavailable =
            members.filter(|member| !self.health(ring, member).allows(Purpose::ReceivingSlots));
        TidyAt {
            extent,
            layout_epoch: ring.layout_epoch,
            unavailable: unavailable
                .map(|member| (member.node_id.clone(), member.availability))
                .collect(),
            by_load: self.loads.replaces_counts(ring),
        }
    }

    /// Drops the digests that owners computed for removed members. Those of live replicas belong to no
    /// session that ends. The scan is too long for every refresh, so it runs only after a removal.
    fn forget_former_members(&mut self, ring: &RingState) {
        if ring.members.len() < self.member_count {
            for report in self.nodes.values_mut() {
                for digests in report.source_digests.values_mut() {
                    digests.retain(|(_, node), _| ring.members.contains_key(node));
                }
            }
        }
        self.member_count = ring.members.len();
    }

    /// Drops what belongs to sessions that have ended, so that memory stays bounded.
    fn forget_sessions(&mut self, keep: impl Fn(SessionId) -> bool) {
        for report in self.nodes.values_mut() {
            // This runs on every refresh, but sessions end rarely. Check first, because scanning every
            // replica would dominate the refresh on a large ring.
            if !report.sessions().all(&keep) {
                report.slots.retain(|(session, _), _| keep(*session));
            }
            report.source_digests.retain(|session, _| keep(*session));
        }
    }
}
