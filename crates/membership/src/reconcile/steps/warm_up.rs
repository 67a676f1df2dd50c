//! A cache's warm-up that falls short: the leader repeats it while time remains, aborts it if an entry cannot
//! be copied, and otherwise records what is missing.
//!
//! A purge also deletes the fields that keep a copied entry from undoing a client's write. Only a new session
//! rejects every entry that was read before the purge, so the whole transition starts again.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{NodeId, SessionId, Slot, Step, TransitionId};

use super::{current, repair};
use crate::{
    health::risk::check_abort,
    model::{
        ChangePhase, ColdMove, DropCounts, RingCommand, RingState, State, TransitionState,
        balance::Cause,
    },
    reports::{Reports, WarmUpLoss, gaps},
    rules::{cache, evidence},
};

pub(super) fn loss(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
    node: &NodeId,
) -> Option<WarmUpLoss> {
    let loss = current(ring, reports, node)?.warm_up_loss?;
    (loss.session == transition.session()).then_some(loss)
}

pub(super) fn losses<'a>(
    ring: &'a RingState,
    reports: &'a Reports,
) -> impl Iterator<Item = WarmUpLoss> + 'a {
    ring.members
        .keys()
        .filter_map(move |node| current(ring, reports, node)?.warm_up_loss)
}

pub(super) fn applies(ring: &RingState, reports: &Reports) -> bool {
    reports.recovers_cache && !ring.config.warm_up.is_none()
}

/// The purged members for whose sake the transition will start again, and so must not switch.
pub(super) fn purged<'a>(
    ring: &'a RingState,
    transition: &TransitionState,
    reports: &Reports,
    now_ms: u64,
) -> Vec<&'a NodeId> {
    // The slots of a dead member are unavailable until the switch.
    let is_removal = |id| {
        ring.changes
            .get(id)
            .is_some_and(|record| record.removal().is_some())
    };
    if !applies(ring, reports)
        || transition.step >= Step::Switched
        || transition.changes.iter().any(is_removal)
        || !reports.warm_up.may_repeat(ring, transition, now_ms)
    {
        return Vec::new();
    }
    let is_purged =
        |node: &&NodeId| loss(ring, transition, reports, node).is_some_and(|loss| loss.purged);
    ring.members.keys().filter(is_purged).collect()
}

/// Starts the transition again once all purged members are up.
pub(super) fn repeat(ring: &RingState, reports: &mut Reports, now_ms: u64) -> Option<RingCommand> {
    let transition = ring.transition.as_ref().filter(|_| ring.paused.is_none())?;
    let purged = purged(ring, transition, reports, now_ms);
    let is_up =
        |node: &&NodeId| !ring.is_down(node) && reports.store_down_ms(node, now_ms).is_none();
    if purged.is_empty() || !purged.iter().all(is_up) {
        return None;
    }
    reports.warm_up.note_repeat(transition, now_ms);
    Some(RingCommand::Requeue {
        transition: transition.id,
    })
}

/// Why `node` has dropped an entry that an abort would keep, if it has.
fn drop_cause(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
    node: &NodeId,
) -> Option<Cause> {
    let dropped = loss(ring, transition, reports, node)?.dropped;
    // A full replica that only keeps slots drops writes with or without the change, which may be meant to relieve it.
    let receives = || {
        let mut slots = transition.target.keys();
        let own = ring.handle(node);
        slots.any(|slot| ring.sets(*slot).gainers().any(|gainer| Some(gainer) == own))
    };
    let evicts_more =
        || dropped.evicted > 0 && !has_as_much_memory(ring, transition, reports, node);
    if dropped.unreadable > 0 {
        Some(Cause::Unreadable)
    } else if (dropped.full > 0 || evicts_more()) && receives() {
        Some(Cause::Full)
    } else {
        (dropped.too_large > 0).then_some(Cause::TooLarge)
    }
}

