//! A server of another cluster is among the endpoints.

use annulus_tests::cluster::{Cluster, Setup};

async fn single_server() -> Cluster {
    Cluster::initialize(Cluster::set_up(crate::BINARY, 1, Setup::default())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_foreign_endpoint_is_reported_and_never_changed() {
    let (ours, theirs) = tokio::join!(single_server(), single_server());
    let mixed = [ours.endpoints[0].clone(), theirs.endpoints[0].clone()];
    let status = ours.annulus(&["status", "-o", "json"]).await.done().json();
    let id = status["cluster_id"].as_str().expect("a cluster ID");

    let create = ["ring", "create", "r", "--slot-bits", "4"];
    let ran = ours.annulus_at(&mixed, &create).await;
    ran.refused(&["ClustersDiffer", id, &mixed[1], "--cluster-id"]);
    let gate = ["node", "ok-to-restart", "r"];
    let ran = ours.annulus_at(&mixed, &gate).await;
    ran.refused(&["ClustersDiffer"]);
    let ran = ours.annulus(&["cluster", "status"]).await.done();
    assert!(ran.stdout.contains(id), "{ran:?}");
    let ran = ours.annulus_at(&mixed, &["status"]).await.done();
    assert!(ran.stderr.contains("different clusters"), "{ran:?}");
    let ran = ours.annulus_at(&mixed, &["check", "-o", "json"]).await;
    assert_eq!(ran.code, 1, "{ran:?}");
    assert!(ran.stdout.contains("clusters_differ"), "{ran:?}");

    for ring in ["a", "b", "c", "d"] {
        let args = [
            "ring",
            "create",
            ring,
            "--slot-bits",
            "4",
            "--cluster-id",
            id,
        ];
        let _ = ours.annulus_at(&mixed, &args).await.done();
        let args = ["ring", "show", ring, "--cluster-id", id];
        let _ = ours.annulus_at(&mixed, &args).await.done();
    }
    let ran = theirs.annulus(&["status", "--cluster-id", id]).await;
    ran.refused(&["WrongCluster", id]);
    let status = theirs
        .annulus(&["status", "-o", "json"])
        .await
        .done()
        .json();
    assert_eq!(status["rings"], serde_json::json!([]));
}
