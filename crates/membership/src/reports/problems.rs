//! Problems that agents report about their stores. They are kept only in the leader's memory.

use std::collections::BTreeMap;

use annulus_ring::{Member, NodeId, Step};

use crate::{
    model::{RingState, TransitionState},
    reports::Reports,
};

/// What the leader does about a problem, besides showing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// The leader takes no action.
    Warning,
    /// Transitions that move slots to or from the node wait before the switch.
    Blocked,
    /// The problem counts as missed heartbeats, and transitions that give the node slots wait.
    Down,
    /// The store serves nothing until a client's request ends. A failover would pass that request on, so the
    /// node is neither marked down nor removed automatically. Transitions wait as for [`Self::Blocked`].
    Busy,
    /// As [`Self::Down`], but the store is loading its data or rejects its agent, so the node
    /// is not removed automatically.
    Loading,
}

impl Severity {
    /// Whether the problem counts as missed heartbeats.
    #[must_use]
    pub fn is_down(self) -> bool {
        matches!(self, Self::Down | Self::Loading)
    }
}

/// A problem of a node's store or of the service behind it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// How the leader reacts to the problem.
    pub severity: Severity,
    /// A description of the problem, for operators.
    pub message: String,
    /// The part of the description about records that may be lost.
    pub data_loss: Option<String>,
}

/// Each node's problem and the time at which its store last went down or came back. Reconnecting resets neither.
pub(crate) type Problems = BTreeMap<NodeId, (Problem, u64)>;

impl Reports {
    /// Replaces a node's problem. Call it before taking in the message that carried it.
    pub fn set_problem(&mut self, node: &NodeId, problem: Option<Problem>, now_ms: u64) {
        let before = self.problems.remove(node);
        if let Some(problem) = problem {
            let same = before
                .filter(|(before, _)| before.severity.is_down() == problem.severity.is_down());
            let since_ms = same.map_or(now_ms, |(_, since_ms)| since_ms);
            self.problems.insert(node.clone(), (problem, since_ms));
        }
    }

    /// The problem of a connected node.
    #[must_use]
    pub fn problem(&self, node: &NodeId) -> Option<&Problem> {
        self.node(node).filter(|report| report.linked)?;
        self.problems.get(node).map(|(problem, _)| problem)
    }

    /// The nodes whose last message had a problem.
    pub(crate) fn with_problems(&self) -> impl Iterator<Item = &NodeId> {
        self.problems.keys()
    }

    /// Whether a connected node reports lost records.
    pub(crate) fn reports_loss(&self, node: &NodeId) -> bool {
        self.problem(node)
            .is_some_and(|problem| problem.data_loss.is_some())
    }

    /// How long a node has reported that its store is down, in ms.
    pub(crate) fn store_down_ms(&self, node: &NodeId, now_ms: u64) -> Option<u64> {
        let (problem, since_ms) = self.problems.get(node)?;
        problem
            .severity
            .is_down()
            .then(|| now_ms.saturating_sub(*since_ms))
    }

    /// Postpones the automatic removal of the connected nodes whose stores are busy or loading.
    pub(crate) fn spare_occupied_stores(&mut self, now_ms: u64) {
        for node in self.problems.keys() {
            let severity = self.problem(node).map(|problem| problem.severity);
            if matches!(severity, Some(Severity::Busy | Severity::Loading)) {
                self.spared.insert(node.clone(), now_ms);
            }
        }
    }

    /// The problems that keep a transition from advancing. O(problems x moving slots x rf).
    pub(crate) fn blocking_problems<'a>(
        &'a self,
        ring: &'a RingState,
        transition: &'a TransitionState,
    ) -> impl Iterator<Item = (&'a NodeId, &'a Problem)> {
        let problems = self
            .problems
            .iter()
            .map(|(node, (problem, _))| (node, problem));
        problems.filter(move |(node, problem)| {
            let member = ring
                .members
                .get(*node)
                .filter(|_| !ring.is_force_removed(node));
            transition.step < Step::Switched
                && member.is_some_and(|member| blocks(ring, transition, member, problem.severity))
        })
    }
}

fn blocks(
    ring: &RingState,
    transition: &TransitionState,
    member: &Member,
    severity: Severity,
) -> bool {
    let mut roles = transition.target.iter().map(|(slot, new)| {
        let old = ring.slots.list(*slot);
        (old.contains(&member.handle), new.contains(&member.handle))
    });
    match severity {
        Severity::Warning => false,
        Severity::Blocked | Severity::Busy => roles.any(|(before, after)| before || after),
        Severity::Down | Severity::Loading => roles.any(|(before, after)| !before && after),
    }
}
