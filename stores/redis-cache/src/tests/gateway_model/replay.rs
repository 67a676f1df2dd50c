//! Commands that the other server replays: a mode of the seeded model, and one sequence per condition.

use super::{full::GATEWAY_ACL, scripted::script, *};
use crate::gateway::{flight::REPLAYED, steps::Wrapper};

impl World {
    /// One version of the busiest list has the same elements on both servers, at all times.
    pub(super) fn check_version(&mut self, unit: &Unit) {
        const READ: &str = "local mark = 'w' .. string.sub(redis.sha1hex('list0'), 1, 12) \
            return {redis.call('HGET', 'annulus:copy', mark) or '1', \
            table.concat(redis.call('LRANGE', 'list0', 0, -1), ' ')}";
        let server = &self.nodes[index(unit.node)].server;
        let read = server.with("read a list", |connection| {
            redis::cmd("EVAL").arg(READ).arg(0).query(connection)
        });
        let (version, list): (String, String) = read.unwrap();
        if version != "1" && !list.is_empty() {
            let first = self.versions.entry(version).or_insert_with(|| list.clone());
            assert_eq!(*first, list, "tick {}: the servers differ", self.tick);
        }
        if let (Access::Store, [step]) = (unit.access, &unit.commands[..])
            && let Some(Ok(reply)) = &step.reply
            && let text = String::from_utf8_lossy(&step.bytes)
            && text.contains("\nstore\r")
            && text.contains("RPUSH")
        {
            self.note(match &reply[..] {
                b"$1\r\nS\r\n" => "replay",
                b"$1\r\nW\r\n" => "early replay",
                _ => "declined replay",
            });
        }
    }

    /// The busiest list expires or is evicted on one server.
    pub(super) fn evict(&mut self) {
        self.nodes[self.random.usize(..2)].redis.run("DEL list0");
        self.history.excuse("list0", self.tick);
        self.note("eviction");
    }

    /// A pipeline on the key `k`, whose commands `;` separates. The key counts as large enough for replays.
    pub(super) fn pipeline(&self, text: &str) -> Call {
        let command = |line: &str| {
            let words = Vec::from_iter(line.split(' '));
            Command::new(resp::strings(&words), Kind::Write)
        };
        let mut call = self.call(self.newest(), text.split("; ").map(command), &["k".into()]);
        call.flight.min_replay_bytes = 1;
        call
    }

    /// Runs a pipeline on the owner only.
    pub(super) async fn stall(&mut self, text: &str) -> Call {
        let mut call = self.pipeline(text);
        self.drive(&mut call, Some(Access::Store)).await;
        call
    }

    pub(super) async fn send(&mut self, text: &str) -> Bytes {
        self.finish_write(self.pipeline(text)).await.unwrap()
    }

    /// Delivers a stalled call's replay, without the steps that follow.
    pub(super) async fn deliver_replay(&mut self, call: &mut Call) {
        let unit = self.deliver(call.units.remove(0)).await;
        call.feed(unit);
    }

    /// Stores the list `a b c` on both servers. The ACL of 0.3.0 hides lengths, so each other condition must
    /// hold by itself.
    async fn with_list(&mut self) {
        self.move_to(Some(Step::Joint));
        let acl = format!("ACL SETUSER default {GATEWAY_ACL} +lrange +lset +config");
        self.nodes.iter().for_each(|node| node.redis.run(&acl));
        self.send("RPUSH k a b c").await;
        self.take_dumps();
    }

    fn read(&self, line: &str) -> [String; 2] {
        (self.nodes.each_ref()).map(|node| node.redis.query::<Vec<String>>(line).join(" "))
    }

    #[track_caller]
    pub(super) fn assert_list(&self, expected: &str) {
        assert_eq!(self.read("LRANGE k 0 -1"), [expected; 2]);
    }

    /// How many keys the servers have dumped since the last call. An agent also dumps one to check its ACL.
    pub(super) fn take_dumps(&self) -> u64 {
        let dumps = self.nodes.iter().map(|node| node.redis.calls("dump")).sum();
        (self.nodes.iter()).for_each(|node| node.redis.run("CONFIG RESETSTAT"));
        dumps
    }

