//! When the leader records a cache's losses, and starts and ends its [refills](crate::rules::refill).

use std::collections::BTreeMap;

use annulus_ring::{Handle, Member, NodeId, Slot, Step};

use super::{current, gather, repair};
use crate::{
    health::Fault,
    model::{
        RingCommand, RingState, Spans, State, TransitionState,
        refill::{Loss, RefillCommand, Shortfall},
    },
    reports::{NodeReport, Reports, gaps::RingGaps},
    rules::transition::soak_left_ms,
};

/// How often refills may stop or delay other work. A server that keeps restarting would otherwise block every
/// change, including its own drain.
const MAX_INTERRUPTIONS: u8 = 3;

/// The work that goes before failovers and other transitions.
pub(super) fn urgent(state: &State, ring: &RingState, reports: &Reports) -> Option<RingCommand> {
    let reports_losses = || {
        let mut members = ring
            .members
            .keys()
            .filter_map(|node| current(ring, reports, node));
        members.any(|report| report.loss.is_some())
    };
    // Without refills, an emptied owner would overwrite its replicas.
    if state.rules().refills_without_warm_up
        && ring.has_refillable_replicas()
        && !ring.wants_losses()
        && reports_losses()
    {
        return Some(RingCommand::Refill(RefillCommand::EnableWithoutWarmUp));
    }
    if !ring.refills.is_supported && ring.running_refill().is_none() {
        let enables = ring.wants_losses() && reports_losses();
        return enables.then_some(RingCommand::Refill(RefillCommand::Enable));
    }
    let losses = new_losses(ring, reports);
    if !losses.is_empty() || ring.must_stop_refill() || !ring.slots_of_unfilled_owners().is_empty()
    {
        let mut after = ring.clone();
        let avoided = RingGaps::new(ring, reports).worse_successors();
        after.plan_refill(&losses, &avoided, false, state.ring_time_ms);
        let starts = may_go_first(&after) && after.refillable().next().is_some();
        return Some(RingCommand::Refill(RefillCommand::Plan {
            losses,
            starts,
            avoided,
        }));
    }
    if let Some(repair) = repair::before_transition(ring, reports) {
        return Some(repair);
    }
    let start = start(ring).or_else(|| close_gaps(ring, reports))?;
    let soaks = |transition| soak_left_ms(ring, transition, state.ring_time_ms) > 0;
    if ring.paused.is_none() && ring.transition.as_ref().is_some_and(soaks) {
        return Some(RingCommand::Settle);
    }
    may_go_first(ring).then_some(start)
}

/// The command that starts a refill, if a replica can get one.
pub(super) fn start(ring: &RingState) -> Option<RingCommand> {
    ring.refillable().next()?;
    Some(start_with(BTreeMap::new()))
}

fn start_with(losses: BTreeMap<NodeId, Loss>) -> RingCommand {
    RingCommand::Refill(RefillCommand::Plan {
        losses,
        starts: true,
        avoided: BTreeMap::new(),
    })
}

/// The command that refills the serving replicas whose [gaps](crate::reports::gaps) ask for it. It interrupts nothing.
fn close_gaps(ring: &RingState, reports: &Reports) -> Option<RingCommand> {
    if ring.transition.is_some() || ring.paused.is_some() || !ring.batches.is_empty() {
        return None;
    }
    let is_ready = |member: &Member| {
        can_copy(ring, reports, member) && !reports.health(ring, member).has(Fault::Stopping)
    };
    let gaps = RingGaps::new(ring, reports);
    let mut targets: BTreeMap<Handle, Vec<Slot>> = BTreeMap::new();
    for slot in gaps.requested() {
        let readers = gaps.readers(slot);
        if readers.first().copied() == ring.sets(slot).owner()
            && readers
                .iter()
                .all(|handle| ring.by_handle(*handle).is_some_and(is_ready))
        {
            for member in gaps.targets(slot) {
                targets.entry(member).or_default().push(slot);
            }
        }
    }
    start_for(ring, targets)
}

/// Whether the agent of `member` can take part in a refill.
pub(super) fn can_copy(ring: &RingState, reports: &Reports, member: &Member) -> bool {
    let report = current(ring, reports, &member.node_id);
    report.is_some_and(|report| report.loss.is_some() && !report.is_unchecked)
        && !reports.health(ring, member).has(Fault::NotConnected)
}

