//! BALANCE: the balancer's commands are accepted exactly when they break no rule. With several replicas they
//! change nothing but the balancer's own record, so only handovers move its slots and nothing is copied.

use annulus_membership::{Command, RingState, balance::MAX_ROUNDS};
use annulus_ring::Slot;

use super::{Memory, Seen, ensure};
use crate::balance::rules;

pub fn check(seen: &Seen<'_>, _: &Memory) -> Result<(), String> {
    let (Some((before, after)), Command::Ring { ring, command }) =
        (seen.rings(), &seen.entry.command)
    else {
        return Ok(());
    };
    if ring != seen.ring || seen.is_repeated() {
        return Ok(());
    }
    let Some(broken) = rules::broken_by(seen.before, before, command) else {
        return credits_only_real_moves(before, after);
    };
    ensure(seen.is_applied() == broken.is_empty(), || {
        let outcome = &seen.effect.outcome;
        format!("{command:?} breaks {broken:?}, and gave {outcome:?}")
    })?;
    ensure(after.balance.rounds.len() <= MAX_ROUNDS, || {
        "too many rounds are on record".to_owned()
    })?;
    if !seen.is_applied() {
        return Ok(());
    }
    let mut expected = before.clone();
    expected.balance = after.balance.clone();
    ensure(expected == *after, || {
        format!("{command:?} changed more than the balancer's record")
    })
}

fn credits_only_real_moves(before: &RingState, after: &RingState) -> Result<(), String> {
    if after.balance.moved == before.balance.moved {
        return Ok(());
    }
    let has_moved = |slot: &Slot| {
        let owner = after.by_handle(after.slots.list(*slot)[0]);
        let cause = after.balance.cause(*slot, after.epoch);
        let receiver = cause.map(|(_, transfer)| &transfer.to);
        receiver.is_some() && receiver == owner.map(|member| &member.node_id)
    };
    let found = after.slots.slots().filter(has_moved).count() as u64;
    ensure(before.balance.moved + found == after.balance.moved, || {
        format!("{found} slots moved, but the balancer counts otherwise")
    })
}

/// Checks that pinned owners own their slots on an idle ring, although nothing balances by count.
pub fn at_rest(ring: &RingState) -> Result<(), String> {
    for slot in ring.slots.slots().filter(|_| rules::is_on(ring)) {
        let pinned = ring.pins.owner(slot);
        let present = pinned.filter(|node| !ring.maintenance.contains_key(*node));
        let list = ring.slots.list(slot);
        if let Some(member) = present.and_then(|node| ring.members.get(node)) {
            ensure(!list[1..].contains(&member.handle), || {
                format!("{} does not own its pinned slot {slot}", member.node_id)
            })?;
        }
    }
    Ok(())
}
