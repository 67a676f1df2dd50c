//! Replicas on a ring with refills, which replay writes and ask for the images that they lack: a mode of the seeded
//! model, and one sequence per condition.

use annulus_ring::Snapshot;

use super::{full::GATEWAY_ACL, scripted::script, *};
use crate::fence::{COPY_KEY, FENCE_KEY};

/// What a gateway of 0.4.0 does on the owner if the slot has had a write of a newer epoch: its commands run, and
/// its `stamp` only marks the key, if the slot has a role.
const REFUSED_OLD_WRITE: &str = "redis.call('LSET', 'k', 0, 'old') \
    if redis.call('HEXISTS', 'annulus:copy', ARGV[1]) == 1 then \
    redis.call('HSET', 'annulus:copy', 'w' .. string.sub(redis.sha1hex('k'), 1, 12), 1) end";

impl World {
    /// Sets fields of a server's hash, even if the server is full.
    fn set_fields(&self, node: usize, hash: &str, fields: impl redis::ToRedisArgs) {
        let mut set = redis::cmd("EVAL");
        set.arg("redis.call('HDEL', KEYS[1], '') redis.call('HSET', KEYS[1], unpack(ARGV))");
        set.arg((1, hash, fields));
        (self.nodes[node].server.with("set", |it| set.exec(it))).unwrap();
    }

    /// Gives a fence the fields that an agent writes on a ring with refills. No slot may lack keys.
    pub(super) fn keep_bases(&self, node: usize) {
        self.set_fields(node, FENCE_KEY, ("refills", 2, "lacking", " "));
    }

    /// One version of the busiest list has the same elements on the owner and on the replica, at all times. A replica
    /// drops a list only if it is full, or the gateway has given up.
    pub(super) fn check_replica(&mut self, unit: &Unit) {
        const READ: &str = "local digest = redis.sha1hex('list0') \
            local mark = redis.call('HGET', 'annulus:copy', ARGV[1] .. string.sub(digest, 1, 12)) or '' \
            local epoch, version = string.match(mark, ' (%d+) (%d+) ') \
            local record = redis.call('HGET', 'annulus:fence', 'v' .. ARGV[2]) or '' \
            local is_last = version and (ARGV[1] == 'w' or string.find(record, string.sub(digest, 1, 20) .. ':' .. version)) \
            return {is_last and version or '', table.concat(redis.call('LRANGE', 'list0', 0, -1), ' ')}";
        let is_store = unit.access == Access::Store;
        let slot = unit.lookup.slot(b"list0").0;
        let read = redis::cmd("EVAL")
            .arg((READ, 0, if is_store { "rw" } else { "w" }, slot))
            .take();
        let server = &self.nodes[index(unit.node)].server;
        let (version, list): (String, String) = server.with("read", |it| read.query(it)).unwrap();
        if !version.is_empty() && !list.is_empty() {
            let first = self.versions.entry(version).or_insert_with(|| list.clone());
            assert_eq!(*first, list, "tick {}: the servers differ", self.tick);
        }
        let (Some(key), Some(Ok(reply))) = (stored_list(unit), &unit.commands[0].reply) else {
            return;
        };
        let text = String::from_utf8_lossy(&unit.commands[0].bytes);
        let (is_keyed, has_replay) = (text.contains("\nK\r"), text.contains("RPUSH"));
        match reply.get(4) {
            Some(b'D') => {
                let may_drop = !is_keyed || self.is_full[index(unit.node)];
                assert!(may_drop, "tick {}: {key} is dropped", self.tick);
                self.history.excuse(&key, self.tick);
                self.note("reported drop");
            }
            Some(b'S') if has_replay => self.note("replay"),
            Some(b'W') => self.note("early replay"),
            Some(b'N') if has_replay => self.note("declined replay"),
            Some(b'N') => self.note("needed dump"),
            Some(b'I') => self.note("unordered image"),
            _ => {}
        }
    }

