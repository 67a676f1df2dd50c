//! A replica rejects writes from an owner that reuses a position after a restore from an old directory.

use bytes::Bytes;
use tonic::Request;

use super::{cluster::Cluster, paths::replicated};
use crate::{pb::replica_server::Replica, server::replica::ReplicaService};

/// Replicas must check this themselves, because they may have been down when the owner restarted.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_rejects_a_different_record_at_a_position_it_already_holds() {
    let cluster = Cluster::start(3, 3).await;
    let service = ReplicaService(cluster.node(1).node.clone());
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    let other = (1..)
        .map(|number| cluster.key_of(&[0, 1, 2], number))
        .find(|other| cluster.slot(other) == slot)
        .unwrap();
    let first = replicated(&cluster, &key, "n1");
    let mut same_key = first.clone();
    same_key.items[0].value = Some(Bytes::from("another"));
    let requests = [
        (first, ""),
        (replicated(&cluster, &other, "n1"), "PositionTaken"),
        (same_key, "PositionTaken"),
    ];
    for (request, expected) in requests {
        let taken = service.replicate(Request::new(request)).await.unwrap();
        let refused = taken.into_inner().results.remove(0).refused;
        let error_text = refused.map_or(String::new(), |refused| format!("{refused:?}"));
        assert_eq!(error_text.is_empty(), expected.is_empty(), "{error_text}");
        assert!(error_text.contains(expected), "{error_text}");
    }
    assert!(cluster.has(1, &key, b"v") && !cluster.has(1, &other, b"v"));
}
