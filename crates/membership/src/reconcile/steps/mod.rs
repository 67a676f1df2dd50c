//! The reconciler, which derives the leader's next command from the state and the nodes' reports. `apply`
//! leaves no pending side effects, so a new leader simply continues from the same state.

pub(crate) mod auto_remove;
pub(crate) mod balance;
mod batch;
mod cache_round;
mod dead_owner;
mod delete;
pub(crate) mod exclusive;
mod exits;
mod expire;
mod external;
pub(crate) mod failover;
mod finish;
mod foreign_keys;
mod losses;
mod meanwhile;
mod overtaken;
mod proven;
mod refill;
mod repair;
mod restart;
mod salvage;
mod start;
pub(crate) mod tally;
mod tidy;
mod unknown_joiners;
mod warm_up;

use std::{collections::BTreeSet, ops::ControlFlow};

use annulus_ring::{Availability, NodeId, RingName, Step, Strategy, strategy::Node};

pub(crate) use self::{
    delete::differs,
    proven::{Gap, Missing, gather},
    tidy::even_owners,
};
pub use self::{expire::FORGET_AFTER_MS, start::starting};
pub(crate) use crate::reports::batches::SEAL_BUDGET_MS;
use crate::{
    decide::collected,
    health::fleet::joint_blocker,
    model::{
        Command, Founder, HandOver, MAX_BATCHES, MAX_TICK_MS, Rejection, RingCommand, RingState,
        State, TransitionState,
    },
    reconcile::{conversion, leaving, repartition, single, window},
    reports::{Reports, current},
    rules::{
        chain, fold, removal, strategy,
        transition::{leaving_owners, soak_left_ms},
    },
};

/// How long a failover may wait for seals and tails before another successor is tried, in ms.
pub const FAILOVER_BUDGET_MS: u64 = 5_000;
/// How long a joining node may be down before its transition restarts without it, in ms.
pub const REPLAN_AFTER_MS: u64 = 15 * 60 * 1000;
/// Keeps an entry with many batches below the log's limit of 8 MiB.
const MAX_BATCHED_BYTES: usize = 6 << 20;
/// The approximate interval between ticks while any ring-time deadline is pending, in ms.
pub const TICK_MS: u64 = 5_000;

/// What a ring's leader does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Propose this command.
    Propose(RingCommand),
    /// Call [`starting`] to choose which queued changes run together and compute their target.
    Plan,
}

/// The command that the leader should propose next for a ring, if any. `now_ms` is the leader's monotonic
/// clock.
pub fn next_step(
    state: &State,
    name: &RingName,
    reports: &mut Reports,
    now_ms: u64,
) -> Option<RingCommand> {
    match next(state, name, reports, now_ms)? {
        Next::Propose(command) => Some(command),
        Next::Plan => starting(state.rings.get(name)?),
    }
}

/// Like [`next_step`], but leaves computing a target to the caller. On a large ring that takes too long to do
/// while holding the leader's lock.
pub fn next(state: &State, name: &RingName, reports: &mut Reports, now_ms: u64) -> Option<Next> {
    let ring = state
        .rings
        .get(name)
        .filter(|ring| ring.recovery.is_none())?;
    reports.see(state, ring, now_ms);
    if ring.capabilities().has_movers {
        return external::next(state, ring, reports, now_ms);
    }
    ordered_work(state, ring, reports, now_ms)
        .or_else(|| meanwhile::rebalance(state, ring, reports, now_ms).map(Next::Propose))
        .or_else(|| losses::next_step(state, ring, reports).map(Next::Propose))
}

/// The most urgent work that nothing more urgent holds up.
fn ordered_work(
    state: &State,
    ring: &RingState,
    reports: &mut Reports,
    now_ms: u64,
) -> Option<Next> {
    if let ControlFlow::Break(command) = priority_work(state, ring, reports, now_ms) {
        return command.map(Next::Propose);
    }
    if ring.founded {
        // A transition starts only between batches, so no new round starts while one waits.
        let idle = ring.batches.is_empty();
        let waiting = start::waiting(ring);
        if let ControlFlow::Break(refusal) =
            foreign_keys::check(ring, reports, &waiting.accepted, now_ms)
        {
            return refusal.map(Next::Propose);
        }
        if !waiting.accepted.is_empty() || !waiting.refused.is_empty() {
            if ring.repartition.is_some() {
                // Only a stopping or dead member's change can be queued now. It and the cutover would wait for each other.
                return Some(Next::Propose(RingCommand::AbortRepartition));
            }
            return idle.then_some(Next::Plan);
        }
        if !removal::given_up(ring).is_empty() {
            return start::begin_empty(ring, reports)
                .filter(|_| idle)
                .map(Next::Propose);
        }
        if ring.chain.is_some() && chain::blocker(ring).is_none() {
            return idle.then_some(Next::Plan);
        }
    }
    // The deletions of an earlier repartition can take minutes, so the cutover goes first.
    repartition::next_step(ring, reports, now_ms)
        .or_else(|| refill::start(ring))
        .or_else(|| delete::released(ring, reports))
        .or_else(|| auto_remove::next_step(state, ring, reports, now_ms))
        .or_else(|| delete::permit(state, ring, reports, now_ms))
        .or_else(|| match ring.repartition {
            // Skip rebalancing during a repartition, because each new owner's slots would need verifying
            // again.
            Some(_) => None,
            None => tidy::tidy(ring, reports, now_ms),
        })
        .or_else(|| expire::next_step(ring, reports, now_ms))
        .or_else(|| balance::next_step(ring, reports, now_ms))
        .map(Next::Propose)
}

