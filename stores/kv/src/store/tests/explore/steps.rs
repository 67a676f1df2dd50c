//! The steps, and when each can happen.

use super::{
    Bounds,
    replicas::{Replicas, Request},
    slot::{Move, Role, Slot},
};

/// Nodes, messages and records are named by their indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The owner assigns a position.
    Write {
        key: u8,
        is_delete: bool,
    },
    Commit,
    FailCommit,
    /// The oldest pending write fails, although the term goes on.
    LoseLease,
    /// A read finds a record, and answers as soon as the owner allows it.
    LookUp {
        record: u8,
    },
    Replicate {
        to: u8,
        message: u8,
        is_answered: bool,
    },
    /// A node learns the owner's present acknowledged position.
    Publish {
        to: u8,
    },
    /// The owner rewrites one record.
    Rewrite,
    /// The owner begins to serve.
    Open,
    /// A repair stores the owner's tail, or breaks off after one record of it.
    FetchTail {
        node: u8,
        only: Option<u8>,
    },
    Sift {
        node: u8,
    },
    FinishRepair {
        node: u8,
    },
    /// A successor stores one record of a sealed tail, and its failover is aborted or starts again.
    FetchSealed {
        node: u8,
        source: u8,
        only: u8,
    },
    FailOver {
        to: u8,
        /// One bit for each node whose tail is collected.
        sources: u8,
    },
    HandOver {
        to: u8,
    },
    Restart {
        node: u8,
    },
    CutPower {
        node: u8,
    },
    Rebuild {
        node: u8,
    },
    BeginMove {
        outgoing: u8,
    },
    Copy,
    BeginJoint,
    Switch,
    /// The owner raises the collection floor.
    Collect,
    /// The cluster reaches feature level 9.
    Finalize,
    /// The comparison at that level passes.
    EndLineage,
}

impl Step {
    /// Whether it counts toward [`Bounds::faults`].
    pub fn is_fault(self) -> bool {
        matches!(
            self,
            Self::FailCommit
                | Self::LoseLease
                | Self::Restart { .. }
                | Self::CutPower { .. }
                | Self::Rebuild { .. }
        )
    }
}

impl Slot {
    /// Every step that can happen next.
    pub fn steps(&self, bounds: &Bounds, replicas: &mut Replicas, steps: &mut Vec<Step>) {
        self.owner_steps(bounds, replicas, steps);
        for node in 0..self.nodes.len() as u8 {
            self.replica_steps(node, bounds, replicas, steps);
            self.successor_steps(node, bounds, replicas, steps);
        }
        self.ring_steps(bounds, replicas, steps);
        steps.retain(|step| !step.is_fault() || self.faults < bounds.faults);
    }

    fn owner_steps(&self, bounds: &Bounds, replicas: &Replicas, steps: &mut Vec<Step>) {
        let sequencer = &self.process.sequencer;
        if !sequencer.is_open(self.term) {
            if !self.is_rewritten(replicas) {
                steps.push(Step::Rewrite);
            } else if sequencer.can_open(self.term) {
                steps.push(Step::Open);
            }
        } else if self.observed.writes < bounds.writes {
            // Keys are alike, so the first write goes to the first. Deleting it before would change nothing.
            let is_first = self.observed.writes == 0;
            for key in 0..if is_first { 1 } else { bounds.keys } {
                let is_delete = false;
                steps.push(Step::Write { key, is_delete });
            }
            if bounds.deletes && !is_first {
                let (key, is_delete) = (0, true);
                steps.push(Step::Write { key, is_delete });
            }
        }
        if !self.process.queued.is_empty() {
            steps.extend([Step::Commit, Step::FailCommit]);
        }
        if bounds.fails_writes && sequencer.is_open(self.term) && !sequencer.pending().is_empty() {
            steps.push(Step::LoseLease);
            if self.process.read.is_none() {
                let count = replicas.get(self.nodes[self.owner()].replica).records.len();
                steps.extend((0..count as u8).map(|record| Step::LookUp { record }));
            }
        }
    }

