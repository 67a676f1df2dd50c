//! The safety window. A node that is removed by force may serve until its window expires. The leader
//! waits for that when the other replicas' seals cannot fence the node.
//!
//! Nodes a, b and c hold every slot, and g replaces c.

use annulus_membership::{
    Change, ChangeId, ForcedRemoval, Rejection, RingCommand, RingConfig, RingState,
    SAFETY_WINDOW_MS, Spans, WarmUp, waiting_for,
};
use annulus_ring::{NodeId, Replication, Slot, Step};

use super::support::World;
use crate::assert_rejected;

const WINDOW_MS: u64 = 60_000;
/// The window plus its safety margin of 10% and one second.
const EXPIRY_SECONDS: u64 = 67;

fn id(node: &str) -> NodeId {
    NodeId::new(node).unwrap()
}

fn config(w: u8, r: u8, safety_window_ms: Option<u64>) -> RingConfig {
    RingConfig {
        replication: Replication { rf: 3, w, r },
        safety_window_ms,
        ..World::config(2, 3)
    }
}

/// A world in which c has been unresponsive long enough to be marked down.
fn without_c(config: RingConfig) -> World {
    let mut world = World::new(config);
    for (node, zone) in [("a", "z1"), ("b", "z2"), ("c", "z3"), ("g", "z3")] {
        world.agent(node, zone, 100);
    }
    world.found(&["a", "b", "c"], false).unwrap();
    world.run_to_rest();
    pass(&mut world, 12);
    world
}

/// Runs the world for `seconds`, during which c sends no heartbeats.
fn pass(world: &mut World, seconds: u64) {
    for _ in 0..seconds {
        world.now_ms += 1_000;
        for node in ["a", "b", "g"] {
            world.node_acts(&id(node));
        }
        world.leader_acts();
    }
}

fn replace_c(world: &mut World, removal: ForcedRemoval) -> Result<ChangeId, Rejection> {
    world.change(Change::Replace {
        node: id("c"),
        by: id("g"),
        removal: Some(removal),
        accept: false,
    })
}

fn owned_by(ring: &RingState, node: &str) -> Vec<Slot> {
    let Some(member) = ring.members.get(&id(node)) else {
        return Vec::new();
    };
    let owner = Some(member.handle);
    let slots = ring.slots.slots();
    slots
        .filter(|slot| ring.sets(*slot).owner() == owner)
        .collect()
}

fn step(world: &World) -> Option<Step> {
    world
        .ring_state()
        .transition
        .as_ref()
        .map(|transition| transition.step)
}

fn waits(world: &World) -> String {
    waiting_for(
        &world.state,
        world.ring_state(),
        &world.reports,
        world.now_ms,
    )
    .join("\n")
}

#[test]
fn ring_creation_validates_the_safety_window() {
    let create = |config| World::new(World::config(1, 3)).create("other", config);
    let (shortest, longest) = SAFETY_WINDOW_MS.into_inner();
    for window_ms in [None, Some(shortest), Some(longest)] {
        create(config(2, 2, window_ms)).unwrap();
    }
    for window_ms in [shortest - 1, longest + 1] {
        assert_rejected!(create(config(2, 2, Some(window_ms))), SafetyWindow);
    }
    // With w = 1, two owners could both acknowledge writes. Only the window stops the old one.
    assert_rejected!(create(config(1, 3, None)), Replication);
    create(config(1, 3, Some(WINDOW_MS))).unwrap();
    // A window cannot help when read and write quorums do not overlap.
    assert_rejected!(create(config(1, 2, Some(WINDOW_MS))), Replication);
    let cache = RingConfig {
        safety_window_ms: Some(WINDOW_MS),
        ..World::cache(2, 3, WarmUp::None)
    };
    assert_rejected!(create(cache), NotDurable);
}

#[test]
fn lowering_the_write_quorum_to_one_requires_a_safety_window() {
    let to = Replication { rf: 3, w: 1, r: 3 };
    let asked = |window_ms| {
        let mut world = without_c(config(2, 2, window_ms));
        world.change(Change::Replication { to, accept: false })
    };
    let refused = asked(None).unwrap_err().to_string();
    assert!(refused.contains("without a safety window"), "{refused}");
    asked(Some(WINDOW_MS)).unwrap();
}

