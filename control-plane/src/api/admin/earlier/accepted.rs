//! The notes of an accepted ring command, derived from the state before it.

use std::slice;

use annulus_membership::{Change, ChangeId, MAX_PINS, RingCommand, RingState, Spans};

use super::{
    Notes,
    history::{History, changes_pins, moves_member, removes_members, span},
};

pub(super) fn notes(history: &History<'_>, command: &RingCommand) -> Notes {
    let Some(ring) = history.ring else {
        let deletion = history.action(history.last(&["delete_ring"], ""));
        return Notes {
            affected: prefixed("follows", deletion),
            others: Vec::new(),
        };
    };
    let requested: &[Change] = match command {
        RingCommand::Change { change, .. } | RingCommand::ChangeBySteps { change, .. } => {
            slice::from_ref(change)
        }
        RingCommand::CommitPlan { plan } => match ring.plans.get(plan) {
            Some(plan) => &plan.changes,
            None => &[],
        },
        _ => &[],
    };
    let overridden: Vec<ChangeId> = requested
        .iter()
        .filter_map(|change| history.latest(|earlier| overrides(change, earlier)))
        .collect();
    let mut others = history.open(|_| true);
    if others.is_empty() {
        others.extend(history.latest(|_| true).filter(|id| history.is_news(*id)));
    }
    others.retain(|id| !overridden.contains(id));
    let mut affected = prefixed("overrides", history.list(overridden));
    affected.extend(replaced(history, ring, command));
    Notes {
        affected,
        others: prefixed("follows", history.list(others)),
    }
}

/// Whether `change` sets what `earlier` has set, or brings back a node that it removed.
fn overrides(change: &Change, earlier: &Change) -> bool {
    match change {
        Change::Weight { .. }
        | Change::Zone { .. }
        | Change::Replication { .. }
        | Change::Layout { .. } => {
            change.kind() == earlier.kind() && change.node() == earlier.node()
        }
        Change::Pin { node, .. } | Change::Unpin { node, .. } => {
            changes_pins(earlier, node)
                && slots_of(change)
                    .zip(slots_of(earlier))
                    .is_none_or(|(new, old)| {
                        old.slots().take(MAX_PINS).any(|slot| new.contains(slot))
                    })
        }
        Change::Join { node, .. } => removes_members(earlier) && moves_member(earlier, node),
        _ => false,
    }
}

/// The slots of a pin or unpin; `None` means all.
fn slots_of(change: &Change) -> Option<&Spans> {
    match change {
        Change::Pin { slots, .. } => Some(slots),
        Change::Unpin { slots, .. } => slots.as_ref(),
        _ => None,
    }
}

