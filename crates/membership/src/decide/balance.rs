//! Configuring the load balancer, and starting its rounds. The leader plans a round from measurements that
//! other servers lack, so this checks only that the moves are allowed.

use std::collections::{BTreeMap, BTreeSet};

use annulus_balance::MAX_MOVES;
use annulus_ring::{Epoch, List, MemberState, NodeId, RingName, SlotChange, TransitionId};

use super::{Decision, abort, start};
use crate::{
    model::{
        Event, PendingSettings, Rejection, RingState, State, TargetFault,
        balance::{Cause, Measure, Mode, Moves, ROUND_MS, Settings},
    },
    rules::{
        balancing::{self, Unsupported},
        modes::Operation,
        planning::nothing_pending,
    },
};

pub(super) fn configure(
    state: &State,
    ring: &RingState,
    mode: Mode,
    every_ms: Option<u64>,
    by: Option<Measure>,
) -> Result<Decision, Rejection> {
    let every_ms = every_ms.unwrap_or(ring.balance.settings.every_ms);
    if !ROUND_MS.contains(&every_ms) {
        return Err(Rejection::BadRoundLength { found_ms: every_ms });
    }
    let is_single = ring.config.replication.rf == 1;
    let level = state.feature_level;
    let lacks = |by| !ring.config.supports(Operation::Balance(by), level);
    if by.is_some_and(|by| by != Measure::Requests && lacks(by)) {
        return Err(match lacks(Measure::Requests) {
            true => Unsupported::SingleReplica.into(),
            false => Unsupported::BySize.into(),
        });
    }
    // A ring with several replicas keeps a measure too, which applies once it has only one.
    let by_bytes = ring
        .mode()
        .first_level(Operation::Balance(Measure::Bytes), 1);
    let may_copy = by_bytes.is_some_and(|first| first <= level);
    let by = may_copy.then(|| by.or(ring.balance.settings.by).unwrap_or_default());
    if let Some(reason) = Unsupported::with(ring, by).filter(|_| mode != Mode::Off) {
        return Err(reason.into());
    }
    let mut decision = Decision::from(vec![Event::BalanceSet(Settings { mode, every_ms, by })]);
    if ring.balances_load() && mode != Mode::On {
        decision.notes.push(match is_single {
            true => "slots stay where they are until the next change evens out their counts".into(),
            false => "ownership now returns to equal slot counts by weight".into(),
        });
    }
    Ok(decision)
}

pub(super) fn start_round(
    name: &RingName,
    ring: &RingState,
    base_layout_epoch: Epoch,
    moves: &Moves,
) -> Result<Decision, Rejection> {
    start::may_start(name, ring)?;
    nothing_pending(ring)?;
    let is_settled = ring.chain.is_none() && ring.repartition.is_none();
    if !ring.balances_load()
        || !is_settled
        || base_layout_epoch != ring.layout_epoch
        || !(1..=MAX_MOVES).contains(&moves.slot_count())
    {
        return Err(Rejection::StaleTarget);
    }
    let target = checked_target(ring, moves)?;
    let mut events = Vec::new();
    if ring.config.replication.rf == 1 {
        events.push(Event::TransitionStarted {
            id: ring.last_transition.next(),
            changes: Vec::new(),
            joiners: Vec::new(),
            leavers: Vec::new(),
            weights: BTreeMap::new(),
            afterwards: PendingSettings::default(),
            requorum: None,
            target,
        });
    }
    events.push(Event::BalanceRoundStarted(moves.clone()));
    Ok(events.into())
}

pub(super) fn abort_round(
    ring: &RingState,
    id: TransitionId,
    node: &NodeId,
    cause: Cause,
) -> Result<Decision, Rejection> {
    ring.member(node)?;
    if ring.cache_round().is_none() {
        return Err(Rejection::NothingToReplan { node: node.clone() });
    }
    let mut decision = abort::requeue(ring, id)?;
    decision
        .events
        .push(Event::BalanceRoundFailed(node.clone(), cause));
    Ok(decision)
}

/// Each moving slot with its next owner, sorted.
fn checked_target(ring: &RingState, moves: &Moves) -> Result<Vec<SlotChange>, Rejection> {
    let pinned = balancing::pinned_slots(ring);
    let (mut seen, mut target) = (BTreeSet::new(), Vec::new());
    for transfer in &moves.transfers {
        let (from, to) = (ring.member(&transfer.from)?, ring.member(&transfer.to)?);
        let receives = to.state == MemberState::Active
            && to.weight.get() > 0
            && ring.is_up(to.handle)
            && !ring.maintenance.contains_key(&to.node_id);
        if transfer.slots.is_empty() {
            return Err(Rejection::StaleTarget);
        }
        let is_sorted = transfer.slots.is_sorted();
        for &slot in &transfer.slots {
            let fault = |reason| Err(Rejection::BadTarget { slot, reason });
            if !is_sorted || slot.index() >= ring.slots.slot_count() || !seen.insert(slot) {
                return fault(TargetFault::Order);
            }
            let list = ring.slots.list(slot);
            if list.first() != Some(&from.handle) || from.handle == to.handle {
                return fault(TargetFault::Owner);
            }
            if pinned.contains(&slot) {
                return fault(TargetFault::Unpinned(from.handle.0));
            }
            if !receives || !(ring.config.replication.rf == 1 || list.contains(&to.handle)) {
                return fault(TargetFault::NotEligible(to.handle.0));
            }
            let to = List::from(&[to.handle]);
            target.push(SlotChange { slot, to });
        }
    }
    target.sort_by_key(|change| change.slot);
    Ok(target)
}
