//! Faults, and what operators do.

use annulus_membership::{Change, ForcedRemoval, PinKind, Requester, RingCommand, Spans};
use annulus_ring::{Availability, NodeId, Slot, Weight};

use super::{invariants::has_switched, recovery, suite::World};

/// Perhaps injects a fault, and perhaps lets an operator act.
pub fn disturb(world: &mut World) {
    // Half-finished moves are brief, and are where most can go wrong.
    let is_moving = has_switched(world.ring()) || !world.ring().batches.is_empty();
    if world.one_in(if is_moving {
        world.calm
    } else {
        2 * world.calm
    }) {
        fault(world);
    }
    if world.one_in(if is_moving { 200 } else { 1_000 }) {
        recovery::restore(world);
    }
    if world.one_in(if is_moving { 40 } else { 150 }) {
        abort(world);
    }
    if is_moving && world.one_in(30) {
        drain_a_receiver(world);
    }
    if world.one_in(if world.ring().transition.is_some() {
        60
    } else {
        4
    }) {
        change(world);
    }
    if world.one_in(8) {
        declare_dead(world);
    }
    let is_paused = world.ring().paused.is_some();
    if world.one_in(if is_paused { 8 } else { 200 }) {
        let reason = (!is_paused).then(|| "a look".to_owned());
        world.propose(RingCommand::Pause { reason }).unwrap();
    }
}

fn fault(world: &mut World) {
    let at = world.suite.rng.usize(..world.nodes.len());
    let (id, now_ms) = (world.nodes[at].id(), world.now_ms);
    let until_ms = now_ms + [500, 3_000, 14_000, 30_000][world.rng.usize(..4)];
    let row = match world.rng.u32(..8) {
        0 => {
            world.change_leader();
            "leader change"
        }
        1 => {
            world.nodes[at].restart_sidecar(now_ms);
            world.reports.unlink(&id);
            "sidecar crash"
        }
        2 => {
            restart_service(world, at);
            "service restart"
        }
        3 => {
            world.nodes[at].stream = None;
            world.reports.unlink(&id);
            "lost stream"
        }
        4 => {
            world
                .nodes
                .iter_mut()
                .for_each(|node| node.sidecar.abandon());
            "timeout"
        }
        5 => {
            world.nodes[at].faults.sidecar_ms = until_ms;
            "sidecar freeze"
        }
        6 => {
            world.nodes[at].faults.service_ms = until_ms;
            "service freeze"
        }
        _ => {
            world.nodes[at].faults.partition_ms = until_ms;
            "partition"
        }
    };
    world.note(row, &(id, until_ms));
}

fn restart_service(world: &mut World, at: usize) {
    let (fresh, id) = (world.new_service(), world.nodes[at].id());
    let node = &mut world.nodes[at];
    node.predecessors
        .push(std::mem::replace(&mut node.service, fresh));
    let ring = &world.state.rings[&world.ring];
    let own = ring.members.get(&id).map(|member| member.handle);
    let owned = ring
        .slots
        .slots()
        .filter(|slot| ring.slots.list(*slot).first().copied() == own);
    world.suite.history.at_risk.extend(owned);
    // A successor holds the only copy from its confirmation on.
    for batch in ring.batches.values().filter(|batch| batch.successor == id) {
        world.suite.history.at_risk.extend(&batch.slots);
    }
}

pub fn any_node(world: &mut World) -> NodeId {
    let at = world.suite.rng.usize(..world.nodes.len());
    world.nodes[at].id()
}

/// Many random requests are rejected, which changes nothing.
pub fn request(world: &mut World, change: Change) {
    let is_exit = matches!(change, Change::Drain { .. })
        && world.state.feature_level.0 >= 4
        && world.one_in(2);
    if let Change::Drain { node } = &change {
        world.reports.request_drain(node, world.now_ms);
    }
    let (by, expected_layout_epoch) = (Requester::Node, None);
    let _ = world.propose(match is_exit {
        true => RingCommand::Requested {
            by,
            change,
            expected_layout_epoch,
        },
        false => RingCommand::Change {
            change,
            expected_layout_epoch,
        },
    });
}

pub fn change(world: &mut World) {
    let (node, by) = (any_node(world), any_node(world));
    let change = match world.rng.u32(..10) {
        _ if !world.ring().members.contains_key(&node) => Change::Join {
            node,
            zone: None,
            weight: None,
            accept: true,
        },
        0..=2 => Change::Drain { node },
        3..=5 => Change::Replace {
            node,
            by,
            removal: None,
            accept: false,
        },
        6 | 7 => {
            let weight = Weight::new([0, 50, 100, 200][world.rng.usize(..4)]).unwrap();
            Change::Weight { node, weight }
        }
        8 if world.ring().pins.is_empty() => {
            let slots = Spans::of([Slot(world.rng.u32(..16))]);
            Change::Pin {
                node,
                slots,
                kind: PinKind::Owner,
            }
        }
        _ => Change::Unpin { node, slots: None },
    };
    request(world, change);
}

fn declare_dead(world: &mut World) {
    let members = world.ring().members.values();
    let down = members.filter(|member| member.availability == Availability::Down);
    let down: Vec<_> = down.map(|member| member.node_id.clone()).collect();
    let Some(node) = world.rng.choice(down) else {
        return;
    };
    // The operator may be wrong about this.
    let stopped = world.one_in(2).then(|| "seen".to_owned());
    let removal = ForcedRemoval {
        stopped,
        ..ForcedRemoval::default()
    };
    let change = match world.one_in(3) {
        true => Change::Replace {
            node,
            by: any_node(world),
            removal: Some(removal),
            accept: false,
        },
        false => Change::Remove { node, removal },
    };
    request(world, change);
}

fn abort(world: &mut World) {
    let open = world
        .ring()
        .changes
        .iter()
        .filter(|(_, record)| !record.phase.ended());
    let open: Vec<_> = open.map(|(id, _)| *id).collect();
    if let Some(change) = world.rng.choice(open) {
        let _ = world.propose(RingCommand::Abort { change });
    }
}

/// The leader stops the transition for this request.
fn drain_a_receiver(world: &mut World) {
    let ring = world.ring();
    let last = ring
        .transition
        .as_ref()
        .and_then(|transition| transition.target.values().next_back());
    if let Some(receiver) = last.and_then(|list| ring.by_handle(list[0])) {
        let node = receiver.node_id.clone();
        request(world, Change::Drain { node });
    }
}
