//! Load reports, from a client through Redis to the agent.

use std::time::Duration;

use annulus_agent::{RangeStore as _, SlotLoad};

use super::node::{A, B, Node, Ring, word};
use crate::request::{Request, Stamped, Write};

/// With this many keys, a call is reported at once.
const KEYS: [&[u8]; 500] = [b"k"; 500];

fn subscribed(ring: &Ring) -> Node {
    let a = Node::start(A);
    a.adopt(ring);
    // Also loads the script, so that no later call is sent twice.
    a.write(ring, "k", "v", "only").unwrap();
    sample(&a);
    a
}

fn sample(node: &Node) -> SlotLoad {
    node.store.usage().unwrap();
    node.store.take_slot_load().unwrap()
}

fn client<'a>(a: &'a Node, ring: &'a Ring) -> Stamped<'a> {
    let member = ring.lookup.member(A).unwrap();
    a.server.at(&ring.lookup).of(member).reporting(true)
}

fn read(a: &Node, ring: &Ring) -> String {
    word(client(a, ring).get(&KEYS, false))
}

fn write(a: &Node, ring: &Ring, order: &str) {
    let request = Request {
        key: b"k",
        write: Write::Delete,
        order,
    };
    let replies = client(a, ring).write(&[request; 500], false).unwrap();
    assert!(replies.iter().all(Result::is_ok));
}

fn load(ring: &Ring, owned: u64, fixed: u64) -> SlotLoad {
    let mut load = SlotLoad::new();
    for _ in 0..owned {
        load.add(ring.lookup.slot(b"k"), 1);
    }
    load.add_fixed(fixed);
    load.add_requests(owned + fixed, Duration::ZERO);
    load
}

#[test]
#[ignore = "needs redis-server"]
fn only_requests_that_follow_ownership_count_for_their_slot() {
    let ring = Ring::new(&[A, B]);
    let a = subscribed(&ring);
    read(&a, &ring);
    write(&a, &ring, "only");
    write(&a, &ring, "first");
    assert_eq!(sample(&a), load(&ring, 1_000, 500));

    let ring = ring.assign(&[B, A]);
    a.adopt(&ring);
    read(&a, &ring);
    assert_eq!(sample(&a), load(&ring, 0, 500));
    assert_eq!(sample(&a), load(&ring, 0, 0));
}

#[test]
#[ignore = "needs redis-server"]
fn a_denied_report_fails_no_request_and_is_not_repeated_at_once() {
    let ring = Ring::new(&[A]);
    let a = subscribed(&ring);
    a.redis.run("ACL SETUSER default -publish");
    assert_eq!([read(&a, &ring), read(&a, &ring)], ["v", "v"]);
    assert_eq!(a.redis.info("errorstat_NOPERM"), "count=1");
}

#[test]
#[ignore = "needs redis-server"]
fn the_agent_subscribes_again_after_a_denial_and_a_restart() {
    let ring = Ring::new(&[A]);
    let mut a = subscribed(&ring);
    let assert_recovers = |a: &Node| {
        sample(a);
        read(a, &ring);
        assert_eq!(sample(a), load(&ring, 500, 0));
    };
    a.redis.run("ACL SETUSER default resetchannels");
    for _ in 0..2 {
        assert_eq!(sample(&a), load(&ring, 0, 0));
    }
    a.redis.run("ACL SETUSER default &annulus:load");
    assert_recovers(&a);

    a.redis.kill();
    assert_eq!(sample(&a), SlotLoad::unknown());
    a.redis.restart();
    a.store.check().unwrap();
    assert_recovers(&a);
}
