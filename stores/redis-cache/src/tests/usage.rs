//! The load that a Redis node reports.

use annulus_agent::{RangeStore as _, Usage};

use super::node::{A, Node, Ring};

#[test]
#[ignore = "needs redis-server"]
fn usage_counts_client_traffic_and_is_unknown_on_a_shared_or_dead_server() {
    let (mut a, ring) = (Node::start(A), Ring::new(&[A]));
    a.adopt(&ring);
    assert_eq!(a.get(&ring, "k"), "miss");
    let before = a.store.usage().unwrap();
    a.write(&ring, "k", &"v".repeat(1 << 20), "only").unwrap();
    a.write(&ring, "other", "v", "only").unwrap();
    a.server
        .at(&ring.lookup)
        .get(&[b"k", b"other"], false)
        .unwrap();
    a.store.check().unwrap();
    let after = a.store.usage().unwrap();
    assert_eq!((before.keys, after.keys), (Some(0), Some(2)));
    assert_eq!(after.requests.unwrap() - before.requests.unwrap(), 3);
    assert!(after.bytes > Some(1 << 19), "{after:?}");

    a.redis.run("MOVE other 1");
    assert_eq!(a.store.usage(), Some(Usage::new(Some(1), None, None)));
    a.redis.kill();
    assert_eq!(a.store.usage(), Some(Usage::default()));
}