/// The next command for work that goes before new transitions: liveness changes, failovers, and anything
/// that is already running. `Break` means that no other work may start yet.
fn priority_work(
    state: &State,
    ring: &RingState,
    reports: &mut Reports,
    now_ms: u64,
) -> ControlFlow<Option<RingCommand>> {
    if let Some(command) = availability(ring, reports, now_ms) {
        return ControlFlow::Break(Some(command));
    }
    if let Some(running) = &ring.conversion {
        // A conversion finishes or is canceled even during a pause, because it stops every member.
        return ControlFlow::Break(conversion::next_step(ring, running, reports, now_ms));
    }
    if let Some(command) = refill::urgent(state, ring, reports) {
        return ControlFlow::Break(Some(command));
    }
    // Batches end even during a pause, so that slots do not stay sealed.
    let ends = match ring.capabilities().switches_by_batch {
        true => exclusive::finish(state, ring, reports, now_ms),
        false => finish::next_step(state, ring, reports, now_ms),
    };
    let ends = batched(ends);
    if ends.is_some() {
        return ControlFlow::Break(ends);
    }
    // A pause must not leave slots without an owner either, or a transition unable to end.
    if let Some(command) = window::next_step(ring, reports, now_ms)
        .or_else(|| exclusive::reassign(ring, reports))
        .or_else(|| balance::give_way(ring, reports, now_ms))
        .or_else(|| cache_round::stop(state, ring, reports, now_ms))
        .or_else(|| exclusive::renew_terms(ring, reports))
        .or_else(|| {
            let failovers = failover::next_step(ring, reports, now_ms);
            start_batches(ring, failovers)
        })
        .or_else(|| failover::promote(ring, reports, now_ms))
        .or_else(|| replan(ring, reports, now_ms))
        .or_else(|| failover::requeue(ring, reports, now_ms))
        .or_else(|| dead_owner::make_way(state, ring, reports))
        .or_else(|| warm_up::abort_unreadable(state, ring, reports, now_ms))
        .or_else(|| warm_up::repeat(ring, reports, now_ms))
        .or_else(|| overtaken::requeue(ring, reports))
        .or_else(|| exits::next_step(state, ring, reports, now_ms))
        .or_else(|| single::unseal(ring, reports, now_ms))
        .or_else(|| restart::finish_rebuild(ring, reports))
        .or_else(|| restart::maintenance(state, ring, reports))
        .or_else(|| cache_round::record_drops(ring, reports))
        .or_else(|| warm_up::record_late(ring, reports))
    {
        return ControlFlow::Break(Some(command));
    }
    let rolls_back = ring.transition_at(Step::FlippingBack).is_some();
    if ring.is_transition_paused() && !rolls_back && start::despite_pause(ring).is_none() {
        return ControlFlow::Break(delete::released(ring, reports));
    }
    if ring.paused.is_none()
        && let Some(command) = restart::hand_over(state, ring, reports, now_ms)
    {
        return ControlFlow::Break(Some(command));
    }
    // A cache's transition may be waiting for the dead member, whose slots may be unavailable meanwhile.
    if (ring.capabilities().has_leases || reports.recovers_cache)
        && ring.paused.is_none()
        && let Some(command) = auto_remove::next_step(state, ring, reports, now_ms)
    {
        return ControlFlow::Break(Some(command));
    }
    if let Some(running) = ring.running_refill() {
        return ControlFlow::Break(refill::advance(state, ring, running, reports));
    }
    if let Some(transition) = &ring.transition {
        let step = unknown_joiners::requeue(ring, transition)
            .or_else(|| next_transition_step(state, ring, transition, reports, now_ms));
        return ControlFlow::Break(step);
    }
    ControlFlow::Continue(())
}

