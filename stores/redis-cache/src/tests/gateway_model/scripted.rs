//! Sequences that the random scheduler does not reach.

use super::*;

/// Takes the ring and its agents to `step` of a move from the first node to the second.
fn move_to(world: &mut World, step: Step) {
    while world.rings[world.newest()].lookup.sets(Slot(0)).step != Some(step) {
        let (next, _) = advance(&world.rings[world.newest()], false);
        world.nodes.iter().for_each(|node| node.adopt(&next));
        world.rings.push(next);
    }
}

/// Runs one command under the newest snapshot. The gateway dies before it sends a unit with `fatal` access.
async fn call(world: &mut World, words: &[Bytes], keys: &[Bytes], fatal: Option<Access>) {
    let command = Command::new(resp::strings(words), Kind::Write);
    let mut ops = [Op {
        command,
        keys: keys.into(),
        miss: None,
    }];
    let (lookup, mut flights) = (world.rings[world.newest()].lookup.clone(), Vec::new());
    Flight::group(&lookup, &mut ops, 0..1, false, &mut flights);
    while !flights[0].is_done {
        let mut units = Vec::new();
        flights[0].next(&lookup, &mut ops, PATIENT, &mut |unit| units.push(unit));
        for unit in units {
            if Some(unit.access) == fatal {
                return;
            }
            flights[0].feed(world.deliver(unit).await, &mut ops, PATIENT);
        }
    }
    assert!(matches!(&ops[0].command.reply, Some(Ok(reply)) if !resp::is_error(reply)));
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn images_that_exceed_one_call_together_all_arrive() {
    let test = async {
        let mut world = World::new(0, 1);
        let lookup = world.rings[0].lookup.clone();
        let keys = (0..).map(|number| Bytes::from(format!("k{number}")));
        let keys = Vec::from_iter(keys.filter(|key| lookup.slot(key) == Slot(0)).take(12));
        let value = Bytes::from_iter((0..400 << 10).map(|_| world.random.u8(..)));
        let pairs = keys.iter().flat_map(|key| [key.clone(), value.clone()]);
        let mset = Vec::from_iter(["MSET".into()].into_iter().chain(pairs));
        let script = "for _, key in ipairs(KEYS) do redis.call('APPEND', key, '!') end";
        let append = [&["EVAL", script, "12"].map(Bytes::from)[..], &keys].concat();
        let lengths = |node: &Node| {
            let length = |key: &Bytes| node.redis.query(&format!("STRLEN {}", key.escape_ascii()));
            Vec::<usize>::from_iter(keys.iter().map(length))
        };

        move_to(&mut world, Step::Joint);
        call(&mut world, &mset, &keys, None).await;
        assert_eq!(lengths(&world.nodes[1]), [value.len(); 12]);
        call(&mut world, &append, &keys, Some(Access::Store)).await;
        move_to(&mut world, Step::Switched);
        call(&mut world, &append, &keys, None).await;
        assert_eq!(
            world.nodes.each_ref().map(lengths),
            [[value.len() + 2; 12]; 2]
        );
    };
    tokio::task::LocalSet::new().run_until(test).await;
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn an_image_that_was_refused_before_the_switch_is_sent_again() {
    let test = async {
        let mut world = World::new(0, 1);
        move_to(&mut world, Step::Joint);
        let mut call = std::iter::repeat_with(|| world.begin(world.newest()))
            .find(|call| call.ops[0].command.writes())
            .unwrap();
        while !call.flight.is_done {
            let lookup = world.rings[world.newest()].lookup.clone();
            (call.flight).next(&lookup, &mut call.ops, PATIENT, &mut |unit| {
                call.units.push(unit)
            });
            let Some(mut unit) = call.units.pop() else {
                break;
            };
            if unit.access == Access::Store && lookup.sets(Slot(0)).step == Some(Step::Joint) {
                let (is_stale, reason, waited) = (false, String::new(), Duration::ZERO);
                unit.outcome = Outcome::Refused {
                    is_stale,
                    reason,
                    waited,
                };
                move_to(&mut world, Step::Switched);
            } else {
                unit = world.deliver(unit).await;
            }
            call.flight.feed(unit, &mut call.ops, PATIENT);
        }
        assert!(matches!(call.ops[0].command.reply, Some(Ok(_))));
        assert_eq!(world.nodes[1].redis.keys(), [call.key]);
    };
    tokio::task::LocalSet::new().run_until(test).await;
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn a_write_does_not_run_under_a_fence_that_has_changed() {
    let test = async {
        let mut world = World::new(0, 1);
        let lookup = world.rings[0].lookup.clone();
        let increment = || {
            let mut unit = Unit::new(lookup.clone(), A, lookup.slot(b"k"), Access::Write);
            let command = Command::new(resp::strings(&["INCR", "k"]), Kind::Write);
            unit.commands.push(command);
            unit
        };
        assert_eq!(world.deliver(increment()).await.outcome, Outcome::Done);
        move_to(&mut world, Step::Writing);
        let outcome = world.deliver(increment()).await.outcome;
        assert!(matches!(outcome, Outcome::Refused { is_stale: true, .. }));
        assert_eq!(world.nodes[0].redis.query::<u8>("GET k"), 1);
    };
    tokio::task::LocalSet::new().run_until(test).await;
}