    fn replica_steps(
        &self,
        node: u8,
        bounds: &Bounds,
        replicas: &mut Replicas,
        steps: &mut Vec<Step>,
    ) {
        let state = self.nodes[usize::from(node)];
        if state.role == Role::Absent {
            return;
        }
        if bounds.publishes && self.process.sequencer.is_open(self.term) {
            steps.push(Step::Publish { to: node });
        }
        if bounds.restarts {
            steps.push(Step::Restart { node });
        }
        if bounds.cuts_power {
            steps.push(Step::CutPower { node });
        }
        if state.role == Role::Owner {
            return;
        }
        for (message, (entry, _)) in (0..).zip(&self.sent) {
            let is_pending = self
                .process
                .sequencer
                .pending()
                .contains_key(&entry.version);
            let answers = [is_pending, false];
            let count = 1 + usize::from(is_pending && bounds.loses_responses);
            steps.extend(answers[..count].iter().map(|is_answered| Step::Replicate {
                to: node,
                message,
                is_answered: *is_answered,
            }));
        }
        if bounds.rebuilds && self.nodes.iter().all(|node| node.role != Role::Rebuilt) {
            steps.push(Step::Rebuild { node });
        }
        match state.repair {
            Some(repair) if repair.must_sift => steps.push(Step::Sift { node }),
            Some(_) => steps.push(Step::FinishRepair { node }),
            None if !self.is_rewritten(replicas) => {}
            None if !replicas.get(state.replica).area.complete => steps.push(Step::Copy),
            None => {
                steps.push(Step::FetchTail { node, only: None });
                if bounds.breaks_tails {
                    let request = Request::Repair(state.replica, self.term);
                    let parts = self.tail_length(replicas, self.owner(), request);
                    let only = (0..parts).map(Some);
                    steps.extend(only.map(|only| Step::FetchTail { node, only }));
                }
            }
        }
    }

    fn tail_length(&self, replicas: &mut Replicas, source: usize, request: Request) -> u8 {
        let (_, tail) = replicas.request(self.nodes[source].replica, request);
        replicas.tail(tail).records.len() as u8
    }

    fn successor_steps(
        &self,
        to: u8,
        bounds: &Bounds,
        replicas: &mut Replicas,
        steps: &mut Vec<Step>,
    ) {
        let state = self.nodes[usize::from(to)];
        let is_joint = matches!(self.moving, Move::Joint(_));
        if state.role != Role::Follower || (is_joint && state.is_outgoing) {
            return;
        }
        if self.term.0 == bounds.terms {
            return;
        }
        let held = replicas.get(state.replica).area.held;
        let mut able = 0_u8;
        for (source, node) in (0..).zip(&self.nodes) {
            if source == to || !matches!(node.role, Role::Owner | Role::Follower) {
                continue;
            }
            able |= 1 << source;
            if bounds.breaks_tails {
                let parts = self.tail_length(replicas, source.into(), Request::Sealed(held));
                let node = to;
                steps.extend((0..parts).map(|only| Step::FetchSealed { node, source, only }));
            }
        }
        let needed = (bounds.replicas - bounds.quorum()) as u32;
        let is_quiet =
            self.process.sequencer.pending().is_empty() && self.process.queued.is_empty();
        let sets = (0..=able).filter(|set| set & !able == 0 && set.count_ones() == needed);
        steps.extend(sets.map(|sources| Step::FailOver { to, sources }));
        if is_quiet && held >= Some(self.last_position(replicas)) {
            steps.push(Step::HandOver { to });
        }
    }

    fn ring_steps(&self, bounds: &Bounds, replicas: &Replicas, steps: &mut Vec<Step>) {
        let owner = self.nodes[self.owner()];
        let own = replicas.get(owner.replica);
        let incoming = replicas.get(self.nodes[self.nodes.len() - 1].replica);
        match self.moving {
            Move::NotBegun if bounds.moves => {
                let nodes = (0..).zip(&self.nodes);
                let followers = nodes.filter(|(_, node)| node.role == Role::Follower);
                steps.extend(followers.map(|(outgoing, _)| Step::BeginMove { outgoing }));
            }
            Move::Copying if incoming.area.is_in_term(self.term) && !owner.is_outgoing => {
                steps.push(Step::BeginJoint);
            }
            Move::Joint(position) if incoming.area.held >= Some(position) => {
                steps.push(Step::Switch);
            }
            _ => {}
        }
        // Both follow a comparison of every replica with the owner's.
        let are_equal = || {
            let members = self.nodes.iter().filter(|node| node.role != Role::Absent);
            members.map(|node| node.replica).all(|id| {
                let replica = replicas.get(id);
                !replicas.is_staging(id)
                    && replica.area.held == own.area.held
                    && replica.records == own.records
            })
        };
        if bounds.deletes && own.area.newest_tombstone > own.area.collected && are_equal() {
            steps.push(Step::Collect);
        }
        if !self.is_finalized {
            steps.push(Step::Finalize);
        } else if self.has_lineage && self.is_rewritten(replicas) && are_equal() {
            steps.push(Step::EndLineage);
        }
    }
}
