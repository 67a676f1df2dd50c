//! A planned change must not give a slot to a replica that has dropped writes since its last refill.

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use annulus_membership::RingState;
use annulus_proto::v1;
use annulus_ring::{Slot, Step};
use fastrand::Rng;

use super::{Outcome, Task, WITHIN, enable_reports, fill, kill, read, readers, settle, start};
use crate::{admin::AdminRequest, contained::run_for, run::until, world::World};

type Replicas = BTreeSet<(String, Slot)>;

fn replicas(ring: &RingState, of_slot: impl Fn(Slot) -> Vec<String>) -> Replicas {
    let pairs = |slot| of_slot(slot).into_iter().map(move |node| (node, slot));
    ring.slots.slots().flat_map(pairs).collect()
}

fn owners(ring: &RingState) -> Replicas {
    replicas(ring, |slot| {
        readers(ring, slot).into_iter().take(1).collect()
    })
}

/// The servers refuse to drain the last member of a zone.
fn drainable_owners(ring: &RingState) -> Vec<String> {
    let in_zone = |zone| (ring.members.values()).filter(move |one| &one.zone == zone);
    let owners: BTreeSet<_> = owners(ring).into_iter().map(|(node, _)| node).collect();
    (ring.members.values())
        .filter(|one| in_zone(&one.zone).count() > 1)
        .map(|one| one.node_id.to_string())
        .filter(|node| owners.contains(node))
        .collect()
}

fn refilling(ring: &RingState) -> Replicas {
    replicas(ring, |slot| {
        let sets = ring.sets(slot);
        let incoming = sets.gainers().filter(|_| ring.running_refill().is_some());
        let members = incoming.filter_map(|one| ring.by_handle(one));
        members.map(|one| one.node_id.to_string()).collect()
    })
}

fn report(world: &World<'_>, lacking: &Replicas) {
    world.shared.with(|state| {
        for (node, loss) in &mut state.losses {
            let own = lacking.iter().filter(|(name, _)| name == node);
            loss.gaps = Some(v1::ReplicaGaps {
                dropped: own.map(|(_, slot)| slot.0).collect(),
                ..v1::ReplicaGaps::default()
            });
        }
    });
}

pub(super) fn drain(world: &mut World<'_>, random: &mut Rng) -> Outcome {
    enable_reports(world);
    let client = fill(world)?;
    let first_owners = read(world, owners);
    let peers = &read(world, |ring| replicas(ring, |slot| readers(ring, slot))) - &first_owners;
    report(world, &peers);
    run_for(world, Duration::from_secs(2))?;

    let leaver = random.choice(read(world, drainable_owners));
    let request = AdminRequest::Drain(leaver.ok_or("VACUOUS: no owner can be drained")?);
    world.shared.with(|state| state.order = Some(request));
    let lacking = RefCell::new(peers.clone());
    let follow_until = |world: &mut World<'_>, is_reached: &dyn Fn(&RingState) -> bool| {
        let is_lost = |world: &World<'_>| !read(world, owners).is_disjoint(&lacking.borrow());
        until(world, WITHIN, "the drain's progress", |world| {
            let refilled = read(world, refilling);
            lacking.borrow_mut().retain(|one| !refilled.contains(one));
            report(world, &lacking.borrow());
            is_lost(world) || read(world, is_reached)
        })?;
        match is_lost(world) {
            true => Err("NO-LOST-WRITE: a slot's new owner lacks keys".to_owned()),
            false => Ok(()),
        }
    };
    follow_until(world, &|ring| ring.running_refill().is_some())?;
    if random.bool() {
        let server = world.servers[0].host.clone();
        kill(world, random, &server);
        start(world, random, &server);
    }
    follow_until(world, &|ring| {
        (ring.transition.as_ref()).is_some_and(|one| one.step == Step::Switched)
    })?;
    if read(world, owners).is_disjoint(&peers) {
        return Err("VACUOUS: no replica became an owner".to_owned());
    }
    settle(world)?;
    client.run(world, Task::ExpectAll)
}
