//! Nodes without a leader: a random run, and one script for each rule.

pub mod node;

use std::collections::BTreeMap;

use annulus_ring::{FeatureLevel, NodeId, Slot, Step, outage::Statement};

use crate::{
    episode::outage::FIRST_WITH_OUTAGES,
    moves::served_keys,
    run::{number, play_until},
    suite::World,
    verb,
};

/// The steps of an ordinary run. A long run takes a fifth of `ANNULUS_MODEL_STEPS`.
const STEPS: u64 = 12_000;
const ROWS: [&str; 6] = [
    "fetch",
    "vouch",
    "held back",
    "settled by the peer",
    "served after a restart",
    "served a newer client",
];

#[test]
#[ignore = "slow"]
fn every_promise_holds_through_outages() {
    let steps = (number("ANNULUS_MODEL_STEPS", 0) / 5).max(STEPS);
    let seed = number("ANNULUS_MODEL_SEED", 1);
    let (coverage, _) = play_until(seed, FIRST_WITH_OUTAGES, steps);
    let seen = &coverage.outages;
    println!("with outages, {}: {seen:#?}", coverage.sum());
    let missing: Vec<_> = ROWS.iter().filter(|row| !seen.contains_key(*row)).collect();
    // A short run with another seed may miss a row.
    assert!(
        missing.is_empty() || (seed != 1 && steps == STEPS),
        "never reached: {missing:?}"
    );
}

fn play(world: &mut World, script: &str) {
    for next in verb::parse(script).unwrap() {
        world.step(&next);
        assert_eq!(world.violation, None, "after {next}");
    }
}

/// A ring of `members` nodes, and one more that can join. Client 0 has its epoch.
fn ring(members: usize, settings: &str) -> World {
    ring_at(FeatureLevel::NEWEST.0, members, settings)
}

fn ring_at(level: u32, members: usize, settings: &str) -> World {
    let mut world = World::new();
    let agents: String = (0..=members)
        .map(|at| format!("agent n{at} z{} 100\n", at % 3))
        .collect();
    let names: String = (0..members).map(|at| format!(" n{at}")).collect();
    let script = format!(
        "keeps-views\nupgrades {level}\nring {settings} bits=3 soak=300 grace=300\n{agents}\
         found accept{names}\ngoes\ngoes\ngoes\nfollows n0"
    );
    play(&mut world, &script);
    world
}

/// The replicas of the slot of key `k0`, owner first.
fn replicas(world: &mut World) -> (Slot, Vec<NodeId>) {
    let newest = world.newest().unwrap();
    let route = newest.route(b"k0").unwrap();
    let names = route.members().map(|member| member.node_id.clone());
    (newest.slot(b"k0"), names.collect())
}

fn has_resumed(world: &World, node: &NodeId, slot: Slot) -> bool {
    let resumed = &world.nodes[node].outage.resumed;
    resumed.as_ref().is_some_and(|slots| slots.contains(&slot))
}

#[test]
fn every_key_is_served_whichever_nodes_have_the_last_epoch() {
    for informed in ["", "acts n0", "acts n0\nacts n1"] {
        let world = &mut ring(3, "rf=3");
        play(
            world,
            &format!("join n3\nleads\n{informed}\ncuts-off\nconfer"),
        );
        world.clients[0] = world.newest();
        assert_eq!(served_keys(world), 100, "{informed:?}");
    }
}

#[test]
fn an_owner_serves_no_newer_client_if_two_write_quorums_need_not_overlap() {
    let world = &mut ring(4, "rf=4 w=2 r=3");
    play(world, "join n4\nleads\ncuts-off");
    world.clients[0] = world.newest();
    assert_eq!(served_keys(world), 0);
}

#[test]
fn every_key_is_served_after_any_nodes_restart() {
    for restarted in ["n0", "n0 n1", "n0 n1 n2 n3 n4"] {
        let world = &mut ring(5, "rf=3");
        play(world, &format!("cuts-off\nreboots {restarted}"));
        let resumed = &world.nodes[&NodeId::new("n0").unwrap()].outage.resumed;
        assert_eq!(*resumed, Some([].into()), "before the peers' statements");
        play(world, "confer");
        assert_eq!(served_keys(world), 100, "{restarted}");
    }
}

#[test]
fn replicas_restart_in_turn_although_another_member_is_dead() {
    let world = &mut ring(6, "rf=3");
    let (slot, set) = replicas(world);
    let members = (0..6).map(|at| NodeId::new(format!("n{at}")).unwrap());
    let other = members.into_iter().find(|id| !set.contains(id)).unwrap();
    play(world, &format!("cuts-off\ndies {other}"));
    for node in &set {
        play(world, &format!("reboots {node}\nconfer"));
        assert!(has_resumed(world, node, slot), "{node}");
    }
}

