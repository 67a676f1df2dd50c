//! What a quorum change requires of the replicas that stay: a proof of completeness before the switch,
//! and an acknowledgement during a rollback.

use super::support::World;
use annulus_membership::{Change, ChangeId, Rejection, RingCommand, next_step, waiting_for};
use annulus_ring::{NodeId, Replication, SessionId, Step};

fn world(rf: u8) -> World {
    let mut world = World::new(World::config(2, rf));
    let nodes = ["a", "b", "c", "d", "e"];
    for (at, id) in nodes.into_iter().enumerate() {
        world.agent(id, ["z1", "z2", "z3"][at % 3], 100);
    }
    world.found(&nodes, true).unwrap();
    world.run_to_rest();
    world
}

fn replication(world: &mut World, rf: u8, w: u8, r: u8) -> ChangeId {
    let to = Replication { rf, w, r };
    let accept = false;
    world.change(Change::Replication { to, accept }).unwrap()
}

fn at(world: &World, step: Step) -> bool {
    let running = world.ring_state().transition.as_ref();
    running.is_some_and(|transition| transition.step == step)
}

/// The nodes that satisfy `selected` adopt the newest epoch and report.
fn report(world: &mut World, selected: impl Fn(&NodeId) -> bool, live: bool) {
    let ids: Vec<NodeId> = world.nodes.keys().cloned().collect();
    for id in ids.iter().filter(|id| selected(id)) {
        world.node_adopts(id);
        let mut report = world.node_report(id);
        report
            .slots
            .retain(|slot| live || slot.session != SessionId(0));
        world.reports.take(id, report, world.now_ms);
    }
}

fn next(world: &mut World) -> Option<RingCommand> {
    let ring = world.ring.clone();
    next_step(
        &world.state,
        &ring,
        &mut world.reports.clone(),
        world.now_ms,
    )
}

/// Five replicas become three. A write acknowledged by node a and the two outgoing replicas would be
/// missed by a read from the other two replicas that stay.
#[test]
fn a_smaller_read_quorum_takes_effect_only_after_the_remaining_replicas_catch_up() {
    for (rf, to) in [(5, (3, 2, 2)), (3, (3, 3, 1))] {
        let mut world = world(rf);
        replication(&mut world, to.0, to.1, to.2);
        world.run_until("joint", |world| at(world, Step::Joint));
        report(&mut world, |_| true, false);
        assert_eq!(next(&mut world), None, "nobody proved anything");
        let waits = waiting_for(
            &world.state,
            world.ring_state(),
            &world.reports,
            world.now_ms,
        );
        let selected = waits.iter().any(|line| line.contains("to catch up on"));
        assert!(selected, "{waits:?}");
        report(&mut world, |_| true, true);
        let advance = next(&mut world).expect("proven");
        let RingCommand::Advance { evidence, .. } = &advance else {
            panic!("{advance:?}");
        };
        // `decide` rejects the step if the leader omits part of the evidence.
        let mut less = evidence.clone();
        less.copies.pop();
        let transition = world.ring_state().transition.as_ref().unwrap().id;
        let from_step = Step::Joint;
        let refused = world
            .ring_command(RingCommand::Advance {
                transition,
                from_step,
                evidence: less,
            })
            .unwrap_err();
        assert!(matches!(refused, Rejection::Evidence { .. }), "{refused}");
        world.ring_command(advance).unwrap();
        assert!(at(&world, Step::Switched));
    }
}

/// The new replica sets already hold every acknowledged write, so no extra proof is needed.
#[test]
fn raising_the_replication_factor_does_not_wait_to_verify_the_existing_replicas() {
    let mut world = world(3);
    replication(&mut world, 5, 3, 3);
    world.run_until("joint", |world| at(world, Step::Joint));
    report(&mut world, |_| true, false);
    assert!(matches!(
        next(&mut world),
        Some(RingCommand::Advance { .. })
    ));
}

/// A member must stop serving reads with the new r before writes use the old w again.
#[test]
fn a_rollback_waits_for_every_replica_that_may_serve_reads_with_the_new_quorum() {
    let mut world = world(3);
    let change = replication(&mut world, 3, 3, 1);
    world.run_until("switched", |world| at(world, Step::Switched));
    report(&mut world, |_| true, true);
    world.ring_command(RingCommand::Abort { change }).unwrap();
    let list = world.ring_state().slots.list(annulus_ring::Slot(0));
    let silent = world
        .ring_state()
        .by_handle(list[2])
        .unwrap()
        .node_id
        .clone();
    report(&mut world, |id| *id != silent, true);
    assert_eq!(next(&mut world), None, "{silent} has not heard of it");
    report(&mut world, |_| true, true);
    assert!(matches!(
        next(&mut world),
        Some(RingCommand::Advance { .. })
    ));
    world.run_to_rest();
    assert_eq!(world.ring_state().config.replication.w, 2);
}

/// The evidence for a deletion permit takes space in the log, so large deletions use several entries.
#[test]
#[ignore = "slow"]
fn thousands_of_retained_replicas_are_deleted_in_several_entries() {
    let mut world = World::new(World::config(12, 3));
    for id in ["a", "b", "c"] {
        world.agent(id, "z1", 100);
    }
    world.found(&["a", "b", "c"], true).unwrap();
    world.run_to_rest();
    replication(&mut world, 2, 2, 1);
    world.run_until("copies to delete", |world| {
        let retained = &world.ring_state().retained;
        !retained.is_empty() && world.ring_state().transition.is_none()
    });
    let most = world.ring_state().retained.iter();
    let most = most.map(|copies| copies.kept.len()).max().unwrap();
    assert!(most > 1_300, "{most} copies");
    let mut parts = Vec::new();
    while !world.ring_state().retained.is_empty() {
        if let Some(RingCommand::Permit { copies, evidence }) = world.leader_acts() {
            let bytes = serde_json::to_vec(&evidence).unwrap().len();
            assert!(bytes < 1 << 20, "{bytes} bytes");
            parts.push(copies.slots.len());
        }
        world.nodes_act();
        world.now_ms += 500;
    }
    assert!(parts.len() > 5, "{parts:?}");
}