/// Whether `node` will have as much memory for each slot as the owners of its incoming slots have now. It then evicts
/// only what they would evict anyway. O(slots x rf).
fn has_as_much_memory(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
    node: &NodeId,
) -> bool {
    let Some(own) = ring.handle(node) else {
        return false;
    };
    let (mut before, mut after, mut sources) = (BTreeMap::new(), 0_u128, BTreeSet::new());
    for slot in ring.slots.slots() {
        let old = ring.slots.list(slot);
        for handle in old {
            *before.entry(*handle).or_insert(0_u128) += 1;
        }
        let is_held = match transition.target.get(&slot) {
            Some(new) => new.contains(&own),
            None => old.contains(&own),
        };
        after += u128::from(is_held);
        if is_held && !old.contains(&own) {
            sources.extend(old.first().copied());
        }
    }
    let limit = |handle| {
        let report = current(ring, reports, &ring.by_handle(handle)?.node_id)?;
        report.gaps.memory_limit.map(u128::from)
    };
    sources.into_iter().all(|source| {
        let limits = limit(own).zip(limit(source));
        limits.is_some_and(|(own, theirs)| own * before[&source] >= theirs * after)
    })
}

/// A node that is about to get slots without their entries, because the warm-up has run out or the ring has none.
/// A hit ratio and a limit of 0 ask for that.
fn overdue(
    state: &State,
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
) -> Option<NodeId> {
    let warm_up = ring.config.warm_up;
    let guarded = |node: &NodeId| current(ring, reports, node).filter(|report| report.needs_copies);
    if warm_up.is_none() && transition.step < Step::Switched {
        // A source's count of keys is seconds old, so even one that reports none may have some.
        let slots = transition.target.keys();
        return slots
            .flat_map(|slot| ring.sets(*slot).gainers())
            .filter_map(|gainer| Some(&ring.by_handle(gainer)?.node_id))
            .find(|node| guarded(node).is_some())
            .cloned();
    }
    if transition.step != Step::Copying
        || ring.paused.is_some()
        || warm_up.limit_ms() == 0
        || warm_up.hit_ratio_permille().is_some()
        || cache::warm_up_left_ms(ring, transition, state.ring_time_ms) > 0
    {
        return None;
    }
    let mut copies = evidence::barrier(ring, transition).copies.into_iter();
    copies.find_map(|(node, sources)| {
        let report = guarded(&node)?;
        let is_uncopied = |slot: &Slot| {
            let progress = report.slots.get(&(transition.session(), *slot));
            progress.is_none_or(|progress| progress.copied.is_none())
        };
        sources.values().flatten().any(is_uncopied).then_some(node)
    })
}

/// A member that has lost its incoming entries, if neither another attempt nor a refill will bring them back. A hit
/// ratio and a limit of 0 accept that.
fn purged_for_good(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
    now_ms: u64,
) -> Option<NodeId> {
    let warm_up = ring.config.warm_up;
    if transition.step >= Step::Switched
        || ring.refills_replicas()
        || warm_up.limit_ms() == 0
        || warm_up.hit_ratio_permille().is_some()
        || reports.warm_up.may_repeat(ring, transition, now_ms)
    {
        return None;
    }
    let is_purged =
        |node: &&NodeId| loss(ring, transition, reports, node).is_some_and(|loss| loss.purged);
    ring.members.keys().find(is_purged).cloned()
}

/// A replica that stays, and that the switch would make the owner of a slot although it lacks keys. An incoming
/// replica copies from the owner instead. A limit of 0 accepts the loss.
fn lacking(ring: &RingState, transition: &TransitionState, reports: &Reports) -> Option<NodeId> {
    if !ring.refills_replicas()
        || transition.step >= Step::Switched
        || (!ring.config.warm_up.is_none() && ring.config.warm_up.limit_ms() == 0)
    {
        return None;
    }
    transition.target.iter().find_map(|(slot, new)| {
        let (owner, peers) = ring.slots.list(*slot).split_first()?;
        let next = *new.first().filter(|next| peers.contains(next))?;
        let (has, needs) = (
            gaps::of(ring, reports, next)?,
            gaps::of(ring, reports, *owner)?,
        );
        // A full cache evicts everywhere, which must not stop the join that relieves it.
        let loses = match transition
            .draining
            .contains(&ring.by_handle(*owner)?.node_id)
        {
            true => has.lacks_for_good(needs, *slot),
            false => has.is_worse_than(needs, *slot),
        };
        let member = ring.by_handle(next).filter(|_| loses)?;
        Some(member.node_id.clone())
    })
}

