//! Derives the assignment of an exclusive ring's service from the adopted view and directive.

use std::{sync::Arc, time::Duration};

use annulus_ring::{Position, Slot};

use super::Adopter;
use crate::{
    context::assignment::{Assignment, Move, Renewed, Role},
    guard::NodeView,
    types::directive::HandoverBatch,
};

impl Adopter {
    /// Publishes the assignment if it has changed.
    pub(super) fn assign(&mut self) {
        let current = self.current.as_ref().filter(|_| !self.is_refused);
        let Some(current) = current.filter(|current| current.view.terms.service_holds_slots())
        else {
            let assignment = &self.shared.assignment;
            assignment.send_if_modified(|known| known.take().is_some());
            return;
        };
        let (view, directive) = (
            self.shared.guard.view(),
            self.shared.directive.borrow().clone(),
        );
        if self.inherited_batches.is_none() && !directive.epoch.is_zero() {
            self.inherited_batches = Some(directive.horizon);
            // An earlier process may have confirmed these, so they may be committed at any moment, and
            // the source may then delete the state that a second catch-up would read.
            let batches = directive.batches.values();
            for batch in batches.filter(|batch| batch.successor == view.node) {
                self.shared.board.fail_move(batch.id);
            }
        }
        let is_inherited = |batch: &HandoverBatch| Some(batch.id) <= self.inherited_batches;
        let batches = directive.batches.values();
        let moves: Vec<Move> = batches
            .filter(|batch| batch.owner == view.node || !is_inherited(batch))
            .filter_map(|batch| part_in(batch, &view))
            .collect();
        let reassigned = current.view.begun_empty.clone();
        // A directive is applied only under a view of its epoch or a later one, which thus has the new terms.
        let renewed = match directive.service_instance.clone() {
            _ if directive.epoch.is_zero() => Renewed::Unknown,
            instance => instance.map_or(Renewed::Never, Renewed::For),
        };
        self.shared.assignment.send_if_modified(|known| {
            let same = |known: &Arc<Assignment>| {
                known.view.seq == view.seq && known.moves == moves && known.renewed == renewed
            };
            let changed = !known.as_ref().is_some_and(same);
            if changed {
                *known = Some(Arc::new(Assignment {
                    view,
                    reassigned,
                    moves,
                    renewed,
                }));
            }
            changed
        });
    }
}

/// What this node's service must do for `batch`. The view may be newer than the directive, and already
/// show the batch's commit or the transition's abort.
fn part_in(batch: &HandoverBatch, view: &NodeView) -> Option<Move> {
    let is_sealed = |slot: &Slot| view.owns(*slot) && view.seals.contains_key(slot);
    let is_incoming = |slot: &Slot| {
        view.sets(*slot)
            .gainers()
            .any(|incoming| Some(incoming) == view.own)
    };
    let (role, positions) = if batch.owner == view.node && batch.slots.iter().all(is_sealed) {
        let last = |slot: &Slot| Position::new(view.reign(*slot), 0);
        (Role::Release, batch.slots.iter().map(last).collect())
    } else if !batch.sealed.is_empty() && batch.slots.iter().all(is_incoming) {
        let (source, cursor) = (batch.owner.clone(), batch.cursor.clone());
        (Role::CatchUp { source, cursor }, batch.sealed.clone())
    } else {
        return None;
    };
    Some(Move {
        id: batch.id,
        slots: batch.slots.clone(),
        role,
        hold: (batch.hold_ms > 0).then(|| Duration::from_millis(batch.hold_ms)),
        positions,
    })
}
