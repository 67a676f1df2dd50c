//! Changing, adding and removing a cache's warm-up.

use annulus_membership::{Rejection, RingCommand, RingConfig, WarmUp};
use annulus_ring::{FeatureLevel, Step};

use super::{
    cache_faults::{BY_TIME, cache, outcome, slow_join},
    support::World,
};
use crate::assert_rejected;

pub(super) fn set(world: &mut World, warm_up: WarmUp) -> Result<(), Rejection> {
    world
        .ring_command(RingCommand::SetWarmUp { warm_up })
        .map(drop)
}

#[test]
fn members_get_a_new_epoch_when_they_must_start_or_stop_copying() {
    let mut world = cache(FeatureLevel::NEWEST, WarmUp::None, 0);
    let shorter = WarmUp::Time { time_ms: 1_000 };
    for (warm_up, epochs) in [(BY_TIME, 1), (BY_TIME, 0), (shorter, 0), (WarmUp::None, 1)] {
        let before = world.ring_state().epoch.0;
        set(&mut world, warm_up).unwrap();
        let ring = world.ring_state();
        assert_eq!(
            (ring.config.warm_up, ring.epoch.0),
            (warm_up, before + epochs)
        );
    }
}

#[test]
fn a_new_limit_extends_or_ends_a_running_copy() {
    let mut world = cache(FeatureLevel::NEWEST, WarmUp::Time { time_ms: 5_000 }, 0);
    let join = slow_join(&mut world);
    set(&mut world, BY_TIME).unwrap();
    let began_ms = world.state.ring_time_ms;
    world.run_until("the old limit", |world| {
        world.state.ring_time_ms > began_ms + 10_000
    });
    assert_eq!(world.step(), Some(Step::Copying));
    set(&mut world, WarmUp::Time { time_ms: 0 }).unwrap();
    world.leader_acts();
    assert!(world.step() > Some(Step::Copying));
    assert!(outcome(&mut world, join).unwrap().unfinished > 0);
}

#[test]
fn a_transition_cannot_gain_or_lose_its_warm_up() {
    for (from, to) in [(BY_TIME, WarmUp::None), (WarmUp::None, BY_TIME)] {
        let mut world = cache(FeatureLevel::NEWEST, from, 0);
        slow_join(&mut world);
        let refused = set(&mut world, to);
        assert!(matches!(refused, Err(Rejection::TransitionRuns { .. })));
    }
}

#[test]
fn a_warm_up_must_suit_the_ring_and_the_feature_level() {
    let plain = World::cache(4, 1, BY_TIME);
    let exclusive = RingConfig {
        exclusive: true,
        safety_window_ms: Some(10_000),
        ..plain.clone()
    };
    let by_hits = |hit_ratio_permille| WarmUp::HitRatio {
        hit_ratio_permille,
        limit_ms: 1_000,
    };
    let set_at = |level, config: &RingConfig, warm_up| {
        set(
            &mut World::at_level(FeatureLevel(level), config.clone()),
            warm_up,
        )
    };
    assert_rejected!(set_at(4, &plain, BY_TIME), FeatureLevelTooLow);
    assert_rejected!(set_at(5, &RingConfig::default(), WarmUp::None), NotACache);
    assert_rejected!(set_at(5, &plain, by_hits(1_001)), HitRatio);
    assert_rejected!(
        set_at(5, &plain, WarmUp::Time { time_ms: u64::MAX }),
        TimeTooLong
    );
    assert_rejected!(set_at(5, &exclusive, WarmUp::None), NotForExclusive);
    assert_rejected!(set_at(5, &exclusive, by_hits(900)), NotForExclusive);
    set_at(5, &exclusive, WarmUp::Time { time_ms: 1_000 }).unwrap();
}