/// The command that refills these serving replicas, if there are any.
pub(super) fn start_for(
    ring: &RingState,
    targets: BTreeMap<Handle, Vec<Slot>>,
) -> Option<RingCommand> {
    let losses: BTreeMap<_, _> = targets
        .into_iter()
        .filter_map(|(member, slots)| {
            let node = &ring.by_handle(member)?.node_id;
            // The ID stays, because this answers no reported loss.
            let id = ring.refills.recorded.get(node).copied().unwrap_or(0);
            let slots = Spans::of(slots);
            Some((node.clone(), Loss { id, slots }))
        })
        .collect();
    (!losses.is_empty()).then(|| start_with(losses))
}

fn new_losses(ring: &RingState, reports: &Reports) -> BTreeMap<NodeId, Loss> {
    let of_member = |(node, member): (&NodeId, &Member)| {
        let loss = reports.health(ring, member).unrecorded_loss()?;
        // A member that is down goes on missing writes, so its loss is final only once it is up.
        let owns = |slot| ring.sets(slot).owner() == Some(member.handle);
        (!ring.is_down(node) || loss.slots.slots().any(owns)).then(|| (node.clone(), loss.clone()))
    };
    ring.members.iter().filter_map(of_member).collect()
}

/// Whether a refill may start ahead of the running transition and the queued changes.
fn may_go_first(ring: &RingState) -> bool {
    may_interrupt(ring, ring.refills.interruptions < MAX_INTERRUPTIONS)
}

/// The same for a refill whose caller limits how often it delays other work.
pub(super) fn may_interrupt(ring: &RingState, is_within_limit: bool) -> bool {
    // The slots of a dead member may be unavailable until its removal ends.
    let may_interrupt = is_within_limit && ring.forced_removals().next().is_none();
    let is_paused = ring.paused.is_some();
    match &ring.transition {
        None => may_interrupt || is_paused || ring.open_changes().next().is_none(),
        Some(transition) => {
            (may_interrupt || ring.drops_last_source())
                && transition.step < Step::Switched
                && (transition.is_refill() || !is_paused)
        }
    }
}

/// The next step of the running refill. A store's problem does not block it, so the warm-up limit always ends it.
pub(super) fn advance(
    state: &State,
    ring: &RingState,
    refill: &TransitionState,
    reports: &Reports,
) -> Option<RingCommand> {
    let evidence = gather(state, ring, refill, reports).ok();
    let evidence = evidence.filter(|_| ring.batches.is_empty())?;
    let (transition, from_step) = (refill.id, refill.step);
    if from_step != Step::CatchingUp {
        return Some(RingCommand::Advance {
            transition,
            from_step,
            evidence,
        });
    }
    let mut shortfalls = BTreeMap::new();
    for node in evidence
        .nodes
        .into_iter()
        .map(|node_evidence| node_evidence.node)
    {
        // A handshake names the acknowledged epoch, but not the losses.
        let report = current(ring, reports, &node)
            .filter(|report| report.has_reported() && !report.is_unchecked)?;
        let shortfall = shortfall(ring, refill, ring.members.get(&node)?, report);
        // A member that was emptied again gets another refill.
        if shortfall != Shortfall::default() && !ring.refills.waiting.contains_key(&node) {
            shortfalls.insert(node, shortfall);
        }
    }
    Some(RingCommand::Refill(RefillCommand::Finish {
        transition,
        shortfalls,
    }))
}

fn shortfall(
    ring: &RingState,
    refill: &TransitionState,
    member: &Member,
    report: &NodeReport,
) -> Shortfall {
    let session = refill.session();
    let unfinished = ring.refilling_slots(member.handle).filter(|slot| {
        let progress = report.slots.get(&(session, *slot));
        progress.is_none_or(|progress| progress.copied.is_none())
    });
    let drops = report.warm_up_loss.filter(|loss| loss.session == session);
    let drops = drops.unwrap_or_default();
    Shortfall {
        unfinished: unfinished.count() as u32,
        // Replicas drop writes that arrive out of order at any time, not only during a refill.
        skipped_entries: drops
            .skipped_entries
            .saturating_sub(drops.dropped.unordered),
    }
}
