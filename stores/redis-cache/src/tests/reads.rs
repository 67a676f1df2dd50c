//! Reads by transaction, their fallback to the script, and what they make of foreign data.

use annulus_ring::{ClusterId, Incarnation};

use super::node::{A, Node, Ring, word};
use crate::request::Write;

fn with_entry() -> (Node, Ring) {
    let (a, ring) = (Node::start(A), Ring::new(&[A]));
    a.adopt(&ring);
    a.write(&ring, "k", "v", "only").unwrap();
    (a, ring)
}

#[test]
#[ignore = "needs redis-server"]
fn a_read_uses_the_script_only_if_the_transaction_cannot_serve_it() {
    for (change, scripts) in [
        ("PING", 0),
        ("ACL SETUSER default -multi -exec -mget", 2),
        ("ACL SETUSER default -exec", 2),
        ("ACL SETUSER default -hdel", 2),
        ("CONFIG SET maxmemory 1", 2),
        ("CONFIG SET min-replicas-to-write 1", 2),
        ("HDEL annulus:fence head replid", 2),
    ] {
        let (a, ring) = with_entry();
        a.redis.run("CONFIG RESETSTAT");
        a.redis.run(change);
        for _ in 0..2 {
            assert_eq!(
                word(a.server.at(&ring.lookup).get(&[b"k"], false)),
                "v",
                "{change}"
            );
        }
        let calls = crate::usage::count(&a.redis.query("INFO all"), "cmdstat_evalsha", "calls=");
        // Later servers run the transaction even at their memory limit.
        let may_skip =
            change.contains("maxmemory") && !a.redis.info("redis_version").starts_with("7.0");
        assert!(calls == Some(scripts) || may_skip, "{change}: {calls:?}");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn an_upgraded_agent_keeps_the_entries_under_a_released_fence() {
    let (mut a, ring) = with_entry();
    a.redis.run("HDEL annulus:fence head replid");
    a.restart_agent();
    a.adopt(&ring);
    let values = a.server.at(&ring.lookup).get_by_transaction(&[b"k"], false);
    assert_eq!(values.unwrap(), Some(vec![Some(b"v".to_vec())]));
}

#[test]
#[ignore = "needs redis-server"]
fn a_node_of_the_same_name_in_another_cluster_or_incarnation_is_not_read() {
    let (a, ring) = with_entry();
    let other_cluster = ring.next(false, |snapshot| snapshot.cluster_id = ClusterId(2));
    let rejoined = ring.next(false, |snapshot| {
        snapshot.members[0].incarnation = Incarnation(10)
    });
    assert_eq!(a.get(&other_cluster, "k"), "unready");
    assert_eq!(a.get(&rejoined, "k"), "unready");
    assert_eq!(a.get(&ring.next(false, |_| {}), "k"), "v");
}

#[test]
#[ignore = "needs redis-server"]
fn a_key_of_another_type_counts_as_absent() {
    let (a, ring) = with_entry();
    a.redis.run("LPUSH list item");
    assert_eq!(a.get(&ring, "list"), "miss");
    let touched = a.send(&ring, "list", Write::Touch { ttl_ms: 1 }, "only");
    assert_eq!(touched.unwrap().version, "");
    let add = Write::Add {
        value: b"v",
        ttl_ms: 0,
        granted: false,
    };
    a.send(&ring, "list", add, "only").unwrap();
    assert_eq!(a.get(&ring, "list"), "v");
}
