//! Forged targets that each break one rule for replica sets, and one valid target that moves less than it
//! could.

use annulus_membership::{Command, RingCommand, RingState, fold};
use annulus_ring::{ASSIGNER_VERSION, Handle, List, SlotChange};

use super::{Forgery, founded, pick_of};
use crate::suite::World;

type Target = Vec<SlotChange>;

pub const FORGERIES: &[Forgery] = &[
    ("target-out-of-order", |world, _| {
        altered(world, |ring, target| {
            let mut beyond = target.first()?.clone();
            beyond.slot = annulus_ring::Slot(ring.slots.slot_count() as u32);
            target.push(beyond);
            Some(())
        })
    }),
    ("target-with-a-node-twice", |world, pick| {
        altered(world, |_, target| {
            let list = &mut pick_of(target, pick)?.to;
            let first = *list.first()?;
            (list.len() > 1).then(|| list[1] = first)
        })
    }),
    ("target-with-a-stranger", |world, pick| {
        altered(world, |_, target| {
            *pick_of(target, pick)?.to.last_mut()? = Handle(777);
            Some(())
        })
    }),
    ("target-that-is-short", |world, pick| {
        altered(world, |_, target| {
            pick_of(target, pick)?.to.pop().map(|_| ())
        })
    }),
    ("target-led-by-another", |world, pick| {
        altered(world, |_, target| {
            let list = &mut pick_of(target, pick)?.to;
            (list.len() > 1).then(|| list.rotate_left(1))
        })
    }),
    ("target-unchanged", |world, pick| {
        altered(world, |ring, target| {
            // An unchanged set is valid while the quorums change, so `decide` would accept a table that
            // the layout does not prescribe.
            if fold::fold(ring).requorum(ring).is_some() {
                assigned(world)?;
            }
            let change = pick_of(target, pick)?;
            change.to = List::from(ring.slots.list(change.slot));
            Some(())
        })
    }),
    // A leaving node stays in a replica set.
    ("target-that-keeps-a-leaver", |world, pick| {
        let ring = founded(world)?;
        let candidates = fold::fold(ring).candidates;
        let stays = |handle: &Handle| {
            let mut all = candidates.iter();
            all.any(|candidate| candidate.handle == *handle && candidate.weight.get() > 0)
        };
        altered(world, |ring, target| {
            let leaves = |at: &usize| !ring.slots.list(target[*at].slot).iter().all(stays);
            let leaving: Vec<usize> = (0..target.len()).filter(leaves).collect();
            target.remove(pick_of(leaving, pick)?);
            Some(())
        })
    }),
    // A pin is ignored: another node of the zone takes the pinned node's place, or the set is unchanged.
    ("target-that-passes-over-a-pin", |world, pick| {
        let ring = founded(world)?;
        let fold = fold::fold(ring);
        let rules = fold.rules(ring);
        let pins: Vec<_> = rules.pins.iter().chain(&rules.owners).collect();
        let zone_of = |handle: &Handle| {
            let mut all = fold.candidates.iter();
            all.find(|candidate| candidate.handle == *handle)
                .map(|candidate| &candidate.zone)
        };
        let unmet = |slot: annulus_ring::Slot| {
            let list = ring.slots.list(slot);
            pins.iter()
                .any(|pin| pin.slot == slot && !list.contains(&pin.handle))
        };
        altered(world, |_, target| {
            if let Some(at) = target.iter().position(|change| unmet(change.slot)) {
                target.remove(at);
                return Some(());
            }
            let pinned = target.iter().enumerate().filter_map(|(at, change)| {
                let of_slot = pins.iter().filter(|pin| pin.slot == change.slot);
                let place = |handle| {
                    change
                        .to
                        .iter()
                        .skip(1)
                        .position(|replica| *replica == handle)
                };
                Some((at, of_slot.filter_map(|pin| place(pin.handle)).next()? + 1))
            });
            let (at, place) = pick_of(pinned, pick)?;
            let list = &mut target[at].to;
            let twin = fold.candidates.iter().find(|candidate| {
                let same_zone = Some(&candidate.zone) == zone_of(&list[place]);
                candidate.weight.get() > 0 && same_zone && !list.contains(&candidate.handle)
            })?;
            list[place] = twin.handle;
            Some(())
        })
    }),
    // A slot's replicas span fewer zones than they could.
    ("target-that-is-narrow", |world, pick| {
        let ring = assigned(world)?;
        let candidates = fold::fold(ring).candidates;
        let zone_of = |handle: &Handle| {
            let mut all = candidates.iter();
            all.find(|candidate| candidate.handle == *handle)
                .map(|candidate| &candidate.zone)
        };
        // Replace the last replica with another node from the owner's zone.
        let twin = |list: &List| {
            let (owner, rest) = (list.first()?, list.len().checked_sub(1)?);
            let mut all = candidates.iter();
            let twin = all.find(|candidate| {
                let new = !list[..rest].contains(&candidate.handle);
                new && candidate.weight.get() > 0 && Some(&candidate.zone) == zone_of(owner)
            })?;
            (rest > 0 && zone_of(owner) != zone_of(&list[rest])).then_some(twin.handle)
        };
        altered(world, |_, target| {
            let fits = |at: &usize| twin(&target[*at].to).is_some();
            let at = pick_of((0..target.len()).filter(fits), pick)?;
            let handle = twin(&target[at].to)?;
            *target[at].to.last_mut()? = handle;
            Some(())
        })
    }),
    // Legal if the old replica set is complete, because an assigner need not move any slot.
    ("target-that-is-lazy", |world, pick| {
        assigned(world)?;
        altered(world, |ring, target| {
            let rf = usize::from(ring.config.replication.rf);
            let whole = |at: &usize| ring.slots.list(target[*at].slot).len() == rf;
            let whole: Vec<usize> = (0..target.len()).filter(whole).collect();
            target.remove(pick_of(whole, pick)?);
            Some(())
        })
    }),
    ("start-on-another-layout", |world, _| {
        let ring = founded(world)?;
        let fold = fold::fold(ring);
        let target = fold.target(ring).ok()?;
        let command = RingCommand::Start {
            changes: fold.accepted,
            base_layout_epoch: ring.layout_epoch.next(),
            assigner_version: ASSIGNER_VERSION,
            target,
        };
        Some(world.on_ring(command))
    }),
    // Starts the queued changes while the ring is busy, paused or not bootstrapped.
    ("start-while-busy", |world, _| {
        let ring = world.ring_state()?;
        let busy = ring.transition.is_some() || !ring.batches.is_empty() || ring.paused.is_some();
        (busy || !ring.founded).then(|| start(world, ring))?
    }),
];

