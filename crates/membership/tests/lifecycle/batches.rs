//! Concurrent batches under failures, and the failure detection that starts them.

use annulus_membership::{BatchId, HandOver, HandoverBatch, LivenessState, Rejection, RingCommand};
use annulus_ring::{Availability, NodeId};

use crate::support::World;

/// Seven nodes and five replicas, so that failover survives a second failure. Returns one member too.
fn cluster() -> (World, NodeId) {
    let mut world = World::new(World::config(7, 5));
    let names = ["a", "b", "c", "d", "e", "f", "g"];
    for name in names {
        world.agent(name, name, 100);
    }
    world.found(&names, true).unwrap();
    world.run_to_rest();
    world.nodes_act();
    (world, NodeId::new("a").unwrap())
}

/// Runs until several batches have started, and returns the first.
fn started(world: &mut World) -> HandoverBatch {
    world.run_until("batches", |world| world.ring_state().batches.len() > 1);
    world.ring_state().batches.first().unwrap().clone()
}

fn is_down(world: &World, node: &NodeId) -> bool {
    world.ring_state().members[node].availability == Availability::Down
}

fn set_times(world: &mut World, suspect_ms: u64, down_ms: u64) -> Result<(), Rejection> {
    world.ring_command(RingCommand::SetLiveness {
        suspect_ms: Some(suspect_ms),
        down_ms: Some(down_ms),
    })
}

/// A round of four handovers of one slot each, numbered from 0.
struct Round {
    world: World,
    first: BatchId,
    began_ms: u64,
}

impl Round {
    fn begin() -> Self {
        let (mut world, owner) = cluster();
        let ring = world.ring_state();
        let own = ring.members[&owner].handle;
        let owned = ring.slots.slots();
        let owned = owned.filter(|slot| ring.slots.list(*slot)[0] == own);
        let begins = owned.take(4).map(|slot| HandOver::Begin {
            owner: owner.clone(),
            successor: ring
                .by_handle(ring.slots.list(slot)[1])
                .unwrap()
                .node_id
                .clone(),
            slots: vec![slot],
        });
        let command = RingCommand::HandOvers(begins.collect());
        world.ring_command(command).unwrap();
        world.leader_acts();
        Self {
            first: world.ring_state().batches.first().unwrap().id,
            began_ms: world.now_ms,
            world,
        }
    }

    /// Reports these batches as finished and as busy, and returns those that run after the leader's step.
    fn at(&mut self, ms: u64, finished: &[u64], busy: Option<&[u64]>) -> Vec<u64> {
        let (world, first) = (&mut self.world, self.first.0);
        world.now_ms = self.began_ms + ms;
        let nodes: Vec<NodeId> = world.nodes.keys().cloned().collect();
        // Twice, because a successor acts on the owner's report.
        for node in nodes.iter().chain(&nodes) {
            world.node_adopts(node);
            let mut report = world.node_report(node);
            report
                .confirmed
                .retain(|id, _| finished.contains(&(id.0 - first)));
            report.busy = busy.map(|busy| busy.iter().map(|at| BatchId(first + at)).collect());
            world.reports.take(node, report, world.now_ms);
        }
        world.leader_acts();
        let running = world.ring_state().batches.keys();
        running.map(|id| id.0 - first).collect()
    }
}

#[test]
fn a_handover_that_holds_up_a_write_commits_at_once_but_only_once_per_round() {
    let mut round = Round::begin();
    assert_eq!(round.at(40, &[0, 1], Some(&[])), [0, 1, 2, 3]);
    assert_eq!(round.at(41, &[0, 1], Some(&[0])), [2, 3]);
    assert_eq!(round.at(50, &[2], Some(&[2])), [2, 3]);
    assert_eq!(round.at(100, &[2], Some(&[2])), [3]);
}

#[test]
fn handovers_that_hold_up_writes_share_an_epoch() {
    let mut round = Round::begin();
    assert_eq!(round.at(40, &[0], Some(&[0, 1])), [0, 1, 2, 3]);
    assert_eq!(round.at(45, &[0, 1], Some(&[0, 1])), [2, 3]);
}

#[test]
fn an_idle_handover_waits_longer_for_its_round_than_one_that_is_or_may_be_busy() {
    let cases: [(Option<&[u64]>, u64); 3] = [(Some(&[1]), 240), (Some(&[0, 1]), 80), (None, 80)];
    for (busy, commit_ms) in cases {
        let mut round = Round::begin();
        for ms in [40, commit_ms - 1] {
            assert_eq!(round.at(ms, &[0], busy), [0, 1, 2, 3], "{busy:?}");
        }
        assert_eq!(round.at(commit_ms, &[0], busy), [1, 2, 3], "{busy:?}");
    }
}

