//! CONTAINED: a salvage takes slots only from new owners that are down, returns them only to sources that are up,
//! and drops no change.

use annulus_membership::ChangePhase;
use annulus_ring::{Availability, MemberState, Step};

use super::{Memory, Seen, ensure};

pub fn check(seen: &Seen<'_>, _: &Memory) -> Result<(), String> {
    let Some((before, after)) = seen.rings().filter(|_| seen.salvages()) else {
        return Ok(());
    };
    let soak = before.transition.as_ref();
    let soak = soak
        .filter(|transition| transition.step == Step::Switched && !before.config.kind.is_durable());
    let soak = soak.ok_or("a salvage outside a cache's soak")?;
    let is_up = |handle| before.by_handle(handle).unwrap().availability == Availability::Up;
    for slot in after.slots.slots() {
        let (was, is) = (before.sets(slot), after.slots.list(slot));
        let (then, now) = (before.reigns[slot.index()], after.reigns[slot.index()]);
        let stays = is == was.new && now == then;
        let returns = is == was.old && is_up(is[0]) && !is_up(was.new[0]) && now == after.epoch;
        let is_active = after.by_handle(is[0]).unwrap().state == MemberState::Active;
        ensure((stays || returns) && is_active, || {
            format!("slot {slot} went from {was:?} to {is:?}")
        })?;
    }
    for id in &soak.changes {
        let phase = &after.changes[id].phase;
        ensure(
            matches!(phase, ChangePhase::Queued | ChangePhase::Done),
            || format!("change {id} is {phase:?} after a salvage"),
        )?;
    }
    Ok(())
}
