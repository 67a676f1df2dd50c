//! What holds an automatic removal back, and what a ring remembers of one.

use annulus_membership::SlotTotals;
use annulus_membership::{
    AutoRemoval, MAX_AUTO_REMOVALS, REMOVAL_COUNTS_MS, REMOVAL_NOTICE_MS, RingCommand, WarmUp,
    condition::{Code, conditions, removal_notices},
    reports::Severity,
};
use annulus_ring::{Endpoint, FeatureLevel};

use super::{
    availability::{id, is_up},
    problems::report,
    support::World,
};

fn cache(level: FeatureLevel, rf: u8) -> World {
    let mut world = World::at_level(level, World::cache(3, rf, WarmUp::None));
    for node in ["a", "b", "c"] {
        world.agent(node, node, 100);
    }
    world.found(&["a", "b", "c"], true).unwrap();
    world.run_to_rest();
    let after_ms = Some(5_000);
    world
        .ring_command(RingCommand::AutoRemove { after_ms })
        .unwrap();
    world
}

fn pass(world: &mut World, ms: u64) {
    let until_ms = world.now_ms + ms;
    world.run_until("time to pass", |world| world.now_ms >= until_ms);
}

fn is_member(world: &World, node: &str) -> bool {
    world.ring_state().members.contains_key(&id(node))
}

/// Stops a node for long enough to be removed. Returns whether it was.
fn dies(world: &mut World, node: &str) -> bool {
    world.falls_silent(&id(node));
    pass(world, 25_000);
    !is_member(world, node)
}

fn sentence(world: &World, code: Code) -> String {
    let found = conditions(
        &world.state,
        world.ring_state(),
        &SlotTotals::new(world.ring_state()),
        &world.reports,
        world.now_ms,
    );
    found
        .iter()
        .find(|condition| condition.code() == code)
        .unwrap()
        .to_string()
}

fn notices(world: &World, later_ms: u64) -> usize {
    removal_notices(world.ring_state(), world.now_ms + later_ms).len()
}

#[test]
fn a_busy_store_keeps_its_slots_until_it_dies() {
    for rf in [1, 2] {
        let mut world = cache(FeatureLevel::NEWEST, rf);
        let epoch = world.ring_state().epoch;
        // The agent's first check may time out.
        report(&mut world, "a", Some(Severity::Down));
        pass(&mut world, 5_000);
        report(&mut world, "a", Some(Severity::Busy));
        pass(&mut world, 60_000);
        assert_eq!(world.ring_state().epoch, epoch);
        assert!(sentence(&world, Code::StoreBusy).contains("of a is busy"));
        report(&mut world, "a", Some(Severity::Down));
        pass(&mut world, 40_000);
        assert!(!is_member(&world, "a"));
    }
}

#[test]
fn a_node_that_is_down_is_not_removed_while_its_store_is_loading_or_busy() {
    for severity in [Severity::Loading, Severity::Busy] {
        let mut world = cache(FeatureLevel::NEWEST, 1);
        for severity in [Severity::Down, Severity::Loading] {
            report(&mut world, "a", Some(severity));
            pass(&mut world, 6_000);
        }
        assert!(!is_up(&world, "a"));
        // Its agent is slow to find a new leader.
        world.falls_silent(&id("a"));
        world.new_leader();
        pass(&mut world, 8_000);
        world.silent.clear();
        world.link(&id("a")).unwrap();
        report(&mut world, "a", Some(severity));
        pass(&mut world, 60_000);
        assert!(is_member(&world, "a") && !is_up(&world, "a"));
        world.falls_silent(&id("a"));
        pass(&mut world, 40_000);
        assert!(!is_member(&world, "a"));
    }
}

#[test]
fn a_removal_holds_back_the_next_for_ten_minutes_under_any_leader() {
    let mut world = cache(FeatureLevel::NEWEST, 1);
    assert!(dies(&mut world, "a"));
    world.restart_twin();
    world.compare_twins();
    world.new_leader();
    assert!(!dies(&mut world, "b"));
    pass(&mut world, REMOVAL_COUNTS_MS - 90_000);
    assert!(sentence(&world, Code::AutoRemoveSuspended).contains("node a counts"));
    pass(&mut world, 90_000);
    assert!(!is_member(&world, "b"));
    assert_eq!(
        notices(&world, REMOVAL_NOTICE_MS - 2 * REMOVAL_COUNTS_MS),
        2
    );
    assert_eq!(notices(&world, REMOVAL_NOTICE_MS), 0);
}

#[test]
fn a_node_that_is_back_or_forgotten_is_neither_counted_nor_shown() {
    let mut world = cache(FeatureLevel::NEWEST, 1);
    assert!(dies(&mut world, "a"));
    world.silent.clear();
    world.agent("a", "a", 100);
    assert_eq!(notices(&world, 0), 1);
    world.join("a").unwrap();
    world.run_to_rest();
    assert_eq!(world.ring_state().auto_removals, []);
    assert!(dies(&mut world, "b"));
    world
        .ring_command(RingCommand::Forget { node: id("b") })
        .unwrap();
    assert_eq!(notices(&world, 0), 0);
    assert!(dies(&mut world, "c"));
}