/// Drains `node`, and stops it while it is still a member.
fn drain_and_stop(world: &mut World, node: &NodeId) {
    play(world, &format!("drain {node}"));
    let has_ended = (0..200).any(|_| {
        play(world, "clock 100\ngoes");
        world.is_drained(node)
    });
    assert!(has_ended, "the drain did not end");
    play(world, &format!("dies {node}\neverybody"));
}

#[test]
fn all_nodes_resume_without_a_member_that_was_drained() {
    let world = &mut ring(4, "rf=3");
    drain_and_stop(world, &NodeId::new("n3").unwrap());
    play(world, "cuts-off\nreboots n0 n1 n2\nconfer\nfollows n0");
    assert_eq!(served_keys(world), 100);
}

#[test]
fn a_drained_member_restarts_no_slot_of_the_nodes_that_resumed_without_it() {
    let world = &mut ring(4, "rf=3");
    let drained = NodeId::new("n3").unwrap();
    drain_and_stop(world, &drained);
    play(
        world,
        "dies n0\ndies n1\ndies n2\nreboots n3\nlink n3\nwaits\nleads",
    );
    play(
        world,
        "join n3\nweight n3 200\ngives-up n0\ngives-up n1\ngives-up n2",
    );
    play(
        world,
        &format!("{TIME_PASSES}\nreboots n0 n1 n2\nconfer n0 n1 n2\nfollows n0"),
    );
    assert!(world.ring_state().unwrap().begun_empty.is_empty());
    assert_eq!(served_keys(world), 100);
}

#[test]
fn a_member_whose_drain_can_still_be_aborted_must_vouch() {
    let world = &mut ring(6, "rf=3 bits=1");
    let (slot, set) = replicas(world);
    let mut members = (0..6).map(|at| NodeId::new(format!("n{at}")).unwrap());
    let leaver = members.find(|id| !set.contains(id)).unwrap();
    play(world, &format!("drain {leaver}\ngoes\neverybody"));
    assert!(world.ring_state().unwrap().transition.is_some());
    play(world, &format!("cuts-off\nreboots\ndies {leaver}\nconfer"));
    assert!(!has_resumed(world, &set[0], slot));
    play(world, &format!("reboots {leaver}\nconfer"));
    assert!(has_resumed(world, &set[0], slot));
}

#[test]
fn a_single_replica_does_not_resume() {
    let world = &mut ring(3, "rf=1 w=1 r=1");
    play(world, "cuts-off\nreboots\nconfer");
    assert_eq!(served_keys(world), 0);
}

/// Marks the nodes down that have not reported for a while, and lets the leader act on that.
const TIME_PASSES: &str = "waits\ngoes\ngoes\ngoes\ngoes\ngoes\ngoes\ngoes\ngoes";

#[test]
fn two_replicas_that_were_declared_stopped_do_not_resume_without_the_third() {
    let world = &mut ring(6, "rf=3");
    let (slot, set) = replicas(world);
    let [a, b, c] = &set[..] else { panic!() };
    play(
        world,
        &format!("dies {a}\ndies {b}\nwaits\nleads\ngives-up {a}\ngives-up {b}"),
    );
    play(world, &format!("{TIME_PASSES}\nfollows {c}"));
    assert_eq!(replicas(world).1[0], *c);
    // The second time, they learn from the third that they are marked down.
    for group in [format!("{a} {b}"), format!("{a} {b} {c}")] {
        play(
            world,
            &format!("cuts-off\nreboots {a} {b}\nconfer {group}\nfollows {a}"),
        );
        assert!(!has_resumed(world, a, slot) && !has_resumed(world, b, slot));
    }
}

#[test]
fn a_replica_that_was_declared_stopped_does_not_complete_the_quorum_of_a_deposed_owner() {
    let world = &mut ring(6, "rf=3");
    let (_, set) = replicas(world);
    let [a, b, c] = &set[..] else { panic!() };
    play(
        world,
        &format!("cuts-off {a}\ndies {b}\nwaits\nleads\ngives-up {b}"),
    );
    let [lost, _] = crate::moves::quotes(world, a);
    play(
        world,
        &format!("remove {a}{lost}\n{TIME_PASSES}\nfollows {c}"),
    );
    assert_eq!(replicas(world).1[0], *c);
    play(world, &format!("reboots {b}\nconfer {a} {b}\nfollows {a}"));
}

