//! Feature levels: what they gate, and what raises them.

use annulus_proto::v1::{self, raft_client::RaftClient};
use annulus_ring::FeatureLevel;
use annulus_test_doubles::servers::{
    Agent, Cluster, cause, channel, found, hello, until, work::Work,
};
use annulus_test_doubles::{agent::Reporter, raft_nodes};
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
    cluster.init_at(7).await;
    // A repeated bootstrap must not raise the level.
    cluster.init().await;
    cluster.create(1).await;
    let built = |version: &str, max_feature_level| v1::Hello {
        build: Some(v1::Build {
            version: version.to_owned(),
            max_feature_level,
        }),
        ..hello("old")
    };
    let refused = Agent::start(&cluster, built("0.5.0", 6))
        .await
        .refused()
        .await;
    assert_eq!(refused.name, "AgentTooOld");
    assert!(refused.message.contains("release 0.5.0"), "{refused:?}");
    let old = built("0.6.0", 7);
    let agent = Agent::start(&cluster, old.clone()).await;
    assert_eq!(agent.welcomed().await.feature_level, 7);
    wait_until_blocked_by(&cluster, "node old of ring r runs version 0.6.0").await;
    assert_eq!(stored_format(&cluster.dirs.path().join("1")), 7);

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
    cluster.init_at(7).await;
    let agents = cluster.founded().await;
    cluster.stop(3).await;
    wait_until_blocked_by(&cluster, "server 3 is not connected").await;
    drop(agents);
    wait_until_blocked_by(&cluster, "node a of ring r is not connected").await;
}

/// A stub node whose comparison never ends.
struct Comparing(Work);

impl Reporter for Comparing {
    fn adopt(&mut self, view: &mut v1::View) -> u64 {
        self.0.adopt(view)
    }

    fn on_directive(&mut self, directive: &v1::Directive) {
        self.0.on_directive(directive);
    }

    fn next_report(&mut self) -> Option<v1::Report> {
        let comparison = Some(v1::ReplicaComparison {
            slots_left: Some(2),
            ..Default::default()
        });
        let report = self.0.next_report()?;
        Some(v1::Report {
            comparison,
            ..report
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn maintenance_needs_consent_while_another_member_compares_its_replicas() {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init_at(8).await;
    cluster.create(1).await;
    let comparing = Comparing(Work::new(&hello("c")));
    let agents = [
        Agent::start(&cluster, hello("a")).await,
        Agent::start(&cluster, hello("b")).await,
        Agent::start_with(&[cluster.endpoint(1)], hello("c"), comparing),
    ];
    for agent in &agents {
        agent.welcomed().await;
    }
    let mut admin = cluster.admin(1);
    admin.found_ring(found(&["a", "b", "c"])).await.unwrap();
    until("the refusal of a restart", || async {
        let request = v1::OkToRestartRequest {
            ring: "r".to_owned(),
            nodes: vec!["a".to_owned()],
        };
        let answer = cluster.admin(1).ok_to_restart(request).await.ok()?;
        (!answer.get_ref().awaiting_comparison.is_empty()).then_some(())
    })
    .await;

    let maintain = |accept| v1::MaintainRequest {
        ring: "r".to_owned(),
        node: "a".to_owned(),
        for_ms: Some(60_000),
        accept,
        ..Default::default()
    };
    let refused = admin.maintain_node(maintain(false)).await.unwrap_err();
    assert_eq!(cause(&refused).0, "ComparisonPending");
    admin.maintain_node(maintain(true)).await.unwrap();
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
    assert!(
        status.message().contains("as release 0.1.0 does"),
        "{status}"
    );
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
            Some(FeatureLevel::FLOOR),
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

async fn below_the_floor() -> raft_nodes::Cluster {
    let mut cluster = raft_nodes::Cluster::new(1).await;
    cluster.start(1).await;
    let endpoint = &cluster.servers()[&1];
    annulus_control_plane::raft::testing::init_at_level_1(&cluster.node(1), endpoint).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_cluster_is_raised_to_the_floor_before_any_other_command() {
    let cluster = below_the_floor().await;
    // Level 1 has no such command.
    let outcome =
        raft_nodes::decided(&cluster.node(1), annulus_membership::Command::Checkpoint).await;
    assert!(
        matches!(outcome, annulus_membership::Outcome::Applied(_)),
        "{outcome:?}"
    );
    assert_eq!(stored_format(&cluster.directory(1)), FeatureLevel::FLOOR.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn below_the_floor_a_server_exits_instead_of_voting_for_an_old_one() {
    for is_raised in [true, false] {
        let cluster = below_the_floor().await;
        let node = cluster.node(1);
        if is_raised {
            node.linearize(raft_nodes::TIMEOUT).await.unwrap();
        }
        let mut request = Request::new(v1::VoteRequest::default());
        for (key, value) in [
            ("annulus-to-server", 1),
            ("annulus-level", 6),
            ("annulus-max-level", 7),
        ] {
            request.metadata_mut().insert(key, value.into());
        }
        let mut peer = RaftClient::new(channel(&cluster.servers()[&1]));
        let refusal = peer.vote(request).await.err();
        let advice = "finalize the upgrade on 0.6.0";
        let is_refused = refusal.is_some_and(|status| status.message().contains(advice));
        assert_eq!(is_refused, !is_raised);
        if is_refused {
            assert!(node.fatal().await.contains(advice));
        }
    }
}