#[test]
fn a_slow_handover_does_not_delay_handovers_between_other_nodes() {
    let (mut world, _) = cluster();
    world.drain("a").unwrap();
    let slow = started(&mut world);
    let batches = world.ring_state().batches.clone();
    world.silent.insert(slow.successor.clone());
    world.run_until("other pairs", |world| world.ring_state().batches.len() <= 1);
    let ring = world.ring_state();
    assert!(ring.batches.contains_key(&slow.id));
    for batch in batches.values().filter(|batch| batch.id != slow.id) {
        assert_eq!(
            ring.slots.list(batch.slots[0])[0],
            ring.members[&batch.successor].handle
        );
    }
}

#[test]
fn failover_does_not_wait_for_a_planned_batch() {
    let (mut world, dead) = cluster();
    world.falls_silent(&dead);
    world.now_ms += 9_900;
    world.nodes_act();
    let ring = world.ring_state();
    let slot = ring
        .slots
        .slots()
        .find(|slot| !ring.slots.list(*slot).contains(&ring.members[&dead].handle))
        .unwrap();
    let [owner, successor] = [0, 1].map(|rank| {
        ring.by_handle(ring.slots.list(slot)[rank])
            .unwrap()
            .node_id
            .clone()
    });
    let begin = HandOver::Begin {
        owner,
        successor,
        slots: vec![slot],
    };
    world
        .ring_command(RingCommand::HandOvers(vec![begin]))
        .unwrap();
    let planned = world.ring_state().last_batch;
    for _ in 0..15 {
        world.now_ms += 100;
        world.leader_acts();
        let live: Vec<_> = world
            .nodes
            .keys()
            .filter(|id| **id != dead)
            .cloned()
            .collect();
        for id in &live {
            world.node_adopts(id);
            let mut report = world.node_report(id);
            report.confirmed.remove(&planned);
            world.reports.take(id, report, world.now_ms);
        }
    }
    assert!(!world.owns(&dead));
    assert!(world.ring_state().batches.contains_key(&planned));
}

#[test]
fn slots_fail_over_to_another_replica_if_the_chosen_successor_also_dies() {
    let (mut world, dead) = cluster();
    world.falls_silent(&dead);
    let successor = started(&mut world).successor;
    world.falls_silent(&successor);
    world.run_until("failover", |world| {
        !world.owns(&dead) && !world.owns(&successor)
    });
    world.restart_twin();
}

#[test]
fn an_owner_unseals_when_its_successor_dies() {
    let (mut world, owner) = cluster();
    world.drain("a").unwrap();
    let batch = started(&mut world);
    world.falls_silent(&batch.successor);
    world.nodes_act();
    assert!(world.nodes[&owner].sealed.contains_key(&batch.id));
    world.run_until("unsealing", |world| world.nodes[&owner].sealed.is_empty());
    assert!(world.owns(&owner));
}

#[test]
fn a_new_leader_finishes_running_handovers_and_failovers_without_restarting_them() {
    for planned in [true, false] {
        let (mut world, owner) = cluster();
        if planned {
            world.drain("a").unwrap();
        } else {
            world.falls_silent(&owner);
        }
        started(&mut world);
        let last = world.ring_state().last_batch;
        world.nodes_act();
        world.restart_twin();
        world.new_leader();
        world.run_until("commits", |world| !world.owns(&owner));
        assert_eq!(world.ring_state().last_batch, last, "a batch was retried");
    }
}

#[test]
fn a_ring_uses_its_own_suspect_and_down_times() {
    for (suspect_ms, down_ms) in [(2_000, 3_000), (20_000, 60_000)] {
        let (mut world, dead) = cluster();
        let swapped = set_times(&mut world, down_ms, suspect_ms);
        assert!(matches!(swapped, Err(Rejection::BadLiveness { .. })));
        set_times(&mut world, suspect_ms, down_ms).unwrap();
        world.falls_silent(&dead);
        let start_ms = world.now_ms;
        for (after_ms, expected) in [
            (suspect_ms - 1, LivenessState::Up),
            (suspect_ms, LivenessState::Suspect),
            (down_ms - 1, LivenessState::Suspect),
            (down_ms, LivenessState::Down),
        ] {
            world.now_ms = start_ms + after_ms;
            world.nodes_act();
            world.leader_acts();
            let member = &world.ring_state().members[&dead];
            assert_eq!(world.reports.liveness_of(member, world.now_ms), expected);
            assert_eq!(is_down(&world, &dead), expected == LivenessState::Down);
        }
    }
}

#[test]
fn a_new_leader_does_not_report_a_down_node_as_recovering() {
    let (mut world, dead) = cluster();
    world.falls_silent(&dead);
    world.run_until("detection", |world| is_down(world, &dead));
    world.new_leader();
    for _ in 0..20 {
        world.nodes_act();
        world.leader_acts();
        let member = &world.ring_state().members[&dead];
        assert_eq!(
            world.reports.liveness_of(member, world.now_ms),
            LivenessState::Down
        );
        world.now_ms += 500;
    }
    assert!(!world.owns(&dead));
}