#[test]
fn the_former_replicas_of_a_slot_that_restarted_empty_do_not_resume_among_themselves() {
    let world = &mut ring(6, "rf=3");
    let (slot, set) = replicas(world);
    let all = set.iter().map(NodeId::as_str).collect::<Vec<_>>().join(" ");
    set.iter()
        .for_each(|node| play(world, &format!("dies {node}")));
    play(world, "waits\nleads");
    set.iter()
        .for_each(|node| play(world, &format!("gives-up {node}")));
    play(world, TIME_PASSES);
    assert!(world.ring_state().unwrap().begun_empty.contains_key(&slot));
    play(
        world,
        &format!("reboots {all}\nconfer {all}\nfollows {}", set[0]),
    );
    assert!(!has_resumed(world, &set[0], slot));
}

#[test]
fn a_replica_that_vouched_for_two_stopped_ones_succeeds_them_only_once_they_serve_no_longer() {
    let world = &mut ring(6, "rf=3");
    let (slot, set) = replicas(world);
    let [a, b, c] = &set[..] else { panic!() };
    play(
        world,
        &format!("cuts-off {c}\ndies {a}\ndies {b}\nwaits\nleads"),
    );
    play(
        world,
        &format!("gives-up {a}\ngives-up {b}\nreboots {a} {b}\nconfer {a} {b} {c}"),
    );
    assert!(has_resumed(world, a, slot) && has_resumed(world, b, slot));
    play(
        world,
        &format!(
            "link {c}\n{}follows {a}",
            format!("{TIME_PASSES}\n").repeat(6)
        ),
    );
    assert_eq!(replicas(world).1[0], *a);
    play(
        world,
        &format!("confer {a} {b} {c}\n{TIME_PASSES}\n{TIME_PASSES}\nfollows {a}"),
    );
    assert_eq!(replicas(world).1[0], *c);
}

#[test]
fn a_member_that_vouched_for_all_replicas_does_not_restart_their_slot_while_they_serve() {
    // With two slots on six nodes, no failover of another slot delays the restart.
    let world = &mut ring(6, "rf=3 bits=1");
    let (slot, set) = replicas(world);
    let all = set.iter().map(NodeId::as_str).collect::<Vec<_>>().join(" ");
    set.iter()
        .for_each(|node| play(world, &format!("dies {node}")));
    // The others hear nothing more from the moment that the leader marks the replicas down.
    play(world, &"clock 1000\neverybody\n".repeat(12));
    play(world, "leads\nleads");
    set.iter()
        .for_each(|node| play(world, &format!("gives-up {node}")));
    play(world, "leads\nleads\ncuts-off");
    assert!(world.ring_state().unwrap().begun_empty.contains_key(&slot));
    play(world, &format!("reboots {all}\nconfer"));
    assert!(has_resumed(world, &set[0], slot));
    let others: Vec<_> = world
        .nodes
        .keys()
        .filter(|id| !set.contains(id))
        .cloned()
        .collect();
    others
        .iter()
        .for_each(|node| play(world, &format!("link {node}")));
    play(world, TIME_PASSES);
    let holder = replicas(world).1.remove(0);
    play(world, &format!("follows {}", set[0]));
    assert!(!world.nodes[&holder].view.owns(slot));
    play(world, &format!("confer\n{TIME_PASSES}\nfollows {}", set[0]));
    assert!(world.nodes[&holder].view.owns(slot));
}

/// Starts the join of three nodes that are too light to get a slot, and tells no member.
fn join_without_slots(world: &mut World) {
    for at in 0..3 {
        play(world, &format!("agent x{at} z{at} 1\njoin x{at} accept"));
    }
    play(world, "leads");
    let transition = world.ring_state().unwrap().transition.as_ref().unwrap();
    assert_eq!((transition.joining.len(), transition.target.len()), (3, 0));
}

#[test]
fn a_joiner_that_no_member_knows_restarts_no_slot() {
    let world = &mut ring(3, "rf=3");
    play(world, "dies n0\ndies n1\ndies n2");
    join_without_slots(world);
    play(world, &format!("{TIME_PASSES}\n").repeat(3));
    play(world, "gives-up n0\ngives-up n1\ngives-up n2");
    play(world, &format!("{TIME_PASSES}\nfollows x0"));
    play(world, "reboots n0 n1 n2\nconfer n0 n1 n2\nfollows n0");
    assert!(world.ring_state().unwrap().begun_empty.is_empty());
    assert_eq!(served_keys(world), 100);
}

#[test]
fn a_join_without_slots_needs_only_one_member() {
    let world = &mut ring(3, "rf=3");
    play(world, "dies n0\ndies n1");
    join_without_slots(world);
    play(world, &format!("{TIME_PASSES}\n").repeat(3));
    let ring = world.ring_state().unwrap();
    assert!(ring.transition.is_none());
    assert_eq!(ring.members.values().count(), 6);
}

