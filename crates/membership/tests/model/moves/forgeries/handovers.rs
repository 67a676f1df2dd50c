//! Forged handover batches that break one rule, and batch commits with too little evidence.

use annulus_membership::{
    BatchId, Command, HandOver, HandoverBatch, NodeEvidence, RingCommand, RingState,
};
use annulus_ring::{
    Availability, Epoch, Handle, Incarnation, Member, NodeId, Position, SessionId, Slot, Step,
};

use super::{Forgery, founded, pick_of};
use crate::{moves::transition, suite::World};

pub const FORGERIES: &[Forgery] = &[
    ("wave-while-another-runs", |world, pick| {
        let ring = founded(world)?;
        ring.batches.first()?;
        let slot = pick_of(ring.slots.slots().filter(|slot| still(ring, *slot)), pick)?;
        let list = ring.slots.list(slot);
        begin(world, ring, *list.first()?, *list.get(1)?, vec![slot])
    }),
    ("wave-of-nothing", |world, _| {
        let ring = founded(world)?;
        let list = ring.slots.list(Slot(0));
        begin(world, ring, *list.first()?, *list.get(1)?, Vec::new())
    }),
    ("wave-of-another-owner", |world, pick| {
        let (ring, slot) = any_slot(world, pick)?;
        let list = ring.slots.list(slot);
        begin(world, ring, *list.get(1)?, *list.first()?, vec![slot])
    }),
    ("wave-to-a-stranger", |world, pick| {
        let (ring, slot) = any_slot(world, pick)?;
        let list = ring.slots.list(slot);
        let outside = ring.members.values().map(|member| member.handle);
        let stranger = pick_of(outside.filter(|handle| !list.contains(handle)), pick)?;
        begin(world, ring, *list.first()?, stranger, vec![slot])
    }),
    ("wave-to-nobody", |world, pick| {
        let (ring, slot) = any_slot(world, pick)?;
        let owner = ring.by_handle(*ring.slots.list(slot).first()?)?;
        let command = RingCommand::HandOver(HandOver::Begin {
            owner: owner.node_id.clone(),
            successor: NodeId::new("nobody").ok()?,
            slots: vec![slot],
        });
        Some(world.on_ring(command))
    }),
    // In the prepared step, a handover may go only to the slot's owner in the target.
    ("wave-past-the-target", |world, pick| {
        let (ring, running) = transition(world)?;
        let altered = |(slot, new): (&Slot, &annulus_ring::List)| {
            let list = ring.slots.list(*slot);
            let other = list
                .iter()
                .skip(1)
                .find(|handle| new.first() != Some(*handle));
            Some((*slot, *list.first()?, *other?))
        };
        let (slot, owner, other) = pick_of(running.target.iter().filter_map(altered), pick)?;
        (running.step == Step::Prepared).then(|| begin(world, ring, owner, other, vec![slot]))?
    }),
    ("wave-of-what-moves", |world, pick| {
        let (ring, running) = transition(world)?;
        let slot = *pick_of(running.target.keys(), pick)?;
        let list = ring.slots.list(slot);
        let target_owner = running.target[&slot].first();
        let other = list
            .iter()
            .skip(1)
            .find(|handle| Some(*handle) != target_owner);
        (running.step > Step::Prepared).then(|| {
            let successor = other.or_else(|| list.get(1));
            begin(world, ring, *list.first()?, *successor?, vec![slot])
        })?
    }),
    // A legal handover that the leader would not have chosen next.
    ("wave-out-of-turn", |world, pick| {
        let (ring, slot) = any_slot(world, pick)?;
        let list = ring.slots.list(slot);
        (list.len() > 1 && ring.batches.is_empty() && still(ring, slot)).then(|| {
            let successor = list[1 + pick % (list.len() - 1)];
            begin(world, ring, list[0], successor, vec![slot])
        })?
    }),
    ("failover-of-the-living", |world, pick| {
        failover(world, pick, Availability::Up, |_| true)
    }),
    ("failover-to-the-dead", |world, pick| {
        let down = |member: &Member| member.availability == Availability::Down;
        failover(world, pick, Availability::Down, down)
    }),
    // Commits a failover with only the successor's seal.
    ("failover-on-too-few", |world, _| {
        let ring = founded(world)?;
        let batch = ring.batches.first()?;
        let intent = batch.intent?;
        let successor = ring.members.get(&batch.successor)?;
        // One seal is enough if every write needs all replicas, so require a set larger than w.
        let w = usize::from(ring.replication().w);
        let asks_more = batch
            .slots
            .iter()
            .any(|slot| ring.slots.list(*slot).len() > w);
        if ring.forced_removals().next().is_some() || !asks_more {
            return None;
        }
        let fenced = vec![NodeEvidence {
            node: batch.successor.clone(),
            incarnation: successor.incarnation,
            session: SessionId(0),
            acked_epoch: intent,
            hit_permille: None,
        }];
        Some(world.on_ring(RingCommand::HandOver(HandOver::Succeed {
            batch: batch.id,
            fenced,
            read: Vec::new(),
        })))
    }),
    ("wave-end-of-none", |world, _| {
        let ring = founded(world)?;
        let batch = BatchId(ring.last_batch.0 + 1);
        Some(world.on_ring(RingCommand::HandOver(HandOver::Abort { batch })))
    }),
    ("wave-given-up", |world, pick| {
        let batch = *pick_of(founded(world)?.batches.keys(), pick / 4)?;
        let command = RingCommand::HandOver(HandOver::Abort { batch });
        pick.is_multiple_of(4).then(|| world.on_ring(command))
    }),
    ("wave-end-in-another-life", |world, pick| {
        end(world, |_, evidence| {
            let life = if pick.is_multiple_of(2) {
                &mut evidence.owner
            } else {
                &mut evidence.successor
            };
            *life = Incarnation(life.0 + 1);
            Some(())
        })
    }),
    ("wave-end-of-an-older-reign", |world, pick| {
        end(world, |_, evidence| {
            let at = pick % evidence.sealed.len();
            let older = Epoch(evidence.sealed[at].reign.0.checked_sub(1)?);
            evidence.sealed[at].reign = older;
            evidence.confirmed[at].reign = older;
            Some(())
        })
    }),
    ("wave-end-that-is-not-held", |world, pick| {
        end(world, |_, evidence| {
            let at = pick % evidence.sealed.len();
            evidence.sealed[at].seq += 1;
            Some(())
        })
    }),
    ("wave-end-of-fewer", |world, _| {
        end(world, |_, evidence| evidence.confirmed.pop().map(|_| ()))
    }),
];

