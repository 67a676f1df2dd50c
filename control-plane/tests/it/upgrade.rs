//! Feature levels: what they gate, and what raises them.

use annulus_proto::v1::{self, raft_client::RaftClient};
use annulus_ring::FeatureLevel;
use annulus_test_doubles::raft_nodes;
use annulus_test_doubles::servers::{Agent, Cluster, cause, channel, hello, until};
use tonic::{Code, Request};

const NEWEST: u32 = FeatureLevel::NEWEST.0;

fn stored_format(dir: &std::path::Path) -> serde_json::Value {
    let identity = std::fs::read(dir.join("identity")).unwrap();
    serde_json::from_slice::<serde_json::Value>(&identity).unwrap()["format"].take()
}

async fn wait_until_blocked_by(cluster: &Cluster, blocker: &str) {
    until(blocker, || async {
        let status = cluster
            .admin(1)
            .finalize_upgrade(v1::FinalizeUpgradeRequest {})
            .await
            .unwrap_err();
        (cause(&status).0 == "UpgradeBlocked" && status.message().contains(blocker)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_agent_blocks_finalizing_an_upgrade_and_is_refused_afterwards() {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init_at(1).await;
    // A repeated bootstrap must not raise the level.
    cluster.init().await;
    cluster.create(1).await;
    let old = v1::Hello {
        build: None,
        ..hello("old")
    };
    let agent = Agent::start(&cluster, old.clone()).await;
    assert_eq!(agent.welcomed().await.feature_level, 1);
    wait_until_blocked_by(&cluster, "node old of ring r runs version 0.1.0").await;
    assert_eq!(stored_format(&cluster.dirs.path().join("1")), 1);

    drop(agent);
    let finalized = until("finalize", || async {
        cluster
            .admin(1)
            .finalize_upgrade(v1::FinalizeUpgradeRequest {})
            .await
            .ok()
    })
    .await;
    assert_eq!(finalized.get_ref().feature_level, NEWEST);
    assert_eq!(stored_format(&cluster.dirs.path().join("1")), NEWEST);
    assert_eq!(
        Agent::start(&cluster, old).await.refused().await.name,
        "AgentTooOld"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_server_or_member_blocks_finalizing_an_upgrade() {
    let mut cluster = Cluster::start(3, |_| {}).await;
    cluster.init_at(1).await;
    let agents = cluster.founded().await;
    cluster.stop(3).await;
    wait_until_blocked_by(&cluster, "server 3 is not connected").await;
    drop(agents);
    wait_until_blocked_by(&cluster, "node a of ring r is not connected").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_has_the_newest_feature_level_and_refuses_old_servers() {
    let cluster = Cluster::three().await;
    assert_eq!(cluster.server(1).node().shared().level().0, NEWEST);
    let mut request = Request::new(v1::VoteRequest::default());
    request.metadata_mut().insert("annulus-to", 1.into());
    let status = RaftClient::new(channel(&cluster.endpoint(1)))
        .vote(request)
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert!(status.message().contains("supports up to 1"), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_feature_level_learned_from_a_log_snapshot_is_recorded_in_the_data_directory() {
    let mut cluster = raft_nodes::Cluster::new(3).await;
    (cluster.snapshot_every, cluster.keep_log) = (20, 1);
    for id in 1..=3 {
        cluster.start(id).await;
    }
    cluster
        .node(1)
        .init_at(
            cluster.servers(),
            Some(FeatureLevel::FIRST),
            raft_nodes::TIMEOUT,
        )
        .await
        .unwrap();
    cluster.stop(3).await;
    let level = FeatureLevel::NEWEST;
    raft_nodes::decided(
        &cluster.node(1),
        annulus_membership::Command::RaiseLevel { level },
    )
    .await;
    let raised_at = cluster
        .node(1)
        .linearize(raft_nodes::TIMEOUT)
        .await
        .unwrap();
    until("the entry to be purged", || async {
        raft_nodes::write_ticks(&cluster.node(1), 20).await;
        (1..=2)
            .all(|id| cluster.node(id).log_range().2 > Some(raised_at))
            .then_some(())
    })
    .await;
    cluster.start(3).await;
    cluster.all_equal().await;
    assert_eq!(stored_format(&cluster.directory(3)), NEWEST);
}
