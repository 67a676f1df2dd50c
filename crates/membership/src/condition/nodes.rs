//! Conditions of single members, and the outages that they cause.

use std::collections::BTreeMap;

use annulus_ring::{NodeId, Step};

use super::{Condition, Detail, Observed, Since, detail::OtherCopies};
use crate::{
    health::{Fault, Purpose, fleet::OutageCause},
    reconcile::outages::{Outage, outages},
    reports::{
        Severity, current,
        gaps::{Gap, RingGaps, keeps_dropping},
    },
    rules::removal,
};

impl Observed<'_> {
    /// A member's forced removal, rebuild and refused handshake. None needs a report from the node.
    pub(super) fn directory(self, node: &NodeId, found: &mut Vec<Condition>) {
        let (ring, is_connected) = (self.ring, self.is_connected(node));
        match ring.registered(node) {
            _ if ring.is_force_removed(node) => {
                found.push(Condition::at(node, Detail::NodeDeclaredDead));
            }
            Some(registration) if registration.lost && !is_connected => {
                found.push(Condition::at(node, Detail::RebuildPending));
            }
            Some(registration) if registration.rebuilding => {
                let report = current(ring, self.reports, node);
                let left = report.map_or(0, |report| report.untrusted.len());
                found.push(Condition::at(node, Detail::NodeRebuilding).with_count(left));
            }
            _ => {}
        }
        if !is_connected && let Some(reason) = self.reports.refusal(ring, node, self.now_ms) {
            let reason = reason.to_owned();
            found.push(Condition::at(node, Detail::NodeRefused { reason }));
        }
    }

    pub(super) fn node(self, node: &NodeId, found: &mut Vec<Condition>) {
        let Some(report) = current(self.ring, self.reports, node) else {
            return;
        };
        if report.unheld > 0 {
            let lost = Condition::at(node, Detail::ReplicaLost).with_count(report.unheld as usize);
            found.push(lost.with_since(self.untrusted_since(node)));
        }
        if !report.linked {
            return;
        }
        if let Some(reset) = &report.store_reset {
            let (message, is_loss) = (reset.message.clone(), reset.is_loss);
            let condition = Condition::at(node, Detail::StoreReset { message, is_loss });
            found.push(condition.with_since(Some(Since::WallMs(reset.at_ms))));
        }
        if let since @ Some(_) = self.stalled_since(node) {
            let problem = self
                .reports
                .problem(node)
                .map(|problem| problem.message.clone());
            found.push(Condition::at(node, Detail::DiskStalled { problem }).with_since(since));
        }
        found.extend(self.occupied_store(node));
        let free_bytes = report.free_bytes;
        if report.full {
            let full = Condition::at(node, Detail::DiskFull { free_bytes });
            found.push(full.with_since(self.full_since(node)));
        } else if report.is_low_on_space() {
            let reserve_bytes = report.reserve_bytes.unwrap_or(0);
            found.push(Condition::at(
                node,
                Detail::DiskLow {
                    free_bytes,
                    reserve_bytes,
                },
            ));
        }
        if !report.untrusted.is_empty() {
            let slots = report.untrusted.iter().copied();
            let untrusted = Condition::at(node, Detail::ReplicaUntrusted).with_slots(slots);
            found.push(untrusted.with_since(self.untrusted_since(node)));
        }
        if let Some(probe) = self.reports.unreachable(node) {
            found.push(Condition::at(node, Detail::NodeUnreachable { probe }));
        }
        if let Some(left_ms) = self.reports.recovering_ms(node, self.now_ms) {
            let since = self
                .reports
                .back_since_ms(node)
                .map(|at_ms| self.ago(at_ms));
            found.push(Condition::at(node, Detail::NodeRecovering { left_ms }).with_since(since));
        }
        // The network is a likely cause only while both ends are up.
        let is_up = |node: &NodeId| self.allows(node, Purpose::Witnessing);
        let peers: Vec<_> = report
            .cut_off
            .iter()
            .filter(|peer| is_up(peer))
            .cloned()
            .collect();
        if !peers.is_empty() {
            let failing = Condition::at(node, Detail::ReplicationFailing { peers });
            found.push(failing.with_since(self.cut_off_since(node)));
        }
        for (peer, error) in &report.unreached {
            if is_up(node) && is_up(peer) {
                let (peer, error) = (peer.clone(), error.clone());
                found.push(Condition::at(node, Detail::PeerUnreachable { peer, error }));
            }
        }
    }

    /// A cache member's replicas that wait for a refill, or are in one.
    pub(super) fn refill(self, node: &NodeId, found: &mut Vec<Condition>) {
        let ring = self.ring;
        if let Some(health) = self
            .health(node)
            .filter(|health| health.has(Fault::Unfilled))
        {
            let mut slots: Vec<_> = ring.refilling_slots(health.member.handle).collect();
            let is_running = !slots.is_empty() && ring.paused.is_none();
            slots.extend(ring.refills.waiting.get(node).into_iter().flatten());
            slots.extend(
                health
                    .unrecorded_loss()
                    .iter()
                    .flat_map(|loss| loss.slots.slots()),
            );
            found.push(
                Condition::at(node, Detail::ReplicaRefilling { is_running }).with_slots(slots),
            );
        } else if ring.refills_replicas()
            && self.is_connected(node)
            && let Some(report) = current(ring, self.reports, node)
            && report.is_unchecked
            // A new member is unchecked too, but has adopted an epoch since it connected.
            && report.adopted == report.connected_at_epoch
        {
            found.push(Condition::at(node, Detail::ReplicaUnchecked));
        }
    }

    /// The serving replicas of a cache that lack some of their peers' keys.
    pub(super) fn gaps(self, found: &mut Vec<Condition>) {
        let mut lacking = BTreeMap::<_, Vec<_>>::new();
        for ((member, gap), slots) in RingGaps::new(self.ring, self.reports).lacking() {
            for slot in slots {
                // Drops that outlast their refills stop planned changes, so they are no longer routine.
                let lasts = keeps_dropping(self.ring, self.reports, slot, member);
                let gap = if lasts { Gap::Uncopied } else { gap };
                lacking.entry((member, gap)).or_default().push(slot);
            }
        }
        for ((member, gap), mut slots) in lacking {
            slots.sort_unstable();
            let detail = match gap {
                Gap::Uncopied => Detail::ReplicaIncomplete,
                Gap::Routine => Detail::ReplicaDroppedKeys,
            };
            let member = self.ring.by_handle(member);
            found.extend(
                member.map(|member| Condition::at(&member.node_id, detail).with_slots(slots)),
            );
        }
    }

    /// The replicas that a present or former member recently opened cold.
    pub(super) fn cold(self, node: &NodeId, found: &mut Vec<Condition>) {
        let cold = self.ring.refills.cold[node];
        if let count @ 1.. = cold.without_source as usize {
            found.push(Condition::at(node, Detail::ReplicaWithoutSource).with_count(count));
        }
        if let count @ 1.. = cold.shortfall.unfinished as usize {
            found.push(Condition::at(node, Detail::RefillUnfinished).with_count(count));
        }
        if let entries @ 1.. = cold.shortfall.skipped_entries {
            found.push(Condition::at(node, Detail::RefillSkipped { entries }));
        }
    }

    fn occupied_store(self, node: &NodeId) -> Option<Condition> {
        match self.reports.problem(node)?.severity {
            Severity::Busy => {
                let (ring, own) = (self.ring, self.ring.handle(node)?);
                let written = ring.slots.slots().filter(|slot| match ring.is_up(own) {
                    true => ring.sets(*slot).write_set().contains(&own),
                    false => ring.sets(*slot).owner() == Some(own),
                });
                Some(Condition::at(node, Detail::StoreBusy).with_slots(written))
            }
            Severity::Loading => Some(Condition::at(node, Detail::StoreLoading)),
            Severity::Warning | Severity::Blocked | Severity::Down => None,
        }
    }

    pub(super) fn outages(self, found: &mut Vec<Condition>) {
        for outage in outages(self.ring, self.reports, self.now_ms) {
            let replicas = self.replicas(outage.slots.iter().copied());
            let mut stopped = replicas.clone();
            stopped.retain(|node| self.can_restart(node));
            let mut old = replicas.clone();
            old.retain(|node| {
                self.health(node).is_some_and(|health| {
                    outage.slots.iter().any(|slot| health.awaits_repair(*slot))
                })
            });
            let mut full = replicas.clone();
            full.retain(|node| self.full_since(node).is_some());
            let since = match outage.cause {
                OutageCause::OwnerDown => self.unresponsive_since(&outage.node),
                OutageCause::OwnerDiskStalled => self.stalled_since(&outage.node),
                OutageCause::OwnerDiskFull => self.full_since(&outage.node),
                OutageCause::OwnerDataOld => self.untrusted_since(&outage.node),
                OutageCause::OwnerCutOff => self.cut_off_since(&outage.node),
                // The latest failure is the one that took the quorum away.
                OutageCause::NoWriteQuorum => replicas
                    .iter()
                    .filter_map(|node| self.unresponsive_since(node).or(self.stalled_since(node)))
                    .chain(full.iter().filter_map(|node| self.full_since(node)))
                    .min(),
            };
            let detail = self
                .lost_data(&outage, &replicas)
                .unwrap_or(Detail::Outage {
                    cause: outage.cause,
                    recoverable: outage.recoverable,
                    stopped,
                    old,
                    full,
                });
            let condition = Condition::at(&outage.node, detail);
            found.push(condition.with_slots(outage.slots).with_since(since));
        }
    }

    /// Describes an outage whose owner has lost or distrusts data that it alone had to acknowledge.
    fn lost_data(self, outage: &Outage, replicas: &[NodeId]) -> Option<Detail> {
        let ring = self.ring;
        let applies = outage.cause == OutageCause::OwnerDataOld
            && !outage.recoverable
            && ring.replication().w == 1;
        let is_peer = |node: &NodeId| *node != outage.node && !ring.is_force_removed(node);
        let others = match ring.transition_at(Step::Switched) {
            _ if !replicas.iter().any(is_peer) => OtherCopies::Nowhere,
            _ if ring.replication().rf > 1 => OtherCopies::Replicas,
            Some(switched) => OtherCopies::FormerOwners(switched.changes.first().copied()),
            None => OtherCopies::Nowhere,
        };
        applies.then_some(
            match self.health(&outage.node)?.has(Fault::MissingReplicas) {
                true => Detail::OwnerLostData { others },
                false => Detail::OwnerDistrustsData { others },
            },
        )
    }

    pub(super) fn drained(self, found: &mut Vec<Condition>) {
        let ring = self.ring;
        for node in ring.members.keys() {
            if removal::drained(ring, node).is_some() && self.can_restart(node) {
                let copies = ring.retained.iter().filter(|copies| copies.node == *node);
                found.push(
                    Condition::at(node, Detail::DrainedNodeDown)
                        .with_count(
                            copies
                                .map(|copies| copies.kept.len() + copies.permitted.len())
                                .sum(),
                        )
                        .with_since(self.unresponsive_since(node)),
                );
            }
        }
    }

    fn ago(self, at_ms: u64) -> Since {
        Since::AgoMs(self.now_ms.saturating_sub(at_ms))
    }

    fn untrusted_since(self, node: &NodeId) -> Option<Since> {
        Some(self.ago(self.reports.node(node)?.untrusted_since_ms?))
    }

    fn cut_off_since(self, node: &NodeId) -> Option<Since> {
        Some(self.ago(*self.reports.node(node)?.failing.values().min()?))
    }

    fn full_since(self, node: &NodeId) -> Option<Since> {
        Some(self.ago(current(self.ring, self.reports, node)?.full_since_ms?))
    }

    fn stalled_since(self, node: &NodeId) -> Option<Since> {
        self.reports.stalled_ms(node, self.now_ms).map(Since::AgoMs)
    }
}
