//! Keeps activations and repairs from waiting for a member that is away, when another one would do.

use std::collections::BTreeMap;

use annulus_ring::{Handle, List, Slot, SlotChange};

use crate::{
    decide::check_target,
    model::{RingCommand, RingState, TransitionState, external::ExternalCommand},
    reports::{Movers, derived::Unexamined},
    rules::{
        chain::without,
        external::{GoalRules, has_same_members, is_misdirected},
        fold,
        target::SetConstraints,
    },
};

pub(super) fn next(ring: &RingState, movers: &mut Movers) -> Option<ExternalCommand> {
    if let Some((&id, _)) = ring
        .external
        .running()
        .find(|(_, slot_move)| is_misdirected(ring, slot_move))
    {
        return Some(ExternalCommand::Redirect { id });
    }
    let running = ring.transition.as_ref()?;
    let derived = &mut movers.derived;
    if derived.away.is_empty() || ring.external.stopping.is_some() {
        return None;
    }
    let goals = match derived.detours.take() {
        Unexamined::All => goals(ring, running, &derived.away, running.target.iter()),
        Unexamined::Only(slots) => {
            let planned = slots
                .iter()
                .filter_map(|slot| running.target.get_key_value(slot));
            goals(ring, running, &derived.away, planned)
        }
    };
    if goals.is_empty() {
        return None;
    }
    // The proposal may fail.
    derived.detours = Unexamined::All;
    let transition = running.id;
    Some(ExternalCommand::Detour { transition, goals })
}

/// Other goals for the slots that wait for a member in `away`. A slot that has all its replicas keeps a goal that
/// an operator's change has given it.
fn goals<'a>(
    ring: &RingState,
    running: &TransitionState,
    away: &[Handle],
    planned: impl Iterator<Item = (&'a Slot, &'a List)>,
) -> Vec<SlotChange> {
    let changes = running.changes.iter().filter_map(|id| ring.changes.get(id));
    let only_repairs = { changes }.all(|record| record.change.forced_removal().is_some());
    let (dead, mut planner) = (ring.dead_handles(), None);
    let mut goals = Vec::new();
    for (&slot, planned) in planned {
        let current = ring.slots.list(slot);
        if has_same_members(planned, current) {
            let to = List::from(current);
            goals.extend(
                away.contains(&planned[0])
                    .then_some(SlotChange { slot, to }),
            );
            continue;
        }
        let lacks_replica =
            current.len() < planned.len() || current.iter().any(|handle| dead.contains(handle));
        let mut to = planned.clone();
        for arrival in without(planned, current) {
            // Maintenance is short, so only a missing replica is worth a detour around it.
            if (lacks_replica && away.contains(&arrival)) || (only_repairs && !ring.is_up(arrival))
            {
                let planner = planner.get_or_insert_with(|| Planner::new(ring));
                to = planner.replace(ring, slot, to, arrival);
            }
        }
        goals.extend((to != *planned).then_some(SlotChange { slot, to }));
    }
    goals
}

struct Planner {
    rules: GoalRules,
    /// How many replicas each member will have.
    loads: BTreeMap<Handle, u64>,
}

impl Planner {
    fn new(ring: &RingState) -> Self {
        let (rules, mut loads) = (GoalRules::of(ring), BTreeMap::new());
        let table = &rules.settled.slots;
        for member in table.slots().flat_map(|slot| table.list(slot)) {
            *loads.entry(*member).or_default() += 1;
        }
        Self { rules, loads }
    }

    /// `goal` with a current replica or else the emptiest live member in place of `arrival`, if the rules allow any.
    fn replace(&mut self, ring: &RingState, slot: Slot, goal: List, arrival: Handle) -> List {
        let current = ring.slots.list(slot);
        let with = |member: Handle| {
            let mut set = without(&goal, &[arrival]);
            set.push(member);
            set
        };
        let best = self
            .rules
            .candidates
            .iter()
            .filter(|candidate| !goal.contains(&candidate.handle) && candidate.weight.get() > 0)
            .filter(|candidate| {
                current.contains(&candidate.handle) || !ring.is_away(candidate.handle)
            })
            .filter(|candidate| self.rules.allow(slot, &goal, &with(candidate.handle)))
            .min_by_key(|candidate| {
                let load = self.loads.get(&candidate.handle).map_or(0, |load| load + 1);
                (
                    !current.contains(&candidate.handle),
                    (load << 20) / u64::from(candidate.weight.get()),
                )
            });
        let Some(member) = best.map(|candidate| candidate.handle) else {
            return goal;
        };
        *self.loads.entry(member).or_default() += 1;
        with(member)
    }
}

/// Starts to fix replica sets that break the placement rules, although some members are down. Detours then avoid those.
pub(super) fn begin_repair(ring: &RingState) -> Option<RingCommand> {
    if !ring.config.strategy.is_slots() || !ring.dead_handles().is_empty() {
        return None;
    }
    let fold = fold::fold_only(ring, &[]);
    let constraints = SetConstraints::over(&fold.candidates, ring.config.replication.rf);
    if ring
        .slots
        .slots()
        .all(|slot| constraints.check(ring.slots.list(slot)).is_ok())
    {
        return None;
    }
    let (target, base_layout_epoch) = (fold.target(ring).ok()?, ring.layout_epoch);
    check_target(ring, &fold, &target).ok()?;
    Some(match ring.chain {
        Some(_) => RingCommand::Realign {
            base_layout_epoch,
            target,
        },
        None => RingCommand::Start {
            changes: Vec::new(),
            base_layout_epoch,
            assigner_version: annulus_ring::ASSIGNER_VERSION,
            target,
        },
    })
}