/// The ring, if any well-formed target is right for it. Other layouts have one right target, which
/// `decide` trusts the leader to compute.
fn assigned(world: &World) -> Option<&RingState> {
    let ring = founded(world).filter(|ring| ring.chain.is_none())?;
    let strategy = fold::fold(ring).afterwards.strategy;
    strategy
        .unwrap_or(ring.config.strategy)
        .is_slots()
        .then_some(ring)
}

fn start(world: &World, ring: &RingState) -> Option<Command> {
    let fold = fold::fold(ring);
    let target = fold.target(ring).unwrap_or_default();
    let command = RingCommand::Start {
        changes: fold.accepted,
        base_layout_epoch: ring.layout_epoch,
        assigner_version: ASSIGNER_VERSION,
        target,
    };
    Some(world.on_ring(command))
}

/// The transition that the leader would start now, with an altered target.
fn altered(
    world: &World,
    alter: impl FnOnce(&RingState, &mut Target) -> Option<()>,
) -> Option<Command> {
    let ring =
        founded(world).filter(|ring| ring.transition.is_none() && ring.batches.is_empty())?;
    let fold = fold::fold(ring);
    if fold.accepted.is_empty() {
        return None;
    }
    let mut target = fold.target(ring).ok()?;
    alter(ring, &mut target)?;
    let command = RingCommand::Start {
        changes: fold.accepted,
        base_layout_epoch: ring.layout_epoch,
        assigner_version: ASSIGNER_VERSION,
        target,
    };
    Some(world.on_ring(command))
}
