//! Among the moves that can start, those that replace a dead replica open first, fewest live replicas first.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use annulus_membership::{
    RingState,
    external::{Move, MoveId},
};
use annulus_ring::{Availability, Handle, Slot};

/// The leader chooses a move before it is committed, and other entries can come in between. So a move is in order if
/// it was so in any of this many states before it.
const RECENT_STATES: usize = 8;

/// A slot that has yet to reach its goal, and is in no move.
#[derive(Clone, Copy)]
struct Pending {
    /// The number of live replicas, if the goal replaces one that is dead or missing.
    live_replicas: Option<usize>,
    /// Whether its owner and its incoming members are up and out of maintenance, and no move to them has failed.
    can_start: bool,
}

type PendingSlots = BTreeMap<Slot, Pending>;

#[derive(Default)]
pub(super) struct RepairOrder {
    last_move: MoveId,
    recent: VecDeque<PendingSlots>,
}

/// The pending slots, if `next_move` and later moves had not opened.
fn pending_slots(ring: &RingState, next_move: MoveId) -> PendingSlots {
    let member = |handle: &Handle| ring.by_handle(*handle);
    let is_up = |handle: &Handle| {
        member(handle).is_some_and(|member| member.availability == Availability::Up)
    };
    let is_available = |handle: &Handle| {
        is_up(handle)
            && member(handle).is_some_and(|member| !ring.maintenance.contains_key(&member.node_id))
    };
    let can_receive = |handle: &Handle| {
        let node = member(handle).map(|member| &member.node_id);
        let mut moves = ring.external.in_transition();
        is_available(handle)
            && moves.all(|running| running.target.as_ref() != node || running.failure.is_none())
    };
    let is_moving = |slot: Slot| {
        let mut running = ring.external.running();
        running.any(|(id, running)| *id < next_move && running.overlaps(&[slot]))
    };
    let goals = ring.transition.iter().flat_map(|running| &running.target);
    let pending = goals.filter(|(slot, _)| !is_moving(**slot));
    let pending = pending.map(|(&slot, goal)| {
        let set = ring.slots.list(slot);
        let mut leaving = set.iter().filter(|handle| !goal.contains(handle));
        let is_repair = set.len() < goal.len() || leaving.any(|handle| !is_up(handle));
        let mut arriving = goal.iter().filter(|handle| !set.contains(handle));
        let pending = Pending {
            live_replicas: is_repair.then(|| set.iter().filter(|handle| is_up(handle)).count()),
            can_start: is_available(&set[0]) && arriving.all(can_receive),
        };
        (slot, pending)
    });
    pending.collect()
}

/// A repair that can start and has fewer live replicas than every slot of `opened`, with that number.
fn more_urgent(pending: &PendingSlots, opened: &Move) -> Option<(usize, Slot)> {
    let own = opened.slots.iter();
    let own = own.filter_map(|slot| pending[slot].live_replicas).min();
    let startable = pending.iter().filter(|(_, other)| other.can_start);
    let repairs = startable.filter_map(|(slot, other)| Some((other.live_replicas?, *slot)));
    repairs
        .min()
        .filter(|(live, _)| own.is_none_or(|own| *live < own))
}

impl RepairOrder {
    pub fn check(&mut self, ring: &RingState, drawn: &mut BTreeSet<&str>) -> Result<(), String> {
        let running = ring.external.running();
        for (id, opened) in running.filter(|(id, _)| **id > self.last_move) {
            if !opened.is_handover {
                self.check_move(ring, *id, opened, drawn)?;
            }
        }
        self.last_move = ring.external.last_move;
        self.recent.truncate(RECENT_STATES - 1);
        let next_move = MoveId(self.last_move.0 + 1);
        self.recent.push_front(pending_slots(ring, next_move));
        Ok(())
    }

    fn check_move(
        &self,
        ring: &RingState,
        id: MoveId,
        opened: &Move,
        drawn: &mut BTreeSet<&str>,
    ) -> Result<(), String> {
        let could_open =
            |pending: &&PendingSlots| opened.slots.iter().all(|slot| pending.contains_key(slot));
        // One step of the simulation can apply several entries, so the leader may have seen those of this step.
        let current = pending_slots(ring, id);
        let states = std::iter::once(&current).chain(&self.recent);
        let states: Vec<_> = states.take_while(could_open).collect();
        let [latest, _, ..] = states[..] else {
            return Ok(());
        };
        let startable = latest.values().filter(|pending| pending.can_start);
        let ranks: BTreeSet<_> = startable.map(|pending| pending.live_replicas).collect();
        if ranks.len() > 1 && ranks.contains(&None) {
            drawn.insert("repair beside other moves");
        }
        if ranks.iter().flatten().count() > 1 {
            drawn.insert("repairs of unequal urgency");
        }
        let passed_over = states.iter().map(|pending| more_urgent(pending, opened));
        match passed_over.collect::<Option<Vec<_>>>().as_deref() {
            Some([(live, slot), ..]) => Err(format!(
                "REPAIR-FIRST: move {id} of {:?} from {:?} to {:?} opened before the repair of slot {slot}, \
                 which has {live} live replica(s)",
                opened.slots, opened.source, opened.target
            )),
            _ => Ok(()),
        }
    }
}
