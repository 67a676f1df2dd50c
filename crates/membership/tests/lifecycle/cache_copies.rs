//! What the status says about a cache's copies.

use annulus_membership::{
    WarmUp,
    condition::{cache_copies, waiting_for},
    reports::{Problem, Severity},
};
use annulus_ring::{FeatureLevel, Step};

use super::{
    availability::id,
    cache_faults::{BY_TIME, cache, slow_join},
    support::World,
};

fn advice(world: &World) -> String {
    waiting_for(
        &world.state,
        world.ring_state(),
        &world.reports,
        world.now_ms,
    )
    .join("\n")
}

#[test]
fn a_soak_counts_only_finished_copies_and_offers_an_abort_for_the_rest() {
    let brief = WarmUp::Time { time_ms: 5_000 };
    for (level, warm_up, slow, copied) in [
        (FeatureLevel::NEWEST, brief, &[][..], 16..17),
        (FeatureLevel::NEWEST, brief, &["a"], 10..12),
        (FeatureLevel::NEWEST, brief, &["a", "b", "c"], 0..1),
        (FeatureLevel::NEWEST, WarmUp::None, &["a", "b", "c"], 0..1),
    ] {
        let mut world = cache(level, warm_up, 600_000);
        for node in slow {
            world.nodes.get_mut(&id(node)).unwrap().slow = true;
        }
        let drain = world.drain("d").unwrap();
        world.run_until("the soak", |world| world.step() == Some(Step::Switched));
        let ring = world.ring_state();
        let copies = cache_copies(ring, ring.transition.as_ref().unwrap(), &world.reports);
        assert!(copied.contains(&copies.copied), "{slow:?}: {copies:?}");
        let (advice, warns) = (advice(&world), !slow.is_empty() && !warm_up.is_none());
        assert_eq!(
            advice.contains(&format!("change abort RING {drain}")),
            warns,
            "{advice}"
        );
        assert_eq!(advice.contains("change settle"), !warns, "{advice}");
    }
}

#[test]
fn a_warm_up_warns_before_the_switch_if_its_node_reports_a_problem() {
    let mut world = cache(FeatureLevel::NEWEST, BY_TIME, 0);
    slow_join(&mut world);
    assert!(!advice(&world).contains("not copied yet"));
    let problem = Problem {
        severity: Severity::Warning,
        message: "the prepare hook failed".to_owned(),
        data_loss: None,
    };
    world
        .reports
        .set_problem(&id("x"), Some(problem), world.now_ms);
    assert!(advice(&world).contains("12 slot(s) are not copied yet"));
}
