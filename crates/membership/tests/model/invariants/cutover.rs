//! CUTOVER: replica sets stay fixed during a repartition, the hash changes only when every replica has
//! staged every record, and no old replica may be deleted before every new one is live.

use annulus_membership::{RingCommand, RingState};

use super::{Memory, Seen, as_set, changed_replica_sets, ensure};
use crate::intake::hosted;

pub fn check(seen: &Seen<'_>, _: &Memory) -> Result<(), String> {
    let (Some((before, after)), Some(command)) = (seen.rings(), seen.done()) else {
        return Ok(());
    };
    if after.repartition.is_some() {
        let same =
            changed_replica_sets(before, after).all(|(_, was, is)| as_set(was) == as_set(is));
        let waits = after.changes.values().any(|record| !record.phase.ended());
        ensure(same && after.transition.is_none() && !waits, || {
            "replica sets change during a repartition".to_owned()
        })?;
    }
    let hash = |ring: &RingState| (ring.config.hash, ring.config.seed);
    if hash(before) != hash(after) {
        staged(seen, before, after)?;
    }
    match (command, before.cutover) {
        // Once the first permit has passed this check, only a rebuilt directory can be behind, and it has no staging.
        (RingCommand::Permit { .. }, Some(cutover)) if !cutover.proven => {
            let mut listed = before
                .slots
                .slots()
                .flat_map(|slot| before.slots.list(slot));
            let late = listed.find(|handle| {
                let node = seen.holder(before, **handle);
                node.is_some_and(|node| node.adopted < cutover.epoch)
            });
            ensure(late.is_none(), || {
                format!("a deletion is permitted, but {late:?} has not promoted its staging")
            })
        }
        _ => Ok(()),
    }
}

fn staged(seen: &Seen<'_>, before: &RingState, after: &RingState) -> Result<(), String> {
    let running = before.repartition.as_ref();
    let running = running.ok_or("the hash changed without a repartition")?;
    let is_asked = (running.hash, running.seed) == (after.config.hash, after.config.seed);
    ensure(is_asked, || "the cutover chose another hash".to_owned())?;
    for member in before.members.values() {
        let id = &member.node_id;
        if hosted(before, member.handle).next().is_none() {
            continue;
        }
        let retained = after.retained_by(id);
        let kept = retained.get(&running.session);
        let is_kept = |slot| kept.is_some_and(|kept| kept.contains(&slot));
        ensure(hosted(before, member.handle).all(is_kept), || {
            format!("{id} does not retain its old replicas")
        })?;
        let intake = seen.node(before, id).and_then(|node| node.intake.as_ref());
        for slot in before.slots.slots() {
            let owner = seen.holder(before, before.slots.list(slot)[0]);
            let last = owner.and_then(|owner| owner.live.get(&slot)).copied();
            let held = intake.and_then(|intake| intake.holds(running.session, slot));
            let acknowledged = seen.acknowledged.get(&slot).copied();
            ensure(
                held.is_some() && held == last && held >= acknowledged,
                || {
                    format!(
                        "{id} staged slot {slot} up to {held:?}, but its owner holds {last:?} and \
                     {acknowledged:?} was acknowledged"
                    )
                },
            )?;
        }
    }
    Ok(())
}
