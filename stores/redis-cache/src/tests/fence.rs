//! Which entries and epochs a Redis server accepts after restarts, failovers and evictions.

use std::{fs, path::Path};

use annulus_agent::{Health, RangeStore as _};
use annulus_ring::{
    Availability::{Down, Up},
    Step,
};

use super::node::{A, B, Node, Ring, copying, copying_between};
use crate::{
    RedisStore,
    fence::Fence,
    problems::Problems,
    request::{Rejected, Write},
};

#[test]
fn the_python_and_node_clients_ship_the_same_lua_script_as_the_rust_client() {
    let clients = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../clients");
    for copy in ["python/annulus/fence.lua", "node/src/fence.lua"] {
        let text = fs::read_to_string(clients.join(copy)).unwrap();
        assert!(
            text == include_str!("../../lua/fence.lua"),
            "copy lua/fence.lua to clients/{copy}"
        );
    }
}

#[test]
#[ignore = "needs redis-server"]
fn existing_redis_keys_are_kept_at_bootstrap_but_purged_on_an_incoming_replica() {
    let (a, b, ring) = (Node::start(A), Node::start(B), Ring::new(&[A]));
    let prepared = ring.prepare(B);
    for node in [&a, &b] {
        node.redis.run("SET k old");
        node.adopt(&ring);
        node.adopt(&prepared);
    }
    assert_eq!(a.get(&ring, "k"), "old");
    assert_eq!(b.get(&prepared, "k"), "miss");
}

