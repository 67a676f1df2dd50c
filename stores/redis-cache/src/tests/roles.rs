//! Servers that become replicas, and primaries again.

use super::{
    Redis,
    node::{A, Node, Ring},
    wait_for,
};
use crate::{request::Rejected, session::RECHECK_INTERVAL};

/// A node whose `k` is "new", and a former replica that holds its fence and "old".
fn diverged() -> (Node, Redis, Ring) {
    let (mut a, standby, ring) = (Node::start(A), Redis::start(), Ring::new(&[A]));
    a.adopt(&ring);
    a.write(&ring, "k", "old", "only").unwrap();
    standby.follow(&a.redis);
    // The first replica changes the server's replication ID, and the standby must get the renewed fence.
    a.store.check().unwrap();
    a.server = a.redis.server();
    let replid = |redis: &Redis| redis.query::<String>("HGET annulus:fence replid");
    wait_for("the renewed fence", || replid(&standby) == replid(&a.redis));
    standby.run("REPLICAOF NO ONE");
    a.write(&ring, "k", "new", "only").unwrap();
    (a, standby, ring)
}

/// The script's reply status for a caller that does not identify the server.
fn status_without_identity(a: &Node) -> i64 {
    let keys = (3, "annulus:fence", "annulus:copy", "k");
    let script = include_str!("../../lua/fence.lua");
    let get = redis::cmd("EVAL")
        .arg((script, keys, "get", 1, 1, 0, 0))
        .take();
    let reply: Vec<redis::Value> = a.server.with("get", |to| get.query(to)).unwrap();
    redis::from_redis_value_ref(&reply[0]).unwrap()
}

#[test]
#[ignore = "needs redis-server"]
fn a_replica_refuses_requests_on_connections_that_stayed_open() {
    let (a, standby, ring) = diverged();
    assert_eq!(a.get(&ring, "k"), "new");
    assert_eq!(status_without_identity(&a), 0);
    a.redis
        .run(&format!("REPLICAOF {}", standby.address.replace(':', " ")));
    assert_eq!(a.get(&ring, "k"), "unready");
    assert!(matches!(
        a.write(&ring, "k", "v", "only"),
        Err(Rejected::Unready)
    ));
    a.redis.run("CONFIG SET replica-read-only no");
    assert_eq!(status_without_identity(&a), 2);
}

#[test]
#[ignore = "needs redis-server"]
fn a_server_that_was_a_replica_serves_nothing_until_it_is_purged() {
    for (agent_restarts, fence_returns) in [(false, true), (true, true), (false, false)] {
        let (mut a, standby, ring) = diverged();
        if !fence_returns {
            standby.run("DEL annulus:fence");
        }
        a.redis.follow(&standby);
        a.redis.run("REPLICAOF NO ONE");
        assert_eq!(a.redis.query::<String>("GET k"), "old");
        // The idle time is the input: a connection is checked again only after it.
        std::thread::sleep(RECHECK_INTERVAL);
        for _connection in ["open", "identified again"] {
            assert_eq!(a.get(&ring, "k"), "unready");
        }
        assert_eq!(status_without_identity(&a), 2);
        if agent_restarts {
            a.restart_agent();
            a.adopt(&ring);
        }
        a.store.check().unwrap();
        assert_eq!(a.get(&ring, "k"), "miss");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn attaching_a_replica_keeps_the_entries() {
    let (mut a, ring) = (Node::start(A), Ring::new(&[A]));
    a.adopt(&ring);
    a.write(&ring, "k", "v", "only").unwrap();
    let (before, replica) = (a.redis.info("master_replid"), Redis::start());
    replica.run(&format!("REPLICAOF {}", a.redis.address.replace(':', " ")));
    wait_for("a new replication ID", || {
        a.redis.info("master_replid") != before
    });
    a.store.check().unwrap();
    a.restart_agent();
    a.adopt(&ring);
    a.server = a.redis.server();
    assert_eq!(a.get(&ring, "k"), "v");
}

#[test]
#[ignore = "needs redis-server"]
fn a_promotion_still_counts_after_redis_has_forgotten_it() {
    let (mut a, standby, ring) = diverged();
    a.redis.follow(&standby);
    a.redis.run("REPLICAOF NO ONE");
    a.redis.run("CONFIG SET repl-backlog-ttl 1");
    wait_for("the backlog to be freed", || {
        a.redis.info("repl_backlog_active") == "0"
    });
    a.server = a.redis.server();
    assert_eq!(a.get(&ring, "k"), "unready");
    a.restart_agent();
    a.adopt(&ring);
    assert_eq!(a.get(&ring, "k"), "miss");
}
