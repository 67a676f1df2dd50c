//! The conditions of an external ring. They come from its moves, its movers' reports and what operators have declared.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Formatter},
};

use annulus_ring::{Endpoint, NodeId, Slot};

use super::{
    Code, Condition, Detail, Observed, Since,
    advice::{LISTED_NODES, if_lost},
};
use crate::{
    model::{
        ChangeId, RingState, State,
        external::{Failure, Move, MoveId, Origin, Task},
    },
    reports::{MOVER_TIMEOUT_MS, Reports, Unevenness},
    rules::{
        external::{Wait, too_few_slots},
        fold,
        removal::drained,
        view::weighted,
    },
};

/// How many different failures a status names. One stopped store can fail hundreds of deletions.
const LISTED_FAILURES: usize = 5;
/// An audit is overdue after this long, in ms.
const AUDIT_TIMEOUT_MS: u64 = 60_000;

/// In each variant, `title` names a move and its members.
#[derive(Clone, Debug)]
pub(super) enum ExternalDetail {
    DeclaredDead,
    OwnerDown {
        has_replicas: bool,
    },
    OwnerUnreachable {
        address: Endpoint,
        error: String,
    },
    /// Names some of the members that are down and may return.
    NoQuorum(Vec<NodeId>),
    Uneven {
        owned: u64,
        share: u64,
    },
    /// Evening out the owners has given up on the condition's node.
    HeirFailed,
    TooFewSlots(String),
    /// The condition's node is the first of `count`.
    Unactivated {
        count: usize,
    },
    Aborting {
        change: ChangeId,
    },
    Running {
        title: String,
        task: Task,
        mover: Option<String>,
        wait: Option<Wait>,
    },
    Held,
    /// Tasks need the condition's node.
    NodeDown {
        is_cleanup: bool,
        /// What to do if the node will not return.
        lost: Option<String>,
    },
    Fenced {
        title: String,
        task: Task,
    },
    Failing {
        title: String,
        failure: Failure,
        waiver: Option<Waiver>,
        /// The followers that would become owners, if they can be the cause.
        heirs: Vec<NodeId>,
        /// How many other moves have the same failure.
        others: usize,
        is_cleanup: bool,
    },
    MoverMissing {
        tasks: usize,
    },
    Audited {
        has_diverged: bool,
        message: String,
    },
    AuditOverdue,
    Notice(String),
}

/// How to give up the deletions on a node that holds no slot.
#[derive(Clone, Copy, Debug)]
pub(super) enum Waiver {
    Forget,
    Remove,
}

