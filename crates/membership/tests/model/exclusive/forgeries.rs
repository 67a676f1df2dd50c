//! Commands that would give a slot a second owner, which the state machine must reject.

use annulus_membership::{Command, HandOver, Request, RingCommand, RingState};
use annulus_ring::{Availability, Epoch, List, Position, Slot, SlotChange, Step};

use super::{invariants::has_switched, suite::World};

pub fn all_are_rejected(world: &mut World) {
    let (slot, pick) = (Slot(world.rng.u32(..16)), world.rng.usize(..60));
    let ring = world.ring();
    let forged = [
        ("forged Reassign", early_reassign(ring)),
        ("forged Begin", unplanned_begin(ring, slot, pick)),
        ("forged Commit", commit_without_release(ring, pick)),
        (
            "forged Requeue",
            requeue_after_switch(ring).filter(|_| world.state.feature_level.0 < 4),
        ),
        ("forged Replan", replan_after_switch(ring, pick)),
    ];
    for (row, command) in forged {
        let Some(command) = command else { continue };
        let command = Command::Ring {
            ring: world.ring.clone(),
            command,
        };
        let request = Request {
            request_id: None,
            command,
        };
        assert!(world.state.check(&request).is_err(), "accepted {request:?}");
        world.count(row);
    }
}

fn early_reassign(ring: &RingState) -> Option<RingCommand> {
    let mut waiting = ring.changes.iter().filter(|(_, record)| !record.ran_out);
    let (change, dead) = waiting.find_map(|(id, record)| Some((*id, record.removal()?.0)))?;
    let dead = ring.members.get(dead)?.handle;
    let heir = ring
        .members
        .values()
        .find(|member| member.availability == Availability::Up)?;
    let owned = ring
        .slots
        .slots()
        .filter(|slot| ring.slots.list(*slot)[0] == dead);
    let lists = owned.map(|slot| SlotChange {
        slot,
        to: List::from(&[heir.handle]),
    });
    Some(RingCommand::Reassign {
        change,
        lists: lists.collect(),
        is_stateless: false,
    })
}

fn unplanned_begin(ring: &RingState, slot: Slot, pick: usize) -> Option<RingCommand> {
    let sets = ring.sets(slot);
    let successor = ring.members.values().nth(pick % ring.members.len())?;
    let switches = matches!(sets.step, Some(Step::CatchingUp | Step::FlippingBack));
    let begin = HandOver::Begin {
        owner: ring.by_handle(sets.old[0])?.node_id.clone(),
        successor: successor.node_id.clone(),
        slots: vec![slot],
    };
    (!switches || sets.new[0] != successor.handle).then(|| RingCommand::HandOvers(vec![begin]))
}

/// A commit with no positions, or with those of an earlier term.
fn commit_without_release(ring: &RingState, pick: usize) -> Option<RingCommand> {
    let batch = ring.batches.first()?;
    let positions = vec![Position::new(Epoch(1), 0); batch.slots.len() * (pick % 2)];
    Some(RingCommand::HandOvers(vec![HandOver::Commit {
        batch: batch.id,
        sealed: positions.clone(),
        confirmed: positions,
        owner_incarnation: ring.members[&batch.owner].incarnation,
        successor_incarnation: ring.members[&batch.successor].incarnation,
    }]))
}

fn requeue_after_switch(ring: &RingState) -> Option<RingCommand> {
    let transition = ring.last_transition;
    has_switched(ring).then_some(RingCommand::Requeue { transition })
}

fn replan_after_switch(ring: &RingState, pick: usize) -> Option<RingCommand> {
    let without = ring.members.keys().nth(pick % ring.members.len())?.clone();
    let transition = ring.last_transition;
    has_switched(ring).then_some(RingCommand::Replan {
        transition,
        without,
    })
}
