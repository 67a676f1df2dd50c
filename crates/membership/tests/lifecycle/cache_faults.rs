//! A cache with one replica whose servers die, or lose their entries during a warm-up.

use annulus_membership::{
    Change, ChangeId, ChangePhase, ColdMove, ForcedRemoval, Rejection, RingCommand, WarmUp,
    balance::Cause, check_abort, check_abort_without, reports::WarmUpLoss,
};
use annulus_ring::{FeatureLevel, Step, TransitionId};

use super::{availability::id, support::World};

const WARM_UP_MS: u64 = 120_000;
pub(super) const BY_TIME: WarmUp = WarmUp::Time {
    time_ms: WARM_UP_MS,
};

pub(super) fn cache(level: FeatureLevel, warm_up: WarmUp, soak_ms: u64) -> World {
    let mut config = World::cache(6, 1, warm_up);
    config.soak_ms = soak_ms;
    let mut world = World::at_level(level, config);
    for node in ["a", "b", "c", "d", "x"] {
        world.agent(node, "z", 100);
    }
    world.found(&["a", "b", "c", "d"], true).unwrap();
    world.run_to_rest();
    world
}

fn set_slow(world: &mut World, slow: bool) {
    world.nodes.get_mut(&id("x")).unwrap().slow = slow;
}

/// Starts the join of x, which makes no progress in its warm-up.
pub(super) fn slow_join(world: &mut World) -> ChangeId {
    set_slow(world, true);
    let join = world.join("x").unwrap();
    world.run_until("the warm-up", |world| world.step() == Some(Step::Copying));
    join
}

fn transition(world: &World) -> TransitionId {
    world.ring_state().last_transition
}

fn lose(world: &mut World, node: &str, purged: bool, skipped_entries: u64) {
    let session = transition(world).into();
    world.nodes.get_mut(&id(node)).unwrap().warm_up_loss = Some(WarmUpLoss {
        session,
        purged,
        skipped_entries,
        ..WarmUpLoss::default()
    });
    world.nodes_act();
}

pub(super) fn outcome(world: &mut World, change: ChangeId) -> Option<ColdMove> {
    world.run_to_rest();
    let record = &world.ring_state().changes[&change];
    assert_eq!(record.phase, ChangePhase::Done);
    record.cold
}

const AFTER_5_S: RingCommand = RingCommand::AutoRemove {
    after_ms: Some(5_000),
};

#[test]
fn a_short_removal_delay_needs_feature_level_4() {
    let refused = cache(FeatureLevel(3), BY_TIME, 0).ring_command(AFTER_5_S);
    assert!(matches!(refused, Err(Rejection::AutoRemoveTooSoon { .. })));
}

#[test]
#[ignore = "slow"]
fn a_dead_owner_is_removed_within_20_s_also_during_another_changes_warm_up_or_soak() {
    for during in [None, Some(Step::Copying), Some(Step::Switched)] {
        let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 60_000);
        world.ring_command(AFTER_5_S).unwrap();
        let join = during.map(|step| {
            set_slow(&mut world, step == Step::Copying);
            let join = world.join("x").unwrap();
            world.run_until("the step", |world| world.step() == Some(step));
            join
        });
        let died_ms = world.now_ms;
        world.falls_silent(&id("b"));
        world.run_until("the removal", |world| {
            !world.ring_state().members.contains_key(&id("b"))
        });
        assert!(
            world.now_ms - died_ms < 20_000,
            "{during:?}: {}",
            world.now_ms - died_ms
        );
        set_slow(&mut world, false);
        world.run_to_rest();
        assert!(join.is_none() || world.owns(&id("x")));
        let mut changes = world.ring_state().changes.values();
        assert!(changes.all(|record| record.phase == ChangePhase::Done && record.cold.is_none()));
    }
}

#[test]
#[ignore = "slow"]
fn a_removal_that_a_second_death_holds_up_ends_when_that_node_returns_or_is_removed() {
    for (step, returns) in [Step::Prepared, Step::Joint, Step::Switched]
        .into_iter()
        .flat_map(|step| [(step, false), (step, true)])
    {
        let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
        world.ring_command(AFTER_5_S).unwrap();
        world.falls_silent(&id("b"));
        world.run_until("the step", |world| world.step() == Some(step));
        world.falls_silent(&id("c"));
        let until_ms = world.now_ms + 30_000;
        world.run_until("c to be marked down", |world| world.now_ms >= until_ms);
        if returns {
            world.silent.remove(&id("c"));
            world.link(&id("c")).unwrap();
        } else {
            let (node, removal) = (id("c"), ForcedRemoval::default());
            world.change(Change::Remove { node, removal }).unwrap();
        }
        world.run_until(&format!("{step:?}, {returns}"), World::is_at_rest);
        let is_member = |node| world.ring_state().members.contains_key(&id(node));
        assert_eq!((is_member("b"), is_member("c")), (false, returns));
    }
}

#[test]
fn a_purged_warm_up_starts_again_once_the_node_is_up_and_ends_warm() {
    let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
    let join = slow_join(&mut world);
    let first = transition(&world);
    world.falls_silent(&id("x"));
    let is_down = |world: &World| {
        world.ring_state().members[&id("x")].availability == annulus_ring::Availability::Down
    };
    world.run_until("x is down", is_down);
    world.silent.clear();
    world.link(&id("x")).unwrap();
    // It reports its slots as copied, although its server took none of their entries.
    set_slow(&mut world, false);
    lose(&mut world, "x", true, 500);
    world.run_until("x is up", |world| !is_down(world));
    assert_eq!(
        (transition(&world), world.step()),
        (first, Some(Step::Copying))
    );
    assert_eq!(outcome(&mut world, join), None);
    assert_eq!(transition(&world), first.next());
}