/// What a command that is not a queued change replaces, ends or repeats.
fn replaced(history: &History<'_>, ring: &RingState, command: &RingCommand) -> Vec<String> {
    let setting = |name: &str, argument: &str, action: &str, old: u64, new: Option<u64>| {
        new.filter(|new| *new != old)?;
        let origin = history.origin(history.last(&[action, "create_ring"], argument));
        Some(format!("replaces the {name} of {}{origin}", span(old)))
    };
    let settled = || {
        ring.transition
            .as_ref()
            .filter(|transition| transition.settle_now)?;
        history.action(history.last(&["settle_transition"], ""))
    };
    match command {
        RingCommand::Pause { reason } => suspension(
            history.pause(),
            reason.is_some(),
            "`annulus ring resume RING`",
        ),
        RingCommand::Hold { reason } => suspension(
            history.hold(),
            reason.is_some(),
            "`annulus ring unhold RING`",
        ),
        RingCommand::Maintain { node, for_ms, .. } => {
            let until_ms = for_ms.map(|ms| history.state.ring_time_ms.saturating_add(ms));
            let verb = match (until_ms, ring.maintenance.get(node)) {
                (None, _) => "ends",
                (Some(until_ms), Some(old)) if until_ms < old.until_ms => "shortens",
                (Some(_), _) => "extends",
            };
            prefixed(verb, history.maintenance(node))
        }
        &RingCommand::SetLiveness {
            suspect_ms,
            down_ms,
        } => {
            let (old, action) = (&ring.config.liveness, "set_liveness");
            let suspect = setting(
                "suspect time",
                "suspect_ms=",
                action,
                old.suspect_ms,
                suspect_ms,
            );
            let down = setting("down time", "down_ms=", action, old.down_ms, down_ms);
            suspect.into_iter().chain(down).collect()
        }
        &RingCommand::SetTimes { soak_ms, grace_ms } => {
            let (old, action) = (&ring.config, "set_retention");
            let soak = setting("soak period", "soak_ms=", action, old.soak_ms, soak_ms);
            let grace = setting("grace period", "grace_ms=", action, old.grace_ms, grace_ms);
            soak.into_iter().chain(grace).collect()
        }
        RingCommand::SetWarmUp { warm_up } if !ring.config.warm_up.is_none() => {
            let (old, new) = (ring.config.warm_up.limit_ms(), Some(warm_up.limit_ms()));
            setting("warm-up", "warm_up=", "set_warm_up", old, new)
                .into_iter()
                .collect()
        }
        RingCommand::AutoRemove { after_ms } if *after_ms != ring.auto_remove_ms => {
            let record = history.last(&["set_auto_remove"], "");
            let old = match ring.auto_remove_ms {
                Some(ms) => Some(format!("after {}", span(ms))),
                None => record.map(|_| "turned off".to_owned()),
            };
            let old = old.map(|old| format!("automatic removal {old}{}", history.origin(record)));
            prefixed("replaces", old)
        }
        RingCommand::SetBalance { mode, .. } if *mode != ring.balance.settings.mode => {
            let record = history.last(&["set_balance"], "");
            let old = ring.balance.settings.mode.as_str();
            let old = record.map(|_| format!("balance mode {old}{}", history.origin(record)));
            prefixed("replaces", old)
        }
        RingCommand::Abort { change } => {
            let mut notes = prefixed("aborts", history.change(*change));
            let running = ring.transition.as_ref();
            if running.is_some_and(|transition| transition.changes.contains(change)) {
                notes.extend(prefixed("overrides", settled()));
            }
            notes
        }
        RingCommand::Settle => {
            let running = ring
                .transition
                .iter()
                .flat_map(|transition| &transition.changes);
            let mut notes = prefixed("settles", history.list(running.copied()));
            notes.extend(prefixed("repeats", settled()));
            notes
        }
        RingCommand::Convert { .. } | RingCommand::Repartition { .. } => {
            let record = history.last(&["convert_ring", "abort_repartition"], "");
            prefixed("follows", history.action(record))
        }
        RingCommand::Rebuild { node, .. } => {
            let earlier = ring
                .registered(node)
                .filter(|registration| registration.lost || registration.rebuilding);
            let origin = history.origin(history.last(&["replace_node"], &format!("by={node}")));
            let rebuild = earlier.map(|_| format!("the unfinished rebuild of {node}{origin}"));
            prefixed("repeats", rebuild)
        }
        RingCommand::AbortRepartition => prefixed("cancels", history.repartition()),
        RingCommand::DropPlan { plan } => {
            let committed = ring
                .plans
                .get(plan)
                .into_iter()
                .flat_map(|plan| &plan.committed);
            let verb = "the plan was committed, and dropping it does not undo";
            prefixed(verb, history.list(committed.copied()))
        }
        RingCommand::Delete { .. } => prefixed("ends", history.list(history.open(|_| true))),
        _ => Vec::new(),
    }
}

/// A ring has one pause and one hold, so a second operator's reason replaces the first one's.
fn suspension(current: Option<String>, sets: bool, lift: &str) -> Vec<String> {
    let note = current.map(|current| {
        if sets {
            format!("replaces {current}; one {lift} lifts both")
        } else {
            format!("lifts {current}")
        }
    });
    note.into_iter().collect()
}

fn prefixed(verb: &str, objects: impl IntoIterator<Item = String>) -> Vec<String> {
    let notes = objects.into_iter().map(|object| format!("{verb} {object}"));
    notes.collect()
}
