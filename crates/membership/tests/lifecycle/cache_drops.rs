//! A cache whose nodes drop entries during a change, above all because they cannot read them.

use annulus_membership::{
    Change, ChangeId, ChangePhase, DropCounts, ForcedRemoval, Rejection, Requester, RingCommand,
    WarmUp, balance::Cause, check_abort, reports::WarmUpLoss,
};
use annulus_ring::{FeatureLevel, Step, Weight};

use super::{
    availability::id,
    cache_faults::{BY_TIME, cache, outcome, slow_join},
    support::World,
};

fn unreadable(count: u64) -> DropCounts {
    DropCounts {
        unreadable: count,
        ..DropCounts::default()
    }
}

/// Makes `node` report that it cannot read so many incoming entries, and so many that a rollback needs.
fn cannot_read(world: &mut World, node: &str, incoming: u64, outgoing: u64) {
    let session = world.ring_state().last_transition.into();
    world.nodes.get_mut(&id(node)).unwrap().warm_up_loss = Some(WarmUpLoss {
        session,
        purged: false,
        skipped_entries: incoming,
        dropped: unreadable(incoming),
        rollback_dropped: unreadable(outgoing),
    });
    world.nodes_act();
}

/// Makes `node` report one dropped entry.
fn drops(world: &mut World, node: &str, cause: Cause) {
    cannot_read(world, node, 0, 0);
    let node = world.nodes.get_mut(&id(node)).unwrap();
    let loss = node.warm_up_loss.as_mut().unwrap();
    loss.skipped_entries = 1;
    loss.dropped.full = (cause == Cause::Full).into();
    loss.dropped.too_large = (cause == Cause::TooLarge).into();
    world.nodes_act();
}

fn reach(world: &mut World, step: Step) {
    world.run_until("the step", |world| world.step() == Some(step));
}

fn assert_aborts(world: &mut World, change: ChangeId, node: &str) {
    world.run_until("the abort", |world| {
        assert!(world.step() < Some(Step::Switched), "the change switched");
        world.is_at_rest()
    });
    let record = &world.ring_state().changes[&change];
    assert_eq!(record.phase, ChangePhase::Aborted);
    assert_eq!(
        (&record.unreadable_on, record.cold),
        (&Some(id(node)), None)
    );
}

fn request(change: Change) -> RingCommand {
    RingCommand::Change {
        change,
        expected_layout_epoch: None,
    }
}