/// Aborts the planned changes once they would lose a key.
pub(super) fn abort_unreadable(
    state: &State,
    ring: &RingState,
    reports: &Reports,
    now_ms: u64,
) -> Option<RingCommand> {
    let transition = ring.transition.as_ref()?;
    if !reports.recovers_cache || transition.step > Step::Switched {
        return None;
    }
    let change = *cache::aborted_if_unreadable(ring, transition).first()?;
    let members = ring.members.keys().filter(|_| applies(ring, reports));
    let dropping = members
        .filter_map(|node| Some((node.clone(), drop_cause(ring, transition, reports, node)?)));
    let slow = overdue(state, ring, transition, reports).map(|node| (node, Cause::Slow));
    let lost = purged_for_good(ring, transition, reports, now_ms).map(|node| (node, Cause::Lost));
    let lacking = lacking(ring, transition, reports).or_else(|| repair::unrepaired(ring, reports));
    let (node, cause) = dropping
        .chain(lost)
        .chain(lacking.map(|node| (node, Cause::Lacking)))
        .chain(slow)
        .find(|(_, cause)| *cause == Cause::Unreadable || state.rules().aborts_for_drops)?;
    // A rollback must not lose other entries for the sake of this one.
    let is_safe =
        transition.step < Step::Switched || check_abort(ring, change, reports, now_ms).is_ok();
    is_safe.then_some(RingCommand::AbortUnreadable {
        transition: transition.id,
        node,
        cause: (cause != Cause::Unreadable).then_some(cause),
    })
}

/// The command that must precede the switch, or the end of the soak or of a rollback, if entries are missing.
/// O(moving slots x rf).
pub(super) fn record_cold(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
) -> Option<RingCommand> {
    match transition.step {
        _ if !applies(ring, reports) => None,
        Step::Joint => count(ring, transition, reports),
        Step::Switched => recount(ring, transition.id, reports),
        Step::FlippingBack => count_rollback(ring, transition, reports),
        _ => None,
    }
}

/// Records the drops that nodes report after their transition has ended, and those of a rollback.
pub(super) fn record_late(ring: &RingState, reports: &Reports) -> Option<RingCommand> {
    if !applies(ring, reports) {
        return None;
    }
    let reported: BTreeSet<_> = losses(ring, reports)
        .map(|loss| TransitionId(loss.session.0))
        .collect();
    let mut ended = reported.into_iter().filter(|id| ring.running(*id).is_err());
    ended.find_map(|id| recount(ring, id, reports))
}

/// The entries that `losses` count in total, and by reason.
fn sum(losses: impl Iterator<Item = (u64, DropCounts)>) -> (u64, DropCounts) {
    let add = u64::saturating_add;
    losses.fold(
        Default::default(),
        |(total, by_reason): (u64, DropCounts), (count, reasons)| {
            (add(total, count), by_reason.combine(reasons, add))
        },
    )
}

/// Raises a transition's recorded counts to the reported ones. They never fall, because a new leader may lack reports.
fn recount(ring: &RingState, transition: TransitionId, reports: &Reports) -> Option<RingCommand> {
    let record = ring
        .changes
        .values()
        .find(|record| record.belongs_to(transition))?;
    let known = record.cold.unwrap_or_default();
    // Continuing drops must not hold up the end of the soak.
    if known.is_recounted && !record.phase.ended() {
        return None;
    }
    let losses = losses(ring, reports).filter(|loss| loss.session == SessionId::from(transition));
    // The slots of a node that was purged before the switch are counted whole.
    let losses = losses.filter(|loss| !loss.purged || known.purged == 0);
    let (total, dropped) = sum(losses.map(|loss| match record.phase {
        ChangePhase::Aborted => (loss.rollback_dropped.total(), loss.rollback_dropped),
        _ => (loss.skipped_entries, loss.dropped),
    }));
    let dropped = dropped.combine(known.dropped, u64::max);
    let skipped_entries = total.max(known.skipped_entries).max(dropped.total());
    let cold = ColdMove {
        skipped_entries,
        dropped,
        is_recounted: true,
        ..known
    };
    (skipped_entries > known.skipped_entries)
        .then_some(RingCommand::RecordCold { transition, cold })
}