#[test]
fn a_rollback_to_an_emptied_node_needs_confirmation() {
    let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 3_600_000);
    let join = world.join("x").unwrap();
    world.run_until("the soak", |world| world.step() == Some(Step::Switched));
    let check = |world: &World| check_abort(world.ring_state(), join, &world.reports, world.now_ms);
    // The incoming node gets no slot back, and skipped entries are still on their source.
    lose(&mut world, "x", true, 0);
    lose(&mut world, "a", false, 3);
    assert_eq!(check(&world), Ok(()));
    let (ring, unchecked) = (world.ring_state(), [id("b")].into());
    let unknown = check_abort_without(ring, join, &world.reports, &unchecked, world.now_ms);
    assert!(matches!(unknown, Err(Rejection::RestoresDeadNode { .. })));
    lose(&mut world, "b", true, 0);
    let refused = check(&world);
    assert!(
        matches!(&refused, Err(Rejection::RestoresEmptiedNode { node, .. }) if *node == id("b")),
        "{refused:?}"
    );
}

#[test]
fn a_new_leader_allows_no_rollback_until_the_sources_have_reported() {
    let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 3_600_000);
    let join = world.join("x").unwrap();
    world.run_until("the soak", |world| world.step() == Some(Step::Switched));
    let check = |world: &World| check_abort(world.ring_state(), join, &world.reports, world.now_ms);
    world.new_leader();
    let refused = check(&world);
    assert!(
        matches!(refused, Err(Rejection::RestoresDeadNode { .. })),
        "{refused:?}"
    );
    world.nodes_act();
    assert_eq!(check(&world), Ok(()));
}

#[test]
#[ignore = "slow"]
fn a_warm_up_is_repeated_three_times_at_most_and_only_within_its_limit() {
    for (pause_ms, repeats) in [(0, 3), (WARM_UP_MS * 2 / 3, 1)] {
        let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
        let join = slow_join(&mut world);
        let first = transition(&world);
        while world.step().is_some() {
            let (running, until_ms) = (transition(&world), world.now_ms + pause_ms);
            world.run_until("the pause", |world| world.now_ms >= until_ms);
            lose(&mut world, "x", true, 0);
            world.run_until("the next warm-up or the end", |world| {
                let is_next = transition(world) != running && world.step() == Some(Step::Copying);
                is_next || world.ring_state().changes[&join].phase.ended()
            });
        }
        assert_eq!(transition(&world).0 - first.0, repeats);
        assert_eq!(
            world.ring_state().changes[&join].phase,
            ChangePhase::Aborted
        );
    }
}

#[test]
fn a_target_that_keeps_losing_its_entries_aborts_the_change_from_level_8() {
    for level in [7, 8] {
        let mut world = cache(FeatureLevel(level), BY_TIME, 0);
        let join = world.join("x").unwrap();
        for _ in 0..4 {
            let last = transition(&world);
            world.run_until("the next copy", |world| {
                transition(world) != last && world.step() == Some(Step::Copying)
            });
            lose(&mut world, "x", true, 0);
        }
        if level == 7 {
            let cold = outcome(&mut world, join).unwrap();
            assert!(cold.purged > 0 && cold.purged == cold.of, "{cold:?}");
        } else {
            world.run_to_rest();
            let record = &world.ring_state().changes[&join];
            assert_eq!(record.phase, ChangePhase::Aborted);
            assert_eq!(record.drop_cause, Some(Cause::Lost));
        }
    }
}

#[test]
fn a_change_records_the_slots_and_entries_that_it_did_not_move() {
    let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
    let join = slow_join(&mut world);
    lose(&mut world, "a", false, 2);
    lose(&mut world, "x", false, 5);
    let early = RingCommand::RecordCold {
        transition: transition(&world),
        cold: ColdMove::default(),
    };
    assert!(world.ring_command(early).is_err());
    let cold = outcome(&mut world, join).unwrap();
    let slots = cold.of;
    assert_eq!(
        cold.to_string(),
        format!(
            "the cache is colder than planned: the warm-up ended before {slots} of {slots} slots were \
             copied; entries skipped: 7"
        )
    );
}

#[test]
fn a_change_is_not_colder_than_planned_if_it_had_no_warm_up_or_reached_its_hit_ratio() {
    let by_hits = WarmUp::HitRatio {
        hit_ratio_permille: 800,
        limit_ms: WARM_UP_MS,
    };
    let cut_short = "the hit ratio was reached before 12 of 12 slots were copied";
    for (warm_up, expected) in [(WarmUp::None, None), (by_hits, Some(cut_short))] {
        let mut world = cache(FeatureLevel::NEWEST, warm_up, 0);
        set_slow(&mut world, true);
        world.nodes.get_mut(&id("x")).unwrap().hits = Some(800);
        let join = world.join("x").unwrap();
        let result = outcome(&mut world, join).map(|cold| cold.to_string());
        assert_eq!(result.as_deref(), expected);
    }
}
