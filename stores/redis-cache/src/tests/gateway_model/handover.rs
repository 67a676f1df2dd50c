//! Writes that are in flight while their slot changes owner, under the rule per slot.

use std::ops::ControlFlow;

use super::{scripted::script, *};
use crate::gateway::{failure::Failure, rename::Rename};

impl World {
    /// With two replicas, a list may lose elements only if a replica has dropped it, and has listed its slot for
    /// the agent.
    pub(super) fn excuse_replica_drop(&mut self, unit: &Unit) {
        let server = &self.nodes[index(unit.node)].redis;
        if let Some(key) = stored_list(unit)
            && server.query::<bool>("HDEL annulus:fence dropped")
        {
            self.history.excuse(&key, self.tick);
            self.note("reported drop");
        }
    }

    fn order_keys(&mut self) {
        self.mode.orders_keys = true;
        (0..2).for_each(|node| self.adopt(node));
    }

    /// Publishes an epoch in which the other replica is the owner.
    fn swap_owner(&mut self) {
        let ring = &self.rings[self.newest()];
        let replicas = ring.lookup.sets(Slot(0)).old;
        self.rings.push(ring.assign(&[replicas[1], replicas[0]]));
    }

    fn hand_over(&mut self) {
        self.swap_owner();
        (0..2).for_each(|node| self.adopt(node));
    }

    async fn increment(&mut self, key: &str) -> Call {
        self.write(&["INCR", key], &[key.to_owned().into()]).await
    }

    async fn number(&mut self, call: Call) -> u64 {
        resp::decode(&self.finish_write(call).await.unwrap()).unwrap()
    }

    async fn count(&mut self, key: &str) -> u64 {
        let call = self.increment(key).await;
        self.number(call).await
    }

    async fn assert_unknown(&mut self, call: Call) {
        let reply = self.finish_write(call).await;
        assert!(matches!(reply, Err(Failure::Unknown(_))), "{reply:?}");
    }

    fn counters(&self, key: &str) -> [Option<u64>; 2] {
        (self.nodes.each_ref()).map(|node| node.redis.query(&format!("GET {key}")))
    }

    /// Another key in the slot of `k`.
    pub(super) fn neighbor(&self) -> String {
        let lookup = &self.rings[0].lookup;
        let mut keys = (0..1_000).map(|number| format!("k{number}"));
        keys.find(|key| lookup.slot(key.as_bytes()) == lookup.slot(b"k"))
            .unwrap()
    }
}

