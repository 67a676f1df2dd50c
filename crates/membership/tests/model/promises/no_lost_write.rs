//! NO-LOST-WRITE: whoever begins a reign holds every write that a client was told is done. That reads find
//! them is for `client.rs` to check, with each read.

use super::{Memory, Seen, ensure};

pub fn check(seen: &Seen<'_>, _: &Memory) -> Result<(), String> {
    let Some((before, after)) = seen.rings() else {
        return Ok(());
    };
    if before.slots.bits() != after.slots.bits() {
        // Each half is owned by whom the whole was owned by.
        return Ok(());
    }
    for (slot, done) in seen.acknowledged {
        let begins = before.reigns[slot.index()] != after.reigns[slot.index()];
        // What an operator gave up as possibly lost may be.
        if !begins || before.burials().any(|(_, said)| said.gives_up(*slot)) {
            continue;
        }
        let owner = after.sets(*slot).owner();
        let owner = owner.and_then(|owner| seen.holder(after, owner));
        let held = owner.and_then(|owner| owner.last(after, *slot));
        ensure(held >= Some(*done), || {
            format!("slot {slot}: {done} was acknowledged, the next owner holds {held:?}")
        })?;
    }
    Ok(())
}