/// One entry for as many of `steps` as the size of an entry allows.
fn batched(steps: Vec<HandOver>) -> Option<RingCommand> {
    let mut bytes = 0;
    let fits = |step: &HandOver| {
        // Upper bounds of the JSON, with the longest node IDs.
        bytes += 200
            + match step {
                HandOver::Begin { slots, .. } | HandOver::Intend { slots, .. } => 7 * slots.len(),
                HandOver::Commit { sealed, .. } => 120 * sealed.len(),
                HandOver::Succeed { fenced, .. } => 240 * fenced.len(),
                HandOver::Abort { .. } => 0,
            };
        bytes <= MAX_BATCHED_BYTES
    };
    let steps: Vec<HandOver> = steps.into_iter().take_while(fits).collect();
    (!steps.is_empty()).then_some(RingCommand::HandOvers(steps))
}

fn start_batches(ring: &RingState, mut steps: Vec<HandOver>) -> Option<RingCommand> {
    steps.truncate(MAX_BATCHES.saturating_sub(ring.batches.len()));
    batched(steps)
}

/// The command that commits changed availability, for all members that changed in the same direction.
fn availability(ring: &RingState, reports: &Reports, now_ms: u64) -> Option<RingCommand> {
    let mut changed = ring.members.values().filter_map(|member| {
        let availability = reports.availability(&member.node_id);
        (availability != member.availability).then_some((member, availability))
    });
    if changed
        .clone()
        .all(|(member, _)| reports.awaits_more_failures(ring, &member.node_id, now_ms))
    {
        return None;
    }
    let (first, availability) = changed.next()?;
    let others = changed
        .filter(|(_, other)| *other == availability)
        .map(|(member, _)| (member.node_id.clone(), member.incarnation));
    Some(RingCommand::Availability {
        node: first.node_id.clone(),
        incarnation: first.incarnation,
        availability,
        others: others.collect(),
    })
}

/// The tick to propose while a deadline in ring time, such as the end of a soak, is pending. `since_ms` is the
/// time since ring time last advanced, on the leader's monotonic clock.
#[must_use]
pub fn tick_due(state: &State, since_ms: u64) -> Option<Command> {
    let running = state.rings.values().filter(|ring| ring.recovery.is_none());
    let left = running.flat_map(|ring| {
        let grace = ring
            .retained
            .iter()
            .filter(|copies| !copies.kept.is_empty())
            .map(|copies| copies.grace_left_ms(ring.config.grace_ms, state.ring_time_ms));
        let maintenance = ring.maintenance.values();
        let maintenance =
            maintenance.map(|maintenance| maintenance.until_ms.saturating_sub(state.ring_time_ms));
        let cold = ring.refills.cold.values();
        let cold = cold.map(|cold| cold.until_ms.saturating_sub(state.ring_time_ms));
        let step = ring.step_timer_ms(state.ring_time_ms);
        let removals = ring
            .auto_removals
            .iter()
            .map(|removal| removal.left_ms(state.ring_time_ms));
        let timers = grace
            .chain(maintenance)
            .chain(removals)
            .chain(cold)
            .chain([step]);
        timers.filter(|left| *left > 0)
    });
    let soonest = left.min()?;
    (since_ms >= soonest.min(TICK_MS)).then_some(Command::Tick {
        elapsed_ms: since_ms.min(MAX_TICK_MS),
    })
}

/// The initial members for a bootstrap. If `nodes` is empty, these are all nodes with a queued join, or else
/// all that an external ring has declared.
///
/// # Errors
/// The rejection that `decide` would return, or one for a node that is disconnected or has data.
pub fn founders(
    state: &State,
    name: &RingName,
    nodes: &[NodeId],
    reports: &Reports,
    now_ms: u64,
) -> Result<Vec<Founder>, Rejection> {
    let ring = state
        .rings
        .get(name)
        .ok_or_else(|| Rejection::UnknownRing { ring: name.clone() })?;
    if ring.recovery.is_some() {
        return Err(Rejection::Recovering { ring: name.clone() });
    }
    if ring.founded {
        return Err(Rejection::AlreadyFounded { ring: name.clone() });
    }
    let mut nodes = if nodes.is_empty() {
        collected(ring)
    } else {
        nodes.to_vec()
    };
    if nodes.is_empty() && !ring.capabilities().has_agents {
        nodes.extend(ring.roster.keys().cloned());
    }
    let mut seen = BTreeSet::new();
    nodes.retain(|node| seen.insert(node.clone()));
    // A jump ring numbers its buckets in this order.
    if ring.config.strategy != Strategy::Jump {
        nodes.sort();
    }
    let mut founders = Vec::new();
    for node in &nodes {
        let not_registered = || Rejection::NotRegistered { node: node.clone() };
        let registered = ring.registered(node).ok_or_else(not_registered)?;
        if ring.capabilities().has_agents {
            let report = reports.node(node);
            let linked = report.filter(|report| report.linked);
            let linked = linked.ok_or_else(|| Rejection::NotLinked {
                node: node.clone(),
                silent_ms: report.map(|report| now_ms.saturating_sub(report.heard_ms)),
            })?;
            if !linked.empty || linked.incarnation != registered.incarnation {
                return Err(not_registered());
            }
        }
        founders.push(Founder {
            node: node.clone(),
            incarnation: registered.incarnation,
        });
    }
    if founders.is_empty() {
        return Err(Rejection::NoFounders);
    }
    Ok(founders)
}