#[test]
fn the_oldest_record_makes_room_for_a_new_one() {
    let mut world = cache(FeatureLevel::NEWEST, 1);
    assert!(dies(&mut world, "a"));
    world.edit_ring(|ring| {
        let old = AutoRemoval {
            counts_until_ms: 0,
            ..ring.auto_removals[0].clone()
        };
        ring.auto_removals = vec![old; MAX_AUTO_REMOVALS];
    });
    assert!(dies(&mut world, "b"));
    let shown = removal_notices(world.ring_state(), world.now_ms);
    assert_eq!(
        (shown.len(), &shown[0].node),
        (MAX_AUTO_REMOVALS, &Some(id("b")))
    );
}

#[test]
fn status_says_why_a_removal_is_left_to_the_operator() {
    let mut world = cache(FeatureLevel::NEWEST, 3);
    assert!(!dies(&mut world, "a"));
    assert!(sentence(&world, Code::AutoRemoveBlocked).starts_with("a is not removed"));
}

#[test]
fn a_node_has_time_to_return_after_its_maintenance() {
    let mut world = cache(FeatureLevel::NEWEST, 1);
    for for_ms in [Some(600_000), None] {
        let (node, accept) = (id("a"), true);
        world
            .ring_command(RingCommand::Maintain {
                node,
                for_ms,
                accept,
            })
            .unwrap();
        assert!(!dies(&mut world, "a"));
    }
    assert!(dies(&mut world, "a"));
}

/// Reports whether node a keeps its entries across a restart. Returns whether that was accepted.
fn set_keep_on_restart(world: &mut World, keeps: bool) -> bool {
    let node = id("a");
    let incarnation = world.ring_state().registered(&node).unwrap().incarnation;
    let command = RingCommand::SetKeepOnRestart {
        node,
        incarnation,
        keeps,
    };
    world.ring_command(command).is_ok()
}

#[test]
fn a_node_that_keeps_its_entries_has_time_to_reboot_under_any_leader() {
    let mut world = cache(FeatureLevel::NEWEST, 1);
    assert!(set_keep_on_restart(&mut world, true));
    world.falls_silent(&id("a"));
    world.new_leader();
    for minutes in (1..=30).rev() {
        pass(&mut world, 40_000);
        let blocked = sentence(&world, Code::AutoRemoveBlocked);
        assert!(blocked.contains(&format!(" {minutes} min")), "{blocked}");
        pass(&mut world, 20_000);
    }
    assert!(dies(&mut world, "a"));
}

#[test]
fn a_removal_waits_for_a_reboot_only_if_that_saves_entries() {
    for (level, rf, keeps) in [(5, 2, true), (5, 1, false), (4, 1, true)] {
        let mut world = cache(FeatureLevel(level), rf);
        for keeps in [true, keeps] {
            assert_eq!(set_keep_on_restart(&mut world, keeps), level == 5);
        }
        assert!(dies(&mut world, "a"));
    }
}

#[test]
fn a_node_is_spared_by_its_last_report_whatever_happened_before() {
    for seed in 0..12 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (mut world, mut keeps) = (cache(FeatureLevel::NEWEST, 1), false);
        for _ in 0..12 {
            match rng.u8(..4) {
                0 => world.new_leader(),
                1 if keeps => {
                    assert!(!dies(&mut world, "a"), "seed {seed}");
                    world.silent.remove(&id("a"));
                    world.link(&id("a")).unwrap();
                    world.run_until("its return", |world| is_up(world, "a"));
                }
                2 => {
                    keeps = rng.bool();
                    assert!(set_keep_on_restart(&mut world, keeps));
                }
                _ => pass(&mut world, rng.u64(..5_000)),
            }
        }
        world.falls_silent(&id("a"));
        pass(&mut world, 90_000);
        assert_eq!(is_member(&world, "a"), keeps, "seed {seed}");
    }
}

/// A cache whose node a has a server that outlives its agent.
fn cache_with_server(rf: u8) -> World {
    let (mut world, node) = (cache(FeatureLevel::NEWEST, rf), id("a"));
    world.nodes.get_mut(&node).unwrap().outlives_agent = true;
    let incarnation = world.ring_state().registered(&node).unwrap().incarnation;
    let command = RingCommand::SetService {
        node,
        incarnation,
        service: Some(Endpoint::new("a:6379").unwrap()),
    };
    world.ring_command(command).unwrap();
    pass(&mut world, 2_000);
    world
}

/// Lets time pass while the leader pings.
fn ping(world: &mut World, seconds: u64, is_answered: bool) {
    for _ in 0..seconds {
        let (ring, now_ms) = (world.ring_state().clone(), world.now_ms);
        for (node, _) in world.reports.due_pings(&ring, now_ms) {
            world.reports.record_ping(&node, is_answered, now_ms);
        }
        pass(world, 1_000);
    }
}

#[test]
fn a_node_is_not_removed_while_its_server_answers_under_any_leader() {
    let mut world = cache_with_server(1);
    world.falls_silent(&id("a"));
    ping(&mut world, 40, true);
    world.new_leader();
    ping(&mut world, 40, true);
    ping(&mut world, 3, false);
    assert!(sentence(&world, Code::AutoRemoveBlocked).contains("start its agent"));
    ping(&mut world, 20, false);
    assert!(!is_member(&world, "a"));
}

#[test]
fn an_answer_does_not_save_a_replicated_or_unusable_server() {
    let mut replicated = cache_with_server(2);
    replicated.falls_silent(&id("a"));
    let mut unusable = cache_with_server(1);
    report(&mut unusable, "a", Some(Severity::Down));
    for mut world in [replicated, unusable] {
        ping(&mut world, 40, true);
        assert!(!is_member(&world, "a"));
    }
}