/// A request of each form, with a node that receives slots.
fn requests(world: &mut World) -> [(RingCommand, &'static str); 6] {
    let join = Change::Join {
        node: id("x"),
        zone: None,
        weight: None,
        accept: true,
    };
    let drain = Change::Drain { node: id("a") };
    let replace = Change::Replace {
        node: id("a"),
        by: id("x"),
        removal: None,
        accept: false,
    };
    let weight = Change::Weight {
        node: id("b"),
        weight: Weight::new(200).unwrap(),
    };
    let plan = world.plan(&[join.clone(), drain.clone()]).unwrap();
    let gradual = RingCommand::ChangeBySteps {
        change: drain.clone(),
        steps: 3,
        expected_layout_epoch: None,
    };
    [
        (request(join), "x"),
        (request(drain), "b"),
        (request(replace), "x"),
        (request(weight), "b"),
        (gradual, "b"),
        (RingCommand::CommitPlan { plan }, "x"),
    ]
}

#[test]
fn an_unreadable_entry_aborts_every_planned_change_unless_that_is_accepted() {
    for (form, accepts) in (0..6).flat_map(|form| [(form, false), (form, true)]) {
        let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
        let (mut command, target) = requests(&mut world)[form].clone();
        if accepts {
            command = RingCommand::AcceptUnreadable(command.into());
        }
        let first = world.ring_state().next_change;
        world.ring_command(command).unwrap();
        reach(&mut world, Step::Copying);
        cannot_read(&mut world, target, 1, 0);
        if accepts {
            assert_eq!(outcome(&mut world, first).unwrap().dropped, unreadable(1));
        } else {
            for change in first.0..world.ring_state().next_change.0 {
                assert_aborts(&mut world, ChangeId(change), target);
            }
        }
    }
}

#[test]
fn an_entry_that_lacks_memory_or_is_too_large_aborts_a_change_unless_that_is_accepted() {
    for (node, cause) in [("x", Cause::Full), ("a", Cause::TooLarge)] {
        for (level, accepts) in [(8, false), (8, true), (7, false)] {
            let mut world = cache(FeatureLevel(level), BY_TIME, 0);
            let (join, [(mut command, _), ..]) =
                (world.ring_state().next_change, requests(&mut world));
            if accepts {
                command = RingCommand::AcceptUnreadable(command.into());
            }
            world.ring_command(command).unwrap();
            reach(&mut world, Step::Copying);
            drops(&mut world, node, cause);
            if accepts || level == 7 {
                assert_eq!(outcome(&mut world, join).unwrap().skipped_entries, 1);
            } else {
                assert_aborts(&mut world, join, node);
                assert_eq!(world.ring_state().changes[&join].drop_cause, Some(cause));
            }
        }
    }
}

#[test]
fn a_node_that_outlasts_the_warm_up_aborts_its_join_unless_the_limit_is_zero() {
    for time_ms in [5_000, 0] {
        let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
        let join = slow_join(&mut world);
        let warm_up = WarmUp::Time { time_ms };
        world
            .ring_command(RingCommand::SetWarmUp { warm_up })
            .unwrap();
        world.nodes.get_mut(&id("x")).unwrap().needs_copies = true;
        world.nodes_act();
        if time_ms == 0 {
            assert!(outcome(&mut world, join).unwrap().unfinished > 0);
        } else {
            assert_aborts(&mut world, join, "x");
            assert_eq!(
                world.ring_state().changes[&join].drop_cause,
                Some(Cause::Slow)
            );
        }
    }
}

#[test]
fn a_ring_without_a_warm_up_aborts_a_join_unless_that_is_accepted() {
    for (accepts, phase) in [(false, ChangePhase::Aborted), (true, ChangePhase::Done)] {
        let mut world = cache(FeatureLevel::NEWEST, WarmUp::None, 0);
        let (join, [(mut command, _), ..]) = (world.ring_state().next_change, requests(&mut world));
        world.nodes.get_mut(&id("x")).unwrap().needs_copies = true;
        world.reports.set_stored_keys(&id("a"), 0);
        if accepts {
            command = RingCommand::AcceptUnreadable(command.into());
        }
        world.ring_command(command).unwrap();
        world.run_to_rest();
        assert_eq!(world.ring_state().changes[&join].phase, phase);
    }
}

#[test]
fn an_eviction_aborts_a_change_only_on_a_node_that_receives_slots() {
    for (node, phase) in [("x", ChangePhase::Aborted), ("a", ChangePhase::Done)] {
        let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
        let join = world.join("x").unwrap();
        reach(&mut world, Step::Copying);
        cannot_read(&mut world, node, 0, 0);
        let node = world.nodes.get_mut(&id(node)).unwrap();
        let loss = node.warm_up_loss.as_mut().unwrap();
        (loss.skipped_entries, loss.dropped.evicted) = (1, 1);
        world.nodes_act();
        world.run_to_rest();
        assert_eq!(world.ring_state().changes[&join].phase, phase);
    }
}

#[test]
fn an_eviction_aborts_a_change_only_on_a_node_with_less_memory_for_each_slot() {
    for (limit, phase) in [(100, ChangePhase::Aborted), (1_000, ChangePhase::Done)] {
        let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
        let join = world.join("x").unwrap();
        reach(&mut world, Step::Copying);
        cannot_read(&mut world, "x", 0, 0);
        for node in world.nodes.values_mut() {
            node.entries.get_or_insert_default().gaps.memory_limit = Some(1_000);
        }
        let node = world.nodes.get_mut(&id("x")).unwrap();
        node.entries.get_or_insert_default().gaps.memory_limit = Some(limit);
        let loss = node.warm_up_loss.as_mut().unwrap();
        (loss.skipped_entries, loss.dropped.evicted) = (1, 1);
        world.nodes_act();
        world.run_to_rest();
        assert_eq!(world.ring_state().changes[&join].phase, phase);
    }
}

#[test]
fn a_full_member_does_not_abort_the_join_that_relieves_it() {
    let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
    let join = world.join("x").unwrap();
    reach(&mut world, Step::Copying);
    drops(&mut world, "a", Cause::Full);
    world.run_to_rest();
    assert_eq!(world.ring_state().changes[&join].phase, ChangePhase::Done);
}

#[test]
fn an_unreadable_entry_aborts_a_join_after_its_warm_up_has_run_out() {
    let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
    let join = slow_join(&mut world);
    world.run_until("the last entry before the switch", |world| {
        world.ring_state().changes[&join].cold.is_some()
    });
    cannot_read(&mut world, "x", 1, 0);
    assert_aborts(&mut world, join, "x");
}

#[test]
fn a_new_leader_does_not_switch_before_the_nodes_have_reported_their_drops() {
    let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
    let join = world.join("x").unwrap();
    reach(&mut world, Step::Joint);
    cannot_read(&mut world, "x", 1, 0);
    world.new_leader();
    assert_eq!(world.next_step(), None);
    assert_aborts(&mut world, join, "x");
}

#[test]
fn an_unreadable_entry_aborts_neither_a_removal_nor_the_drain_of_a_stopping_node() {
    for is_dead in [true, false] {
        let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
        let (node, change) = (id("a"), world.ring_state().next_change);
        let command = if is_dead {
            world.falls_silent(&node);
            world.run_until("a is down", |world| {
                world.ring_state().members[&node].availability == annulus_ring::Availability::Down
            });
            request(Change::Remove {
                node,
                removal: ForcedRemoval::default(),
            })
        } else {
            RingCommand::Requested {
                by: Requester::Node,
                change: Change::Drain { node },
                expected_layout_epoch: None,
            }
        };
        world.ring_command(command).unwrap();
        reach(&mut world, Step::Copying);
        let (transition, node) = (world.ring_state().last_transition, id("b"));
        let forged = world.ring_command(RingCommand::AbortUnreadable {
            transition,
            node,
            cause: None,
        });
        assert!(matches!(forged, Err(Rejection::NothingToReplan { .. })));
        cannot_read(&mut world, "b", 1, 0);
        assert_eq!(outcome(&mut world, change).unwrap().dropped, unreadable(1));
    }
}

#[test]
fn an_unreadable_entry_aborts_nothing_without_a_warm_up() {
    let mut world = cache(FeatureLevel::NEWEST, WarmUp::None, 0);
    let join = world.join("x").unwrap();
    reach(&mut world, Step::Writing);
    cannot_read(&mut world, "x", 1, 0);
    assert_eq!(outcome(&mut world, join), None);
}

#[test]
fn drops_after_the_switch_are_counted_and_do_not_hold_up_the_change() {
    let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
    let (join, [(command, _), ..]) = (world.ring_state().next_change, requests(&mut world));
    world
        .ring_command(RingCommand::AcceptUnreadable(command.into()))
        .unwrap();
    reach(&mut world, Step::Switched);
    for count in [1, 2] {
        cannot_read(&mut world, "x", count, 0);
        world.leader_acts();
    }
    let record = &world.ring_state().changes[&join];
    assert_eq!(record.phase, ChangePhase::Done);
    assert_eq!(record.cold.unwrap().dropped, unreadable(1));
    let all = "the cache is colder than planned: entries skipped: 2 (2 in an unreadable format)";
    assert_eq!(outcome(&mut world, join).unwrap().to_string(), all);
    cannot_read(&mut world, "x", 0, 0);
    assert_eq!(outcome(&mut world, join).unwrap().to_string(), all);
}

#[test]
fn the_drops_of_a_source_count_only_if_the_change_rolls_back() {
    for rolls_back in [false, true] {
        let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
        let change = world.join("x").unwrap();
        reach(&mut world, Step::Switched);
        cannot_read(&mut world, "a", 0, 3);
        if rolls_back {
            world.ring_command(RingCommand::Abort { change }).unwrap();
        }
        world.run_to_rest();
        let cold = world.ring_state().changes[&change].cold;
        assert_eq!(
            cold.map(|cold| cold.dropped),
            rolls_back.then(|| unreadable(3))
        );
    }
}

#[test]
fn a_refused_rollback_does_not_advise_a_change_that_would_abort() {
    for count in [0, 1] {
        let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 3_600_000);
        let join = world.join("x").unwrap();
        reach(&mut world, Step::Switched);
        cannot_read(&mut world, "b", 0, count);
        let source = world.nodes.get_mut(&id("b")).unwrap();
        source.warm_up_loss.as_mut().unwrap().purged = true;
        world.nodes_act();
        let refused = check_abort(world.ring_state(), join, &world.reports, world.now_ms);
        let advice = refused.unwrap_err().to_string();
        assert_eq!(advice.contains("the opposite one"), count == 0, "{advice}");
    }
}