    /// The owner's unit of a call, and its `begin`, write and `stamp` as they run outside a transaction.
    pub(super) fn split(&self, call: &mut Call) -> (Unit, [Unit; 3]) {
        call.next(&self.rings[self.newest()]);
        let whole = call.units.remove(0);
        let mut steps = whole.commands.clone();
        let mut wrapped = Vec::new();
        Wrapper::of(&whole).put(&mut wrapped, &steps[1].bytes, Protocol::Resp2);
        steps[1] = Command::new(wrapped.into(), Kind::Step);
        let parts = [0, 1, 2].map(|at| Unit {
            commands: [steps[at].clone()].into(),
            ..Unit::new(whole.lookup.clone(), whole.node, whole.slot, whole.access)
        });
        (whole, parts)
    }

    /// Runs a write outside a transaction, and `event` before the step at `position`.
    async fn interleave(
        &mut self,
        line: &str,
        position: usize,
        event: impl AsyncFnOnce(&mut Self),
    ) {
        let (mut call, mut event) = (self.pipeline(line), Some(event));
        let (mut whole, parts) = self.split(&mut call);
        for (at, part) in parts.into_iter().enumerate() {
            if let Some(event) = event.take_if(|_| at == position) {
                event(self).await;
            }
            whole.commands[at].reply = self.deliver(part).await.commands.remove(0).reply;
        }
        whole.outcome = Outcome::Done;
        call.feed(whole);
        self.finish_write(call).await.unwrap();
    }
}

#[test]
#[ignore = "needs redis-server"]
fn replays_keep_both_servers_equal_despite_delays_evictions_and_full_servers() {
    let expected = [
        ("epoch", 30),
        ("replay", 20),
        ("early replay", 10),
        ("declined replay", 5),
        ("eviction", 3),
    ];
    for fills in [false, true] {
        sweep(
            1,
            15_000,
            Mode {
                fills,
                replays: true,
                ..Mode::default()
            },
            &expected,
        );
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_busy_key_needs_one_image_for_each_owner_even_if_the_source_is_full() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Joint));
        world.send("RPUSH k a b c d e f g").await;
        world.set_full(0, true);
        world.take_dumps();
        world.send("LPOP k; RPUSH k refused; LPOP k").await;
        assert_eq!(world.take_dumps(), 0);
        world.move_to(Some(Step::Switched));
        world.take_dumps();
        for _ in 0..3 {
            world.send("LPOP k; RPUSH k x").await;
        }
        assert_eq!(world.take_dumps(), 1);
        world.roll_back();
        world.take_dumps();
        for _ in 0..3 {
            world.send("RPOP k").await;
        }
        assert_eq!(world.take_dumps(), 1);
        world.assert_list("f g");
    });
}

