//! Servers at `maxmemory`: a fault of the seeded model, and sequences that check what the agents report.

use annulus_agent::{Health, RangeStore as _};

use super::{scripted::script, *};

/// The commands that the guide allows a gateway, and those of these tests' clients.
pub(super) const GATEWAY_ACL: &str = "-@all +multi +exec +watch +unwatch +info +command +ping +select +eval \
    +evalsha +script|load +time +scan +unlink +hget +hmget +hgetall +hset +hdel +hexists +dump \
    +restore +pttl +memory|usage +publish +rpush +lpop +llen +acl";
const FILLING: Mode = Mode {
    fills: true,
    replays: false,
    renames: false,
    orders_keys: false,
    keeps_bases: false,
    helpers_race: false,
    mixes_writers: false,
};

impl World {
    pub(super) fn set_full(&mut self, node: usize, is_full: bool) {
        self.is_full[node] = is_full;
        let command = format!("CONFIG SET maxmemory {}", u8::from(is_full));
        self.nodes[node].redis.run(&command);
    }

    /// With one replica, a list may be dropped only by a full target, for a write from before the switch,
    /// and only if the target counts it.
    pub(super) fn check_drops(&mut self, unit: &Unit) {
        let node = index(unit.node);
        if !self.is_full[node] || unit.access != Access::Store || unit.outcome != Outcome::Done {
            return;
        }
        self.note("image for a full server");
        if unit.lookup.sets(Slot(0)).step == Some(Step::Switched) {
            return self.note("image for a full source");
        }
        let is_dropped = unit.commands[0].reply == Some(Ok("$1\r\nD\r\n".into()));
        if let Some(key) = stored_list(unit).filter(|_| self.rf == 1 && is_dropped) {
            let count: Option<u32> = self.nodes[node].redis.query("HGET annulus:copy in:full");
            assert!(count > Some(0), "tick {}: {key} is not counted", self.tick);
            self.history.excuse(&key, self.tick);
            self.note("counted drop");
        }
    }

    /// Runs a command on a list, and returns the list's length on each server.
    async fn lengths_after(&mut self, line: &str) -> [usize; 2] {
        let words = Vec::from_iter(line.split(' '));
        let call = self.write(&words, &[words[1].to_owned().into()]).await;
        let reply = self.finish_write(call).await.unwrap();
        assert!(!resp::is_error(&reply), "{reply:?}");
        (self.nodes.each_ref()).map(|node| node.redis.query(&format!("LLEN {}", words[1])))
    }

    fn set_by_helper(&self, key: &str) {
        let ring = &self.rings[self.newest()];
        let owner = index(ring.owner());
        let version = self.nodes[owner].write(ring, key, "v", "first").unwrap();
        let other = &self.nodes[1 - owner];
        other.write(ring, key, "v", &version).unwrap();
    }

    fn warning(&self, node: usize) -> String {
        self.nodes[node].store.check().unwrap();
        match self.nodes[node].store.health() {
            Health::Warning(text) => text,
            _ => String::new(),
        }
    }

