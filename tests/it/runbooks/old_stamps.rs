//! A client that never refreshes its snapshot keeps using a ring with a safety window while the control plane
//! is restored from a backup.

use annulus_kv::pb::{self, kv_client::KvClient, write_result::Result as Outcome};
use annulus_tests::{cluster::CHANGE_TIMEOUT, wait::until};

use super::{RING, deployment::Deployment};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for a safety window to expire"]
async fn a_client_with_an_old_epoch_can_write_during_and_after_ring_recovery() {
    let mut site = Deployment::bootstrap(1).await;
    site.execute("ring create orders --slot-bits 4 --safety-window 5s")
        .await;
    site.follow("Save a backup", &[]).await;
    site.cluster
        .add_nodes(RING, &[("n1", "z1"), ("n2", "z2"), ("n3", "z3")])
        .await;
    site.execute("ring bootstrap orders n1 n2 n3").await;
    site.cluster.adopted(RING).await;
    let old = site.cluster.client(RING).await.held().expect("a snapshot");
    let node = KvClient::connect(format!("http://{}", site.cluster.node_endpoint("n1")))
        .await
        .expect("a node");
    let write = async || {
        let stamp = pb::Stamp {
            ring: RING.to_owned(),
            generation: old.generation.0,
            epoch: old.epoch.0,
            hops: 0,
        };
        let request = pb::PutRequest {
            stamp: Some(stamp),
            key: "key".into(),
            value: "value".into(),
            timeout_ms: 10_000,
        };
        let response = node
            .clone()
            .put(request)
            .await
            .expect("a response")
            .into_inner();
        match response.result.and_then(|one| one.result) {
            Some(Outcome::Written(_)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    };
    assert_eq!(write().await, Ok(()));

    site.wipe(&[1]).await;
    until(CHANGE_TIMEOUT, "the window to expire", async || {
        write().await.err().ok_or("still serving".to_owned())
    })
    .await;
    site.follow("Restore a backup", &[]).await;
    until(CHANGE_TIMEOUT, "writes to resume before adoption", &write).await;

    site.execute("ring recover orders --adopt").await;
    site.cluster.adopted(RING).await;
    let new = site.cluster.client(RING).await.held().expect("a snapshot");
    assert!(new.generation > old.generation && new.epoch > old.epoch);
    assert_eq!(write().await, Ok(()));
    site.cluster.assert_no_panics();
}