#[test]
#[ignore = "needs redis-server"]
fn entries_loaded_from_an_old_dump_file_are_never_served() {
    let (mut a, ring) = (Node::start(A), Ring::new(&[A]));
    a.adopt(&ring);
    for agent_restarts in [false, true] {
        a.write(&ring, "k", "old", "only").unwrap();
        if agent_restarts {
            a.redis.run("DEL annulus:fence");
        }
        a.redis.run("SAVE");
        a.redis.kill();
        assert!(a.store.check().is_err());
        assert!(matches!(a.store.health(), Health::Down(_)));
        a.redis.restart();
        assert_eq!(a.redis.query::<String>("GET k"), "old");
        assert_eq!(a.get(&ring, "k"), "unready");
        if agent_restarts {
            a.restart_agent();
            a.adopt(&ring);
        }
        a.store.check().unwrap();
        assert_eq!(a.store.health(), Health::Healthy);
        assert_eq!(a.get(&ring, "k"), "miss");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_sole_owner_keeps_its_entries_if_its_agent_restarts_or_redis_loses_the_slot_list() {
    let (mut a, ring) = (Node::start(A), Ring::new(&[A]));
    a.adopt(&ring);
    let down = ring.with_availability(A, Down);
    a.write(&down, "k", "v", "only").unwrap();
    assert_eq!(a.get(&down, "k"), "v");
    a.restart_agent();
    a.adopt(&down);
    a.adopt(&down.with_availability(A, Up));
    a.redis.run("DEL annulus:fence");
    assert_eq!(a.get(&ring, "k"), "unready");
    a.store.check().unwrap();
    assert_eq!(a.get(&ring, "k"), "v");
}

#[test]
#[ignore = "needs redis-server"]
fn a_moving_slots_owner_holds_off_a_helper_that_is_ahead_of_its_agent() {
    let from = Node::start(A);
    from.adopt(&Ring::new(&[A]));
    let (from, to, ring) = copying_between(from, Node::start(B));
    let next = ring.step(Step::Joint);
    let write = Write::Set {
        value: b"v",
        ttl_ms: 0,
    };
    let early = from.send_once(&next, "k", write, "first");
    assert!(matches!(early, Err(Rejected::Unready)));
    // If the agent stays behind, writes go on, and only invalidate the other copy.
    let unordered = from.write(&next, "k", "v", "first").unwrap();
    assert!(unordered.starts_with('-'), "{unordered}");

    from.adopt(&next);
    let written = from.send_once(&next, "k", write, "first").unwrap();
    to.write(&next, "k", "v", &written.version).unwrap();
    assert_eq!(to.get(&next, "k"), "v");
}

#[test]
#[ignore = "needs redis-server"]
fn a_failover_keeps_entries_and_the_failed_replica_rejoins_empty() {
    let (a, b, ring) = (Node::start(A), Node::start(B), Ring::new(&[A, B]));
    a.adopt(&ring);
    b.adopt(&ring);
    let version = a.write(&ring, "k", "old", "first").unwrap();
    b.write(&ring, "k", "old", &version).unwrap();
    let down = ring.with_availability(A, Down);
    assert_eq!(a.get(&down, "k"), "unready");
    a.adopt(&down);
    let failed_over = down.assign(&[B, A]);
    b.adopt(&failed_over);
    assert_eq!(b.get(&failed_over, "k"), "old");
    b.write(&failed_over, "k", "new", "only").unwrap();

    let back = failed_over.with_availability(A, Up).assign(&[A, B]);
    assert_eq!(a.get(&back, "k"), "unready");
    a.adopt(&back);
    assert_eq!(a.get(&back, "k"), "miss");
    // Node `b` has not adopted the new epoch, but this write makes it reject the clients that still
    // treat node `a` as down.
    let version = a.write(&back, "k", "newer", "first").unwrap();
    b.write(&back, "k", "newer", &version).unwrap();
    assert!(matches!(
        b.write(&failed_over, "k", "", "only"),
        Err(Rejected::Stale)
    ));
}

#[test]
#[ignore = "needs redis-server"]
fn a_move_to_a_recovering_node_waits_and_then_copies() {
    let health = |ring: &Ring, node, copies| {
        let mut problems = Problems::default();
        problems.adopt(&ring.view(node));
        problems.health(copies)
    };
    let (a, b, down) = (
        Node::start(A),
        Node::start(B),
        Ring::new(&[A]).with_availability(B, Down),
    );
    let prepared = down.prepare(B);
    a.adopt(&prepared);
    b.adopt(&prepared);
    a.write(&prepared, "k", "v", "only").unwrap();
    assert!(matches!(health(&prepared, B, true), Health::Blocked(_)));
    // The node does not delay the move if the ring copies no entries, if the first step is over, or if
    // it is the source.
    assert_eq!(health(&prepared, B, false), Health::Healthy);
    assert_eq!(
        health(&prepared.step(Step::Writing), B, true),
        Health::Healthy
    );
    assert_eq!(
        health(&prepared.with_availability(A, Down), A, true),
        Health::Healthy
    );

    let up = prepared.with_availability(B, Up);
    b.adopt(&up);
    assert_eq!(health(&up, B, true), Health::Healthy);
    let ring = up.step(Step::Writing).step(Step::Copying);
    a.adopt(&ring);
    b.adopt(&ring);
    b.restore(&ring, a.dump(&ring, "k").unwrap()).unwrap();
    assert_eq!(b.get(&ring, "k"), "v");
}

#[test]
#[ignore = "needs redis-server"]
fn writes_that_arrive_out_of_order_invalidate_the_key_on_a_replica() {
    let (from, to, ring) = copying();
    let first = from.write(&ring, "k", "1", "first").unwrap();
    let second = from.write(&ring, "k", "2", "first").unwrap();
    to.write(&ring, "k", "2", &second).unwrap();
    assert_eq!(to.get(&ring, "k"), "2");
    to.write(&ring, "k", "1", &first).unwrap();
    assert_eq!(to.get(&ring, "k"), "miss");
}

#[test]
#[ignore = "needs redis-server"]
fn an_agent_refuses_a_redis_replica_or_another_nodes_server() {
    let (mut a, ring) = (Node::start(A), Ring::new(&[A]));
    a.adopt(&ring);
    a.restart_agent();
    let error = a.store.begin_epoch(&ring.view(B)).unwrap_err();
    assert!(
        error.to_string().contains("belongs to node cache/a"),
        "{error}"
    );
    let primary = super::Redis::start();
    a.redis
        .run(&format!("REPLICAOF {}", primary.address.replace(':', " ")));
    let error = a.store.check().unwrap_err();
    assert!(error.to_string().contains("not a primary"), "{error}");
}

#[test]
#[ignore = "needs redis-server"]
fn a_request_to_the_wrong_server_is_rejected_and_the_client_reconnects() {
    let (a, ring) = (Node::start(A), Ring::new(&[A, B]));
    a.adopt(&ring);
    let get = |node| {
        let node = ring.lookup.member(node).unwrap();
        a.server.at(&ring.lookup).of(node).get(&[b"k"], false)
    };
    let connection = || {
        let id = |connection: &mut redis::Connection| {
            redis::cmd("CLIENT").arg("ID").query::<u64>(connection)
        };
        a.server.with("identify the connection", id).unwrap()
    };
    let first = connection();
    assert_eq!(get(A).unwrap(), [None]);
    assert_eq!(connection(), first);
    assert!(matches!(get(B), Err(Rejected::Unready)));
    assert_ne!(connection(), first);
}

#[test]
#[ignore = "needs redis-server"]
fn a_server_that_a_node_left_and_came_back_to_is_purged() {
    let (mut a, other, ring) = (Node::start(A), super::Redis::start(), Ring::new(&[A]));
    a.adopt(&ring);
    for elsewhere in [other.address.clone(), format!("{}/1", a.redis.address)] {
        a.write(&ring, "k", "old", "only").unwrap();
        a.store = RedisStore::open(a.redis.dir.path(), &elsewhere).unwrap();
        a.adopt(&ring);
        if elsewhere.ends_with("/1") {
            assert_eq!(a.get(&ring, "k"), "unready");
            a.redis.run("DEL k");
        }
        a.restart_agent();
        a.adopt(&ring);
        assert_eq!(a.get(&ring, "k"), "miss");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_member_that_is_pointed_at_a_server_with_other_keys_deletes_none() {
    let (mut a, other, ring) = (Node::start(A), super::Redis::start(), Ring::new(&[A]));
    a.adopt(&ring);
    a.write(&ring, "k", "v", "only").unwrap();
    other.run("SET precious 1");
    a.store = RedisStore::open(a.redis.dir.path(), &other.address).unwrap();
    let error = a.store.begin_epoch(&ring.view(A)).unwrap_err().to_string();
    assert!(
        error.contains("1 key(s)") && error.contains(&a.redis.address),
        "{error}"
    );
    assert_eq!(other.query::<u64>("DBSIZE"), 1);
    a.restart_agent();
    a.adopt(&ring);
    assert_eq!(a.get(&ring, "k"), "v");
}

#[test]
#[ignore = "needs redis-server"]
fn a_removed_node_with_a_new_directory_deletes_its_old_entries() {
    let (a, ring) = (Node::start(A), Ring::new(&[A]));
    a.adopt(&ring);
    a.write(&ring, "k", "v", "only").unwrap();
    let (dir, removed) = (tempfile::tempdir().unwrap(), ring.assign(&[B]).view(A));
    let store = RedisStore::open(dir.path(), &a.redis.address).unwrap();
    store
        .begin_epoch(&annulus_agent::NodeView {
            own: None,
            ..removed
        })
        .unwrap();
    assert_eq!(store.usage().unwrap().keys, Some(0));
}

#[test]
#[ignore = "needs redis-server"]
fn a_source_remembers_until_the_transition_ends_that_it_was_emptied() {
    let (mut a, mut ring) = (Node::start(A), Ring::new(&[A]));
    let mut adopt = |a: &Node, next: &dyn Fn(&Ring) -> Ring| {
        ring = next(&ring);
        a.adopt(&ring);
        matches!(a.store.health(), Health::Warning(text) if text.contains("a rollback would lose"))
    };
    assert!(!adopt(&a, &|ring| ring.assign(&[A])));
    assert!(!adopt(&a, &|ring| ring.prepare(B)));
    assert!(!adopt(&a, &|ring| ring.step(Step::Copying)));
    // An owner gets its slots' writes even while it is down.
    assert!(!adopt(&a, &|ring| ring.with_availability(A, Down)));
    assert!(!adopt(&a, &|ring| ring.with_availability(A, Up)));
    assert!(!adopt(&a, &|ring| ring.step(Step::Switched)));
    assert!(adopt(&a, &|ring| ring.with_availability(A, Down)));
    assert!(adopt(&a, &|ring| ring.with_availability(A, Up)));
    a.restart_agent();
    assert!(adopt(&a, &|ring| ring.next(false, |_| ())));
    assert!(!adopt(&a, &|ring| ring.assign(&[B])));
}

#[test]
#[ignore = "needs redis-server"]
fn a_source_that_missed_a_rollback_keeps_its_entries_only_if_it_was_up_until_then() {
    let ring = Ring::new(&[A]);
    let soak = ring.prepare(B).step(Step::Switched);
    let early = soak.with_availability(A, Down);
    let late = soak.step(Step::FlippingBack).with_availability(A, Down);
    let epoch = |ring: &Ring| Some(ring.lookup.epoch());
    for (now, down_epoch, expected) in [
        (late.assign(&[A]), epoch(&late), "v"),
        (late.assign(&[A]), None, "miss"),
        (early.step(Step::FlippingBack), epoch(&early), "miss"),
    ] {
        let a = Node::start(A);
        a.adopt(&ring);
        a.write(&ring, "k", "v", "only").unwrap();
        a.adopt(&soak);
        let mut fence = Fence::new(a.redis.dir.path());
        fence.adopt(&now.view(A), down_epoch);
        fence
            .check(&a.server, &a.server.inspect().unwrap())
            .unwrap();
        assert_eq!(a.get(&now, "k"), expected, "{down_epoch:?}");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_flipped_bit_in_the_record_of_the_fenced_server_costs_no_entry() {
    let (mut a, ring) = (Node::start(A), Ring::new(&[A]));
    a.adopt(&ring);
    a.write(&ring, "k", "v", "only").unwrap();
    let path = a.redis.dir.path().join("fenced");
    let whole = fs::read(&path).unwrap();
    for (at, bit) in (0..whole.len()).flat_map(|at| [(at, 1), (at, 128)]) {
        let mut damaged = whole.clone();
        damaged[at] ^= bit;
        fs::write(&path, damaged).unwrap();
        a.restart_agent();
        a.adopt(&ring);
        assert_eq!(a.get(&ring, "k"), "v", "byte {at}");
    }
}
