//! Moving single entries between two Redis servers.

use annulus_agent::{EpochGuard, Health, RangeStore as _};
use annulus_ring::Step;

use super::{
    Redis,
    node::{A, B, Node, Ring, copying, copying_between},
};
use crate::{
    entry::Entry,
    request::{Rejected, Restored, Write},
};

#[test]
#[ignore = "needs redis-server"]
fn a_moved_entry_keeps_its_ttl_and_does_not_overwrite_a_newer_value() {
    let (from, to, ring) = copying();
    from.redis.run("SET short v EX 600");
    from.redis.run("MSET long w newer old");
    to.redis.run("SET newer new");
    assert_eq!(from.dump(&ring, "absent"), None);
    for key in ["short", "long", "newer"] {
        to.restore(&ring, from.dump(&ring, key).unwrap()).unwrap();
    }
    assert_eq!(to.get(&ring, "newer"), "new");
    assert!((1..=600_000).contains(&to.redis.query::<i64>("PTTL short")));
    assert_eq!(to.redis.query::<i64>("PTTL long"), -1);
}

#[test]
#[ignore = "needs redis-server"]
fn copying_an_entry_does_not_revive_a_key_that_a_client_deleted_meanwhile() {
    let (from, to, ring) = copying();
    // The `evict` command simulates an eviction between the client's write and the restore.
    for (key, value, evict, outcome) in [
        ("deleted", "", "PING", Restored::Superseded),
        ("evicted", "new", "DEL evicted", Restored::Superseded),
        ("forgotten", "", "DEL annulus:copy", Restored::Closed),
    ] {
        from.redis.run(&format!("SET {key} old"));
        let in_flight = from.dump(&ring, key).unwrap();
        let version = from.write(&ring, key, value, "first").unwrap();
        to.write(&ring, key, value, &version).unwrap();
        to.redis.run(evict);
        assert_eq!(to.restore(&ring, in_flight).unwrap(), outcome);
        assert_eq!(to.get(&ring, key), "miss");
    }
}

#[test]
#[ignore = "needs redis-server and valkey-server"]
fn strings_move_from_valkey_to_redis_and_other_types_are_skipped() {
    let valkey = Node::on(Redis::start_program("valkey-server"), A);
    let (from, to, ring) = copying_between(valkey, Node::start(B));
    let compressible = "ab".repeat(500);
    for value in ["text", "12345", &compressible] {
        from.redis.run(&format!("SET k {value} EX 600"));
        to.redis.run("DEL k");
        let outcome = to.restore(&ring, from.dump(&ring, "k").unwrap());
        assert_eq!(outcome.unwrap(), Restored::Stored);
        assert_eq!(to.get(&ring, "k"), value);
        assert!((1..=600).contains(&to.redis.query::<i64>("TTL k")));
    }
    from.redis.run("HSET hash field value");
    let outcome = to.restore(&ring, from.dump(&ring, "hash").unwrap());
    assert_eq!(outcome.unwrap(), Restored::Unreadable);
}

#[test]
#[ignore = "needs redis-server and valkey-server"]
fn a_moved_entry_is_as_idle_or_as_frequent_as_it_was() {
    let valkey = Node::on(Redis::start_program("valkey-server"), A);
    let (from, to, ring) = copying_between(valkey, Node::start(B));
    for (policy, measure, range) in [("lru", "IDLETIME", 200..300), ("lfu", "FREQ", 195..201)] {
        for node in [&from, &to] {
            node.redis
                .run(&format!("CONFIG SET maxmemory-policy allkeys-{policy}"));
        }
        from.redis.run("SET template v");
        let dump: Vec<u8> = from.redis.query("DUMP template");
        let restore = redis::cmd("RESTORE")
            .arg((policy, 0, dump, measure, 200))
            .take();
        from.server.with("restore", |to| restore.exec(to)).unwrap();

        let (key, entry) = from.dump(&ring, policy).unwrap();
        let entry = Entry::from_bytes(&entry.to_bytes()).unwrap();
        to.restore(&ring, (key, entry)).unwrap();
        for node in [&from, &to] {
            let value: u64 = node.redis.query(&format!("OBJECT {measure} {policy}"));
            assert!(range.contains(&value), "{measure} {value}");
        }
    }
}

