//! Conditions of single members, and the outages that they cause.

use annulus_ring::NodeId;

use super::{Condition, Detail, Observed, Since};
use crate::{OutageCause, Word, burial, due::current, outages};

impl Observed<'_> {
    pub(super) fn node(self, node: &NodeId, found: &mut Vec<Condition>) {
        let Some(report) = current(self.ring, self.reports, node) else {
            return;
        };
        if report.unheld > 0 {
            found.push(Condition::at(node, Detail::ReplicaLost).with_count(report.unheld as usize));
        }
        if !report.linked {
            return;
        }
        if let since @ Some(_) = self.stalled_since(node) {
            let problem = self.reports.problem(node).map(|one| one.message.clone());
            found.push(Condition::at(node, Detail::DiskStalled { problem }).with_since(since));
        }
        if !report.untrusted.is_empty() {
            let slots = report.untrusted.iter().copied();
            found.push(Condition::at(node, Detail::ReplicaUntrusted).with_slots(slots));
        }
        if let Some(probe) = self.reports.unreachable(node) {
            found.push(Condition::at(node, Detail::NodeUnreachable { probe }));
        }
        if let Some(left_ms) = self.reports.recovering_ms(node, self.now_ms) {
            found.push(Condition::at(node, Detail::NodeRecovering { left_ms }));
        }
        // The network is a likely cause only while both ends are up.
        let is_up =
            |node: &NodeId| self.is_connected(node) && self.liveness(node) == Some(Word::Up);
        let peers = Vec::from_iter(report.cut_off.iter().filter(|peer| is_up(peer)).cloned());
        if !peers.is_empty() {
            found.push(Condition::at(node, Detail::ReplicationFailing { peers }));
        }
        for (peer, error) in &report.unreached {
            if is_up(node) && is_up(peer) {
                let (peer, error) = (peer.clone(), error.clone());
                found.push(Condition::at(node, Detail::PeerUnreachable { peer, error }));
            }
        }
    }

    pub(super) fn outages(self, found: &mut Vec<Condition>) {
        for outage in outages(self.ring, self.reports, self.now_ms) {
            let mut stopped = self.replicas(outage.slots.iter().copied());
            stopped.retain(|node| self.is_stopped(node) && !self.ring.buried(node));
            let since = match outage.cause {
                OutageCause::OwnerDown => self.unresponsive_since(&outage.node),
                OutageCause::OwnerDiskStalled => self.stalled_since(&outage.node),
                OutageCause::OwnerDataOld
                | OutageCause::OwnerCutOff
                | OutageCause::NoWriteQuorum => None,
            };
            let detail = Detail::Outage {
                cause: outage.cause,
                recoverable: outage.recoverable,
                stopped,
            };
            let condition = Condition::at(&outage.node, detail);
            found.push(condition.with_slots(outage.slots).with_since(since));
        }
    }

    pub(super) fn drained(self, found: &mut Vec<Condition>) {
        let ring = self.ring;
        for node in ring.members.keys() {
            if burial::drained(ring, node).is_some() && self.is_stopped(node) {
                let copies = ring.retained.iter().filter(|copies| copies.node == *node);
                found.push(
                    Condition::at(node, Detail::DrainedNodeDown)
                        .with_count(copies.map(|one| one.kept.len() + one.permitted.len()).sum())
                        .with_since(self.unresponsive_since(node)),
                );
            }
        }
    }

    fn stalled_since(self, node: &NodeId) -> Option<Since> {
        self.reports.stalled_ms(node, self.now_ms).map(Since::AgoMs)
    }
}