#[test]
#[ignore = "needs redis-server"]
fn replays_that_arrive_in_reverse_order_run_once_in_the_owners_order() {
    script(1, async |mut world| {
        world.with_list().await;
        let mut calls = Vec::new();
        for item in 1..=3 {
            calls.push(world.stall(&format!("RPUSH k {item}")).await);
        }
        for call in calls.iter_mut().rev() {
            world.deliver_replay(call).await;
        }
        world.assert_list("a b c 1 2 3");
        for call in calls {
            world.finish_write(call).await.unwrap();
        }
        world.assert_list("a b c 1 2 3");
        assert_eq!(world.take_dumps(), 0);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn after_a_gateway_dies_one_image_returns_a_busy_key_to_replays() {
    script(1, async |mut world| {
        world.with_list().await;
        drop(world.stall("RPUSH k 1").await);
        let mut waiting = world.stall("RPUSH k 2").await;
        world.drive(&mut waiting, Some(Access::Fetch)).await;
        world.drive(&mut waiting, Some(Access::Store)).await;
        // The image is on its way, and lacks this write.
        let mut later = world.stall("RPUSH k 3").await;
        world.deliver_replay(&mut later).await;
        world.finish_write(waiting).await.unwrap();
        world.assert_list("a b c 1 2 3");
        world.finish_write(later).await.unwrap();
        assert_eq!(world.take_dumps(), 1);
        assert!(!world.read("HGETALL annulus:copy")[1].contains("RPUSH"));
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_that_the_bulk_copy_has_delivered_is_not_replayed() {
    script(1, async |mut world| {
        world.nodes[0].redis.run("RPUSH k a");
        world.move_to(Some(Step::Copying));
        (world.nodes.iter()).for_each(|node| node.redis.run("ACL SETUSER default -type"));
        let mut call = world.pipeline("RPUSH k b");
        call.flight.max_image_bytes = 1;
        world.drive(&mut call, Some(Access::Store)).await;
        let ring = &world.rings[world.newest()];
        let entry = world.nodes[0].dump(ring, "k").unwrap();
        world.nodes[1].restore(ring, entry).unwrap();
        world.finish_write(call).await.unwrap();
        world.assert_list("a b");
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_key_that_one_server_has_lost_is_sent_as_an_image() {
    for (loser, expected) in [(0, "d"), (1, "a b c d")] {
        script(1, async |mut world| {
            world.with_list().await;
            world.nodes[loser].redis.run("UNLINK k");
            world.send("RPUSH k d").await;
            world.assert_list(expected);
        });
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_key_whose_length_changed_without_a_version_is_sent_as_an_image() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Joint));
        world.send("RPUSH k a b c").await;
        // A script has not declared the key.
        world.nodes[0].redis.run("LPOP k");
        world.send("LPOP k").await;
        world.assert_list("c");
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_key_that_changes_between_the_steps_of_a_write_is_sent_as_an_image() {
    script(1, async |mut world| {
        world.with_list().await;
        let (_, [_, unstamped, _]) = world.split(&mut world.pipeline("LPOP k"));
        let write = async |world: &mut World| drop(world.deliver(unstamped).await);
        world.interleave("LPOP k", 1, write).await;
        world.assert_list("c");
        let evict = async |world: &mut World| world.nodes[0].redis.run("UNLINK k");
        world.interleave("RPUSH k d", 1, evict).await;
        world.assert_list("d");
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_that_an_image_took_along_before_its_stamp_is_not_replayed() {
    script(1, async |mut world| {
        world.with_list().await;
        world.nodes[1].redis.run("UNLINK k");
        let first = world.stall("RPUSH k d").await;
        let fetch = async |world: &mut World| drop(world.finish_write(first).await.unwrap());
        world.interleave("LPOP k", 2, fetch).await;
        world.assert_list("b c d");
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_command_that_the_owner_rejects_is_not_replayed_and_costs_no_image() {
    script(1, async |mut world| {
        world.with_list().await;
        world.nodes[0].redis.run("ACL SETUSER default -lpop");
        for pipeline in ["LPOP k", "LSET k 9 x", "LPOP k; RPUSH k d"] {
            assert!(resp::is_error(&world.send(pipeline).await));
        }
        world.assert_list("a b c d");
        assert_eq!(world.take_dumps(), 0);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_replay_that_fails_halfway_is_not_repeated() {
    script(1, async |mut world| {
        world.with_list().await;
        world.nodes[1].redis.run("ACL SETUSER default -lpop");
        let mut call = world.stall("RPUSH k d; LPOP k").await;
        let mut unit = world.deliver(call.units.remove(0)).await;
        unit.outcome = Outcome::Unknown("the reply was lost".into());
        call.feed(unit);
        world.nodes[1].redis.run("ACL SETUSER default +lpop");
        world.finish_write(call).await.unwrap();
        world.assert_list("b c d");
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_replay_does_not_take_a_full_target_above_its_limit() {
    script(1, async |mut world| {
        world.with_list().await;
        world.set_full(1, true);
        world.send("LPOP k").await;
        world.assert_list("b c");
        world.send("RPUSH k d").await;
        assert_eq!(world.read("LRANGE k 0 -1"), ["b c d", ""]);
        assert_eq!(world.read("HGET annulus:copy in:full"), ["", "1"]);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_server_that_has_lost_its_versions_gets_the_whole_key() {
    script(1, async |mut world| {
        world.with_list().await;
        world.nodes[1].redis.run("UNLINK annulus:copy");
        world.send("RPUSH k d").await;
        world.assert_list("a b c d");
    });
}

#[test]
#[ignore = "needs redis-server"]
fn random_timed_scripted_and_very_long_commands_are_sent_as_images() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Joint));
        let members = String::from_iter((0..9_000).map(|number| format!(" {number}")));
        world.send("SADD k -1").await;
        for pipeline in [
            &format!("SADD k{members}"),
            "SREM k 0; SPOP k 8900",
            "EXPIRE k 1000",
            "PEXPIREAT k 99999999999999",
            "EVAL return(redis.call('SPOP',KEYS[1])) 1 k",
        ] {
            world.take_dumps();
            assert!(!resp::is_error(&world.send(pipeline).await));
            let [owner, other] = world.read("SORT k");
            assert_eq!(owner, other);
            assert_eq!(world.take_dumps(), 1);
        }
    });
}

#[test]
#[ignore = "needs redis-server-8 and valkey-server"]
fn a_hash_with_field_ttls_is_sent_as_an_image() {
    for program in ["redis-server-8", "valkey-server"] {
        run_locally(async {
            let mut world = World::on([program; 2].map(Redis::start_program), 0, 1);
            world.move_to(Some(Step::Joint));
            world
                .send("HSET k f 5 g 5; HEXPIRE k 1000 FIELDS 1 f")
                .await;
            (world.nodes.iter()).for_each(|node| node.redis.run("ACL SETUSER default -type"));
            // The field expires on one server first.
            world.nodes[1].redis.run("HDEL k f");
            world.send("HINCRBY k f 1").await;
            assert_eq!(world.read("HGET k f"), ["6"; 2]);
        });
    }
}

/// For each type: a command that creates the key, its writes, and a Lua expression for its contents.
const SAMPLES: [(&str, &str, &str); 5] = [
    (
        "SET k text EX 1000",
        "APPEND k \0\r\n$*; SETRANGE k 20 x; SETBIT k 3 0; BITFIELD k OVERFLOW SAT INCRBY i64 9 -77; PERSIST k",
        "{redis.sha1hex(call('GET')), call('PTTL')}",
    ),
    (
        "RPUSH k a b c",
        "LPUSH k 1 2; rpush k 3 a; LPUSHX k 4; RPUSHX k 5; LINSERT k AFTER a x; LREM k -1 a; LSET k 3 ; \
        LPOP k; RPOP k 2; LTRIM k 1 -1",
        "call('LRANGE', 0, -1)",
    ),
    (
        "HSET k a 1",
        "HSET k b 2; HMSET k c 3; HSETNX k d 4; HINCRBY k a 9007199254740993; HDEL k b",
        "call('HGETALL')",
    ),
    (
        "SADD k 1 2",
        "SADD k a 3; SREM k 1",
        "call('SORT', 'ALPHA')",
    ),
    (
        "ZADD k 0.1 a -5 b -5 c -4 d -3 e",
        "ZINCRBY k 0.2 a; ZADD k GT 1e-300 f inf g inf h 9007199254740993 i; ZADD k INCR 0.7 a; \
        GEOADD k 13.361389 38.115556 j -179.999999 -85.05 l; ZPOPMIN k; ZPOPMAX k; ZREM k d; \
        ZREMRANGEBYRANK k 0 0; ZREMRANGEBYSCORE k -inf (0",
        "call('ZRANGE', 0, -1, 'WITHSCORES')",
    ),
];

#[test]
#[ignore = "needs redis-server, redis-server-8 and valkey-server"]
fn every_replayed_command_has_the_same_effect_on_each_kind_of_server() {
    for name in REPLAYED.split(' ') {
        let is_tested = |writes: &str| writes.to_uppercase().contains(&format!("{name} K"));
        assert!(SAMPLES.iter().any(|it| is_tested(it.1)), "{name}");
    }
    for program in ["redis-server-8", "valkey-server"] {
        run_locally(async {
            let mut world = World::on([Redis::start(), Redis::start_program(program)], 0, 1);
            world.move_to(Some(Step::Joint));
            for (create, writes, contents) in SAMPLES {
                world.send(&format!("DEL k; {create}")).await;
                world.take_dumps();
                for write in writes.split("; ") {
                    assert!(!resp::is_error(&world.send(write).await), "{write}");
                }
                assert_eq!(world.take_dumps(), 0, "{writes}");
                let [owner, other] = world.nodes.each_ref().map(|node| evaluate(node, contents));
                assert_eq!(owner, other, "{program}");
            }
        });
    }
}

/// Servers print the same score with different digits, so this prints each one again.
fn evaluate(node: &Node, contents: &str) -> Vec<String> {
    let script = format!(
        "local function call(name, ...) return redis.call(name, 'k', ...) end return {contents}"
    );
    let items = node.server.with("read a key", |connection| {
        redis::cmd("EVAL")
            .arg(&script)
            .arg(0)
            .query::<Vec<String>>(connection)
    });
    let canonical = |item: String| match item.parse::<f64>() {
        Ok(score) if item.contains(['.', 'e']) => score.to_string(),
        _ => item,
    };
    items.unwrap().into_iter().map(canonical).collect()
}