/// Builds the bootstrap command and its placement. Like [`starting`], it reads only the ring and may take
/// a second.
///
/// # Errors
/// The rejection that `decide` would return.
pub fn bootstrap_command(
    ring: &RingState,
    founders: Vec<Founder>,
    accept: bool,
) -> Result<RingCommand, Rejection> {
    let nodes: BTreeSet<NodeId> = founders
        .iter()
        .map(|founder| founder.node.clone())
        .collect();
    let members = fold::new_members(ring, &nodes, annulus_ring::MemberState::Active);
    let mut candidates: Vec<Node> = members.iter().map(Node::from).collect();
    if candidates
        .iter()
        .all(|candidate| candidate.weight.get() == 0)
    {
        return Err(Rejection::NoWeight);
    }
    let order: Vec<NodeId> = founders
        .iter()
        .map(|founder| founder.node.clone())
        .collect();
    strategy::by_bucket(&mut candidates, &order);
    let config = &ring.config;
    let (seed, bits, rf) = (config.seed, config.slot_bits, config.replication.rf);
    let table = config.strategy.table(seed, bits, rf, &candidates)?;
    let target = annulus_ring::placement::diff(&ring.slots, &table);
    Ok(RingCommand::Found {
        founders,
        accept,
        target,
    })
}

/// Restarts the running transition if it depends on a joining node that has been down for
/// [`REPLAN_AFTER_MS`], or on a member that was declared dead.
fn replan(ring: &RingState, reports: &Reports, now_ms: u64) -> Option<RingCommand> {
    let transition = ring.transition.as_ref()?;
    if transition.step >= Step::Switched || ring.has_switched_slots() || transition.is_refill() {
        return None;
    }
    let gone = ring.members.values().find(|member| {
        let down_ms = reports.down_ms(&member.node_id, now_ms);
        let overdue = transition.joining.contains(&member.node_id)
            && down_ms.is_some_and(|down| down >= REPLAN_AFTER_MS);
        member.availability == Availability::Down
            && (overdue || ring.is_force_removed(&member.node_id))
            && ring.moves_with(member.handle)
    })?;
    Some(RingCommand::Replan {
        transition: transition.id,
        without: gone.node_id.clone(),
    })
}

fn next_transition_step(
    state: &State,
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
    now_ms: u64,
) -> Option<RingCommand> {
    // Check this before counting owners, which scans the target while sealed slots wait for this pass.
    if !ring.capabilities().switches_by_batch && !batch::should_start_round(ring, reports, now_ms) {
        return None;
    }
    if leaving_owners(ring, transition) > 0 {
        if ring.capabilities().switches_by_batch {
            let batches = exclusive::start(ring, transition, reports, now_ms);
            return start_batches(ring, batches);
        }
        let handovers = leaving::from_outgoing_owners(ring, transition, reports);
        let round = batch::round(ring, reports, handovers, now_ms);
        return start_batches(ring, round);
    }
    if !ring.batches.is_empty() || soak_left_ms(ring, transition, state.ring_time_ms) > 0 {
        return None;
    }
    if unverified_joiners(transition, reports).next().is_some()
        || reports.blocking_problems(ring, transition).next().is_some()
        || !warm_up::purged(ring, transition, reports, now_ms).is_empty()
        || single::delay(ring, transition, reports, now_ms).is_some()
        || (transition.step == Step::Verified && joint_blocker(ring, reports, now_ms).is_some())
    {
        return None;
    }
    let evidence = gather(state, ring, transition, reports).ok()?;
    let advance = RingCommand::Advance {
        transition: transition.id,
        from_step: transition.step,
        evidence,
    };
    Some(warm_up::record_cold(ring, transition, reports).unwrap_or(advance))
}

/// The joiners that a peer must reach before the transition advances, each with a message.
pub(crate) fn unverified_joiners<'a>(
    transition: &'a TransitionState,
    reports: &'a Reports,
) -> impl Iterator<Item = (&'a NodeId, String)> {
    let joiners = transition
        .joining
        .iter()
        .filter(|_| transition.step < Step::Switched);
    joiners.filter_map(|node| Some((node, reports.unverified(node)?)))
}