impl Observed<'_> {
    /// The most pressing conditions come last, because a progress bar shows only the last one.
    pub(super) fn external(self, state: &State, found: &mut Vec<Condition>) {
        self.balance(found);
        self.declared_members(found);
        self.probed_stores(found);
        self.audited_stores(found);
        self.waiting_moves(state, found);
        let aborted = self.ring.external.stopping.iter().flatten();
        found.extend(aborted.map(|&change| ExternalDetail::Aborting { change }.at(None)));
        self.troubled_moves(found);
        let movers = &self.reports.movers;
        let quiet_ms = movers.quiet_ms(self.now_ms);
        // A new leader has heard from no mover yet, and cannot assume that one runs.
        if (quiet_ms >= MOVER_TIMEOUT_MS || movers.connected().next().is_none())
            && let tasks @ 1.. = movers.waiting_tasks(state, self.ring, self.now_ms)
        {
            let missing = ExternalDetail::MoverMissing { tasks }.at(None);
            found.push(missing.with_since(Some(Since::AgoMs(quiet_ms))));
        }
    }

    fn balance(self, found: &mut Vec<Condition>) {
        let ring = self.ring;
        let warning = too_few_slots(&ring.config, weighted(&ring.candidates()));
        found.extend(warning.map(|text| ExternalDetail::TooFewSlots(text).at(None)));
        // A change ends by evening out the owners.
        let is_changing = ring.external.evens_owners
            || !ring.maintenance.is_empty()
            || ring.open_changes().next().is_some();
        let failed = ring.external.failed_heirs.iter();
        let failed: Vec<_> = failed
            .filter(|node| ring.members.contains_key(*node))
            .collect();
        found.extend(
            failed
                .iter()
                .map(|&node| ExternalDetail::HeirFailed.at(Some(node))),
        );
        if let (epoch, Some(Unevenness { node, owned, share })) = self.reports.movers.uneven.clone()
            && epoch == ring.epoch
            && !is_changing
            && failed.is_empty()
        {
            found.push(ExternalDetail::Uneven { owned, share }.at(Some(&node)));
        }
    }

    fn declared_members(self, found: &mut Vec<Condition>) {
        let ring = self.ring;
        for (node, member) in ring.members.iter().filter(|(node, _)| ring.is_down(node)) {
            if ring.is_force_removed(node) {
                found.push(ExternalDetail::DeclaredDead.at(Some(node)));
            }
            let has_replicas = ring.config.replication.rf > 1;
            let outage = ExternalDetail::OwnerDown { has_replicas }.at(Some(node));
            let outage = outage.with_spans(self.totals.owned(ring, member.handle).spans.clone());
            found.extend((outage.slot_count > 0).then_some(outage));
        }
        let members = ring.members.keys();
        let down = members.filter(|node| ring.is_down(node) && !ring.is_force_removed(node));
        let outage = ExternalDetail::NoQuorum(down.take(LISTED_NODES).cloned().collect())
            .at(None)
            .with_spans(self.totals.without_quorum(ring).clone());
        // With one replica, `owner_down` says the same.
        let is_shown = outage.slot_count > 0 && ring.config.replication.rf > 1;
        found.extend(is_shown.then_some(outage));
        let first = ring
            .external
            .moves
            .values()
            .filter(|slot_move| slot_move.is_first_activation());
        let mut nodes = first
            .flat_map(|slot_move| &slot_move.target)
            .filter(|node| !ring.is_force_removed(node));
        if let Some(node) = nodes.next() {
            let count = 1 + nodes.count();
            found.push(ExternalDetail::Unactivated { count }.at(Some(node)));
        }
    }

    fn probed_stores(self, found: &mut Vec<Condition>) {
        let probes = &self.reports.movers.probes;
        for owner in probes.unreachable_owners(self.ring, self.totals, self.now_ms) {
            let detail = ExternalDetail::OwnerUnreachable {
                address: owner.member.endpoint.clone(),
                error: owner.error.to_owned(),
            };
            let outage = detail.at(Some(&owner.member.node_id));
            found.push(outage.with_spans(owner.slots.spans.clone()));
        }
    }

    fn audited_stores(self, found: &mut Vec<Condition>) {
        let ring = self.ring;
        let audit = self.reports.movers.audit.as_ref();
        let current = audit.filter(|audit| audit.generation == ring.generation);
        for (node, (has_diverged, message)) in current.into_iter().flat_map(|audit| &audit.findings)
        {
            if ring.members.contains_key(node) && (*has_diverged || !ring.is_down(node)) {
                let detail = ExternalDetail::Audited {
                    has_diverged: *has_diverged,
                    message: message.clone(),
                };
                found.push(detail.at(Some(node)));
            }
        }
        if ring.external.expects_audits
            && let age_ms @ AUDIT_TIMEOUT_MS.. = self.reports.movers.unaudited_ms(self.now_ms)
        {
            let overdue = ExternalDetail::AuditOverdue.at(None);
            found.push(overdue.with_since(Some(Since::AgoMs(age_ms))));
        }
    }

    fn waiting_moves(self, state: &State, found: &mut Vec<Condition>) {
        // By the member that is down, or `None` for the hold, and by whether the task is a deletion.
        let mut blocked: BTreeMap<(Option<NodeId>, bool), Vec<Slot>> = BTreeMap::new();
        for (id, slot_move, wait) in self.reports.movers.waits(state, self.ring, self.now_ms) {
            let runs = slot_move.origin == Origin::Transition && slot_move.task != Task::Delete;
            match wait {
                Some(Wait::Down(node)) if !self.ring.is_force_removed(&node) => {
                    blocked
                        .entry((Some(node), slot_move.task == Task::Delete))
                        .or_default()
                        .extend(&slot_move.slots);
                }
                Some(Wait::Held) if runs => blocked
                    .entry((None, false))
                    .or_default()
                    .extend(&slot_move.slots),
                wait if runs
                    && slot_move.failure.is_none()
                    && slot_move.fenced_since_ms.is_none() =>
                {
                    let running = ExternalDetail::Running {
                        title: self.title(id, slot_move),
                        task: slot_move.task,
                        mover: slot_move.claim.as_ref().map(|claim| claim.mover.clone()),
                        wait,
                    };
                    found.push(running.of(slot_move));
                }
                _ => {}
            }
        }
        let expected = LazyCell::new(|| fold::after_queue(self.ring));
        for ((node, is_cleanup), slots) in blocked {
            let detail = match &node {
                Some(node) => ExternalDetail::NodeDown {
                    is_cleanup,
                    // Deletions can wait for any number of members, and hold up no change.
                    lost: (!is_cleanup).then(|| if_lost(self.ring, &expected, node)),
                },
                None => ExternalDetail::Held,
            };
            found.push(detail.at(node.as_ref()).with_slots(slots));
        }
    }

    fn troubled_moves(self, found: &mut Vec<Condition>) {
        let mut failing: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (&id, slot_move) in &self.ring.external.moves {
            if let Some(since_ms) = slot_move.fenced_since_ms {
                let fenced = ExternalDetail::Fenced {
                    title: self.title(id, slot_move),
                    task: slot_move.task,
                };
                found.push(
                    fenced
                        .of(slot_move)
                        .with_since(Some(Since::WallMs(since_ms))),
                );
            }
            if let Some(failure) = &slot_move.failure {
                // The advice about a deletion depends on its node.
                let node = slot_move
                    .source
                    .as_ref()
                    .filter(|_| slot_move.task == Task::Delete);
                failing
                    .entry((failure.task, node, slot_move.heir(), &failure.error))
                    .or_default()
                    .push((id, slot_move, failure));
            }
        }
        for alike in failing.values().take(LISTED_FAILURES).rev() {
            let (id, slot_move, failure) = alike[0];
            let detail = ExternalDetail::Failing {
                title: self.title(id, slot_move),
                failure: failure.clone(),
                waiver: self.waiver(slot_move),
                heirs: self.suspected_heirs(slot_move, failure),
                others: alike.len() - 1,
                is_cleanup: slot_move.task == Task::Delete,
            };
            let slots = alike.iter().flat_map(|(_, other, _)| &other.slots);
            found.push(detail.of(slot_move).with_slots(slots.copied()));
        }
    }

    /// A move's title, with its members.
    fn title(self, id: MoveId, running: &Move) -> String {
        let heir = running.heir().and_then(|heir| self.ring.node_of(heir));
        match (&running.source, &running.target, heir) {
            (Some(source), Some(target), _) => format!("move {id} from {source} to {target}"),
            (Some(node), None, _) | (None, Some(node), _) => format!("move {id} on {node}"),
            (None, None, Some(heir)) => format!("move {id} to the new owner {heir}"),
            (None, None, None) => format!("move {id}"),
        }
    }

    fn suspected_heirs(self, failing: &Move, failure: &Failure) -> Vec<NodeId> {
        if !failing.task.precedes_switch() || !matches!(failure.task, Task::CatchUp | Task::Fence) {
            return Vec::new();
        }
        let sets = failing.slots.iter().zip(&failing.other_sets);
        let heirs: BTreeSet<NodeId> = sets
            .filter(|(slot, new)| self.ring.slots.list(**slot)[1..].contains(&new[0]))
            .filter_map(|(_, new)| self.ring.node_of(new[0]))
            .collect();
        heirs.into_iter().collect()
    }

    fn waiver(self, slot_move: &Move) -> Option<Waiver> {
        let node = slot_move
            .source
            .as_ref()
            .filter(|_| slot_move.task == Task::Delete)?;
        if self.ring.members.contains_key(node) || self.ring.joins(node) {
            drained(self.ring, node).map(|_| Waiver::Remove)
        } else {
            Some(Waiver::Forget)
        }
    }
}