/// Counts a rollback's drops once before it ends, because a joiner's report leaves the ring with it.
fn count_rollback(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
) -> Option<RingCommand> {
    let record = ring.changes.get(&transition.withdrawn?)?;
    let known = record.cold.unwrap_or_default();
    if known.is_rollback || !record.belongs_to(transition.id) {
        return None;
    }
    let losses = losses(ring, reports).filter(|loss| loss.session == transition.session());
    let (_, reported) = sum(losses.map(|loss| (0, loss.rollback_dropped)));
    // A write during the soak replaces the source's copy of a key that the move has dropped.
    let dropped = reported.combine(known.dropped, u64::max);
    let cold = ColdMove {
        skipped_entries: dropped.total(),
        dropped,
        is_recounted: true,
        is_rollback: true,
        ..ColdMove::default()
    };
    (!cold.is_empty()).then_some(RingCommand::RecordCold {
        transition: transition.id,
        cold,
    })
}

/// The keys in so many average slots of each source. `None` unless all of them have reported their size.
fn estimate_keys(
    ring: &RingState,
    reports: &Reports,
    slots: &BTreeMap<NodeId, u64>,
) -> Option<u64> {
    let shares = ring.shares();
    slots.iter().try_fold(0_u64, |total, (source, count)| {
        let (held, _) = shares.get(source)?;
        let keys = reports.stored_keys.get(source)?.saturating_mul(*count);
        Some(total.saturating_add(keys.checked_div(u64::from(*held))?))
    })
}

/// Counts what is missing at the switch.
fn count(ring: &RingState, transition: &TransitionState, reports: &Reports) -> Option<RingCommand> {
    let mut running = ring
        .changes
        .values()
        .filter(|record| matches!(record.phase, ChangePhase::Running(_)));
    running.find(|record| record.cold.is_none())?;
    let (session, mut cold) = (transition.session(), ColdMove::default());
    let mut missing = BTreeMap::<NodeId, u64>::new();
    let required = ring.config.warm_up.hit_ratio_permille();
    for (node, sources) in evidence::barrier(ring, transition).copies {
        let Some(report) = current(ring, reports, &node) else {
            continue;
        };
        let is_purged = loss(ring, transition, reports, &node).is_some_and(|loss| loss.purged);
        let has_hits = report
            .hits
            .zip(required)
            .is_some_and(|((of, hits), required)| of == session && hits >= required);
        let alive = sources
            .iter()
            .filter(|(source, _)| !ring.is_force_removed(source));
        for (source, slot) in alive.flat_map(|(source, slots)| std::iter::repeat(source).zip(slots))
        {
            let progress = report.slots.get(&(session, *slot));
            let is_uncopied =
                !is_purged && progress.is_none_or(|progress| progress.copied.is_none());
            cold.of += 1;
            cold.purged += u32::from(is_purged);
            cold.unfinished += u32::from(is_uncopied && !has_hits);
            cold.cut_short += u32::from(is_uncopied && has_hits);
            if is_purged || is_uncopied {
                *missing.entry(source.clone()).or_default() += 1;
            }
        }
    }
    cold.uncopied_keys = estimate_keys(ring, reports, &missing).unwrap_or(0);
    let losses = losses(ring, reports).filter(|loss| loss.session == session && !loss.purged);
    (cold.skipped_entries, cold.dropped) =
        sum(losses.map(|loss| (loss.skipped_entries, loss.dropped)));
    (!cold.is_empty()).then_some(RingCommand::RecordCold {
        transition: transition.id,
        cold,
    })
}
