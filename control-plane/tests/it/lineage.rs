//! Handshakes of nodes that belong to another cluster, or have seen newer state than the servers have.

use std::time::Duration;

use annulus_proto::v1;
use annulus_test_doubles::servers::{Agent, Cluster, Heard, cause, fresh_id, hello, join, within};
use tonic::Code;

async fn refusal(cluster: &Cluster, lineage: v1::Lineage) -> v1::LinkRefused {
    let hello = v1::Hello {
        lineage: Some(lineage),
        ..hello("a")
    };
    Agent::start(cluster, hello).await.refused().await
}

async fn snapshot(cluster: &Cluster) -> Result<(), (String, Code)> {
    let request = v1::GetSnapshotRequest {
        ring: "r".to_owned(),
        ..Default::default()
    };
    cluster
        .admin(1)
        .get_snapshot(request)
        .await
        .map(drop)
        .map_err(|status| cause(&status))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_newer_state_than_its_own_cluster_puts_the_ring_into_recovery() {
    type Edit = fn(&mut v1::Lineage);
    let cases: [Edit; 4] = [
        |seen| seen.epoch = 9,
        |seen| seen.checksum = Some(vec![7; 32].into()),
        |seen| seen.last_wave = 1,
        |seen| seen.history = 5,
    ];
    for edit in cases {
        let cluster = Cluster::start(1, |_| {}).await;
        let own = cluster.init().await;
        let epoch = cluster.create(1).await.epoch;
        let mut seen = v1::Lineage {
            cluster_id: Some(fresh_id()),
            generation: 1,
            epoch,
            ..Default::default()
        };
        edit(&mut seen);
        assert_eq!(refusal(&cluster, seen.clone()).await.name, "WrongCluster");
        assert_eq!(snapshot(&cluster).await, Ok(()));

        seen.cluster_id = Some(own);
        let refused = refusal(&cluster, seen).await;
        assert!(
            refused.recovery.is_some() && refused.message.contains("`annulus ring recover r`"),
            "{refused:?}"
        );
        assert_eq!(
            snapshot(&cluster).await,
            Err(("Recovering".to_owned(), Code::Unavailable))
        );
        let rejected = cluster.admin(1).join_node(join("a")).await.unwrap_err();
        assert_eq!(cause(&rejected).0, "Recovering");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_accepts_nodes_that_saw_a_restore_dated_in_the_future() {
    let cluster = Cluster::start(1, |_| {}).await;
    let cluster_id = Some(cluster.init_at(7).await);
    cluster.create(1).await;
    let seen = v1::Lineage {
        cluster_id,
        history: 1 << 50,
        ..Default::default()
    };
    assert_eq!(refusal(&cluster, seen.clone()).await.name, "Recovering");

    let mut admin = cluster.admin(1);
    let adopt = v1::AdoptRingRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        absent: Vec::new(),
        ..Default::default()
    };
    let adopted = admin.adopt_ring(adopt.clone()).await.unwrap().into_inner();
    assert_eq!(admin.adopt_ring(adopt).await.unwrap().into_inner(), adopted);

    let hello = v1::Hello {
        lineage: Some(seen),
        ..hello("a")
    };
    let heard = Agent::start(&cluster, hello)
        .await
        .sees(adopted.epoch)
        .await;
    assert!(heard.views[0].1.manifest.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adopting_keeps_the_revocations_that_only_a_node_has_saved() {
    let cluster = Cluster::start(1, |_| {}).await;
    let cluster_id = Some(cluster.init().await);
    cluster.create(1).await;
    let saved = |identity: &str| v1::Lineage {
        cluster_id: cluster_id.clone(),
        history: 5,
        revocations: Some(v1::Revocations {
            identities: vec![identity.to_owned()],
            history: 0,
            version: 1,
        }),
        ..Default::default()
    };
    assert_eq!(refusal(&cluster, saved("nonsense")).await.recovery, None);
    let refused = refusal(&cluster, saved("client/former")).await;
    assert_eq!(refused.name, "Recovering");

    let mut admin = cluster.admin(1);
    let review = v1::GetRecoveryRequest {
        ring: "r".to_owned(),
    };
    let review = admin.get_recovery(review).await.unwrap().into_inner();
    let line = "revocations that only the nodes have saved: client/former".to_owned();
    assert!(review.differences.contains(&line), "{review:?}");
    let adopt = v1::AdoptRingRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        ..Default::default()
    };
    admin.adopt_ring(adopt).await.unwrap();

    let listed = admin.list_revoked(v1::ListRevokedRequest::default()).await;
    let revoked = listed.unwrap().into_inner().revoked;
    assert_eq!(revoked.len(), 1);
    assert_eq!(revoked[0].identity, "client/former");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_another_cluster_that_connects_during_initialization_changes_nothing() {
    let cluster = Cluster::start(1, |_| {}).await;
    let foreign = v1::Hello {
        lineage: Some(v1::Lineage {
            cluster_id: Some(fresh_id()),
            generation: 1,
            epoch: 9,
            ..Default::default()
        }),
        ..hello("a")
    };
    // Interrupt the initialization once Raft runs, so that the server leads without a cluster ID.
    let node = cluster.server(1).node();
    let mut standings = node.standings();
    let servers = [(1, cluster.endpoint(1))].into();
    tokio::select! {
        biased;
        _ = standings.wait_for(|standing| standing.initialised()) => {}
        ended = node.init_at(servers, None, Duration::from_secs(60)) => panic!("{ended:?}"),
    }
    let leads = standings.wait_for(|standing| standing.is_leader());
    within("a leader", leads).await.map(drop).unwrap();
    assert_eq!(node.shared().read(|state, _| state.cluster_id), None);

    let agent = Agent::start_at(cluster.endpoint(1), foreign);
    let is_answered = |heard: &Heard| heard.refused.is_some() || !heard.leaders.is_empty();
    assert_eq!(agent.wait("an answer", is_answered).await.refused, None);

    cluster.init().await;
    assert_eq!(agent.refused().await.name, "WrongCluster");
    assert_eq!(snapshot(&cluster).await.unwrap_err().0, "UnknownRing");
}
