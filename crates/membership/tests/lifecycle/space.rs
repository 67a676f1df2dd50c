//! Changes that do not fit on a disk, and nodes whose disks are full.

use annulus_membership::SlotTotals;
use annulus_membership::{
    Change, ForcedRemoval, MIN_AUTO_REMOVE_MS, OutageCause, Report, RingCommand,
    condition::{Code, conditions},
    outages,
    plan::{PlanId, space::Disks},
    plan_command,
};
use annulus_ring::{NodeId, Replication, Slot, Step, Strategy, Weight};

use super::support::World;

fn id(node: &str) -> NodeId {
    NodeId::new(node).unwrap()
}

/// 16 slots of 1,000 bytes. a and d share a zone, and hold 8 slots each.
fn four() -> World {
    four_with(Strategy::Slots)
}

fn four_with(strategy: Strategy) -> World {
    let mut config = World::config(4, 3);
    config.strategy = strategy;
    let mut world = World::new(config);
    for (node, zone) in [("a", "z1"), ("b", "z2"), ("c", "z3"), ("d", "z1")] {
        world.agent(node, zone, 100);
    }
    world.found(&["a", "b", "c", "d"], false).unwrap();
    world.run_to_rest();
    world
}

/// Gives `nodes` this many free bytes, with a reserve of 10,000. With none they are full.
fn free(nodes: &'static [&'static str], bytes: u64) -> impl Fn(&str, &mut Report) {
    move |node, report| {
        if nodes.contains(&node) {
            (report.free_bytes, report.reserve_bytes) = (bytes, Some(10_000));
            report.full = bytes == 0;
        }
    }
}

/// Runs for `seconds`, with `disks` applied to every report.
fn run(world: &mut World, seconds: u64, disks: impl Fn(&str, &mut Report)) {
    for _ in 0..seconds * 4 {
        for node in world.nodes.keys().cloned().collect::<Vec<_>>() {
            if !world.silent.contains(&node) {
                world.node_adopts(&node);
                let mut report = world.node_report(&node);
                disks(node.as_str(), &mut report);
                world.reports.take(&node, report, world.now_ms);
            }
        }
        world.leader_acts();
        world.now_ms += 250;
    }
}

fn codes(world: &World) -> Vec<Code> {
    let found = conditions(
        &world.state,
        world.ring_state(),
        &SlotTotals::new(world.ring_state()),
        &world.reports,
        world.now_ms,
    );
    found.iter().map(|condition| condition.code()).collect()
}

fn short_for(world: &World, command: &RingCommand) -> Vec<String> {
    let ring = world.ring_state();
    let shortages = Disks::of(ring, &world.reports).shortages(ring.clone(), command);
    shortages
        .iter()
        .map(|shortage| shortage.node.to_string())
        .collect()
}

fn short(world: &World, change: Change) -> Vec<String> {
    let command = RingCommand::Change {
        change,
        expected_layout_epoch: None,
    };
    short_for(world, &command)
}

fn weight(node: &str, weight: u32) -> Change {
    let (node, weight) = (id(node), Weight::new(weight).unwrap());
    Change::Weight { node, weight }
}

#[test]
fn a_drain_needs_room_above_the_reserve_unless_the_free_space_is_unknown() {
    let mut world = four();
    let drain = || Change::Drain { node: id("d") };
    run(&mut world, 1, free(&[], 0));
    assert!(Disks::of(world.ring_state(), &world.reports).fit_anything());
    assert!(short(&world, drain()).is_empty());
    run(&mut world, 1, free(&["a"], 18_000));
    assert!(short(&world, drain()).is_empty());
    run(&mut world, 1, free(&["a"], 17_999));
    assert_eq!(short(&world, drain()), ["a"]);
}

#[test]
fn a_doubling_needs_room_for_the_halves_that_its_layout_reassigns() {
    let double = RingCommand::Convert {
        hash: None,
        layout: None,
        double: true,
    };
    let mut world = four();
    run(&mut world, 1, free(&["a"], 10_000));
    assert!(short_for(&world, &double).is_empty());

    let mut world = four_with(Strategy::Rendezvous);
    run(&mut world, 1, free(&["a"], 10_000));
    let before = world.ring_state().clone();
    let found = Disks::of(&before, &world.reports).shortages(before.clone(), &double);
    world.ring_command(double).unwrap();
    run(&mut world, 60, free(&[], 0));
    let (after, a) = (world.ring_state(), before.members[&id("a")].handle);
    let is_new = |half: &Slot| {
        after.slots.list(*half).contains(&a) && !before.slots.list(Slot(half.0 / 2)).contains(&a)
    };
    let received = after.slots.slots().filter(is_new).count() as u64 * 500;
    assert!(received > 0);
    let found: Vec<_> = found
        .iter()
        .map(|shortage| (shortage.node.as_str(), shortage.incoming))
        .collect();
    assert_eq!(found, [("a", received)]);
}