#[test]
fn a_joiner_restarts_no_slot_that_was_given_up_before_a_member_knew_of_it() {
    (1..=FeatureLevel::NEWEST.0).for_each(give_up_during_a_join_without_slots);
}

fn give_up_during_a_join_without_slots(level: u32) {
    let world = &mut ring_at(level, 3, "rf=3");
    play(world, "agent y z0 1\njoin y accept");
    play(world, &format!("{TIME_PASSES}\n").repeat(3));
    play(world, "dies n0\ndies n1\ndies n2");
    // `y` still counts as up when the replicas are marked down, but has seen neither that nor the join.
    play(world, &"clock 1000\neverybody\n".repeat(12));
    play(world, "leads\nleads");
    join_without_slots(world);
    play(world, "leads");
    play(world, "gives-up n0\ngives-up n1\ngives-up n2\ncuts-off y");
    assert_eq!(world.ring_state().unwrap().forced_removals().count(), 3);
    play(
        world,
        "reboots n0 n1 n2\nconfer n0 n1 n2 y\nlink y\ngoes\ngoes\ndies y",
    );
    play(world, &format!("{TIME_PASSES}\n").repeat(3));
    play(world, "follows x0\nfollows n0");
    assert_eq!(served_keys(world), 100);
}

#[test]
fn a_joiner_that_copies_another_slot_restarts_no_slot_that_was_given_up_meanwhile() {
    (1..=FeatureLevel::NEWEST.0).for_each(give_up_during_a_join_of_another_slot);
}

fn give_up_during_a_join_of_another_slot(level: u32) {
    let world = &mut ring_at(level, 3, "rf=3");
    let settle = format!("{TIME_PASSES}\n").repeat(4);
    // Only slot 0 is on the `y` nodes, and only that slot moves in the join.
    play(world, "agent y0 z0 1\nagent y1 z1 1\nagent y2 z2 1");
    for changes in [
        "join y0 accept\njoin y1 accept\njoin y2 accept",
        "pin y0 owner 0\npin y1 member 0",
        "pin y2 member 0",
    ] {
        play(world, &format!("{changes}\n{settle}"));
    }
    play(world, "dies n0\ndies n1\ndies n2");
    play(world, &"clock 1000\neverybody\n".repeat(12));
    play(world, "leads\nleads");
    play(world, "agent x0 z0 1\nagent x1 z1 1\nagent x2 z2 1");
    play(world, "join x0 accept\njoin x1 accept\nreplace y2 x2");
    play(world, "leads\nacts x2\nleads");
    let transition = world.ring_state().unwrap().transition.as_ref().unwrap();
    assert_eq!((transition.joining.len(), transition.target.len()), (3, 1));
    assert_eq!(transition.step, Step::Writing);

    play(world, "gives-up n0\ngives-up n1\ngives-up n2");
    assert_eq!(world.ring_state().unwrap().forced_removals().count(), 3);
    play(world, "cuts-off y0 y1 y2\nreboots n0 n1 n2");
    play(world, "confer n0 n1 n2 y0 y1 y2\nlink y0\nlink y1\nlink y2");
    play(world, &settle);
    play(world, "dies y0\ndies y1\ndies y2");
    play(world, &format!("{settle}follows x0\nfollows n0"));
    assert!(served_keys(world) > 50);
}

#[test]
fn a_node_that_reported_for_a_recovery_passes_on_no_view() {
    let world = &mut ring(3, "rf=3");
    play(
        world,
        "saves-backup\nrestores-backup\ncuts-off\nreboots\nconfer",
    );
    assert_eq!(served_keys(world), 0);
}

#[test]
fn no_slot_resumes_under_a_view_that_a_member_knows_to_be_outdated_or_forked() {
    let world = &mut ring(5, "rf=3");
    let (slot, set) = replicas(world);
    let (view, checksum) = (
        &world.nodes[&set[0]].view,
        world.ring_state().unwrap().checksum,
    );
    let same = Statement {
        stamp: view.stamp(),
        checksum,
        vouches: true,
        resumed: None,
    };
    let (mut newer, mut forked) = (same.clone(), same.clone());
    newer.stamp.epoch = newer.stamp.epoch.next();
    forked.checksum.0[31] ^= 1;
    let other = world.nodes.keys().find(|id| !set.contains(id)).unwrap();
    for (peer, statement, resumes) in [
        (other, &same, true),
        (other, &newer, false),
        (&set[1], &forked, false),
    ] {
        let mut statements: BTreeMap<_, _> =
            set.iter().map(|id| (id.clone(), same.clone())).collect();
        statements.insert(peer.clone(), statement.clone());
        let resumed = view.resumable([slot], checksum, &statements);
        assert_eq!(resumed.contains(&slot), resumes, "{statement:?}");
    }
}
