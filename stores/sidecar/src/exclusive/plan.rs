//! Chooses the next hook from what the service is known to hold. It does no I/O.

use std::collections::BTreeSet;

use annulus_agent::exclusive::{Assignment, Move};
use annulus_ring::{Epoch, Handle, SessionId, Slot};

use crate::hooks::BATCH_SLOTS;

/// What the service is known to do with a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Known {
    /// It may hold some state.
    Unknown,
    /// It holds no state.
    Absent,
    /// It holds the copy that this transition prepared.
    Prepared(SessionId),
    /// It serves the slot in this term.
    Served(Epoch),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Gained(Vec<Slot>),
    Move(Move),
    Lost(Vec<Slot>),
    Prepare(SessionId, Handle, Vec<Slot>),
}

/// What the sidecar knows about one instance of the service.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// By slot.
    pub slots: Vec<Known>,
    /// The running batches whose hook has been called. No batch gets a second call.
    pub called: BTreeSet<u64>,
    /// No state is deleted until the node first becomes a member, so the service keeps its initial state.
    pub was_member: bool,
    /// The sources from which `prepare` has failed since the last pause between retries.
    pub failing: BTreeSet<Handle>,
}

impl Progress {
    pub fn set(&mut self, slots: &[Slot], known: Known) {
        for slot in slots {
            self.slots[slot.index()] = known;
        }
    }

    /// The most urgent hook. Requests wait for the first two kinds. O(slots).
    pub fn next(&self, assignment: &Assignment, warming: Option<SessionId>) -> Option<Step> {
        let view = &assignment.view;
        let select = |needs: &dyn Fn(Slot, Known) -> bool| {
            let slots = (0..).map(Slot).zip(&self.slots);
            let slots = slots.filter(|(slot, known)| needs(*slot, **known));
            let slots = Vec::from_iter(slots.map(|(slot, _)| slot).take(BATCH_SLOTS));
            (!slots.is_empty()).then_some(slots)
        };
        let is_incoming = |slot| {
            view.sets(slot)
                .gainers()
                .any(|handle| Some(handle) == view.own)
        };
        let gained = || {
            select(&|slot, known| {
                assignment.may_serve(slot) && known != Known::Served(view.reign(slot))
            })
        };
        let mut moves = assignment.moves.iter();
        // An incoming slot may hold the state of a confirmed batch, which has no other copy after its commit.
        let lost = || {
            select(&|slot, known| {
                self.was_member && known != Known::Absent && !view.owns(slot) && !is_incoming(slot)
            })
        };
        let prepare = || {
            let session = warming?;
            let source = |slot, known| {
                let is_cold = known != Known::Prepared(session) && is_incoming(slot);
                (view.sets(slot).owner()).filter(|owner| is_cold && !self.failing.contains(owner))
            };
            let mut slots = (0..).map(Slot).zip(&self.slots);
            let first = slots.find_map(|(slot, known)| source(slot, *known))?;
            let slots = select(&|slot, known| source(slot, known) == Some(first))?;
            Some(Step::Prepare(session, first, slots))
        };
        (gained().map(Step::Gained))
            .or_else(|| {
                moves
                    .find(|batch| !self.called.contains(&batch.id))
                    .cloned()
                    .map(Step::Move)
            })
            .or_else(|| lost().map(Step::Lost))
            .or_else(prepare)
    }
}
