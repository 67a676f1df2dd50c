//! Sequences that the random scheduler rarely reaches.

use annulus_ring::Generation;

use super::*;
use crate::gateway::failure::Failure;

pub(super) fn script(rf: usize, test: impl AsyncFnOnce(World)) {
    run_locally(async { test(World::new(0, rf)).await });
}

impl World {
    /// Takes the ring and its agents to `step` of a move to the other node, or to its end.
    pub(super) fn move_to(&mut self, step: Option<Step>) {
        while self.rings[self.newest()].lookup.sets(Slot(0)).step != step {
            let (next, _) = advance(&self.rings[self.newest()], false);
            self.nodes.iter().for_each(|node| node.adopt(&next));
            self.rings.push(next);
        }
    }

    pub(super) fn roll_back(&mut self) {
        let (next, _) = advance(&self.rings[self.newest()], true);
        self.nodes.iter().for_each(|node| node.adopt(&next));
        self.rings.push(next);
    }

    /// Runs a write until it has sent its first images, which have yet to arrive.
    pub(super) async fn write(&mut self, words: &[impl AsRef<[u8]>], keys: &[Bytes]) -> Call {
        let command = Command::new(resp::strings(words), Kind::Write);
        let mut call = self.call(self.newest(), [command], keys);
        self.drive(&mut call, Some(Access::Store)).await;
        call
    }

    pub(super) async fn finish_write(&mut self, mut call: Call) -> Result<Bytes, Failure> {
        self.drive(&mut call, None).await;
        call.ops[0].command.reply.take().unwrap()
    }

