//! The queue of changes, and stored plans.

use annulus_ring::TransitionId;

use crate::model::{
    Change, ChangeId, ChangePhase, ChangeRecord, ColdMove, MAX_ENDED_CHANGES, Plan, PlanId,
    Requester, RingState,
    plan::{MAX_PLAN_BYTES, MAX_PLANS},
};

impl RingState {
    pub(super) fn accept(&mut self, id: ChangeId, change: &Change, after: Option<ChangeId>) {
        let record = ChangeRecord {
            change: change.clone(),
            phase: ChangePhase::Queued,
            after,
            transition: None,
            ran_out: false,
            undo: None,
            by: Requester::Operator,
            cold: None,
            accepts_unreadable: false,
            keeps_foreign_keys: false,
            passes_pause: false,
            unreadable_on: None,
            drop_cause: None,
        };
        self.changes.insert(id, record);
        self.next_change = ChangeId(id.0 + 1);
    }

    pub(super) fn record_cold(&mut self, transition: TransitionId, cold: ColdMove) {
        self.balance.note_drops(transition, cold.skipped_entries);
        for record in self.changes.values_mut() {
            let applies = match cold.is_recounted {
                true => record.belongs_to(transition),
                false => matches!(record.phase, ChangePhase::Running(_)),
            };
            if applies {
                record.cold = Some(cold);
            }
        }
    }

    pub(crate) fn set_phase(&mut self, id: ChangeId, phase: ChangePhase) {
        if let Some(record) = self.changes.get_mut(&id) {
            record.phase = phase;
        }
    }

    /// Stores a plan, and evicts the oldest plans beyond the count or size limit.
    pub(super) fn store_plan(&mut self, id: PlanId, plan: &Plan, wall_ms: u64) {
        let plan = Plan {
            created_at_ms: wall_ms,
            ..plan.clone()
        };
        self.plans.insert(id, plan);
        self.last_plan = id;
        let mut bytes: usize = self.plans.values().map(Plan::bytes).sum();
        while self.plans.len() > 1 && (self.plans.len() > MAX_PLANS || bytes > MAX_PLAN_BYTES) {
            let Some((_, oldest)) = self.plans.pop_first() else {
                return;
            };
            bytes -= oldest.bytes();
        }
    }

    pub(super) fn trim_ended_changes(&mut self) {
        let ended: Vec<ChangeId> = self
            .changes
            .iter()
            .filter(|(_, record)| record.phase.ended())
            .map(|(id, _)| *id)
            .collect();
        let excess = ended.len().saturating_sub(MAX_ENDED_CHANGES);
        ended[..excess].iter().for_each(|id| {
            self.changes.remove(id);
        });
    }
}
