//! The commands that a message advises work as printed.

use annulus_membership::{
    Change, ChangePhase, Rejection, RingConfig, advice, check_abort, condition::Code,
    external::Task,
};
use annulus_ring::{Availability, NodeId, Strategy};

use super::{
    operator::{confirmed, drain, join, remove, remove_accepting},
    suite::{World, config, id},
};

/// The commands in `text` that change the ring, each after the `node add` that it needs.
fn commands(text: &str) -> Vec<Vec<&str>> {
    let quoted = text
        .split('`')
        .filter_map(|part| part.strip_prefix("annulus "));
    let (mut alternatives, mut steps) = (Vec::new(), Vec::new());
    for command in quoted.filter(|command| !command.ends_with("--help")) {
        assert!(
            !command.contains("NODE") && !command.contains("OLD"),
            "{text}"
        );
        steps.push(command);
        if !command.starts_with("node add") {
            alternatives.push(std::mem::take(&mut steps));
        }
    }
    alternatives
}

fn run(world: &mut World, steps: &[&str]) {
    let mut new = None;
    for step in steps {
        let words: Vec<&str> = step.split(' ').collect();
        let name = |word: &str| {
            new.clone()
                .filter(|_| word == "NEW")
                .unwrap_or_else(|| id(word))
        };
        let change = match words[..] {
            ["node", "add", .., zone] => {
                new = Some(world.add_node(zone));
                continue;
            }
            ["node", "up", _, node] => {
                world.set_running(&id(node), true);
                world.mark(&id(node), Availability::Up).unwrap();
                continue;
            }
            ["node", "join", _, node] => join(&name(node)),
            ["node", "drain", _, node] => drain(&id(node)),
            ["node", "remove", _, node, .., "--accept"] => remove_accepting(&id(node)),
            ["node", "remove", _, node, ..] => remove(&id(node)),
            ["node", "replace", _, node, by, ref flags @ ..] => Change::Replace {
                node: id(node),
                by: name(by),
                removal: flags.contains(&"--dead").then(confirmed),
                accept: false,
            },
            ["zone", "drain", _, zone, "--accept"] => Change::DrainZone {
                zone: zone.parse().unwrap(),
                accept: true,
            },
            _ => panic!("unknown command {step}"),
        };
        if let Some((dead, _)) = change.forced_removal() {
            assert!(world.elect_successors(dead), "{step}");
            world.report_owners();
            world.lose(dead);
        }
        let accepted = world.change(change);
        assert!(accepted.is_ok(), "NEVER-STUCK: {step}: {accepted:?}");
    }
}

/// Follows each alternative in `text` on a copy of the world, which must then settle.
fn follow(world: &World, text: &str, alternatives: usize) {
    assert_eq!(commands(text).len(), alternatives, "{text}");
    for steps in commands(text) {
        let mut world = world.clone();
        run(&mut world, &steps);
        world.settle();
    }
}

fn held_by(world: &World, node: &NodeId) -> usize {
    let slots = world.slots();
    slots
        .filter(|slot| world.replicas(*slot).contains(node))
        .count()
}

#[test]
fn a_removal_that_waits_for_another_dead_member_advises_removing_that_one_too() {
    for strategy in [Strategy::Slots, Strategy::Tokens { count: 8 }] {
        let config = RingConfig {
            strategy,
            ..config(3)
        };
        let mut world = World::declared(config, 6);
        world.bootstrap();
        world.work(None);
        let [first, second] = [id("n2"), id("n5")];
        world.fail_over(&first);
        world.fail_over(&second);
        world.lose(&first);
        let notes = advice::for_change(world.ring(), &remove(&first));
        world.change(remove(&first)).unwrap();
        world.pass_time();
        follow(&world, &notes.join(" "), 2);
        let blocked = world.sentences(Code::MoveBlocked);
        follow(&world, &blocked, 3);
    }
}

#[test]
fn the_advice_after_a_refused_drain_works_as_printed() {
    for (rf, nodes, is_down, alternatives) in [
        (1, 1, false, 1),
        (1, 2, true, 1),
        (3, 1, false, 1),
        (3, 3, false, 2),
        (3, 3, true, 2),
        (3, 5, false, 4),
        (3, 5, true, 3),
        (3, 6, true, 2),
    ] {
        let mut world = World::serving(rf, nodes);
        let node = id(if nodes > 2 { "n2" } else { "n0" });
        if is_down {
            world.mark(&node, Availability::Down).unwrap();
        }
        let refusal = world.change(drain(&node)).unwrap_err();
        let message = advice::for_rejection(world.ring(), &refusal).unwrap();
        follow(&world, &message, alternatives);
    }
}

#[test]
fn the_abort_of_a_dead_members_replacement_counts_every_replica_and_never_marks_it_up() {
    let mut world = World::serving(3, 3);
    let dead = id("n0");
    world.fail_over(&dead);
    world.lose(&dead);
    let replacement = world.replacement(&dead, true);
    let change = world.change(replacement).unwrap();
    world.lead(0);
    let mut withdrawn = world.clone();
    let notes = advice::for_abort(withdrawn.ring(), change, None).join(" ");
    assert!(notes.contains("still holds 16 replica(s)"), "{notes}");
    withdrawn.abort(change).unwrap();
    withdrawn.pass_time();
    follow(&withdrawn, &notes, 1);

    let activation = world.reach(Task::Activate);
    world.complete(&activation);
    let risk = check_abort(world.ring(), change, &world.reports, 0).unwrap_err();
    assert!(
        matches!(risk, Rejection::RestoresDeadNode { ranges: 16, .. }),
        "{risk}"
    );
    follow(
        &world,
        &advice::for_rejection(world.ring(), &risk).unwrap(),
        0,
    );
}

#[test]
fn replacing_the_new_member_of_a_replacement_warns_and_says_how_to_finish() {
    for (is_dead, has_switched) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut world = World::serving(3, 3);
        let (old, new) = (id("n0"), id("n3"));
        if is_dead {
            world.fail_over(&old);
            world.lose(&old);
        }
        let replacement = world.replacement(&old, is_dead);
        let first = world.change(replacement).unwrap();
        let run = world.reach(if has_switched {
            Task::Activate
        } else {
            Task::Copy
        });
        world.complete(&run);
        world.fail_over(&new);
        world.lose(&new);
        let second = world.replacement(&new, true);
        let notes = advice::for_change(world.ring(), &second).join(" ");
        assert!(notes.contains("will end as refused"), "{notes}");
        let second = world.change(second).unwrap();
        world.pass_time();

        let changes = &world.ring().changes;
        let ChangePhase::Refused(rejection) = &changes[&first].phase else {
            panic!("{changes:?}");
        };
        let reason = advice::for_refused(&changes[&first], rejection);
        assert!(reason.contains("n0 stayed a member"), "{reason}");
        let is_refused = matches!(changes[&second].phase, ChangePhase::Refused(_));
        assert_eq!(is_refused, notes.contains("so will this one"));
        self::run(&mut world, &commands(&notes).concat());
        world.pass_time();
        assert_eq!((held_by(&world, &old), held_by(&world, &id("n4"))), (0, 16));
    }
}

#[test]
fn slots_without_a_quorum_name_the_members_to_mark_up() {
    let mut world = World::serving(3, 3);
    for node in ["n0", "n1"] {
        world.mark(&id(node), Availability::Down).unwrap();
    }
    let message = world.sentences(Code::NoWriteQuorum);
    assert_eq!(
        commands(&message),
        [["node up RING n0"], ["node up RING n1"]]
    );
}
