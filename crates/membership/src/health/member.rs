//! Derives a member's faults from the committed state and its reports.

use annulus_ring::{Availability, Member, NodeId, Slot};

use super::{Fault, LivenessState, Purpose};
use crate::{
    model::{RingState, refill::Loss},
    reports::{NodeReport, Reports, Severity},
};

/// One member as the leader sees it at one instant. Faults are derived when they are asked for, most of
/// them in O(log members).
#[derive(Clone, Copy, Debug)]
pub struct Health<'a> {
    /// The member.
    pub member: &'a Member,
    ring: &'a RingState,
    reports: &'a Reports,
    report: Option<&'a NodeReport>,
    now_ms: u64,
}

impl Reports {
    /// A member's health at the time of the last refresh.
    #[must_use]
    pub fn health<'a>(&'a self, ring: &'a RingState, member: &'a Member) -> Health<'a> {
        let report = self.node(&member.node_id);
        Health {
            member,
            ring,
            reports: self,
            report: report.filter(|report| report.incarnation == member.incarnation),
            now_ms: self.refreshed_ms,
        }
    }

    /// Whether `node` is a member that nothing barred from `purpose` at the last refresh.
    pub(crate) fn allows(&self, ring: &RingState, node: &NodeId, purpose: Purpose) -> bool {
        ring.members
            .get(node)
            .is_some_and(|member| self.health(ring, member).allows(purpose))
    }
}

impl<'a> Health<'a> {
    /// The same member at `now_ms`, by the leader's monotonic clock.
    #[must_use]
    pub fn at(self, now_ms: u64) -> Self {
        Self { now_ms, ..self }
    }

    /// Whether no fault bars the member from `purpose`.
    #[must_use]
    pub fn allows(self, purpose: Purpose) -> bool {
        !purpose.barred_by().iter().any(|fault| self.has(*fault))
    }

    /// Whether the member has this fault.
    #[must_use]
    pub fn has(self, fault: Fault) -> bool {
        let Self {
            member,
            ring,
            reports,
            now_ms,
            ..
        } = self;
        let node = &member.node_id;
        let reported = |fault: fn(&NodeReport) -> bool| self.report.is_some_and(fault);
        match fault {
            Fault::NotConnected => !reported(|report| report.linked),
            Fault::StreamClosed => reports.node(node).is_some_and(|report| !report.linked),
            Fault::Unreported => !reported(NodeReport::has_reported),
            Fault::Unresponsive => self.report.is_none_or(|report| {
                now_ms.saturating_sub(report.heard_ms) >= ring.config.liveness.suspect_ms
            }),
            Fault::NotUp => self.liveness() != LivenessState::Up,
            Fault::DetectedDown => self.liveness() == LivenessState::Down,
            Fault::MarkedDown => member.availability == Availability::Down,
            Fault::NotServing => {
                self.has(Fault::DetectedDown)
                    || reports.restarts.absent.contains(node)
                    || (ring.capabilities().has_leases && self.has(Fault::Failing))
            }
            Fault::DeclaredDead => ring.is_force_removed(node),
            Fault::OperatorMaintenance => ring
                .maintenance
                .get(node)
                .is_some_and(|maintenance| !maintenance.by_node),
            Fault::OwnMaintenance => ring
                .maintenance
                .get(node)
                .is_some_and(|maintenance| maintenance.by_node),
            Fault::Stopping => reported(|report| report.stopping_ms.is_some()),
            Fault::Failing => reports
                .problem(node)
                .is_some_and(|problem| problem.severity != Severity::Warning),
            Fault::DiskStalled => {
                reports.stalled_ms(node, now_ms) >= Some(ring.config.liveness.down_ms)
            }
            Fault::DiskFull => reported(|report| report.full),
            Fault::Rebuilding => ring
                .registered(node)
                .is_some_and(|registration| registration.rebuilding),
            Fault::MissingReplicas => reported(|report| report.unheld > 0),
            Fault::UntrustedReplicas => reported(|report| !report.untrusted.is_empty()),
            Fault::UntrustedLiveReplicas => self.incomplete() > 0,
            Fault::Unfilled => ring.is_unfilled(node) || self.unrecorded_loss().is_some(),
            Fault::PartlyFilled => ring.is_partly_filled(node),
            Fault::Behind => reported(|report| report.behind > 0),
            Fault::Starting => {
                reported(|report| report.catching_up > 0)
                    || (reported(|report| report.is_unchecked) && ring.refills_replicas())
            }
            Fault::LastCallFailed => reported(|report| !report.failing.is_empty()),
            Fault::CutOff => reported(|report| !report.cut_off.is_empty()),
            Fault::Unreachable => self.is_unreached(),
            Fault::Damped => reports.is_damped(node),
        }
    }