/// The advice from the last audit of an external ring's stores. The ring waits for none of it.
#[must_use]
pub fn store_notices(ring: &RingState, reports: &Reports) -> Vec<Condition> {
    let audit = reports.movers.audit.iter();
    let current = audit.filter(|audit| audit.generation == ring.generation);
    let notices = current.flat_map(|audit| audit.notices.iter().cloned());
    notices
        .map(|notice| ExternalDetail::Notice(notice).at(None))
        .collect()
}

impl ExternalDetail {
    fn at(self, node: Option<&NodeId>) -> Condition {
        Condition {
            node: node.cloned(),
            ..Condition::new(Detail::External(self))
        }
    }

    fn of(self, slot_move: &Move) -> Condition {
        self.at(slot_move.target.as_ref().or(slot_move.source.as_ref()))
            .with_slots(slot_move.slots.iter().copied())
            .with_since(Some(Since::WallMs(slot_move.since_ms)))
    }

    pub(super) fn is_cleanup(&self) -> bool {
        match self {
            Self::NodeDown { is_cleanup, .. } | Self::Failing { is_cleanup, .. } => *is_cleanup,
            Self::Uneven { .. } | Self::HeirFailed | Self::TooFewSlots(_) => true,
            _ => false,
        }
    }

    pub(super) fn code(&self) -> Code {
        match self {
            Self::DeclaredDead => Code::NodeDeclaredDead,
            Self::OwnerDown { .. } => Code::OwnerDown,
            Self::OwnerUnreachable { .. } => Code::OwnerUnreachable,
            Self::NoQuorum(_) => Code::NoWriteQuorum,
            Self::Uneven { .. } | Self::HeirFailed => Code::OwnersUneven,
            Self::TooFewSlots(_) => Code::TooFewSlots,
            Self::Unactivated { .. } => Code::MembersUnactivated,
            Self::Running { .. } => Code::MoveRunning,
            Self::Aborting { .. } => Code::AbortPending,
            Self::Held | Self::NodeDown { .. } => Code::MoveBlocked,
            Self::Fenced { .. } => Code::SlotsFenced,
            Self::Failing { .. } => Code::MoveFailing,
            Self::MoverMissing { .. } => Code::MoverMissing,
            Self::Audited {
                has_diverged: true, ..
            } => Code::StoreDiverged,
            Self::Audited { .. } | Self::AuditOverdue => Code::StoreUnverified,
            Self::Notice(_) => Code::StoreNotice,
        }
    }

