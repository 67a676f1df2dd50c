//! Stops a running transition that a queued change has made pointless, so that both start together.

use std::collections::BTreeSet;

use annulus_ring::{Handle, Member, Step};

use super::current;
use crate::{
    health::Purpose,
    model::{Change, ChangeId, ChangePhase, RingCommand, RingState, TransitionState},
    reports::Reports,
    rules::{exclusive::may_inherit, fold},
};

/// The command that returns the running changes to the queue, or aborts one, for the sake of a later one.
pub(super) fn requeue(ring: &RingState, reports: &mut Reports) -> Option<RingCommand> {
    let transition = ring.transition.as_ref()?;
    if ring.paused.is_some() || transition.balances {
        return None;
    }
    let command = RingCommand::Requeue {
        transition: transition.id,
    };
    if waits_for_heirs(ring) {
        return Some(command);
    }
    if transition.step >= Step::Joint {
        return None;
    }
    if let Some(change) = pointless_join(ring, transition, reports) {
        return Some(RingCommand::Abort { change });
    }
    for (id, change) in queued(ring) {
        // Each change restarts one transition at most, in case the next one leaves it in the queue again.
        let is_spent = reports
            .overtaking
            .get(&id)
            .is_some_and(|restarted| *restarted != Some(transition.id));
        if is_spent || !is_worth_restarting(ring, transition, reports, change) {
            continue;
        }
        let helps = would_start_together(ring, id);
        reports
            .overtaking
            .insert(id, helps.then_some(transition.id));
        if helps {
            return Some(command);
        }
    }
    None
}

fn queued(ring: &RingState) -> impl Iterator<Item = (ChangeId, &Change)> {
    let queued = ring
        .changes
        .iter()
        .filter(|(_, record)| record.phase == ChangePhase::Queued);
    queued.map(|(id, record)| (*id, &record.change))
}

/// The running join of a faulty node that a queued change would empty again.
fn pointless_join(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
) -> Option<ChangeId> {
    let mut emptied = queued(ring)
        .filter(|(_, change)| matches!(change, Change::Drain { .. } | Change::Weight { .. }));
    emptied.find_map(|(_, change)| {
        let node = change
            .vacates()
            .filter(|node| transition.joining.contains(*node))?;
        if ring.has_switched_slots()
            || !reports
                .health(ring, ring.members.get(node)?)
                .holds_up_its_join()
        {
            return None;
        }
        let is_join = |id: &ChangeId| {
            let change = ring.changes.get(id).map(|record| &record.change);
            matches!(change, Some(Change::Join { node: joiner, .. }) if joiner == node)
        };
        transition.changes.iter().copied().find(is_join)
    })
}

/// Whether no member of an exclusive ring can take a dead member's slots, but a queued joiner could.
fn waits_for_heirs(ring: &RingState) -> bool {
    let mut open = ring.open_changes();
    ring.capabilities().has_leases
        && open.any(|(_, record)| record.ran_out)
        && !ring
            .members
            .values()
            .any(|member| may_inherit(ring, member.handle))
        && queued(ring).any(|(_, change)| change.joiner().is_some())
        && (ring.has_switched_slots()
            || ring
                .transition
                .as_ref()
                .is_some_and(|transition| transition.step < Step::Switched))
}

/// Whether `change` empties members to which the transition gives slots, and a restart costs less than
/// moving those slots twice. It always does if such a member cannot store them. O(moving slots x rf).
fn is_worth_restarting(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
    change: &Change,
) -> bool {
    let is_emptied = |member: &&Member| match change {
        Change::DrainZone { zone, .. } => member.zone == *zone,
        // A dead member's removal has its own restart.
        _ => change.forced_removal().is_none() && change.vacates() == Some(&member.node_id),
    };
    let emptied = ring.members.values().filter(is_emptied);
    let emptied: BTreeSet<Handle> = emptied.map(|member| member.handle).collect();
    if emptied.is_empty() {
        return false;
    }
    let (mut moved_twice, mut discarded) = (0_usize, 0_usize);
    for slot in transition.target.keys() {
        for gainer in ring
            .sets(*slot)
            .gainers()
            .filter_map(|handle| ring.by_handle(handle))
        {
            if emptied.contains(&gainer.handle) {
                if !reports.health(ring, gainer).allows(Purpose::Storing) {
                    return true;
                }
                moved_twice += 1;
            }
            let report = current(ring, reports, &gainer.node_id);
            let progress =
                report.and_then(|report| report.slots.get(&(transition.session(), *slot)));
            discarded += usize::from(progress.is_some_and(|progress| progress.copied.is_some()));
        }
    }
    // Sidecars also report their warm-up, but only a switch moves a slot's state.
    moved_twice
        > if ring.capabilities().switches_by_batch {
            0
        } else {
            discarded
        }
}

/// Whether the next transition would carry out `change`, and refuse none of the others.
fn would_start_together(ring: &RingState, change: ChangeId) -> bool {
    let mut stopped = ring.clone();
    match stopped.has_switched_slots() {
        true => stopped.interrupt(None),
        false => stopped.abort(None),
    }
    let next = fold::fold(&stopped);
    next.accepted.contains(&change) && next.refused.is_empty()
}
