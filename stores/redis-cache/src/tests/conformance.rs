//! The agent's conformance suite for caches.

use annulus_agent::cache::conformance::{self, Subject};

use super::node::{A, Node};
use crate::RedisStore;

struct Cache(Node);

impl Subject for Cache {
    type Store = RedisStore;

    fn store(&self) -> &RedisStore {
        &self.0.store
    }

    fn put(&self, key: &str, value: &str) {
        let set = |to: &mut redis::Connection| redis::cmd("SET").arg((key, value)).exec(to);
        self.0.server.with("set a key", set).unwrap();
    }

    fn get(&self, key: &str) -> Option<String> {
        let get = |to: &mut redis::Connection| redis::cmd("GET").arg(key).query(to);
        self.0.server.with("get a key", get).unwrap()
    }
}

#[test]
#[ignore = "needs redis-server"]
fn the_redis_store_passes_the_cache_conformance_suite() {
    let report = conformance::run(|| Cache(Node::start(A)));
    assert!(report.passed_all(), "{report}");
}
