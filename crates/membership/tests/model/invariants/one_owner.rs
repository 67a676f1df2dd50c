//! ONE-OWNER: a slot's owner changes only by a committed handover, in a new ownership term, after the old
//! owner sealed. The successor holds all of the old owner's writes. With rf 1, the switch and its
//! rollback are the handover.

use std::collections::BTreeSet;

use annulus_membership::{
    HandOver, HandoverBatch, MAX_BATCHES, MAX_SEALED, RingCommand, RingState,
};
use annulus_ring::{Slot, Step, admission::Intent};

use super::{Memory, Seen, as_set, commit_of, ensure, is_single};
use crate::node::Node;

pub fn check(seen: &Seen<'_>, _: &Memory) -> Result<(), String> {
    let Some((before, after)) = seen.rings() else {
        return Ok(());
    };
    let Some(command) = seen.done() else {
        return Ok(());
    };
    batches(after)?;
    if !before.founded {
        return Ok(());
    }
    if before.converted != after.converted {
        return converted(seen, before, after);
    }
    for slot in after.slots.slots() {
        let (was, is) = (before.sets(slot).owner(), after.sets(slot).owner());
        let (then, now) = (before.reigns[slot.index()], after.reigns[slot.index()]);
        let is_settled = before.sets(slot).step == Some(Step::Switched);
        let same_first = before.slots.list(slot).first() == after.slots.list(slot).first();
        if was == is && (same_first || is_settled && is_single(seen, before)) {
            ensure(then == now, || {
                format!("slot {slot}: a new reign of the same owner")
            })?;
            continue;
        }
        ensure(now == after.epoch, || {
            format!("slot {slot}: a new owner in an old reign")
        })?;
        match (command, commit_of(command, before, slot)) {
            (_, Some((HandOver::Commit { .. }, batch))) => {
                handed_over(seen, before, after, slot, batch)?;
            }
            (_, Some((HandOver::Succeed { .. }, batch))) => {
                succeeded(seen, before, after, slot, batch)?;
            }
            (RingCommand::BeginEmpty { .. }, _) => begun_empty(seen, before, after, slot)?,
            (RingCommand::Advance { .. }, _) if is_single(seen, before) => {
                switched(seen, before, after, slot)?;
            }
            // NO-LOST-WRITE checks what the old owner holds.
            (RingCommand::Abort { .. }, _)
                if is_single(seen, before) && after.sets(slot).step == Some(Step::FlippingBack) => {
            }
            _ => return Err(format!("slot {slot}: a new owner without a hand-over")),
        }
    }
    Ok(())
}

/// Checks that the old owner accepts no more writes, and that the new owner holds all of its writes.
fn switched(
    seen: &Seen<'_>,
    before: &RingState,
    after: &RingState,
    slot: Slot,
) -> Result<(), String> {
    let owner = |ring: &RingState| seen.holder(before, ring.sets(slot).owner()?);
    let (Some(from), Some(to)) = (owner(before), owner(after)) else {
        return Err(format!("slot {slot}: an owner's directory is missing"));
    };
    let writes = from.view.judge_owner(slot, None, Some(Intent::Write));
    ensure(writes.is_err(), || {
        format!("slot {slot}: {} still accepts writes", from.id())
    })?;
    let (last, held) = (from.live.get(&slot).copied(), to.last(before, slot));
    ensure(last.is_some() && held == last, || {
        format!(
            "slot {slot}: {} wrote {last:?}, {} holds {held:?}",
            from.id(),
            to.id()
        )
    })
}

/// Checks that a slot restarts empty only if an operator gave it up, and each replica is confirmed as
/// stopped or its safety window has expired. The new replicas must hold no old data of the slot.
fn begun_empty(
    seen: &Seen<'_>,
    before: &RingState,
    after: &RingState,
    slot: Slot,
) -> Result<(), String> {
    let given_up = before
        .forced_removals()
        .any(|(_, removal)| removal.empty.contains(slot));
    ensure(given_up, || format!("slot {slot}: nobody gave it up"))?;
    for handle in before.slots.list(slot) {
        let mut open = before
            .changes
            .values()
            .filter(|record| !record.phase.ended());
        let is_silent = open.any(|record| {
            let removal = record.change.forced_removal();
            removal.is_some_and(|(node, removal)| {
                let member = before.members.get(node);
                let is_it = member.is_some_and(|member| member.handle == *handle);
                is_it && (removal.stopped.is_some() || record.ran_out)
            })
        });
        ensure(is_silent, || {
            format!("slot {slot}: handle {} may serve it", handle.0)
        })?;
    }
    for handle in after.slots.list(slot) {
        let node = seen.holder(before, *handle);
        let is_free = node.is_some_and(|node| !node.live.contains_key(&slot));
        ensure(is_free, || {
            format!("slot {slot}: handle {} holds a copy of before", handle.0)
        })?;
    }
    Ok(())
}

/// Checks a doubling of the slot count: no node serves the old slot numbers, and both halves of a slot
/// keep its replica set and start a new ownership term.
fn converted(seen: &Seen<'_>, before: &RingState, after: &RingState) -> Result<(), String> {
    let Some(running) = &before.conversion else {
        return Err("converted, and nobody was asked to stop".to_owned());
    };
    let rests = before.transition.is_none() && before.batches.is_empty();
    ensure(rests, || "converted while something moves".to_owned())?;
    for member in before.members.values() {
        let node = seen.holder(before, member.handle);
        let stopped = node.is_some_and(|node| node.adopted >= running.begun);
        ensure(stopped, || format!("{} may still serve", member.node_id))?;
    }
    let more = after.slots.bits() - before.slots.bits();
    for slot in after.slots.slots() {
        let whole = Slot(slot.0 >> more);
        let same = after.slots.list(slot) == before.slots.list(whole);
        ensure(same, || format!("slot {slot} has another list"))?;
        let begins = after.reigns[slot.index()] == after.epoch;
        ensure(begins, || format!("slot {slot} goes on in its reign"))?;
    }
    Ok(())
}