    fn assert_warns(&self, node: usize, expected: &str) {
        let warning = self.warning(node);
        assert!(warning.contains(expected), "{warning}");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn with_one_replica_full_servers_lose_only_the_keys_that_a_target_counts() {
    let expected = [
        ("epoch", 100),
        ("write", 200),
        ("removal", 30),
        ("out of memory", 50),
        ("image for a full source", 5),
        ("counted drop", 3),
    ];
    sweep(1, 20_000, FILLING, &expected);
}

#[test]
#[ignore = "needs redis-server"]
fn with_two_replicas_full_servers_lose_only_the_keys_that_a_replica_reports() {
    let expected = [("hit", 50), ("image for a full server", 10)];
    sweep(2, 5_000, FILLING, &expected);
}

#[test]
#[ignore = "needs redis-server"]
fn a_full_source_takes_new_keys_under_the_agent_and_acl_of_0_3_0() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Switched));
        // That agent does not mark its slots as a source's.
        world.nodes[0].redis.run("HSET annulus:copy 0 1 1 1");
        world.set_full(0, true);
        let restrict = format!("ACL SETUSER default {GATEWAY_ACL}");
        world.nodes[0].redis.run(&restrict);
        assert_eq!(world.lengths_after("RPUSH k a").await, [1, 1]);
        assert_eq!(world.lengths_after("RPUSH k b").await, [2, 2]);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_source_without_reserve_reports_the_keys_that_a_rollback_loses() {
    for rolls_back in [false, true] {
        script(1, async |mut world| {
            world.move_to(Some(Step::Switched));
            assert_eq!(world.lengths_after("RPUSH old a b").await, [2, 2]);
            world.nodes[0].redis.exhaust_reserve();
            assert_eq!(world.lengths_after("LPOP old").await, [1, 1]);
            assert!(!world.warning(0).contains("rollback"));
            for key in ["k1", "k2", "k3"] {
                assert_eq!(world.lengths_after(&format!("RPUSH {key} a")).await, [0, 1]);
            }
            let loss = "3 written keys: Redis was at its maxmemory";
            world.assert_warns(0, &format!("a rollback would lose {loss}"));
            world.nodes[0].restart_agent();
            world.nodes[0].adopt(&world.rings[world.newest()]);
            world.assert_warns(0, &format!("a rollback would lose {loss}"));

            let (next, _) = advance(&world.rings[world.newest()], rolls_back);
            world.nodes.iter().for_each(|node| node.adopt(&next));
            world.rings.push(next);
            world.move_to(None);
            match rolls_back {
                true => world.assert_warns(0, &format!("a rollback lost {loss}")),
                false => assert!(!world.warning(0).contains("rollback")),
            }
        });
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_full_source_stores_or_reports_the_keys_of_a_helper() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Switched));
        world.set_full(0, true);
        world.set_by_helper("kept");
        assert_eq!(world.nodes[0].redis.keys(), ["kept"]);
        world.nodes[0].redis.exhaust_reserve();
        world.set_by_helper("dropped");
        assert_eq!(world.nodes[0].redis.keys(), ["kept"]);
        world.assert_warns(0, "a rollback would lose 1 written key");
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_full_target_keeps_its_limit_and_counts_each_dropped_key_once() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Joint));
        assert_eq!(world.lengths_after("RPUSH old a b").await, [2, 2]);
        world.set_full(1, true);
        world.set_by_helper("value");
        world.set_by_helper("value");
        let restrict = format!("ACL SETUSER default {GATEWAY_ACL}");
        world.nodes[1].redis.run(&restrict);
        assert_eq!(world.lengths_after("RPUSH new a").await, [1, 0]);
        assert_eq!(world.lengths_after("RPUSH new b").await, [2, 0]);
        assert_eq!(world.lengths_after("LPOP old").await, [1, 1]);
        world.nodes[1].redis.run("ACL SETUSER default +@all");
        assert_eq!(world.nodes[1].redis.keys(), ["old"]);
        world.move_to(None);
        world.assert_warns(1, "dropped 2 written keys: Redis was at its maxmemory");
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_full_new_owner_merges_a_key_before_it_writes_it() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Joint));
        let stalled = world.write(&["RPUSH", "k", "a", "b"], &["k".into()]).await;
        world.move_to(Some(Step::Switched));
        world.set_full(1, true);
        assert_eq!(world.lengths_after("LPOP k").await, [1, 1]);
        world.finish_write(stalled).await.unwrap();
        assert_eq!(world.nodes[1].redis.query::<u8>("LLEN k"), 1);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_full_server_never_runs_the_reads_of_a_transaction_singly() {
    script(1, async |mut world| {
        world.set_full(0, true);
        let read = || Command::new(resp::strings(&["LLEN", "k"]), Kind::Read);
        let mut call = world.call(0, [read(), read()], &["k".into()]);
        call.next(&world.rings[0]);
        call.units[0].is_atomic = true;
        world.drive(&mut call, None).await;
        for op in call.ops {
            let reply = op.command.reply.unwrap().unwrap();
            assert!(reply.starts_with(b"-OOM"), "{reply:?}");
        }
    });
}
