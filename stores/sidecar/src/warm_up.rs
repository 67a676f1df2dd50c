//! Holds a plain ring's switch until the service has copied its incoming slots.
//!
//! The leader ends a warm-up at its time limit, unless a node reports that it is blocked. That report can be late. But
//! the later steps need this node's acknowledgements too, and each of those arrives together with the report.

use annulus_agent::NodeView;
use annulus_ring::{Availability, Slot, Step};

use crate::{hooks::source, shared::Shared};

/// Whether this node is to receive the slot.
pub(crate) fn is_incoming(view: &NodeView, slot: Slot) -> bool {
    view.sets(slot)
        .gainers()
        .any(|gainer| Some(gainer) == view.own)
}

/// Whether the transition has reached its warm-up, and has not switched yet.
pub(crate) fn awaits_copies(view: &NodeView) -> bool {
    view.step()
        .is_some_and(|step| (Step::Copying..Step::Switched).contains(&step))
}

/// Whether the transition takes slots from a node that is down. It cannot wait for an operator to set a warm-up, because
/// those slots may be unavailable. So it copies what the live nodes hold, even on a ring without one.
pub(crate) fn replaces_dead_node(view: &NodeView) -> bool {
    let Some(lookup) = view.lookup.as_ref().filter(|_| view.step().is_some()) else {
        return false;
    };
    (0..).map(Slot).take(view.slot_count()).any(|slot| {
        let losers = view.sets(slot).losers();
        losers
            .filter_map(|loser| lookup.member(loser))
            .any(|member| member.availability != Availability::Up)
    })
}

/// Whether this node is to receive a slot that it can copy from a live node.
pub(crate) fn has_live_source(view: &NodeView) -> bool {
    view.lookup.as_ref().is_some_and(|lookup| {
        let mut slots = (0..).map(Slot).take(view.slot_count());
        slots.any(|slot| is_incoming(view, slot) && source(lookup, slot).is_some())
    })
}

/// Why the running transition must not switch, if the service lacks copies and a hook fails or half of the
/// warm-up has passed.
pub(crate) fn obstacle(shared: &Shared) -> Option<String> {
    let guard = shared.guard.get()?;
    let view = guard.view();
    if guard.is_exclusive() {
        return None;
    }
    if !guard.copies_slots() && !replaces_dead_node(&view) {
        return missing_warm_up(shared, &view);
    }
    if !shared.prepares(&view) || !awaits_copies(&view) {
        return None;
    }
    let (restarts, since) = {
        let input = shared.input.borrow();
        (input.restarts, input.transition_since)
    };
    let is_warm = *shared.warmed.borrow() == Some((view.session()?, restarts));
    let mut slots = (0..).map(Slot).take(view.slot_count());
    if is_warm || !slots.any(|slot| is_incoming(&view, slot)) {
        return None;
    }
    let is_late = view.step() != Some(Step::Copying)
        || since.is_none_or(|since| since.elapsed() >= guard.warm_up_limit() / 2);
    let error = shared.hook_error.borrow().clone();
    let cause =
        error.or_else(|| is_late.then(|| "the prepare hook has not finished".to_owned()))?;
    Some(format!(
        "{cause}; the switch waits for the copy. To move slots without their state, abort the change and run \
         `annulus ring set {} --warm-up 0s`",
        view.ring
    ))
}

/// Why a ring without a warm-up must not move slots to a service that could copy them.
fn missing_warm_up(shared: &Shared, view: &NodeView) -> Option<String> {
    if !shared.copies_state || view.step()? >= Step::Switched {
        return None;
    }
    let mut slots = (0..).map(Slot).take(view.slot_count());
    let ring = &view.ring;
    slots.any(|slot| is_incoming(view, slot)).then(|| {
        format!(
            "the ring has no warm-up, so slots would move without their state. Abort the change and run \
             `annulus ring set {ring} --warm-up 10m`, or `--warm-up 0s` to accept that"
        )
    })
}