    pub(super) fn write(&self, f: &mut Formatter<'_>, node: &str, slots: usize) -> fmt::Result {
        match self {
            Self::DeclaredDead => write!(f, "{node} was declared dead, and must stay stopped"),
            Self::OwnerDown { has_replicas } => {
                write!(f, "{node} is marked down and owns {slots} slot(s); ")?;
                f.write_str(if *has_replicas {
                    "to record their new owners, see `annulus node promote --help`"
                } else {
                    "if a standby has taken over, see `annulus node address --help`"
                })
            }
            Self::OwnerUnreachable { address, error } => write!(
                f,
                "no mover can connect to {node} at {address}: {error}; it owns {slots} slot(s)"
            ),
            Self::NoQuorum(down) => {
                write!(
                    f,
                    "{slots} slot(s) have fewer replicas up than the write quorum"
                )?;
                down.iter().try_for_each(|node| {
                    write!(f, "; once {node} serves, run `annulus node up RING {node}`")
                })
            }
            Self::Uneven { owned, share } => write!(
                f,
                "{node} owns {owned} slot(s), and its share is {share}; run `annulus ring even-owners RING`"
            ),
            Self::HeirFailed => write!(
                f,
                "{node} owns less than its share, because the handovers to it kept failing; once its store \
                 can take slots, run `annulus ring even-owners RING`"
            ),
            Self::Unactivated { count } => write!(
                f,
                "{count} member(s), such as {node}, have not been activated; lookups work, but no \
                 slot moves, and stores that check their slots serve nothing, until a mover has activated them"
            ),
            Self::Running {
                title,
                task,
                mover,
                wait,
            } => {
                write!(f, "{title}: {task} of {slots} slot(s) ")?;
                match (mover, wait) {
                    (Some(mover), _) => write!(f, "by {mover}"),
                    (None, Some(wait)) => write!(f, "waits, because {wait}"),
                    (None, None) => f.write_str("is ready for a mover"),
                }
            }
            Self::Held => write!(
                f,
                "moving {slots} slot(s) would overwrite retained copies while deletion is on hold; \
                 release the hold with `annulus ring unhold RING`"
            ),
            Self::Aborting { change } => write!(
                f,
                "change {change} is being aborted; a mover must first end its running moves"
            ),
            Self::NodeDown { is_cleanup, lost } => {
                let tasks = if *is_cleanup {
                    "deletions of"
                } else {
                    "tasks for"
                };
                write!(
                    f,
                    "{tasks} {slots} slot(s) need {node}, which is marked down; once it serves, run \
                     `annulus node up RING {node}`"
                )?;
                lost.iter().try_for_each(|lost| write!(f, "; {lost}"))
            }
            Self::Fenced { title, task } => write!(
                f,
                "{title}: {slots} slot(s) are fenced, and the current task is {task}"
            ),
            Self::Failing {
                title,
                failure,
                waiver,
                heirs,
                others,
                ..
            } => {
                let (count, task, error) = (failure.count, failure.task, failure.excerpt());
                write!(
                    f,
                    "{title} has failed {count} time(s), last in {task}: {error}"
                )?;
                if *others > 0 {
                    write!(f, "; {others} other move(s) have the same error")?;
                }
                for heir in heirs.iter().take(LISTED_NODES) {
                    write!(
                        f,
                        "; if {heir} cannot take over as the owner, repair it or run `annulus node down RING {heir}`"
                    )?;
                }
                let command = match waiver {
                    None => return Ok(()),
                    Some(Waiver::Forget) => format!("`annulus node forget RING {node}`"),
                    Some(Waiver::Remove) => {
                        format!("`annulus node remove RING {node} --dead --stopped REASON`")
                    }
                };
                write!(f, "; if {node} is gone for good, run {command}")
            }
            Self::Audited { message, .. } => write!(f, "{node}: {message}"),
            Self::Notice(message) | Self::TooFewSlots(message) => f.write_str(message),
            Self::AuditOverdue => f.write_str("no mover has audited the stores in the last minute"),
            Self::MoverMissing { tasks } => write!(
                f,
                "{tasks} task(s) are ready, but no mover is connected; run \
                 `annulus mover --ring RING --exec PROGRAM` (without `--exec` for annulus-shard) or \
                 `annulus postgres mover --ring RING --tables FILE`, \
                 or work by hand with `annulus move claim RING`"
            ),
        }
    }
}