    /// The busiest list's replica forgets the order of recent writes, as after many writes to other keys.
    pub(super) fn forget_order(&self) {
        let ring = &self.rings[self.newest()];
        self.forget_order_of(1 - index(ring.owner()), ring.lookup.slot(b"list0"));
    }

    fn forget_order_of(&self, node: usize, slot: Slot) {
        let field = format!("v{}", slot.0);
        let record: Option<String> =
            (self.nodes[node].redis).query(&format!("HGET annulus:fence {field}"));
        if let Some(record) = record {
            let short = Vec::from_iter(record.split(' ').take(2)).join(" ");
            self.set_fields(node, FENCE_KEY, (field, short));
        }
    }

    fn slot(&self) -> Slot {
        self.rings[0].lookup.slot(b"k")
    }

    fn publish(&mut self, next: impl FnOnce(&Ring) -> Ring) {
        self.rings.push(next(&self.rings[self.newest()]));
        (0..2).for_each(|node| self.adopt(node));
    }

    /// Stores the list `a b c` on both replicas, under an ACL that hides lengths.
    async fn with_replicated_list(&mut self) {
        self.mode.keeps_bases = true;
        self.publish(|ring| ring.next(false, |_| {}));
        let acl = format!("ACL SETUSER default {GATEWAY_ACL} +lrange +lset +config +del");
        self.nodes.iter().for_each(|node| node.redis.run(&acl));
        self.send("RPUSH k a b c").await;
        self.take_dumps();
    }

    /// Stores 2 MiB under the key `k` on both replicas, with one write.
    async fn with_replicated_string(&mut self) -> usize {
        self.mode.keeps_bases = true;
        self.publish(|ring| ring.next(false, |_| {}));
        let value = Bytes::from_iter((0..2 << 20).map(|_| self.random.u8(..)));
        let set = ["SET".into(), "k".into(), value.clone()];
        self.take_dumps();
        let call = self.write(&set, &["k".into()]).await;
        self.finish_write(call).await.unwrap();
        assert_eq!((self.lengths(), self.take_dumps()), ([value.len(); 2], 1));
        value.len()
    }

    async fn append_by_script(&mut self) {
        let call = self.append().await;
        self.finish_write(call).await.unwrap();
    }

    fn has_gap(&self) -> bool {
        self.nodes[1].redis.query("HEXISTS annulus:fence dropped")
    }

    /// Does what the replica's agent does once it has reported the slot for long enough.
    fn let_slot_lack_keys(&self) {
        self.set_fields(1, FENCE_KEY, ("lacking", format!(" {} ", self.slot().0)));
    }
}

