//! Explains why retained replicas have not been deleted. It mirrors the conditions under which the leader
//! proposes deletion permits, and counts the slots that wait for each.

use std::collections::BTreeMap;

use annulus_ring::{Epoch, NodeId, SessionId, Slot, TransitionId};

use crate::{
    decide::PossibleSpread,
    model::{RingState, State, external::MoveId},
    reconcile::steps::differs,
    reports::{Reports, current},
    rules::{
        external::{Gate, Wait},
        time_left,
    },
};

/// One node's retained replicas from one session, and what delays their deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kept {
    /// The node that holds the replicas.
    pub node: NodeId,
    /// The session at whose end the replicas were retained. On an external ring, the ID of their move.
    pub session: SessionId,
    /// The epoch that ended the session.
    pub since_epoch: Epoch,
    /// The time since the session ended, in ms of ring time.
    pub age_ms: u64,
    /// The time left in the grace period, in ms of ring time.
    pub grace_left_ms: u64,
    /// The number of replicas without a deletion permit.
    pub kept: u32,
    /// The number of replicas that have a permit but are not yet reported as deleted.
    pub permitted: u32,
    /// Each reason for the delay, with the number of replicas affected. Several may apply to one replica.
    pub waits: Vec<(Lack, u32)>,
}

/// One reason why a retained replica has not been deleted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lack {
    /// The node has a permit but has not yet reported the deletion.
    Deleting,
    /// The grace period has not ended.
    Grace {
        /// Ring time left, in ms.
        left_ms: u64,
    },
    /// Deletion is on hold.
    Held {
        /// The operator's reason for the hold.
        reason: String,
    },
    /// The ring is paused.
    Paused {
        /// The operator's reason for the pause.
        reason: String,
    },
    /// A transition is running, and no permits are granted meanwhile.
    Transition {
        /// The running transition.
        transition: TransitionId,
    },
    /// The current incarnation of one of the slot's replicas is not connected to the leader.
    NotLinked {
        /// The disconnected replica.
        node: NodeId,
    },
    /// One of the slot's replicas has not adopted the end of the transition.
    NotAdopted {
        /// The lagging replica.
        node: NodeId,
        /// The epoch that it has adopted.
        found: Epoch,
        /// The epoch that ended the transition.
        wanted: Epoch,
    },
    /// One of the slot's replicas has not yet matched the owner's digest.
    NotVerified {
        /// The unverified replica.
        node: NodeId,
    },
    /// The slot has too few replicas, or they span too few zones.
    TooFew,
    /// All conditions are met, and the permit is about to be proposed.
    NextStep,
    /// On an external ring, the deletion's task cannot be claimed yet.
    TaskBlocked {
        /// What it waits for.
        reason: String,
    },
    /// On an external ring, the last attempt at the deletion failed.
    TaskFailed {
        /// The end of the mover's text.
        error: String,
    },
    /// On an external ring, a mover has yet to claim or finish the deletion.
    Mover,
}

impl Lack {
    /// The variant's stable name, for scripts.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Deleting => "Deleting",
            Self::Grace { .. } => "Grace",
            Self::Held { .. } => "Held",
            Self::Paused { .. } => "Paused",
            Self::Transition { .. } => "Transition",
            Self::NotLinked { .. } => "NotLinked",
            Self::NotAdopted { .. } => "NotAdopted",
            Self::NotVerified { .. } => "NotVerified",
            Self::TooFew => "TooFew",
            Self::NextStep => "Due",
            Self::TaskBlocked { .. } => "TaskBlocked",
            Self::TaskFailed { .. } => "TaskFailed",
            Self::Mover => "Mover",
        }
    }

    /// A sentence for operators, with a command to run if one would help.
    #[must_use]
    pub fn words(&self) -> String {
        match self {
            Self::Deleting => {
                "deletion is authorized, but the node has not confirmed it yet".into()
            }
            Self::Grace { left_ms } => {
                format!("the grace period has {} left", time_left(*left_ms))
            }
            Self::Held { reason } => {
                format!(
                    "deletion is on hold ({reason}); release the hold with `annulus ring unhold RING`"
                )
            }
            Self::Paused { reason } => {
                format!("movement is paused ({reason}); continue with `annulus ring resume RING`")
            }
            Self::Transition { transition } => {
                format!("transition {transition} must finish before deletion is authorized")
            }
            Self::NotLinked { node } => {
                format!(
                    "{node} must confirm that it holds the slot, but is not connected; check its agent"
                )
            }
            Self::NotAdopted {
                node,
                found,
                wanted,
            } => format!("{node} is at epoch {found} and must reach epoch {wanted}"),
            Self::NotVerified { node } => {
                format!("the replica on {node} has not been verified against the owner yet")
            }
            Self::TooFew => {
                "the remaining replicas are too few or span too few zones; join a node".into()
            }
            Self::NextStep => "nothing: deletion is about to be authorized".into(),
            Self::TaskBlocked { reason } => reason.clone(),
            Self::TaskFailed { error } => format!("the last deletion failed: {error}"),
            Self::Mover => "a mover must delete them; see `annulus move list RING`".into(),
        }
    }
}

