//! `Realign` commands that are stale, malformed or not due.

use annulus_membership::{Command, RingCommand, starting};
use annulus_ring::{Epoch, Handle, SlotChange};

use super::{Forgery, pick_of};
use crate::suite::World;

pub const FORGERIES: &[Forgery] = &[
    ("realign-out-of-turn", |world, _| {
        let ring = world.ring_state().filter(|_| world.varies_layout)?;
        let busy = ring.transition.is_some() || !ring.batches.is_empty() || ring.paused.is_some();
        let command = RingCommand::Realign {
            base_layout_epoch: ring.layout_epoch,
            target: Vec::new(),
        };
        (busy || ring.chain.is_none()).then(|| world.on_ring(command))
    }),
    ("realign-on-another-layout", |world, _| {
        altered(world, |base, _| {
            *base = base.next();
            Some(())
        })
    }),
    ("realign-with-a-stranger", |world, pick| {
        altered(world, |_, target| {
            *pick_of(target, pick)?.to.last_mut()? = Handle(777);
            Some(())
        })
    }),
    ("realign-that-is-short", |world, pick| {
        altered(world, |_, target| pick_of(target, pick)?.to.pop().map(drop))
    }),
    ("realign-out-of-range", |world, _| {
        altered(world, |_, target| {
            target.last_mut()?.slot.0 = u32::MAX;
            Some(())
        })
    }),
];

/// The `Realign` that the leader would propose now, after `alter`.
fn altered(
    world: &World,
    alter: impl FnOnce(&mut Epoch, &mut Vec<SlotChange>) -> Option<()>,
) -> Option<Command> {
    let ring = world.ring_state()?;
    if ring.chain.is_none() || ring.transition.is_some() {
        return None;
    }
    let mut command = starting(ring)?;
    let RingCommand::Realign {
        base_layout_epoch,
        target,
    } = &mut command
    else {
        return None;
    };
    alter(base_layout_epoch, target)?;
    Some(world.on_ring(command))
}