#[test]
#[ignore = "needs redis-server"]
fn replicas_stay_equal_despite_delays_handovers_evictions_and_full_servers() {
    let expected = [
        ("epoch", 10),
        ("replay", 20),
        ("early replay", 10),
        ("declined replay", 3),
        ("needed dump", 3),
        ("unordered image", 3),
        ("eviction", 3),
    ];
    for fills in [false, true] {
        let mode = Mode {
            fills,
            replays: true,
            keeps_bases: true,
            ..Mode::default()
        };
        sweep(2, 12_000, mode, &expected);
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_replica_replays_writes_in_the_owners_order_and_needs_one_image_per_epoch() {
    script(2, async |mut world| {
        world.with_replicated_list().await;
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
        assert_eq!(world.take_dumps(), 0);
        world.publish(|ring| ring.assign(&[B, A]));
        world.take_dumps();
        for _ in 0..3 {
            world.send("LPOP k").await;
        }
        assert_eq!(world.take_dumps(), 1);
        world.assert_list("1 2 3");
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_replica_replays_nothing_onto_a_value_that_may_differ() {
    let events = [
        ("eviction on the owner", "x"),
        ("eviction on the replica", "a b c x"),
        ("eviction of the versions", "a b c x"),
        ("gateway's death", "a b c lost x"),
        ("old gateway's write", "old b c x"),
    ];
    for (event, expected) in events {
        script(2, async |mut world| {
            world.with_replicated_list().await;
            let [owner, replica] = &world.nodes;
            match event {
                "eviction on the owner" => owner.redis.run("DEL k"),
                "eviction on the replica" => replica.redis.run("DEL k"),
                "eviction of the versions" => replica.redis.run("DEL annulus:copy"),
                "gateway's death" => drop(world.stall("RPUSH k lost").await),
                _ => {
                    let mut write = redis::cmd("EVAL");
                    write.arg((REFUSED_OLD_WRITE, 0, world.slot().0));
                    owner.server.with("write", |it| write.exec(it)).unwrap();
                }
            }
            world.send("RPUSH k x").await;
            world.assert_list(expected);
            assert!(!world.has_gap(), "{event}");
            let fields: Vec<String> = world.nodes[1].redis.query("HGETALL annulus:copy");
            assert_eq!(fields.len(), 2, "{event}: {fields:?}");
        });
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_replica_does_not_replay_a_write_that_a_newer_image_includes() {
    for has_forgotten in [false, true] {
        script(2, async |mut world| {
            world.with_replicated_list().await;
            let stalled = world.stall("RPUSH k 1").await;
            // This image leaves the replica's base as it is, like an old gateway's.
            let mut call = world.pipeline("EVAL redis.call('RPUSH','k','2') 1 k");
            call.flight.min_replay_bytes = usize::MAX;
            world.finish_write(call).await.unwrap();
            if has_forgotten {
                world.forget_order_of(1, world.slot());
            }
            world.finish_write(stalled).await.unwrap();
            world.assert_list("a b c 1 2");
            assert!(!world.has_gap());
        });
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_base_from_before_a_change_of_owner_is_not_used_after_it() {
    script(2, async |mut world| {
        world.with_replicated_list().await;
        let versions = |world: &World| -> [Vec<String>; 2] {
            (world.nodes.each_ref()).map(|node| node.redis.query("HGETALL annulus:copy"))
        };
        let before = versions(&world);
        world.publish(|ring| ring.assign(&[B, A]));
        drop(world.stall("LSET k 0 lost").await);
        world.publish(|ring| ring.assign(&[A, B]));
        // In a transition, the agents keep that hash across epochs.
        for (node, fields) in before.into_iter().enumerate() {
            world.set_fields(node, COPY_KEY, fields);
        }
        world.send("RPUSH k x").await;
        world.assert_list("a b c x");
    });
}

#[test]
#[ignore = "needs redis-server"]
fn an_image_that_is_too_late_to_order_is_taken_again() {
    for (line, expected) in [("RPUSH k a", "a"), ("UNLINK k", "")] {
        script(2, async |mut world| {
            world.with_replicated_list().await;
            world.send("UNLINK k").await;
            let stalled = world.stall(line).await;
            let other = world.neighbor();
            let call = world
                .write(&["RPUSH", &other, "x"], &[other.clone().into()])
                .await;
            world.finish_write(call).await.unwrap();
            world.forget_order_of(1, world.slot());
            world.finish_write(stalled).await.unwrap();
            world.assert_list(expected);
            assert!(!world.has_gap());
        });
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_that_outlasts_a_transitions_last_steps_counts_once() {
    for (is_incoming, is_overtaken) in [(false, false), (false, true), (true, false)] {
        script(2, async |mut world| {
            world.mode.keeps_bases = true;
            if is_incoming {
                let alone = |snapshot: &mut Snapshot| {
                    let table = &mut snapshot.layout.slots;
                    table.slots().for_each(|slot| table.set(slot, &[A]));
                };
                world.publish(|ring| ring.next(true, alone));
            }
            world.publish(|ring| ring.prepare_sets(&[B, A]));
            for step in [Step::Writing, Step::Copying, Step::CatchingUp] {
                world.publish(|ring| ring.step(step));
            }
            world.send("RPUSH k a").await;
            let stalled = world.stall("RPUSH k b").await;
            assert!(
                world.nodes[0]
                    .dump(&world.rings[world.newest() - 1], "k")
                    .is_none()
            );
            if is_overtaken {
                world.send("RPUSH k c").await;
            }
            for step in [Step::Verified, Step::Joint, Step::Switched] {
                world.publish(|ring| ring.step(step));
            }
            world.finish_write(stalled).await.unwrap();
            world.assert_list(if is_overtaken { "a b c" } else { "a b" });
        });
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_that_outlasts_a_copy_and_a_handover_counts_once_unless_another_copy_fits_between() {
    for (idle_epochs, is_known) in [(0, true), (1, false)] {
        script(2, async |mut world| {
            world.with_replicated_list().await;
            world.publish(|ring| ring.prepare_sets(&[A, B]));
            for step in [Step::Writing, Step::Copying, Step::CatchingUp] {
                world.publish(|ring| ring.step(step));
            }
            let stalled = world.stall("RPUSH k d").await;
            (0..=idle_epochs).for_each(|_| world.publish(|ring| ring.assign(&[A, B])));
            world.publish(|ring| ring.assign(&[B, A]));
            assert_eq!(world.finish_write(stalled).await.is_ok(), is_known);
            if is_known {
                world.assert_list("a b c d");
            }
        });
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_replica_keeps_a_large_key_whose_writes_are_cheap() {
    script(2, async |mut world| {
        let size = world.with_replicated_string().await;
        world.send("APPEND k !").await;
        assert_eq!(world.take_dumps(), 0);
        world.publish(|ring| ring.next(false, |_| {}));
        world.take_dumps();
        for _ in 0..3 {
            world.send("APPEND k !").await;
        }
        assert_eq!(world.lengths(), [size + 4; 2]);
        assert!(!world.has_gap());
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_replica_drops_a_large_key_only_at_rest_and_once_the_leader_knows() {
    script(2, async |mut world| {
        let size = world.with_replicated_string().await;
        world.append_by_script().await;
        assert_eq!((world.lengths(), world.take_dumps()), ([size + 1; 2], 1));
        assert!(world.has_gap());

        world.let_slot_lack_keys();
        world.append_by_script().await;
        assert_eq!((world.lengths(), world.take_dumps()), ([size + 2, 0], 0));

        world.publish(|ring| ring.prepare_sets(&[B, A]));
        world.let_slot_lack_keys();
        world.append_by_script().await;
        assert_eq!(world.lengths(), [size + 3; 2]);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn at_rest_a_write_that_gets_no_turn_for_its_large_key_succeeds_without_the_replica() {
    script(2, async |mut world| {
        let size = world.with_replicated_string().await;
        let (seconds, _): (u64, u64) = world.nodes[0].redis.query("TIME");
        let turn = format!("HSET annulus:copy send {}000000", seconds + 4);
        world.nodes[0].redis.query::<u8>(&turn);
        let mut call = world.append().await;
        call.clock.timeout = Duration::ZERO;
        world.finish_write(call).await.unwrap();
        assert_eq!(world.lengths(), [size + 1, 0]);
        assert!(world.has_gap());
    });
}

#[test]
#[ignore = "needs redis-server"]
fn without_refills_a_key_that_is_too_large_is_dumped_only_once() {
    script(2, async |mut world| {
        let value = Bytes::from_iter((0..2 << 20).map(|_| world.random.u8(..)));
        let set = redis::cmd("SET").arg(("k", &value[..])).take();
        world.nodes[0]
            .server
            .with("set", |it| set.exec(it))
            .unwrap();
        world.take_dumps();
        for _ in 0..3 {
            world.send("APPEND k !").await;
        }
        assert_eq!(
            (world.lengths(), world.take_dumps()),
            ([value.len() + 3, 0], 1)
        );
        world.send("SET k small").await;
        assert_eq!(world.lengths(), [5; 2]);
    });
}
