//! Requests whose sender and receiver are in different generations or clusters.

use std::time::Duration;

use annulus_ring::{Epoch, Generation};
use tonic::Request;

use super::{
    cluster::{Cluster, until},
    paths::replicated,
};
use crate::{KvClient, pb::replica_server::Replica, server::replica::ReplicaService};

/// Simulates a recovery: the same owners and terms, with a higher generation and epoch.
fn recover(cluster: &mut Cluster) {
    cluster.snapshot.generation = Generation(cluster.snapshot.generation.0 + (1 << 40));
    cluster.snapshot.epoch = Epoch(cluster.snapshot.epoch.0 + 1_000);
}

async fn round_trip(client: &KvClient, key: &[u8], value: String) {
    client.put(key, value.clone()).await.unwrap();
    assert_eq!(client.get(key).await.unwrap().value.unwrap(), value);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_client_is_served_while_nodes_switch_to_a_new_generation() {
    let mut cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    recover(&mut cluster);
    for node in [2, 1, 0] {
        cluster.adopt(node);
        round_trip(&client, &key, format!("after n{node}")).await;
    }
    // An old client also finds an owner that took over in the new generation.
    until("the successor has the last write", || {
        cluster.has(1, &key, b"after n0")
    })
    .await;
    cluster.hand_over(cluster.slot(&key), &[1, 0, 2]);
    (0..3).for_each(|node| cluster.adopt(node));
    round_trip(&client, &key, "forwarded".to_owned()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn requests_from_the_new_generation_wait_for_nodes_in_the_old_one() {
    let mut cluster = Cluster::start(3, 3).await;
    let [written, read] = [0, 1].map(|number| cluster.key_of(&[0, 1, 2], number));
    cluster.client().await.put(&read, "before").await.unwrap();
    for client_first in [false, true] {
        recover(&mut cluster);
        if client_first {
            cluster.publish_to_clients()
        } else {
            cluster.adopt(0)
        }
        let client = cluster.client().await;
        let mut requests = Box::pin(async {
            tokio::join!(
                round_trip(&client, &written, client_first.to_string()),
                client.get(&read)
            )
            .1
        });
        // Longer than a node waits for a view, so the senders have to retry.
        let early = tokio::time::timeout(Duration::from_millis(1_500), &mut requests).await;
        assert!(early.is_err(), "{early:?}");
        cluster.publish();
        assert_eq!(requests.await.unwrap().value.unwrap(), "before");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_from_another_cluster_is_not_stored() {
    let cluster = Cluster::start(3, 3).await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let mut request = Request::new(replicated(&cluster, &key, "n1"));
    let other = tonic::metadata::MetadataValue::from_bytes(&[9; 16]);
    request
        .metadata_mut()
        .insert_bin(crate::wire::CLUSTER_HEADER, other);
    let response = ReplicaService(cluster.node(1).node.clone())
        .replicate(request)
        .await;
    let text = format!("{response:?}");
    assert!(text.contains("WrongCluster"), "{text}");
    assert!(!cluster.has(1, &key, b"v"));
}
