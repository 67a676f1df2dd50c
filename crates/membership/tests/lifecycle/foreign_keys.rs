//! A cache node that receives keys while its join is queued does not delete them unasked.

use annulus_membership::{Change, ChangePhase, Rejection, RingCommand, WarmUp};

use super::{availability::id, support::World};

fn cache() -> World {
    let config = World::cache(4, 1, WarmUp::Time { time_ms: 1_000 });
    let mut world = World::new(config);
    for node in ["a", "b", "c", "x"] {
        world.agent(node, "z", 100);
    }
    world
}

fn join(accept: bool) -> Change {
    let (node, zone, weight) = (id("x"), None, None);
    Change::Join {
        node,
        zone,
        weight,
        accept,
    }
}

fn replace(accept: bool) -> Change {
    let (node, by, removal) = (id("a"), id("x"), None);
    Change::Replace {
        node,
        by,
        removal,
        accept,
    }
}

#[test]
fn a_queued_join_or_replacement_is_refused_unless_the_deletion_was_accepted() {
    for accept in [false, true] {
        for change in [join(accept), replace(accept)] {
            let mut world = cache();
            world.found(&["a", "b"], true).unwrap();
            let running = world.join("c").unwrap();
            world.run_until("the first join", |world| world.step().is_some());
            let queued = world.change(change).unwrap();
            let behind = world.drain("b").unwrap();
            world.reports.set_foreign_keys(&id("x"), 900);
            let refusal = RingCommand::RefuseJoin {
                change: running,
                keys: 1,
            };
            assert!(world.ring_command(refusal).is_err());
            world.run_to_rest();
            let expected = match accept {
                true => ChangePhase::Done,
                false => ChangePhase::Refused(Rejection::ForeignKeys {
                    node: id("x"),
                    keys: 900,
                }),
            };
            let changes = &world.ring_state().changes;
            assert_eq!(changes[&queued].phase, expected);
            assert_eq!(changes[&behind].phase, ChangePhase::Done);
        }
    }
}

#[test]
fn a_join_that_the_bootstrap_has_checked_is_not_checked_again() {
    let mut world = cache();
    let queued = world.change(join(false)).unwrap();
    world.reports.set_foreign_keys(&id("x"), 900);
    world.leader_acts();
    world.found(&["a", "b"], true).unwrap();
    world.run_to_rest();
    assert_eq!(world.ring_state().changes[&queued].phase, ChangePhase::Done);
}

#[test]
fn a_queued_join_that_accepts_only_its_placement_is_refused() {
    let mut world = cache();
    world.found(&["a", "b"], true).unwrap();
    world.join("c").unwrap();
    world.run_until("the first join", |world| world.step().is_some());
    let queued = world.ring_state().next_change;
    let request = RingCommand::Change {
        change: join(true),
        expected_layout_epoch: None,
    };
    world
        .ring_command(RingCommand::KeepForeignKeys(request.into()))
        .unwrap();
    world.reports.set_foreign_keys(&id("x"), 900);
    world.run_to_rest();
    let phase = &world.ring_state().changes[&queued].phase;
    assert!(matches!(
        phase,
        ChangePhase::Refused(Rejection::ForeignKeys { .. })
    ));
}

#[test]
fn a_dead_member_is_not_removed_automatically_while_another_holds_foreign_keys() {
    let mut world = cache();
    world.found(&["a", "b", "c"], true).unwrap();
    let after_ms = Some(5_000);
    world
        .ring_command(RingCommand::AutoRemove { after_ms })
        .unwrap();
    world.run_to_rest();
    world.reports.set_foreign_keys(&id("b"), 900);
    world.falls_silent(&id("a"));
    let is_member = |world: &World| world.ring_state().members.contains_key(&id("a"));
    let until_ms = world.now_ms + 25_000;
    world.run_until("the delay to pass", |world| world.now_ms >= until_ms);
    assert!(is_member(&world));
    world.reports.set_foreign_keys(&id("b"), 0);
    world.run_until("the removal", |world| !is_member(world));
}