    /// The loss of cache entries that it reports, unless the state has it already.
    pub(crate) fn unrecorded_loss(self) -> Option<&'a Loss> {
        let (loss, refills) = (self.report?.loss.as_ref()?, &self.ring.refills);
        let is_new = refills.recorded.get(&self.member.node_id) != Some(&loss.id);
        (refills.is_supported && is_new && !loss.slots.is_empty()).then_some(loss)
    }

    /// The failure detector's verdict.
    #[must_use]
    pub fn liveness(self) -> LivenessState {
        self.reports.liveness_of(self.member, self.now_ms)
    }

    /// Whether its replica of `slot` may fence an owner or take over. Older agents report only how many slots
    /// they lack, so none of their slots is trusted while any is missing.
    #[must_use]
    pub fn is_trusted(self, slot: Slot) -> bool {
        let is_listed = |report: &NodeReport| report.unheld as usize <= report.untrusted.len();
        self.report.is_none_or(is_listed) && !self.is_old(slot)
    }

    /// Whether it has reported its replica of `slot` as old or missing.
    pub(crate) fn is_old(self, slot: Slot) -> bool {
        self.report
            .is_some_and(|report| report.untrusted.contains(&slot))
    }

    /// Whether it is connected, and waits for its replica of `slot` to be repaired.
    pub(crate) fn awaits_repair(self, slot: Slot) -> bool {
        !self.has(Fault::NotConnected) && self.is_old(slot)
    }

    /// Whether it rejects writes to `slot` for lack of a replica. Reports list missing and old
    /// replicas together, so an old one counts as missing while any is.
    pub(super) fn lacks(self, slot: Slot) -> bool {
        self.has(Fault::MissingReplicas) && self.is_old(slot)
    }

    /// Whether its last call to `peer` failed.
    pub(crate) fn fails_to_call(self, peer: &NodeId) -> bool {
        self.report
            .is_some_and(|report| report.failing.contains_key(peer))
    }

    /// Whether its calls to `peer` have failed for the down time.
    pub(super) fn is_cut_off_from(self, peer: &NodeId) -> bool {
        self.report
            .is_some_and(|report| report.cut_off.contains(peer))
    }

    /// Whether its disk became full so recently that planned handovers may still move its slots. They do
    /// not run on a paused ring, for example, so a failover follows after the suspect time.
    pub(crate) fn is_newly_full(self) -> bool {
        let since_ms = self.report.and_then(|report| report.full_since_ms);
        let suspect_ms = self.ring.config.liveness.suspect_ms;
        since_ms.is_some_and(|since_ms| self.now_ms.saturating_sub(since_ms) < suspect_ms)
    }

    /// Whether it is about to be stopped: its process says so, or an operator's maintenance does.
    pub(crate) fn is_leaving(self) -> bool {
        self.has(Fault::OperatorMaintenance) || self.has(Fault::Stopping)
    }

    /// Whether it cannot store slots, or reports any problem. A failing warm-up hook is only a warning.
    pub(crate) fn holds_up_its_join(self) -> bool {
        !self.allows(Purpose::Storing) || self.reports.problem(&self.member.node_id).is_some()
    }

    /// Whether it can acquire an exclusive ring's slots at once, and none of its hooks is failing.
    pub(crate) fn can_take_slots_now(self) -> bool {
        self.allows(Purpose::Switching) && !self.holds_up_its_join()
    }

    /// Whether it is marked down and shows no sign of life.
    pub(crate) fn is_lifeless(self) -> bool {
        self.has(Fault::MarkedDown)
            && self.liveness() != LivenessState::Recovering
            && !self.allows(Purpose::Running)
    }

    /// Whether it has reported all its live replicas verified.
    pub(crate) fn is_complete(self) -> bool {
        !self.has(Fault::Unreported) && !self.has(Fault::UntrustedLiveReplicas)
    }

    /// A lower bound on the replicas that lack writes, or data, that their owners hold. `None` until it has
    /// reported on an open stream.
    pub(super) fn lagging(self) -> Option<usize> {
        let report = self
            .report
            .filter(|report| report.linked && report.has_reported())?;
        Some(
            self.incomplete()
                .max(report.behind.max(report.catching_up) as usize),
        )
    }

    /// How many of its live replicas are old or missing. Staging replicas are left to their transition.
    /// Older agents report only a count.
    fn incomplete(self) -> usize {
        let Some(report) = self.report else { return 0 };
        if report.untrusted.is_empty() {
            return report.unheld as usize;
        }
        let (ring, own) = (self.ring, self.member.handle);
        let known = report
            .untrusted
            .iter()
            .filter(|slot| slot.index() < ring.slots.slot_count());
        let sets = known.map(|slot| ring.sets(*slot));
        sets.filter(|sets| sets.old.contains(&own) || sets.read_set().contains(&own))
            .count()
    }

    /// A peer that cannot call other running members either is itself at fault. O(members).
    fn is_unreached(self) -> bool {
        let is_linked =
            |node: &&NodeId| self.reports.node(node).is_some_and(|report| report.linked);
        self.reports.nodes().any(|(_, peer)| {
            peer.linked
                && peer
                    .failing
                    .keys()
                    .filter(is_linked)
                    .eq([&self.member.node_id])
        })
    }
}

impl NodeReport {
    /// Whether the node has reported on this stream, and under some view.
    pub(crate) fn has_reported(&self) -> bool {
        self.retained.is_some() && !self.adopted.is_zero()
    }

    /// The free bytes that incoming copies may use, if they are known.
    #[must_use]
    pub fn room(&self) -> Option<u64> {
        if self.full {
            return Some(0);
        }
        Some(self.free()?.saturating_sub(self.reserve_bytes.unwrap_or(0)))
    }

    /// Whether it has paused incoming copies for lack of disk space.
    #[must_use]
    pub(crate) fn is_low_on_space(&self) -> bool {
        self.full || Some(self.free_bytes) < self.reserve_bytes
    }

    /// Whether the node's process, member or not, reports itself ready to its supervisor.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.linked && self.ready && self.stopping_ms.is_none()
    }
}