#[test]
#[ignore = "needs redis-server"]
fn with_two_replicas_no_handover_loses_or_repeats_an_acknowledged_command() {
    for orders_keys in [true, false] {
        let mode = Mode {
            orders_keys,
            ..Mode::default()
        };
        let expected = [
            ("epoch", 100),
            ("write", 300),
            ("hit", 300),
            ("late image", 50),
            ("repeated write", 20),
        ];
        sweep(2, 20_000, mode, &expected);
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_that_the_new_owner_lacks_runs_there() {
    script(2, async |mut world| {
        world.count("k").await;
        let stalled = world.increment("k").await;
        world.hand_over();
        assert_eq!(world.count("k").await, 2);
        // The takeover outlasts the agent, and later epochs.
        world.nodes[1].restart_agent();
        world.rings.push(world.rings[1].next(true, |_| {}));
        (0..2).for_each(|node| world.adopt(node));
        assert_eq!(world.number(stalled).await, 3);
        assert_eq!(world.counters("k"), [Some(3); 2]);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_that_a_later_image_has_brought_to_the_new_owner_does_not_run_again() {
    script(2, async |mut world| {
        world.order_keys();
        let other = world.neighbor();
        let (overtaken, missing) = (world.increment("k").await, world.increment(&other).await);
        assert_eq!(world.count("k").await, 2);
        world.hand_over();
        assert_eq!(world.count("k").await, 3);
        assert_eq!(world.number(overtaken).await, 1);
        assert_eq!(world.number(missing).await, 1);
        assert_eq!(world.counters("k"), [Some(3); 2]);
        assert_eq!(world.counters(&other), [Some(1); 2]);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_on_a_lagging_former_owner_costs_no_replica_a_key() {
    script(2, async |mut world| {
        world.order_keys();
        let other = world.neighbor();
        let late = |world: &World| {
            let command = Command::new(resp::strings(&["INCR", "k"]), Kind::Write);
            let mut call = world.call(0, [command], &["k".into()]);
            call.next(&world.rings[0]);
            call
        };
        world.swap_owner();
        world.adopt(1);
        // The former owner runs a write just before each of the new owner's images arrives.
        let mut stalled = Vec::new();
        for expected in 1..=2 {
            let (fresh, mut call) = (world.increment(&other).await, late(&world));
            let unit = world.deliver(call.units.remove(0)).await;
            call.feed(unit);
            stalled.push(call);
            assert_eq!(world.number(fresh).await, expected);
            assert_eq!(world.counters(&other), [Some(expected); 2]);
        }
        for (call, expected) in stalled.into_iter().zip(1..) {
            assert_eq!(world.number(call).await, expected);
        }
        assert_eq!(world.counters("k"), [Some(2); 2]);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_that_may_have_reached_the_new_owner_has_an_unknown_outcome() {
    // Without a list of recent keys, any later image may have been of this key.
    script(2, async |mut world| {
        let stalled = world.increment("k").await;
        world.count("k").await;
        world.hand_over();
        world.assert_unknown(stalled).await;
        assert_eq!(world.counters("k"), [Some(2); 2]);
    });
    // A new epoch has emptied the list.
    script(2, async |mut world| {
        world.order_keys();
        let (other, stalled) = (world.neighbor(), world.increment("k").await);
        world.count("k").await;
        world.rings.push(world.rings[0].next(false, |_| {}));
        (0..2).for_each(|node| world.adopt(node));
        world.count(&other).await;
        world.hand_over();
        world.assert_unknown(stalled).await;
        assert_eq!(world.counters("k"), [Some(2); 2]);
    });
    // Only one of its keys has arrived.
    script(2, async |mut world| {
        world.order_keys();
        let other = world.neighbor();
        let body = "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])";
        let keys = ["k".into(), other.clone().into()];
        let stalled = world.write(&["EVAL", body, "2", "k", &other], &keys).await;
        world.count("k").await;
        world.hand_over();
        world.assert_unknown(stalled).await;
        assert_eq!(world.counters("k"), [Some(2); 2]);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_that_ran_outside_a_transaction_does_not_run_again() {
    script(2, async |mut world| {
        world.send("RPUSH k a b c").await;
        world.set_full(0, true);
        let stalled = world.write(&["LPOP", "k"], &["k".into()]).await;
        world.hand_over();
        world.assert_unknown(stalled).await;
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_that_another_owner_has_replaced_meanwhile_is_not_acknowledged() {
    // The last fence is like that of an agent of 0.3.0.
    for damage in [
        "EXISTS annulus:fence",
        "DEL annulus:fence",
        "HDEL annulus:fence ages",
    ] {
        script(2, async |mut world| {
            let stalled = world.increment("k").await;
            world.hand_over();
            assert_eq!(world.count("k").await, 1);
            world.hand_over();
            let _: u8 = world.nodes[0].redis.query(damage);
            world.nodes[0].store.check().unwrap();
            world.assert_unknown(stalled).await;
        });
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_server_forgets_an_old_takeover() {
    script(2, async |mut world| {
        let stalled = world.increment("k").await;
        world.hand_over();
        let is_kept = |world: &World| {
            world.nodes[1]
                .redis
                .query::<bool>("EXISTS annulus:takeovers")
        };
        for _ in 0..12 {
            assert!(is_kept(&world));
            let next = world.rings[world.newest()].next(false, |_| {});
            world.rings.push(next);
            world.adopt(1);
        }
        assert!(!is_kept(&world));
        world.assert_unknown(stalled).await;
    });
}

#[test]
#[ignore = "needs redis-server"]
fn the_takeover_of_an_earlier_term_repeats_no_write() {
    script(2, async |mut world| {
        let stalled = world.increment("k").await;
        world.hand_over();
        let read = format!("HGET annulus:takeovers {}", stalled.units[0].slot.0);
        let first: String = world.nodes[1].redis.query(&read);
        world.hand_over();
        assert_eq!(world.count("k").await, 2);
        // As if this term had begun under an agent of 0.3.0.
        world.hand_over();
        let slot = stalled.units[0].slot.0;
        let reset = redis::cmd("HSET")
            .arg(("annulus:takeovers", slot, first))
            .take();
        (world.nodes[1].server.with("set", |it| reset.exec(it))).unwrap();
        world.assert_unknown(stalled).await;
        assert_eq!(world.counters("k"), [Some(2); 2]);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_outlasts_epochs_that_keep_its_owner() {
    script(2, async |mut world| {
        let stalled = world.increment("k").await;
        for _ in 0..3 {
            let next = world.rings[world.newest()].next(true, |_| {});
            world.rings.push(next);
            (0..2).for_each(|node| world.adopt(node));
        }
        assert_eq!(world.number(stalled).await, 1);
        assert_eq!(world.counters("k"), [Some(1); 2]);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_that_the_new_owner_rejects_is_undone_on_the_former_one() {
    for is_reply_kept in [true, false] {
        script(2, async |mut world| {
            let mut stalled = world.increment("k").await;
            if !is_reply_kept {
                stalled.ops[0].command.reply = Some(Err(Failure::Refused("ERR too large".into())));
            }
            world.hand_over();
            world.nodes[1].redis.run("ACL SETUSER default -incr");
            let reply = world.finish_write(stalled).await.unwrap();
            assert!(reply.starts_with(b"-NOPERM"), "{reply:?}");
            assert_eq!(world.counters("k"), [None; 2]);
        });
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_is_repeated_for_only_one_change_of_owner() {
    script(2, async |mut world| {
        let mut stalled = world.increment("k").await;
        world.hand_over();
        let refused = world.deliver(stalled.units.remove(0)).await;
        stalled.feed(refused);
        world.drive(&mut stalled, Some(Access::Store)).await;
        // Each server now has the effect of one run.
        world.hand_over();
        world.assert_unknown(stalled).await;
        assert_eq!(world.counters("k"), [Some(1); 2]);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_moving_key_without_a_version_keeps_its_write_across_the_switch() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Joint));
        world.count("k").await;
        world.nodes[0].redis.run("DEL annulus:copy");
        let stalled = world.increment("k").await;
        world.move_to(Some(Step::Switched));
        assert_eq!(world.number(stalled).await, 2);
        assert_eq!(world.counters("k"), [Some(2); 2]);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_that_the_bulk_copy_may_have_brought_does_not_run_again() {
    for switches in [true, false] {
        script(1, async |mut world| {
            world.move_to(Some(Step::Copying));
            world.nodes[0].redis.run("DEL annulus:copy");
            let stalled = world.increment("k").await;
            let ring = &world.rings[world.newest()];
            let entry = world.nodes[0].dump(ring, "k").unwrap();
            world.nodes[1].restore(ring, entry).unwrap();
            if switches {
                world.move_to(Some(Step::Switched));
            } else {
                world.rings.push(ring.assign(&[B]));
                (0..2).for_each(|node| world.adopt(node));
            }
            world.assert_unknown(stalled).await;
            assert_eq!(world.counters("k")[1], Some(1));
        });
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_rename_whose_source_changes_owner_leaves_no_record_of_a_loss() {
    script(2, async |mut world| {
        world.count("k").await;
        let (mut rename, mut op) = Rename::start("k".into(), "new".into(), 1 << 20);
        let mut steps = 0;
        let result = loop {
            let mut call = world.call(world.newest(), [op.command], &op.keys);
            world.drive(&mut call, Some(Access::Store)).await;
            steps += 1;
            if steps == 3 {
                world.hand_over();
            }
            world.drive(&mut call, None).await;
            match rename.feed(call.ops.remove(0)) {
                ControlFlow::Continue(next) => op = next,
                ControlFlow::Break(result) => break result,
            }
        };
        assert_eq!(result, Ok(()));
        let records = |world: &World| -> [u8; 2] {
            (world.nodes.each_ref()).map(|node| node.redis.query("HLEN annulus:renames"))
        };
        assert_eq!(records(&world), [1, 1]);
        for unit in rename.confirmations(&world.rings[1].lookup.clone()) {
            world.deliver(unit).await;
        }
        assert_eq!(records(&world), [0, 0]);
        assert_eq!(world.counters("k"), [None; 2]);
        assert_eq!(world.counters("new"), [Some(1); 2]);
    });
}