/// Batches share no slot, and seal a bounded number of slots.
fn batches(ring: &RingState) -> Result<(), String> {
    let (mut busy, mut sealed) = (BTreeSet::new(), 0);
    for running in ring.batches.values() {
        batch(ring, running)?;
        for slot in &running.slots {
            ensure(busy.insert(slot), || {
                format!("slot {slot} is in two batches")
            })?;
            sealed += usize::from(running.intent.is_none());
        }
    }
    let running = ring.batches.len();
    ensure(running <= MAX_BATCHES && sealed <= MAX_SEALED, || {
        format!("{running} batches seal {sealed} slots")
    })
}

/// Checks that a batch has one owner and one successor from each replica set, which may own it.
fn batch(ring: &RingState, batch: &HandoverBatch) -> Result<(), String> {
    let handle = |node| ring.members.get(node).map(|member| member.handle);
    let (Some(owner), Some(successor)) = (handle(&batch.owner), handle(&batch.successor)) else {
        return Err(format!("wave {}: its ends are no members", batch.id));
    };
    let sorted = batch.slots.windows(2).all(|pair| pair[0] < pair[1]);
    let most = match batch.intent {
        None => annulus_membership::MAX_HANDOVER_SLOTS,
        Some(_) => annulus_membership::MAX_FAILOVER,
    };
    let bounded = !batch.slots.is_empty() && batch.slots.len() <= most;
    ensure(sorted && bounded && owner != successor, || {
        format!("wave {} is bent", batch.id)
    })?;
    for slot in &batch.slots {
        let sets = ring.sets(*slot);
        let led = sets.old.first() == Some(&owner) && sets.old.contains(&successor);
        ensure(led, || {
            format!("wave {}: slot {slot} is not theirs", batch.id)
        })?;
        // An outgoing replica may own a slot only while the old replicas alone decide.
        let still = sets.new.contains(&successor) || sets.step < Some(Step::Joint);
        ensure(still, || format!("wave {}: slot {slot} moves", batch.id))?;
    }
    Ok(())
}

fn handed_over(
    seen: &Seen<'_>,
    before: &RingState,
    after: &RingState,
    slot: Slot,
    batch: &HandoverBatch,
) -> Result<(), String> {
    let (was, is) = (before.slots.list(slot), after.slots.list(slot));
    ensure(as_set(was) == as_set(is), || {
        format!("slot {slot}: a hand-over moved data")
    })?;
    ensure(batch.intent.is_none(), || {
        format!("slot {slot}: handed over in a failover")
    })?;
    let (from, to) = (
        seen.node(before, &batch.owner),
        seen.node(before, &batch.successor),
    );
    let (Some(from), Some(to)) = (from, to) else {
        return Err(format!("slot {slot}: nobody has the life of its ends"));
    };
    let sealed = from.sealed.contains_key(&batch.id);
    ensure(sealed, || {
        format!("slot {slot}: {} has not sealed", batch.owner)
    })?;
    let (last, held) = (from.live.get(&slot), to.live.get(&slot));
    ensure(last.is_some() && held >= last, || {
        format!(
            "slot {slot}: {} wrote {last:?}, {} holds {held:?}",
            batch.owner, batch.successor
        )
    })
}

/// Checks a failover. Since it began, enough replicas have really sealed the old owner's term. The
/// successor is one of them, and holds every write that w replicas may have acknowledged.
fn succeeded(
    seen: &Seen<'_>,
    before: &RingState,
    after: &RingState,
    slot: Slot,
    batch: &HandoverBatch,
) -> Result<(), String> {
    let Some(intent) = batch.intent else {
        return Err(format!("slot {slot}: a new owner without an intent"));
    };
    let (was, is) = (before.slots.list(slot), after.slots.list(slot));
    ensure(as_set(was) == as_set(is), || {
        format!("slot {slot}: a failover moved data")
    })?;
    let Some(to) = seen.node(before, &batch.successor) else {
        return Err(format!("slot {slot}: nobody has the successor's life"));
    };
    let refuses = |node: &Node| {
        let fenced = node.fenced.contains(&batch.id);
        fenced && node.adopted >= intent
    };
    ensure(refuses(to), || {
        format!("slot {slot}: {} does not refuse the owner", batch.successor)
    })?;
    // Skip slots for which an operator accepted data loss.
    if before
        .forced_removals()
        .any(|(_, removal)| removal.gives_up(slot))
    {
        return Ok(());
    }
    let holders = || was.iter().filter_map(|handle| seen.holder(before, *handle));
    let w = usize::from(before.replication().w);
    let refusing = holders().filter(|node| refuses(node)).count();
    ensure(refusing + w > was.len(), || {
        format!("slot {slot}: {refusing} of {} refuse the owner", was.len())
    })?;
    let mut held: Vec<_> = holders().filter_map(|node| node.live.get(&slot)).collect();
    held.sort_unstable();
    let acknowledged = held.len().checked_sub(w).map(|at| held[at]);
    ensure(to.live.get(&slot) >= acknowledged, || {
        format!(
            "slot {slot}: {acknowledged:?} may be acknowledged, {} holds {:?}",
            batch.successor,
            to.live.get(&slot)
        )
    })
}
