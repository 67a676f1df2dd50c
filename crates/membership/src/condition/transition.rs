//! What the running transition waits for.

use std::collections::BTreeMap;

use annulus_ring::{Handle, NodeId, SessionId, Slot, Step};

use super::{Code, Condition, Detail, Observed, Since, detail::HandoverDelay};
use crate::{
    health::{Health, LivenessState, Purpose, fleet::joint_blocker},
    model::{ChangeId, DOWN_MS, State, TransitionState},
    reconcile::{
        single,
        steps::{Gap, Missing, gather, unverified_joiners},
    },
    reports::{NodeReport, current},
    rules::{
        cache::warm_up_left_ms,
        evidence::Proof,
        removal,
        transition::{leaving_owners, required_handovers, soak_left_ms},
    },
};

impl Observed<'_> {
    pub(super) fn transition(
        self,
        state: &State,
        transition: &TransitionState,
        found: &mut Vec<Condition>,
    ) {
        let (ring, reports) = (self.ring, self.reports);
        for (node, problem) in reports.blocking_problems(ring, transition) {
            let problem = problem.message.clone();
            found.push(Condition::at(node, Detail::NodeProblem { problem }));
        }
        for (node, probe) in unverified_joiners(transition, reports) {
            let is_unreachable = |condition: &Condition| {
                condition.code() == Code::NodeUnreachable && condition.node.as_ref() == Some(node)
            };
            if !reports.node(node).is_some_and(|report| report.linked) {
                let heard = self.heard(node);
                let awaited = Condition::at(node, Detail::AwaitingReconnect { heard });
                found.push(awaited.with_since(self.unresponsive_since(node)));
            } else if !found.iter().any(is_unreachable) {
                found.push(Condition::at(node, Detail::AwaitingProbe { probe }));
            }
        }
        let dead = ring
            .forced_removals()
            .filter_map(|(node, _)| ring.members.get(node));
        // A safety window has its own condition.
        let unfenced = dead.filter(|member| {
            ring.config.safety_window_ms.is_none() && removal::blocks_failover(ring, member)
        });
        let unfenced: Vec<_> = unfenced.map(|member| &member.node_id).collect();
        found.extend(
            unfenced
                .iter()
                .map(|node| Condition::at(node, Detail::RemovalUnfenced)),
        );
        if leaving_owners(ring, transition) > 0 {
            self.outgoing_owners(transition, found);
            return self.busy_slots(transition, found);
        }
        if transition.step >= Step::Verified
            && let Some((node, slots)) = joint_blocker(ring, reports, self.now_ms)
        {
            let stopped = self.can_restart(&node);
            let blocked = Condition::at(&node, Detail::JointBlocked { stopped });
            found.push(
                blocked
                    .with_slots(slots)
                    .with_since(self.unresponsive_since(&node)),
            );
        }
        if let Some(reason) = single::delay(ring, transition, reports, self.now_ms) {
            found.push(Condition::new(Detail::SwitchDelayed { reason }));
        }
        let missing = self.missing_copies(transition);
        if let left_ms @ 1.. = soak_left_ms(ring, transition, state.ring_time_ms) {
            let may_settle = missing.is_none();
            found.push(Condition::new(Detail::Soak {
                left_ms,
                may_settle,
            }));
        }
        if let left_ms @ 1.. = warm_up_left_ms(ring, transition, state.ring_time_ms) {
            found.push(Condition::new(Detail::WarmUp { left_ms }));
        }
        found.extend(missing);
        if let Err(gaps) = gather(state, ring, transition, reports) {
            let gaps = gaps.iter().filter(|gap| !unfenced.contains(&&gap.node));
            found.extend(gaps.filter_map(|gap| self.gap(transition, gap)));
        }
    }

    fn gap(self, transition: &TransitionState, gap: &Gap) -> Option<Condition> {
        let (ring, node) = (self.ring, &gap.node);
        let stopped = self.is_stopped(node);
        let at = |detail| Condition::at(node, detail).with_since(self.unresponsive_since(node));
        if transition.step == Step::Switched
            && ring.seals_at_switch()
            && !ring.is_past_rollback()
            && stopped
            && ring
                .members
                .get(node)
                .is_some_and(|member| transition.lists(member.handle))
        {
            let change = transition.changes.first().copied();
            return Some(at(Detail::OnlyReplicaDown { change }));
        }
        if ring.is_force_removed(node) {
            // A safety window has its own condition.
            let unfenced = ring.config.safety_window_ms.is_none();
            return unfenced.then(|| at(Detail::RemovalUnfenced));
        }
        if let Missing::Ranges(count, proof) = gap.what
            && let Some(report) = current(ring, self.reports, node).filter(|report| report.linked)
            && report.is_low_on_space()
            && (proof == Proof::Copied || (report.full && proof != Proof::Staged))
        {
            let change = transition.changes.first().copied();
            return Some(at(Detail::AwaitingSpace { change }).with_count(count));
        }
        let (count, lag) = match gap.what {
            Missing::Ranges(count, proof) => {
                let report = current(ring, self.reports, node).filter(|_| proof == Proof::Digests);
                let lag = report.and_then(|report| worst_lag(report, transition.session()));
                (count, lag)
            }
            Missing::Link | Missing::Ack(_) => (0, None),
        };
        let unresponsive_sources = gap
            .from
            .iter()
            .filter(|source| {
                self.health(source)
                    .is_some_and(|health| health.liveness() != LivenessState::Up)
            })
            .map(|source| (source.clone(), self.heard(source)))
            .collect();
        // A new leader advises nothing about a node that has had no time to connect.
        let is_new_leader = self
            .reports
            .leader_since_ms
            .is_some_and(|since_ms| self.now_ms.saturating_sub(since_ms) < DOWN_MS);
        let is_overdue = !is_new_leader || self.reports.node(node).is_some();
        let detail = Detail::AwaitingEvidence {
            missing: gap.what,
            heard: self.heard(node),
            unresponsive_sources,
            lag,
            stopped: stopped && is_overdue,
            join: self
                .abortable_join(transition, node)
                .filter(|_| is_overdue)
                .filter(|_| self.health(node).is_some_and(Health::holds_up_its_join)),
        };
        Some(at(detail).with_count(count))
    }

    /// The running change that brings `node` in, while no slot has switched to it.
    fn abortable_join(self, transition: &TransitionState, node: &NodeId) -> Option<ChangeId> {
        let ring = self.ring;
        if transition.step >= Step::Switched || ring.owned_by(ring.handle(node)?).next().is_some() {
            return None;
        }
        let joins = |id: &ChangeId| {
            ring.changes
                .get(id)
                .is_some_and(|record| record.change.joiner() == Some(node))
        };
        transition.changes.iter().copied().find(joins)
    }

    /// One condition for each pair of an outgoing owner and a successor.
    fn outgoing_owners(self, transition: &TransitionState, found: &mut Vec<Condition>) {
        let ring = self.ring;
        let mut pairs: BTreeMap<(Handle, Handle), Vec<Slot>> = BTreeMap::new();
        let dead = ring.dead_handles();
        for (slot, successor) in required_handovers(ring, transition) {
            let owner = ring.slots.list(slot)[0];
            // The slots of a dead owner fail over, and not necessarily to their planned successors.
            let successor = if dead.contains(&owner) {
                owner
            } else {
                successor
            };
            pairs.entry((owner, successor)).or_default().push(slot);
        }
        let name = |handle| ring.by_handle(handle).map(|member| &member.node_id);
        for ((owner, successor), slots) in pairs {
            let (Some(owner), Some(successor)) = (name(owner), name(successor)) else {
                continue;
            };
            let absent = [owner, successor]
                .into_iter()
                .find(|node| !self.is_connected(node));
            let condition = match absent {
                None => {
                    let delay = self.handover_delay(owner, successor).or_else(|| {
                        let problem = |node| Some((node, self.reports.problem(node)?));
                        let (node, problem) = problem(owner).or_else(|| problem(successor))?;
                        Some(HandoverDelay::Problem {
                            node: node.clone(),
                            message: problem.message.clone(),
                            change: transition.changes.first().copied(),
                        })
                    });
                    let successor = successor.clone();
                    Condition::at(owner, Detail::AwaitingHandover { successor, delay })
                }
                Some(dead) if dead == owner && ring.is_force_removed(dead) => {
                    let mut stopped = self.replicas(slots.iter().copied());
                    stopped.retain(|node| self.can_restart(node));
                    let condition = Condition::at(dead, Detail::AwaitingRemoval { stopped });
                    condition.with_since(self.unresponsive_since(dead))
                }
                Some(absent) => {
                    let detail = Detail::AwaitingConnection {
                        owner: owner.clone(),
                        successor: successor.clone(),
                        heard: self.heard(absent),
                        stopped: self.can_restart(absent),
                        change: transition.changes.first().copied(),
                    };
                    Condition::at(absent, detail).with_since(self.unresponsive_since(absent))
                }
            };
            found.push(condition.with_slots(slots));
        }
    }

    /// One condition for each owner whose requests keep slots from moving.
    fn busy_slots(self, transition: &TransitionState, found: &mut Vec<Condition>) {
        let mut by_owner: BTreeMap<&NodeId, (Vec<Slot>, u64)> = BTreeMap::new();
        let busy = self.reports.pace.retries.busy_slots();
        for (slot, since_ms) in busy.filter(|(slot, _)| transition.target.contains_key(slot)) {
            let owner = self.ring.by_handle(self.ring.slots.list(slot)[0]);
            // A stopped node answers no release either, and has its own condition.
            if let Some(owner) =
                owner.filter(|member| self.allows(&member.node_id, Purpose::Running))
            {
                let (slots, age_ms) = by_owner.entry(&owner.node_id).or_default();
                slots.push(slot);
                *age_ms = self.now_ms.saturating_sub(since_ms).max(*age_ms);
            }
        }
        for (owner, (slots, age_ms)) in by_owner {
            let change = transition.changes.first().copied();
            let busy = Condition::at(owner, Detail::SlotsBusy { change }).with_slots(slots);
            found.push(busy.with_since(Some(Since::AgoMs(age_ms))));
        }
    }

    fn handover_delay(self, owner: &NodeId, successor: &NodeId) -> Option<HandoverDelay> {
        let mut pair = [owner, successor].into_iter();
        if let Some(down) = pair.find(|node| self.ring.is_down(node)) {
            return Some(HandoverDelay::MarkedDown(down.clone()));
        }
        if self.ring.maintenance.contains_key(successor)
            && !self.ring.capabilities().switches_by_batch
        {
            return Some(HandoverDelay::InMaintenance);
        }
        let report = current(self.ring, self.reports, successor)?;
        if report.full {
            return Some(HandoverDelay::DiskFull);
        }
        if report.unheld > 0 {
            return Some(HandoverDelay::Restoring(report.unheld));
        }
        (report.behind > 0).then_some(HandoverDelay::CatchingUp(report.behind))
    }
}

/// The slot whose copy lags new writes the most, and its lag in records.
fn worst_lag(report: &NodeReport, session: SessionId) -> Option<(Slot, u64)> {
    let copies = report
        .slots
        .range((session, Slot(0))..=(session, Slot(u32::MAX)));
    let lags = copies.filter_map(|((_, slot), progress)| Some((*slot, progress.lag?)));
    lags.max_by_key(|(_, lag)| *lag)
}