fn any_slot(world: &World, pick: usize) -> Option<(&RingState, Slot)> {
    let ring = founded(world)?;
    Some((ring, pick_of(ring.slots.slots(), pick)?))
}

fn failover(
    world: &World,
    pick: usize,
    of: Availability,
    to: impl Fn(&Member) -> bool,
) -> Option<Command> {
    let ring = founded(world).filter(|ring| ring.batches.is_empty())?;
    let pairs = ring.slots.slots().flat_map(|slot| {
        let list = ring.slots.list(slot);
        let owner = list.first().and_then(|owner| ring.by_handle(*owner));
        let others = list
            .iter()
            .skip(1)
            .filter_map(|handle| ring.by_handle(*handle));
        others.filter_map(move |other| Some((slot, owner?, other)))
    });
    let mut fitting = pairs.filter(|(_, owner, other)| owner.availability == of && to(other));
    let (slot, owner, successor) = pick_of(fitting.by_ref(), pick)?;
    Some(world.on_ring(RingCommand::HandOver(HandOver::Intend {
        owner: owner.node_id.clone(),
        successor: successor.node_id.clone(),
        slots: vec![slot],
    })))
}

/// Whether no transition is moving the slot.
fn still(ring: &RingState, slot: Slot) -> bool {
    ring.sets(slot).step.is_none()
}

fn begin(
    world: &World,
    ring: &RingState,
    owner: Handle,
    successor: Handle,
    slots: Vec<Slot>,
) -> Option<Command> {
    let id = |handle| Some(ring.by_handle(handle)?.node_id.clone());
    let command = RingCommand::HandOver(HandOver::Begin {
        owner: id(owner)?,
        successor: id(successor)?,
        slots,
    });
    Some(world.on_ring(command))
}

/// The evidence that a batch's owner and successor would have reported.
struct BatchEvidence {
    sealed: Vec<Position>,
    confirmed: Vec<Position>,
    owner: Incarnation,
    successor: Incarnation,
}

/// A commit of the running batch, with fabricated evidence that the caller then alters.
fn end(
    world: &World,
    alter: impl FnOnce(&HandoverBatch, &mut BatchEvidence) -> Option<()>,
) -> Option<Command> {
    let ring = founded(world)?;
    let batch = ring.batches.first()?;
    let last = |slot: &Slot| Position::new(ring.reigns[slot.index()], 1);
    let sealed: Vec<Position> = batch.slots.iter().map(last).collect();
    let mut evidence = BatchEvidence {
        confirmed: sealed.clone(),
        sealed,
        owner: ring.members.get(&batch.owner)?.incarnation,
        successor: ring.members.get(&batch.successor)?.incarnation,
    };
    alter(batch, &mut evidence)?;
    let command = RingCommand::HandOver(HandOver::Commit {
        batch: batch.id,
        sealed: evidence.sealed,
        confirmed: evidence.confirmed,
        owner_incarnation: evidence.owner,
        successor_incarnation: evidence.successor,
    });
    Some(world.on_ring(command))
}