/// Lists what delays the deletion of retained replicas, optionally for one node or slot, sorted by node
/// and session. O(retained replicas x rf).
#[must_use]
pub fn why_kept(
    state: &State,
    ring: &RingState,
    reports: &Reports,
    node: Option<&NodeId>,
    slot: Option<Slot>,
) -> Vec<Kept> {
    let asked = |candidate: &Slot| slot.is_none_or(|slot| slot == *candidate);
    let room = PossibleSpread::of(ring);
    let unproven = cutover_lacks(ring, &room, reports);
    let gate = ring
        .capabilities()
        .has_movers
        .then(|| Gate::new(state, ring));
    let mut all = Vec::new();
    for copies in &ring.retained {
        if node.is_some_and(|node| *node != copies.node) {
            continue;
        }
        let grace_left_ms = copies.grace_left_ms(ring.config.grace_ms, state.ring_time_ms);
        let [kept, permitted] = [&copies.kept, &copies.permitted]
            .map(|slots| slots.iter().filter(|slot| asked(slot)).count() as u32);
        let mut waits: BTreeMap<Lack, u32> = BTreeMap::new();
        if let Some(gate) = &gate {
            let lacks = task_lacks(ring, gate, MoveId(copies.session.0));
            waits.extend(lacks.into_iter().map(|lack| (lack, kept + permitted)));
        } else {
            for slot in copies.kept.iter().filter(|slot| asked(slot)) {
                let since = copies.since_epoch;
                let mut lacks = lacks(ring, &room, reports, *slot, since, grace_left_ms);
                if lacks.is_empty() {
                    lacks.clone_from(&unproven);
                }
                if lacks.is_empty() {
                    lacks.push(Lack::NextStep);
                }
                for lack in lacks {
                    *waits.entry(lack).or_default() += 1;
                }
            }
            if permitted > 0 {
                waits.insert(Lack::Deleting, permitted);
            }
        }
        if kept + permitted > 0 {
            all.push(Kept {
                node: copies.node.clone(),
                session: copies.session,
                since_epoch: copies.since_epoch,
                age_ms: state.ring_time_ms.saturating_sub(copies.since_ms),
                grace_left_ms,
                kept,
                permitted,
                waits: waits.into_iter().collect(),
            });
        }
    }
    all.sort_by(|a, b| (&a.node, a.session).cmp(&(&b.node, b.session)));
    all
}

/// After a cutover, nothing may be deleted until the replicas of every slot have matching digests. Returns
/// what the lowest slot without them still lacks.
fn cutover_lacks(ring: &RingState, room: &PossibleSpread, reports: &Reports) -> Vec<Lack> {
    let Some(since) = ring.unproven_since() else {
        return Vec::new();
    };
    let (of, next) = reports.proven_until;
    let slots = ring
        .slots
        .slots()
        .filter(|slot| of != since || slot.0 >= next);
    let mut waits = slots.map(|slot| {
        let mut waits = lacks(ring, room, reports, slot, since, 0);
        waits.retain(|lack| *lack != Lack::TooFew);
        waits
    });
    waits.find(|waits| !waits.is_empty()).unwrap_or_default()
}

fn lacks(
    ring: &RingState,
    room: &PossibleSpread,
    reports: &Reports,
    slot: Slot,
    since: Epoch,
    grace_left_ms: u64,
) -> Vec<Lack> {
    let mut lacks = Vec::new();
    if grace_left_ms > 0 {
        lacks.push(Lack::Grace {
            left_ms: grace_left_ms,
        });
    }
    lacks.extend(suspensions(ring));
    if let Some(transition) = &ring.transition {
        let transition = transition.id;
        lacks.push(Lack::Transition { transition });
    }
    if !room.is_reached_by(ring, slot) {
        lacks.push(Lack::TooFew);
    }
    for handle in ring.slots.list(slot) {
        let Some(member) = ring.by_handle(*handle) else {
            continue;
        };
        let node = member.node_id.clone();
        let Some(report) = current(ring, reports, &node).filter(|report| report.linked) else {
            lacks.push(Lack::NotLinked { node });
            continue;
        };
        if report.adopted < since {
            lacks.push(Lack::NotAdopted {
                node,
                found: report.adopted,
                wanted: since,
            });
        } else if grace_left_ms == 0 && differs(ring, reports, slot, &node, since) {
            // The leader requests digest comparisons only after the grace period.
            lacks.push(Lack::NotVerified { node });
        }
    }
    lacks
}

fn suspensions(ring: &RingState) -> Vec<Lack> {
    let mut lacks = Vec::new();
    if let Some(suspension) = &ring.held {
        let reason = suspension.reason.clone();
        lacks.push(Lack::Held { reason });
    }
    if let Some(suspension) = &ring.paused {
        let reason = suspension.reason.clone();
        lacks.push(Lack::Paused { reason });
    }
    lacks
}

/// What the deletion of an external ring's move waits for.
fn task_lacks(ring: &RingState, gate: &Gate<'_>, id: MoveId) -> Vec<Lack> {
    let mut lacks = suspensions(ring);
    let Some(slot_move) = ring.external.moves.get(&id) else {
        return lacks;
    };
    match gate.wait(id, slot_move) {
        Some(Wait::Paused | Wait::Held) => {}
        Some(Wait::Grace(left_ms)) => lacks.push(Lack::Grace { left_ms }),
        // A hold does not stop a deletion that is already claimed.
        None | Some(Wait::Claimed | Wait::Deletions) => lacks = vec![Lack::Mover],
        Some(wait) => lacks.push(Lack::TaskBlocked {
            reason: wait.to_string(),
        }),
    }
    if let Some(failure) = &slot_move.failure {
        lacks.push(Lack::TaskFailed {
            error: failure.excerpt(),
        });
    }
    lacks
}
