//! Conditions of the whole ring: operations, batches and forced removals.

use super::{Condition, Detail, Observed, Since};
use crate::{
    health::Purpose,
    model::State,
    reconcile::{conversion, repartition, steps::auto_remove, window},
    rules::{chain, removal, restart::Restart},
};

/// How many running batches a status names.
const LISTED_BATCHES: usize = 3;

impl Condition {
    /// Lets a condition about a maintenance say that its node can be stopped, if the restart check `answer` allows that.
    pub fn apply_restart_check(&mut self, answer: &Restart) {
        if let (Some(node), Detail::NodeMaintenance { can_stop, .. }) =
            (&self.node, &mut self.detail)
        {
            *can_stop = answer.batches.iter().any(|batch| batch.contains(node));
        }
    }
}

impl Observed<'_> {
    pub(super) fn operations(self, state: &State, found: &mut Vec<Condition>) {
        let (ring, reports) = (self.ring, self.reports);
        if let Some(pause) = &ring.paused {
            let reason = pause.reason.clone();
            let since = Some(Since::WallMs(pause.since_ms));
            found.push(Condition::new(Detail::RingPaused { reason }).with_since(since));
        }
        if let Some(running) = &ring.repartition {
            let done = repartition::summary(ring, running, Some(reports));
            found.push(Condition::new(Detail::Repartitioning {
                hash: running.hash.to_string(),
                seed: running.seed,
                phase: done.phase,
                copied_percent: done.copied_percent,
                verified_percent: done.verified_percent,
            }));
            for obstacle in repartition::obstacles(ring, reports, self.now_ms) {
                found.push(Condition::new(Detail::RepartitionBlocked { obstacle }));
            }
        }
        if let Some(running) = &ring.conversion {
            let (_, serving) = conversion::gather(ring, running, reports);
            found.push(Condition::new(Detail::Converting { serving }));
        }
        if ring.chain.is_some()
            && ring.transition.is_none()
            && let Some(node) = chain::blocker(ring)
            && !ring.is_force_removed(node)
        {
            let stopped = ring.capabilities().has_agents && !self.allows(node, Purpose::Running);
            let blocked = Condition::at(node, Detail::ChainBlocked { stopped });
            found.push(blocked.with_since(self.unresponsive_since(node)));
        }
        if let Some(hold) = &ring.held {
            let reason = hold.reason.clone();
            let since = Some(Since::WallMs(hold.since_ms));
            found.push(Condition::new(Detail::DeletionHeld { reason }).with_since(since));
        }
        for (node, maintenance) in &ring.maintenance {
            let left_ms = maintenance.until_ms.saturating_sub(state.ring_time_ms);
            let (handle, by_node) = (ring.handle(node), maintenance.by_node);
            let owned = handle.map(|handle| self.totals.served(ring, handle));
            let detail = Detail::NodeMaintenance {
                left_ms,
                by_node,
                can_stop: false,
            };
            found.push(
                Condition::at(node, detail)
                    .with_spans(owned.unwrap_or_default())
                    .with_since(Some(Since::WallMs(maintenance.since_ms))),
            );
        }
        let is_left = |node| ring.is_down(node) && !ring.is_force_removed(node);
        if ring.auto_remove_ms.is_some()
            && auto_remove::frozen(state, ring, reports)
            && ring.members.keys().any(is_left)
        {
            let removed = auto_remove::counted(state, ring)
                .into_iter()
                .map(|removal| (removal.node.clone(), removal.left_ms(state.ring_time_ms)))
                .collect();
            found.push(Condition::new(Detail::AutoRemoveSuspended { removed }));
        }
        if let Some(dead) = auto_remove::overdue(state, ring, reports, self.now_ms) {
            let detail = match auto_remove::removal(ring, reports, dead, self.now_ms) {
                Err(reason) => Some(Detail::AutoRemoveBlocked { reason }),
                Ok(_) => auto_remove::shortage(ring, reports, dead)
                    .map(|shortage| Detail::AutoRemoveNoSpace { shortage }),
            };
            found.extend(detail.map(|detail| Condition::at(&dead.node_id, detail)));
        }
    }

    pub(super) fn batches(self, found: &mut Vec<Condition>) {
        let batches = &self.ring.batches;
        if batches.len() > LISTED_BATCHES {
            let count = batches.len();
            let slots = batches.values().map(|batch| batch.slots.len()).sum();
            found.push(Condition::new(Detail::Batches { count }).with_count(slots));
        }
        for running in batches.values().take(LISTED_BATCHES) {
            let (batch, successor) = (running.id, running.successor.clone());
            let detail = match running.intent {
                None => Detail::Handover { batch, successor },
                Some(_) => Detail::Failover { batch, successor },
            };
            let slots = running.slots.iter().copied();
            found.push(Condition::at(&running.owner, detail).with_slots(slots));
        }
    }

    pub(super) fn removals(self, found: &mut Vec<Condition>) {
        let ring = self.ring;
        for (_, node, left_ms) in window::awaited(ring, self.reports, self.now_ms) {
            found.push(Condition::at(node, Detail::SafetyWindow { left_ms }));
        }
        let slots = removal::given_up(ring);
        if slots.is_empty() {
            return;
        }
        let replicas = self.replicas(slots.iter().copied()).into_iter();
        let (running, stopped) = replicas
            .filter(|node| !ring.is_force_removed(node))
            .partition(|node| self.allows(node, Purpose::Running));
        let detail = Detail::SlotsAbandoned {
            stopped,
            running,
            has_target: !removal::live_candidates(ring).is_empty(),
        };
        found.push(Condition::new(detail).with_slots(slots));
    }
}
