//! The helper while a server without replicas is dead.

use annulus_ring::Availability;

use super::*;
use crate::tests::wait_for;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn a_dead_servers_keys_miss_and_take_writes_again_after_its_automatic_removal() {
    let mut fleet = Fleet::bootstrap(Redis::start(), Redis::start()).await;
    let client = fleet.client().await;
    // A write that waited for this deadline would time the test out.
    let open = || {
        CacheClient::new(client.clone(), [])
            .unwrap()
            .retry_for(Duration::MAX)
    };
    let (cache, lenient) = (open(), open().miss_on_failure(true));
    let keys = Vec::from_iter((0..KEYS).map(key));
    cache
        .set_many(&Vec::from_iter(keys.iter().zip(&keys)), None)
        .unwrap();
    let is_lost = |key: &Bytes| client.lookup(key).unwrap().owner().node_id.as_str() == "n2";
    let lost = keys.iter().find(|key| is_lost(key)).unwrap();
    let left = Vec::from_iter(keys.iter().map(|key| (!is_lost(key)).then(|| key.clone())));

    // A server whose agent has died still serves.
    let (mut redis, agent) = fleet.nodes.remove("n2").unwrap();
    agent.shutdown().await;
    wait_for("n2 to be marked down", || {
        client.lookup(lost).unwrap().owner().availability == Availability::Down
    });
    cache.set(lost, b"new", None).unwrap();
    assert_eq!(cache.get(lost).unwrap().unwrap(), "new");

    redis.kill();
    assert_eq!(cache.get_many(&keys).unwrap(), left);
    cache.set(lost, b"newer", None).unwrap_err();

    let request = v1::AutoRemoveRequest {
        ring: RING.to_owned(),
        after_ms: Some(1_000),
        accept: true,
        ..v1::AutoRemoveRequest::default()
    };
    fleet.admin.set_auto_remove(request).await.unwrap();
    wait_for("a write", || cache.set(lost, b"newest", None).is_ok());
    assert_eq!(cache.get(lost).unwrap().unwrap(), "newest");

    // Without its agent's report, the last node stays marked up.
    let (mut redis, _agent) = fleet.nodes.remove("n1").unwrap();
    fleet.control.shutdown().await;
    redis.kill();
    cache.get(lost).unwrap_err();
    assert_eq!(lenient.get(lost).unwrap(), None);
}