#[test]
fn only_changes_that_give_a_node_data_are_refused_for_its_lack_of_space() {
    let mut world = four();
    run(&mut world, 1, free(&["a"], 10_500));
    let to = Replication { rf: 4, w: 3, r: 2 };
    for change in [weight("a", 300), Change::Replication { to, accept: true }] {
        assert_eq!(short(&world, change), ["a"]);
    }
    for change in [weight("a", 30), Change::Drain { node: id("a") }] {
        assert!(short(&world, change).is_empty());
    }
    let store = plan_command(&world.ring, world.ring_state(), &[weight("d", 0)]);
    world.ring_command(store.unwrap()).unwrap();
    let commit = RingCommand::CommitPlan { plan: PlanId(1) };
    assert_eq!(short_for(&world, &commit), ["a"]);
}

#[test]
fn queued_and_running_changes_count_against_the_room_for_the_next_one() {
    let mut world = four();
    run(&mut world, 1, free(&["a"], 16_000));
    assert!(short(&world, weight("a", 300)).is_empty());
    world.change(weight("a", 300)).unwrap();
    let drain = || Change::Drain { node: id("d") };
    assert_eq!(short(&world, drain()), ["a"]);
    world.leader_acts();
    assert_eq!(world.step(), Some(Step::Prepared));
    assert_eq!(short(&world, drain()), ["a"]);
}

#[test]
#[ignore = "slow"]
fn automatic_removal_waits_for_disk_space_and_says_so() {
    let mut world = four();
    let after_ms = Some(MIN_AUTO_REMOVE_MS);
    world
        .ring_command(RingCommand::AutoRemove { after_ms })
        .unwrap();
    world.falls_silent(&id("d"));
    run(
        &mut world,
        MIN_AUTO_REMOVE_MS / 1_000 + 30,
        free(&["a"], 12_000),
    );
    assert!(!world.ring_state().is_force_removed(&id("d")));
    assert!(codes(&world).contains(&Code::AutoRemoveNoSpace));
    let (node, removal) = (id("d"), ForcedRemoval::default());
    assert_eq!(short(&world, Change::Remove { node, removal }), ["a"]);
    run(&mut world, 1, free(&["a"], 20_000));
    assert!(world.ring_state().is_force_removed(&id("d")));
}

#[test]
fn a_transition_says_which_node_it_waits_for_to_get_disk_space() {
    let mut world = four();
    world.nodes.get_mut(&id("a")).unwrap().slow = true;
    world.drain("d").unwrap();
    run(&mut world, 10, free(&["a"], 9_000));
    assert_eq!(codes(&world), [Code::DiskLow, Code::AwaitingSpace]);
}

#[test]
fn a_full_node_gives_up_ownership_even_on_a_paused_ring_and_gets_it_back() {
    let mut world = four();
    let pause = |reason: Option<&str>| RingCommand::Pause {
        reason: reason.map(str::to_owned),
    };
    world.ring_command(pause(Some("test"))).unwrap();
    run(&mut world, 15, free(&["b"], 0));
    assert!(!world.owns(&id("b")));
    assert_eq!(codes(&world), [Code::RingPaused, Code::DiskFull]);
    world.ring_command(pause(None)).unwrap();
    run(&mut world, 15, free(&["b"], 0));
    assert!(!world.owns(&id("b")));
    run(&mut world, 60, free(&[], 0));
    assert!(world.owns(&id("b")));
}

#[test]
fn full_replicas_count_toward_no_write_quorum() {
    let mut world = four();
    run(&mut world, 30, free(&["b", "c"], 0));
    let found = outages(world.ring_state(), &world.reports, world.now_ms);
    assert_eq!(
        found.iter().map(|outage| outage.slots.len()).sum::<usize>(),
        16
    );
    assert!(found.iter().all(|outage| !outage.recoverable));
    assert!(codes(&world).contains(&Code::NoWriteQuorum));
}

#[test]
fn slots_keep_their_owners_when_every_node_is_full() {
    let mut world = four();
    let epoch = world.ring_state().epoch;
    run(&mut world, 30, free(&["a", "b", "c", "d"], 0));
    assert_eq!(world.ring_state().epoch, epoch);
    let found = outages(world.ring_state(), &world.reports, world.now_ms);
    let causes: Vec<_> = found
        .iter()
        .map(|outage| (outage.cause, outage.recoverable))
        .collect();
    assert_eq!(causes, [(OutageCause::OwnerDiskFull, false); 4]);
}