/// With r = 1, the node presumed dead can serve reads on its own until its window expires.
#[test]
fn a_forced_removal_waits_out_the_safety_window_when_the_read_quorum_is_one() {
    let mut world = without_c(config(3, 1, None));
    let unsaid = replace_c(&mut world, ForcedRemoval::default());
    assert!(
        matches!(unsaid, Err(Rejection::NotStopped { .. })),
        "{unsaid:?}"
    );

    let mut world = without_c(config(3, 1, Some(WINDOW_MS)));
    let change = replace_c(&mut world, ForcedRemoval::default()).unwrap();
    pass(&mut world, EXPIRY_SECONDS - 1);
    assert_eq!(step(&world), Some(Step::Switched), "{}", waits(&world));
    assert!(
        waits(&world).contains("c was declared dead, but may serve"),
        "{}",
        waits(&world)
    );
    assert!(!world.ring_state().is_known_stopped(&id("c")));
    pass(&mut world, 8);
    assert!(world.ring_state().changes[&change].ran_out);
    assert_eq!(step(&world), None, "{}", waits(&world));
}

/// With w = 1, an owner acknowledges writes on its own. The operator accepts the loss of those that only
/// it held, and its window stops it from acknowledging more.
#[test]
fn a_failover_waits_out_the_safety_window_when_the_write_quorum_is_one() {
    let lost = |world: &World| ForcedRemoval {
        lost: Spans::of(world.ring_state().slots.slots()),
        ..ForcedRemoval::default()
    };
    let mut world = without_c(config(1, 3, None));
    let removal = lost(&world);
    let unsaid = replace_c(&mut world, removal);
    let Err(Rejection::NotStopped { slots, .. }) = unsaid else {
        panic!("{unsaid:?}");
    };
    assert_eq!(slots, Spans::of(owned_by(world.ring_state(), "c")));

    let mut world = without_c(config(1, 3, Some(WINDOW_MS)));
    let owned = owned_by(world.ring_state(), "c");
    assert!(!owned.is_empty());
    let removal = lost(&world);
    replace_c(&mut world, removal).unwrap();
    pass(&mut world, EXPIRY_SECONDS - 1);
    assert_eq!(
        owned_by(world.ring_state(), "c"),
        owned,
        "{}",
        waits(&world)
    );
    pass(&mut world, 20);
    assert_eq!(owned_by(world.ring_state(), "c"), [], "{}", waits(&world));
}

/// A new leader does not know when its predecessor last received a heartbeat.
#[test]
fn a_new_leader_waits_for_a_full_safety_window() {
    let mut world = without_c(config(3, 1, Some(WINDOW_MS)));
    let change = replace_c(&mut world, ForcedRemoval::default()).unwrap();
    pass(&mut world, EXPIRY_SECONDS - 5);
    world.new_leader();
    pass(&mut world, EXPIRY_SECONDS - 1);
    assert!(!world.ring_state().changes[&change].ran_out);
    pass(&mut world, 8);
    assert!(world.ring_state().changes[&change].ran_out);
}

#[test]
fn window_expiry_is_recorded_only_for_a_forced_removal_on_a_ring_with_a_window() {
    let ran_out = |change| RingCommand::WindowRanOut { change };
    for window_ms in [None, Some(WINDOW_MS)] {
        let mut world = without_c(config(2, 2, window_ms));
        let none = world.ring_command(ran_out(ChangeId(99)));
        assert!(matches!(none, Err(Rejection::NoWindow { .. })), "{none:?}");
        let change = replace_c(&mut world, ForcedRemoval::default()).unwrap();
        let result = world.ring_command(ran_out(change));
        assert_eq!(result.is_ok(), window_ms.is_some(), "{result:?}");
        let again = world.ring_command(ran_out(change));
        assert!(
            matches!(again, Err(Rejection::NoWindow { .. })),
            "{again:?}"
        );
    }
}

/// If the node returns and is later removed by force again, the wait for its window restarts.
#[test]
fn aborting_a_forced_removal_resets_the_wait_for_the_safety_window() {
    let mut world = without_c(config(3, 1, Some(WINDOW_MS)));
    let change = replace_c(&mut world, ForcedRemoval::default()).unwrap();
    pass(&mut world, EXPIRY_SECONDS - 5);
    world.ring_command(RingCommand::Abort { change }).unwrap();
    pass(&mut world, 2);
    // The directory of g belongs to the aborted join, so g starts a new incarnation.
    world.link(&id("g")).unwrap();
    let change = replace_c(&mut world, ForcedRemoval::default()).unwrap();
    pass(&mut world, EXPIRY_SECONDS - 1);
    assert!(!world.ring_state().changes[&change].ran_out);
    pass(&mut world, 8);
    assert!(world.ring_state().changes[&change].ran_out);
}
