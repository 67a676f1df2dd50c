//! Which changes can be made into a plan, and the nodes that hold slots after them.

use annulus_ring::{Handle, Member, RingName};

use crate::{
    model::{
        Change, ChangeId, Rejection, RingState,
        plan::{Holder, MAX_PLAN_CHANGES},
    },
    rules::fold::{self, Fold},
};

/// Checks that a plan can be made now: the ring is bootstrapped, and no pending change will alter its
/// layout.
pub(crate) fn plannable(
    name: &RingName,
    ring: &RingState,
    changes: &[Change],
) -> Result<(), Rejection> {
    if !ring.founded {
        return Err(Rejection::NotFounded { ring: name.clone() });
    }
    if changes.is_empty() {
        return Err(Rejection::EmptyPlan);
    }
    if changes.len() > MAX_PLAN_CHANGES {
        return Err(Rejection::TooManyPlanned {
            found: changes.len(),
            limit: MAX_PLAN_CHANGES,
        });
    }
    nothing_pending(ring)
}

/// Checks that no change is queued or running.
pub(crate) fn nothing_pending(ring: &RingState) -> Result<(), Rejection> {
    let pending: Vec<ChangeId> = ring.open_changes().map(|(id, _)| *id).collect();
    match pending.first() {
        None => Ok(()),
        Some(first) => Err(Rejection::ChangesPending {
            first: *first,
            count: pending.len(),
        }),
    }
}

/// Combines exactly these changes, under the IDs that they would get.
///
/// # Errors
/// The first change's own rejection, or [`Rejection::PlanSplits`] if one would have to wait for
/// another transition.
pub(crate) fn whole(ring: &RingState, changes: &[Change]) -> Result<Fold, Rejection> {
    let ids = (ring.next_change.0..).map(ChangeId);
    let fold = fold::fold_of(ring, ids.clone().zip(changes));
    if let Some((_, rejection)) = fold.refused.first() {
        return Err(rejection.clone());
    }
    let late = ids.zip(changes).find(|(id, change)| {
        // Abandoned slots must be recreated before a transition starts, so a removal that abandons
        // slots cannot be planned.
        let removal = change.forced_removal();
        let abandons = removal.is_some_and(|(_, removal)| !removal.empty.is_empty());
        abandons || !fold.accepted.contains(id)
    });
    match late {
        None => Ok(fold),
        Some((_, change)) => Err(Rejection::PlanSplits {
            change: match change.node() {
                Some(node) => format!("{} {node}", change.kind()),
                None => change.kind().to_owned(),
            },
        }),
    }
}

/// The nodes that may hold slots after `fold`, sorted by node.
pub(crate) fn holders(ring: &RingState, fold: &Fold) -> Vec<Holder> {
    let known = |handle: Handle| -> Option<&Member> {
        let joiner = fold.joiners.iter().find(|joiner| joiner.handle == handle);
        joiner.or_else(|| ring.by_handle(handle))
    };
    let mut holders: Vec<Holder> = fold
        .candidates
        .iter()
        .filter_map(|candidate| {
            let member = known(candidate.handle)?;
            Some(Holder {
                node: member.node_id.clone(),
                incarnation: member.incarnation,
                handle: candidate.handle,
                zone: candidate.zone.clone(),
                weight: candidate.weight,
            })
        })
        .collect();
    holders.sort_by(|a, b| a.node.cmp(&b.node));
    holders
}