#[test]
#[ignore = "needs redis-server and valkey-server"]
fn a_released_agent_can_restore_an_entry_that_carries_its_deadline_and_idle_time() {
    for program in ["redis-server", "redis-server-8", "valkey-server"] {
        let (from, to, ring) =
            copying_between(Node::start(A), Node::on(Redis::start_program(program), B));
        from.redis.run("SET k v EX 600");
        let (key, entry) = from.dump(&ring, "k").unwrap();
        assert!(entry.recency.is_some());
        let restore = redis::cmd("RESTORE")
            .arg((&key[..], 0, &entry.to_bytes()[8..]))
            .take();
        to.server.with("restore", |to| restore.exec(to)).unwrap();
        assert_eq!(to.get(&ring, "k"), "v");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_repeated_add_recognizes_only_its_own_entry() {
    let (from, _to, ring) = copying();
    let add = |value: &'static str, granted| {
        let add = Write::Add {
            value: value.as_bytes(),
            ttl_ms: 0,
            granted,
        };
        !from
            .send(&ring, "k", add, "first")
            .unwrap()
            .version
            .is_empty()
    };
    assert!(add("mine", false));
    assert!(!add("mine", false));
    assert!(add("mine", true));
    assert!(!add("theirs", true));
    assert_eq!(from.get(&ring, "k"), "mine");
}

#[test]
#[ignore = "needs redis-server"]
fn copying_entries_into_redis_stops_early_to_leave_memory_for_client_writes() {
    let (from, to, ring) = copying();
    to.redis.run("CONFIG SET maxmemory 8mb");
    from.redis.run("SETRANGE k 1000000 x");
    let (_, entry) = from.dump(&ring, "k").unwrap();
    let entries = Vec::from_iter((0..40).map(|n| (n.to_string().into(), entry.clone())));
    let outcomes = to.server.at(&ring.lookup).restore(&entries).unwrap();
    assert_eq!(
        (outcomes[0], outcomes[39]),
        (Restored::Stored, Restored::Full)
    );
    to.redis.run("SET client value");
}

#[test]
#[ignore = "needs redis-server"]
fn a_batch_of_compressed_entries_does_not_overrun_a_server_that_evicts() {
    let (from, to, ring) = copying();
    to.redis
        .run("CONFIG SET maxmemory 16mb maxmemory-policy volatile-lru");
    from.redis.run("SETRANGE k 1000000 x");
    from.redis.run("EXPIRE k 600");
    let (_, entry) = from.dump(&ring, "k").unwrap();
    let entries = Vec::from_iter((0..60).map(|n| (format!("k{n}").into(), entry.clone())));
    to.server.at(&ring.lookup).restore(&entries).unwrap();
    let peak: u64 = to.redis.info("used_memory_peak").parse().unwrap();
    assert!(peak < 20 << 20, "{peak}");
}

#[test]
#[ignore = "needs redis-server"]
fn a_batch_skips_only_the_keys_that_clients_wrote() {
    let (from, to, ring) = copying();
    from.redis.run("SET k old");
    let (_, entry) = from.dump(&ring, "k").unwrap();
    let entries = Vec::from_iter((0..50).map(|n| (format!("k{n}").into(), entry.clone())));
    for n in (0..50).step_by(7) {
        to.write(&ring, &format!("k{n}"), "", "1").unwrap();
    }
    let outcomes = to.server.at(&ring.lookup).restore(&entries).unwrap();
    let stored = outcomes.iter().map(|outcome| *outcome == Restored::Stored);
    assert!(stored.eq((0..50).map(|n| n % 7 != 0)), "{outcomes:?}");
}

#[test]
#[ignore = "needs redis-server"]
fn a_client_copies_nothing_to_a_server_whose_agent_is_still_in_the_first_step() {
    let (to, prepared) = (Node::start(B), Ring::new(&[A]).prepare(B));
    to.adopt(&prepared);
    let ring = prepared.step(Step::Writing).step(Step::Copying);
    let lacking = || to.server.at(&ring.lookup).lacks(&[b"k"]).unwrap().len();
    assert_eq!(lacking(), 0);
    to.adopt(&ring);
    assert_eq!(lacking(), 1);
}

#[test]
#[ignore = "needs redis-server"]
fn an_entry_that_was_dumped_before_a_purge_is_rejected_in_the_repeated_warm_up() {
    let (from, mut to, ring) = copying();
    to.store.follow(EpochGuard::detached(ring.view(B)));
    from.redis.run("SET k old");
    let early = from.dump(&ring, "k").unwrap();
    let version = from.write(&ring, "k", "", "first").unwrap();
    to.write(&ring, "k", "", &version).unwrap();
    to.redis.restart();
    to.store.check().unwrap();
    assert!(matches!(to.store.health(), Health::Warning(text) if text.contains("purged")));
    assert_eq!(to.restore(&ring, early.clone()).unwrap(), Restored::Closed);

    to.adopt(&ring.assign(&[A]).prepare(B));
    assert_eq!(to.store.health(), Health::Healthy);
    assert!(matches!(to.restore(&ring, early), Err(Rejected::Stale)));
}

#[test]
#[ignore = "needs redis-server"]
fn an_unfinished_copy_reads_no_entry_after_the_copying_step() {
    for (step, is_read) in [
        (Some(Step::Copying), true),
        (Some(Step::CatchingUp), false),
        (Some(Step::Joint), false),
        (None, false),
    ] {
        let (from, _to, ring) = copying();
        from.redis.run("SET k v");
        let next = step.map_or_else(|| ring.assign(&[A]), |step| ring.step(step));
        let slot = ring.lookup.slot(b"k");
        let guard = EpochGuard::detached(ring.view(A));
        from.store.follow(guard.clone());
        let mut entries =
            annulus_agent::cache::CacheStore::scan(&from.store, &ring.view(A), slot).unwrap();
        from.adopt(&next);
        guard.adopt(next.view(A));
        assert_eq!(entries.next().unwrap().is_ok(), is_read, "{step:?}");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_removed_node_clears_only_a_database_that_it_has_served() {
    for (preparation, left) in [
        ("PING", 0),
        ("DEL annulus:fence", 0),
        ("HSET annulus:fence holder cache/other", 1),
    ] {
        let node = Node::start(A);
        node.redis.run("SET k v");
        node.store.clear("cache/a").unwrap();
        assert_eq!(node.redis.keys().len(), 1, "it has served nothing yet");
        node.adopt(&Ring::new(&[A]));
        node.redis.run(preparation);
        node.store.clear("cache/a").unwrap();
        let fences: usize = node.redis.query("EXISTS annulus:fence");
        assert_eq!(
            (node.redis.keys().len(), fences),
            (left, left),
            "{preparation}"
        );
    }
}

#[test]
#[ignore = "needs redis-server"]
fn redis_at_its_memory_limit_still_invalidates_keys_and_accepts_new_epochs() {
    let (from, to, ring) = copying();
    from.redis.run("SET k old");
    let entry = from.dump(&ring, "k").unwrap();
    to.restore(&ring, entry.clone()).unwrap();
    to.redis.run("CONFIG SET maxmemory 1");
    let version = from.write(&ring, "k", "new", "first").unwrap();
    to.write(&ring, "k", "new", &version).unwrap();
    let outcome = to.restore(&ring, entry.clone()).unwrap();
    assert_eq!(outcome, Restored::Superseded);
    to.redis.exhaust_reserve();
    let version = from.write(&ring, "k", "newer", "first").unwrap();
    to.write(&ring, "k", "newer", &version).unwrap();
    assert_eq!(to.restore(&ring, entry).unwrap(), Restored::Closed);
    let switched = ring.step(Step::Switched);
    to.adopt(&switched);
    assert_eq!(to.get(&switched, "k"), "miss");
    let error = to.write(&switched, "k", "v", "first").unwrap_err();
    assert!(error.to_string().contains("maxmemory"), "{error}");
    assert_eq!(to.server.preflight().unwrap(), None);
}

#[test]
#[ignore = "needs redis-server"]
fn the_hit_ratio_counts_only_the_agents_own_probes_and_not_client_reads() {
    let (_from, to, ring) = copying();
    to.redis.run("SET k v");
    to.redis.run("MGET k k k k");
    to.redis.run("CONFIG SET maxmemory 1");
    let found = to.server.at(&ring.lookup).lacks(&[b"k", b"x", b"y"]);
    assert_eq!(found.unwrap(), [b"x", b"y"]);
    assert_eq!(to.server.probes().unwrap(), (1, 2));
}