    pub(super) async fn drive(&mut self, call: &mut Call, until: Option<Access>) {
        while !call.flight.is_done {
            match call.units.pop() {
                Some(unit) if Some(unit.access) == until => return call.units.push(unit),
                Some(unit) => call.feed(self.deliver(unit).await),
                None => call.next(&self.rings[self.newest()]),
            }
        }
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_replicated_write_completes_across_a_recovery() {
    for (kept, length) in [(Some(Generation(1)), 1), (None, 0)] {
        script(2, async |mut world| {
            let call = world.append().await;
            let recovered =
                world.rings[0].next(false, |snapshot| snapshot.generation = Generation(9));
            for (node, handle) in world.nodes.iter().zip(HANDLES) {
                let mut fence = node.store.fence();
                fence.adopt(&recovered.view(handle), None);
                fence.kept_generation = kept;
                let inspection = node.server.inspect().unwrap();
                fence.check(&node.server, &inspection).unwrap();
            }
            world.rings.push(recovered);
            world.finish_write(call).await.unwrap();
            assert_eq!(world.lengths(), [length; 2]);
        });
    }
}

#[test]
#[ignore = "needs redis-server"]
fn images_that_exceed_one_call_together_all_arrive() {
    // Keys that suit replays are fetched one by one, and the others are merged in groups.
    for min_replay_bytes in [1, usize::MAX] {
        script(1, async |mut world| {
            world.min_replay_bytes = Some(min_replay_bytes);
            let lookup = world.rings[0].lookup.clone();
            let keys = (0..).map(|number| Bytes::from(format!("k{number}")));
            let keys = Vec::from_iter(keys.filter(|key| lookup.slot(key) == Slot(0)).take(12));
            let value = Bytes::from_iter((0..400 << 10).map(|_| world.random.u8(..)));
            let pairs = keys.iter().flat_map(|key| [key.clone(), value.clone()]);
            let mset = Vec::from_iter(["MSET".into()].into_iter().chain(pairs));
            let body = "for _, key in ipairs(KEYS) do redis.call('APPEND', key, '!') end";
            let append = [&["EVAL", body, "12"].map(Bytes::from)[..], &keys].concat();
            let lengths = |node: &Node| {
                let length =
                    |key: &Bytes| node.redis.query(&format!("STRLEN {}", key.escape_ascii()));
                Vec::<usize>::from_iter(keys.iter().map(length))
            };

            world.move_to(Some(Step::Joint));
            let call = world.write(&mset, &keys).await;
            world.finish_write(call).await.unwrap();
            assert_eq!(lengths(&world.nodes[1]), [value.len(); 12]);
            // This gateway dies, so the next one must fetch its images.
            drop(world.write(&append, &keys).await);
            world.move_to(Some(Step::Switched));
            let call = world.write(&append, &keys).await;
            world.finish_write(call).await.unwrap();
            assert_eq!(
                world.nodes.each_ref().map(lengths),
                [[value.len() + 2; 12]; 2]
            );
        });
    }
}

impl World {
    /// Takes the ring to its joint step, and stores 2 MiB under the key `k` on both servers.
    async fn with_large_key(&mut self) -> usize {
        self.move_to(Some(Step::Joint));
        let value = Bytes::from_iter((0..2 << 20).map(|_| self.random.u8(..)));
        let set = ["SET".into(), "k".into(), value.clone()];
        let call = self.write(&set, &["k".into()]).await;
        self.finish_write(call).await.unwrap();
        assert_eq!(self.lengths(), [value.len(); 2]);
        value.len()
    }

    /// A script cannot be replayed, so this write needs an image.
    pub(super) async fn append(&mut self) -> Call {
        let body = "return redis.call('APPEND', KEYS[1], '!')";
        self.write(&["EVAL", body, "1", "k"], &["k".into()]).await
    }

    pub(super) fn lengths(&self) -> [usize; 2] {
        (self.nodes.each_ref()).map(|node| node.redis.query("STRLEN k"))
    }
}

#[test]
#[ignore = "needs redis-server"]
fn concurrent_writes_of_a_large_key_share_one_image() {
    script(1, async |mut world| {
        let size = world.with_large_key().await;
        let dumps = world.nodes[0].redis.calls("dump");
        let mut writes = Vec::new();
        for _ in 0..20 {
            writes.push(world.append().await);
        }
        for call in writes {
            world.finish_write(call).await.unwrap();
        }
        assert_eq!(world.lengths(), [size + 20; 2]);
        assert_eq!(world.nodes[0].redis.calls("dump"), dumps + 1);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_receiver_reserves_its_turn_until_the_large_image_arrives() {
    script(1, async |mut world| {
        world.with_large_key().await;
        let next_turn =
            |world: &World| -> u64 { world.nodes[1].redis.query("HGET annulus:copy receive") };
        let mut call = world.append().await;
        let (seconds, micros): (u64, u64) = world.nodes[1].redis.query("TIME");
        world.drive(&mut call, Some(Access::Fetch)).await;
        let reserved = next_turn(&world);
        assert!(reserved >= seconds * 1_000_000 + micros + 500_000);
        world.finish_write(call).await.unwrap();
        let (seconds, micros): (u64, u64) = world.nodes[1].redis.query("TIME");
        assert!(next_turn(&world) <= seconds * 1_000_000 + micros + 32_000);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_new_owner_fetches_a_large_key_before_it_writes_it() {
    script(1, async |mut world| {
        let size = world.with_large_key().await;
        let stalled = world.append().await;
        world.move_to(Some(Step::Switched));
        let call = world.append().await;
        world.finish_write(call).await.unwrap();
        world.finish_write(stalled).await.unwrap();
        assert_eq!(world.lengths(), [size + 2; 2]);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_new_owner_keeps_a_large_key_that_the_former_one_loses_before_the_fetch() {
    script(1, async |mut world| {
        let size = world.with_large_key().await;
        drop(world.append().await);
        world.move_to(Some(Step::Switched));
        let mut call = world.append().await;
        world.drive(&mut call, Some(Access::Fetch)).await;
        assert_eq!(world.nodes[0].redis.query::<u8>("DEL k annulus:copy"), 2);
        world.finish_write(call).await.unwrap();
        assert_eq!(world.lengths()[1], size + 1);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_that_gets_no_turn_for_its_large_key_is_not_acknowledged() {
    script(1, async |mut world| {
        let size = world.with_large_key().await;
        let mut call = world.append().await;
        let (seconds, _): (u64, u64) = world.nodes[1].redis.query("TIME");
        let set_turn = |world: &World, seconds: u64| {
            let command = format!("HSET annulus:copy receive {seconds}000000");
            world.nodes[1].redis.query::<u8>(&command)
        };
        set_turn(&world, seconds + 4);
        let unit = world.deliver(call.units.remove(0)).await;
        let late = Clock {
            timeout: Duration::ZERO,
            ..PATIENT
        };
        call.flight.feed(unit, &mut call.ops, late);
        let reply = world.finish_write(call).await;
        assert!(matches!(reply, Err(Failure::Unknown(_))), "{reply:?}");
        assert_eq!(world.lengths(), [size + 1, size]);
        // The server's clock is set back by an hour.
        set_turn(&world, seconds + 3_600);
        let call = world.append().await;
        world.finish_write(call).await.unwrap();
        assert_eq!(world.lengths(), [size + 2; 2]);
    });
}

impl World {
    /// Takes the ring to its joint step, stores a list of eight items and 2 MiB under the key `k` on both
    /// servers, and puts the source over its memory limit. Returns another key of the same slot.
    async fn with_full_source(&mut self) -> String {
        self.move_to(Some(Step::Joint));
        let mut push = vec![Bytes::from("RPUSH"), Bytes::from("k")];
        for _ in 0..8 {
            push.push(Bytes::from_iter((0..256 << 10).map(|_| self.random.u8(..))));
        }
        let call = self.write(&push, &["k".into()]).await;
        self.finish_write(call).await.unwrap();
        self.nodes[0].redis.run("CONFIG SET maxmemory 1");
        let lookup = &self.rings[0].lookup;
        let mut keys = (0..1_000).map(|number| format!("k{number}"));
        keys.find(|key| lookup.slot(key.as_bytes()) == lookup.slot(b"k"))
            .unwrap()
    }

    /// Removes an item from the list `k`, and returns the list's length on each server.
    async fn pop(&mut self) -> [usize; 2] {
        let call = self.write(&["LPOP", "k"], &["k".into()]).await;
        self.finish_write(call).await.unwrap();
        (self.nodes.each_ref()).map(|node| node.redis.query("LLEN k"))
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_list_that_is_consumed_on_a_full_source_moves_intact() {
    script(1, async |mut world| {
        world.with_full_source().await;
        assert_eq!(world.pop().await, [7, 7]);
        assert_eq!(world.pop().await, [6, 6]);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_helpers_deletion_on_a_full_source_loses_no_other_key() {
    script(1, async |mut world| {
        let other = world.with_full_source().await;
        let ring = &world.rings[world.newest()];
        world.nodes[0].write(ring, &other, "", "first").unwrap();
        assert_eq!(world.pop().await, [7, 7]);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_full_source_keeps_old_and_new_keys_for_a_rollback() {
    script(1, async |mut world| {
        let other = world.with_full_source().await;
        world.move_to(Some(Step::Switched));
        let keys = [Bytes::from(other.clone())];
        let call = world.write(&["INCR", other.as_str()], &keys).await;
        world.finish_write(call).await.unwrap();
        let exists = |node: &Node| node.redis.query::<u8>(&format!("EXISTS {other}"));
        assert_eq!(world.nodes.each_ref().map(exists), [1, 1]);
        assert_eq!(world.pop().await, [7, 7]);
        assert_eq!(world.pop().await, [6, 6]);

        world.roll_back();
        assert_eq!(world.pop().await, [5, 5]);
        assert_eq!(
            world.nodes[0].get(&world.rings[world.newest()], &other),
            "1"
        );
    });
}

#[test]
#[ignore = "needs redis-server"]
fn an_image_that_was_refused_before_the_switch_is_sent_again() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Joint));
        let mut call = world.write(&["INCR", "k"], &["k".into()]).await;
        let outcome = Outcome::Refused {
            is_stale: false,
            reason: String::new(),
            waited: Duration::ZERO,
        };
        let refused = Unit {
            outcome,
            ..call.units.remove(0)
        };
        call.feed(refused);
        world.move_to(Some(Step::Switched));
        assert_eq!(world.finish_write(call).await, Ok(":1\r\n".into()));
        assert_eq!(world.nodes[1].redis.query::<u8>("GET k"), 1);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_whose_slot_has_left_and_returned_is_not_acknowledged() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Joint));
        let call = world.write(&["INCR", "k"], &["k".into()]).await;
        for step in [None, Some(Step::Switched), None] {
            world.move_to(step);
        }
        let reply = world.finish_write(call).await;
        assert!(world.nodes[0].redis.keys().is_empty());
        assert!(matches!(reply, Err(Failure::Unknown(_))), "{reply:?}");
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_whose_owner_has_lost_its_entries_is_not_acknowledged() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Copying));
        let call = world.write(&["INCR", "k"], &["k".into()]).await;
        world.move_to(Some(Step::Joint));
        world.nodes[0].redis.run("FLUSHALL");
        world.nodes[0].store.check().unwrap();
        world.roll_back();
        let reply = world.finish_write(call).await;
        assert!(matches!(reply, Err(Failure::Unknown(_))), "{reply:?}");
    });
}

#[test]
#[ignore = "needs redis-server"]
fn with_two_replicas_an_image_that_arrives_out_of_order_deletes_its_key() {
    script(2, async |mut world| {
        let first = world.write(&["SET", "k", "old"], &["k".into()]).await;
        let second = world.write(&["SET", "k", "new"], &["k".into()]).await;
        world.finish_write(second).await.unwrap();
        assert_eq!(world.nodes[1].redis.query::<String>("GET k"), "new");
        world.finish_write(first).await.unwrap();
        assert!(world.nodes[1].redis.keys().is_empty());
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_late_deletion_that_removes_a_newer_value_is_reported() {
    script(2, async |mut world| {
        let first = world.write(&["DEL", "k"], &["k".into()]).await;
        world.send("SET k new").await;
        world.finish_write(first).await.unwrap();
        let replica = &world.nodes[1].redis;
        assert!(replica.keys().is_empty());
        assert!(replica.query::<bool>("HEXISTS annulus:fence dropped"));
    });
}

#[test]
#[ignore = "needs redis-server"]
fn on_a_ring_with_refills_a_late_image_is_ordered_by_its_key() {
    script(2, async |mut world| {
        for node in &world.nodes {
            node.redis.run("HSET annulus:fence refills 1");
        }
        let lookup = world.rings[0].lookup.clone();
        let mut names = (0..u32::MAX).map(|number| number.to_string());
        let other = names.find(|key| lookup.slot(key.as_bytes()) == lookup.slot(b"k"));
        let other = other.unwrap();
        let mut writes = Vec::new();
        for (key, value) in [(other.as_str(), "kept"), ("k", "old"), ("k", "new")] {
            writes.push(
                world
                    .write(&["SET", key, value], &[key.to_owned().into()])
                    .await,
            );
        }
        for write in writes.into_iter().rev() {
            world.finish_write(write).await.unwrap();
        }
        let found: Vec<String> = world.nodes[1].redis.query(&format!("MGET {other} k"));
        assert_eq!(found, ["kept", "new"]);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_does_not_run_under_a_fence_that_has_changed() {
    script(1, async |mut world| {
        let lookup = world.rings[0].lookup.clone();
        let increment = || {
            let mut unit = Unit::new(lookup.clone(), A, lookup.slot(b"k"), Access::Write);
            let command = Command::new(resp::strings(&["INCR", "k"]), Kind::Write);
            unit.commands.push(command);
            unit
        };
        // After a slow first batch, a new connection takes over, which has yet to watch the fence.
        for _ in 0..5 {
            assert_eq!(world.deliver(increment()).await.outcome, Outcome::Done);
        }
        world.move_to(Some(Step::Writing));
        let outcome = world.deliver(increment()).await.outcome;
        assert!(matches!(outcome, Outcome::Refused { is_stale: true, .. }));
        assert_eq!(world.nodes[0].redis.query::<u8>("GET k"), 5);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_without_a_version_waits_until_its_server_accepts_no_more_images() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Switched));
        let (end, _) = advance(&world.rings[world.newest()], false);
        let unit = || Unit::new(end.lookup.clone(), B, Slot(0), Access::Write);
        let outcome = world.deliver(unit()).await.outcome;
        assert!(matches!(
            outcome,
            Outcome::Refused {
                is_stale: false,
                ..
            }
        ));
        world.nodes[1].adopt(&end);
        assert_eq!(world.deliver(unit()).await.outcome, Outcome::Done);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_key_whose_size_is_overestimated_is_not_dropped() {
    for has_versions in [true, false] {
        script(1, async |mut world| {
            world.move_to(Some(Step::Joint));
            // The estimate comes from the first five items.
            let body = "for i = 1, 1000 do \
                redis.call('RPUSH', KEYS[1], string.rep('x', i <= 5 and 500000 or 9000)) end";
            if !has_versions {
                world.nodes[0].redis.run("DEL annulus:copy");
            }
            let call = world.write(&["EVAL", body, "1", "k"], &["k".into()]).await;
            assert!(world.nodes[0].redis.query::<usize>("MEMORY USAGE k") > 400 << 20);
            world.finish_write(call).await.unwrap();
            assert_eq!(world.nodes[1].redis.query::<usize>("LLEN k"), 1_000);
            // Under the rule per slot, a concurrent write could still drop it.
            let marks: Vec<String> = world.nodes[0].redis.query("HVALS annulus:copy");
            assert!(!marks.iter().any(|mark| mark == "1"), "{marks:?}");
        });
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_replica_keeps_a_key_whose_size_is_overestimated() {
    script(2, async |mut world| {
        let body = "redis.call('ZADD', KEYS[1], 0, string.rep('x', 500000)) \
            for i = 1, 1000 do redis.call('ZADD', KEYS[1], i, i) end";
        let call = world.write(&["EVAL", body, "1", "k"], &["k".into()]).await;
        assert!(world.nodes[0].redis.query::<usize>("MEMORY USAGE k") > 16 << 20);
        world.finish_write(call).await.unwrap();
        assert_eq!(world.nodes[1].redis.query::<usize>("ZCARD k"), 1_001);
    });
}

/// Delivers two helpers' writes of one key to the other server in reverse order, and returns what that server has.
fn reverse_writes(world: &World, key: &str, between: impl Fn()) -> String {
    let ring = &world.rings[world.newest()];
    let owner = &world.nodes[index(ring.owner())];
    let other = &world.nodes[1 - index(ring.owner())];
    let old = owner.write(ring, key, "old", "first").unwrap();
    let new = owner.write(ring, key, "new", "first").unwrap();
    other.write(ring, key, "new", &new).unwrap();
    between();
    other.write(ring, key, "old", &old).unwrap();
    other.get(ring, key)
}

/// Makes the node's next versions higher than the other's, as a clock that is ahead does.
pub(super) fn advance_versions(node: &Node) {
    let record = "0 9000000000000000";
    let set = redis::cmd("HSET")
        .arg(("annulus:fence", "v0", record, "v1", record))
        .take();
    node.server.with("set", |to| set.exec(to)).unwrap();
}

#[test]
#[ignore = "needs redis-server"]
fn a_helpers_late_write_keeps_its_key_in_a_move_a_soak_and_a_rollback() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Copying));
        assert_eq!(reverse_writes(&world, "k", || ()), "new");
        world.move_to(Some(Step::Switched));
        assert_eq!(reverse_writes(&world, "k", || ()), "new");
        world.roll_back();
        assert_eq!(reverse_writes(&world, "k", || ()), "new");
        // A helper of 0.6.0 has written the key, and left no version in its mark.
        let digest = sha1_smol::Sha1::from("k").digest().to_string();
        let mark = format!("HSET annulus:copy w{} 1", &digest[..12]);
        let erase = || world.nodes.iter().for_each(|node| node.redis.run(&mark));
        assert_eq!(reverse_writes(&world, "k", erase), "miss");
        assert_eq!(reverse_writes(&world, "k", || ()), "new");
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_helpers_write_survives_a_gateways_later_write_to_its_slot() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Copying));
        let ring = &world.rings[world.newest()];
        let version = world.nodes[0].write(ring, "k", "v", "first").unwrap();
        let slot = ring.lookup.slot(b"k");
        let mut names = (0..u32::MAX).map(|number| number.to_string());
        let other = names.find(|key| ring.lookup.slot(key.as_bytes()) == slot);
        let other = other.unwrap();
        let keys = [Bytes::from(other.clone())];
        let call = world.write(&["SET", other.as_str(), "v"], &keys).await;
        world.finish_write(call).await.unwrap();
        let ring = &world.rings[world.newest()];
        world.nodes[1].write(ring, "k", "v", &version).unwrap();
        assert_eq!(world.nodes[1].get(ring, "k"), "v");
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_helpers_write_after_the_switch_outranks_the_former_owners_clock() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Joint));
        advance_versions(&world.nodes[0]);
        let ring = &world.rings[world.newest()];
        world.nodes[0].write(ring, "k", "old", "first").unwrap();
        world.move_to(Some(Step::Switched));
        let ring = &world.rings[world.newest()];
        let version = world.nodes[1].write(ring, "k", "new", "first").unwrap();
        world.nodes[0].write(ring, "k", "new", &version).unwrap();
        assert_eq!(world.nodes[0].get(ring, "k"), "new");
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_moving_slots_owner_that_loses_its_fence_and_its_time_leaves_no_stale_value() {
    for step in [Step::Copying, Step::Switched] {
        script(1, async |mut world| {
            world.move_to(Some(step));
            let ring = &world.rings[world.newest()];
            let owner = &world.nodes[index(ring.owner())];
            let other = &world.nodes[1 - index(ring.owner())];
            advance_versions(owner);
            let old = owner.write(ring, "k", "old", "first").unwrap();
            other.write(ring, "k", "old", &old).unwrap();
            owner.redis.run("DEL annulus:fence");
            owner.store.check().unwrap();
            let new = owner.write(ring, "k", "new", "first").unwrap();
            other.write(ring, "k", "new", &new).unwrap();
            assert_eq!(other.get(ring, "k"), "miss", "{step:?}");
        });
    }
}