#[test]
fn an_unfinished_warm_up_estimates_its_keys_if_every_source_knows_its_size() {
    for (unreported, is_known) in [(0, true), (1, false)] {
        let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
        for (node, (slots, _)) in world.ring_state().shares().into_iter().skip(unreported) {
            world.reports.set_stored_keys(&node, 10 * u64::from(slots));
        }
        let join = slow_join(&mut world);
        let result = outcome(&mut world, join).unwrap().to_string();
        let end = match is_known {
            true => "12 slots were copied; those slots held about 120 key(s)",
            false => "12 slots were copied",
        };
        assert!(result.ends_with(end), "{result}");
    }
}

#[test]
fn a_join_that_rolls_back_keeps_the_counts_of_its_node() {
    let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 3_600_000);
    let change = world.join("x").unwrap();
    reach(&mut world, Step::Switched);
    cannot_read(&mut world, "x", 2, 2);
    cannot_read(&mut world, "a", 0, 3);
    world.ring_command(RingCommand::Abort { change }).unwrap();
    world.run_to_rest();
    let cold = world.ring_state().changes[&change].cold;
    assert_eq!(cold.map(|cold| cold.dropped), Some(unreadable(5)));
}

#[test]
fn an_unreadable_entry_that_is_reported_after_the_switch_rolls_the_change_back() {
    for form in 0..6 {
        let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
        let (command, target) = requests(&mut world)[form].clone();
        let (first, shares) = (world.ring_state().next_change, world.ring_state().shares());
        world.ring_command(command).unwrap();
        reach(&mut world, Step::Switched);
        cannot_read(&mut world, target, 1, 0);
        reach(&mut world, Step::FlippingBack);
        assert!(!world.ring_state().changes[&first].phase.ended());
        world.run_to_rest();
        for (_, record) in world.ring_state().changes.range(first..) {
            assert_eq!(record.phase, ChangePhase::Aborted);
            assert_eq!(record.unreadable_on, Some(id(target)));
        }
        assert_eq!(world.ring_state().shares(), shares);
    }
}

#[test]
fn an_unreadable_entry_is_only_counted_if_a_rollback_would_lose_others() {
    let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
    let join = world.join("x").unwrap();
    reach(&mut world, Step::Switched);
    cannot_read(&mut world, "b", 0, 5);
    let source = world.nodes.get_mut(&id("b")).unwrap();
    source.warm_up_loss.as_mut().unwrap().purged = true;
    cannot_read(&mut world, "x", 1, 0);
    assert_eq!(outcome(&mut world, join).unwrap().dropped, unreadable(1));
    assert_eq!(world.ring_state().changes[&join].phase, ChangePhase::Done);
}
