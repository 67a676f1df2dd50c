//! The leader's confirmation of heartbeats, which renews a node's safety window.

use annulus_proto::v1;
use annulus_test_doubles::servers::{Agent, Cluster, create, hello, within};

async fn linked(cluster: &Cluster, safety_window_ms: Option<u64>) -> Agent {
    let request = v1::CreateRingRequest {
        safety_window_ms,
        ..create("r")
    };
    let created = within("create", cluster.admin(1).create_ring(request)).await;
    created.expect("the ring is created");
    let agent = Agent::start(cluster, hello("a")).await;
    agent.welcomed().await;
    agent
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_quorum_confirms_no_heartbeat() {
    let mut cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    let agent = linked(&cluster, Some(60_000)).await;
    agent
        .wait("confirmed renewals", |heard| heard.confirmed >= 3)
        .await;
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.stop(id).await;
    }
    let gone = agent.wait("now", |_| true).await;
    let heard = agent
        .wait("three more answers", |heard| heard.acks >= gone.acks + 3)
        .await;
    assert!(
        heard.confirmed <= gone.renewed,
        "{} was sent when two of three were gone, and is confirmed: {}",
        gone.renewed + 1,
        heard.confirmed
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_are_not_confirmed_on_a_ring_without_a_safety_window() {
    let cluster = Cluster::three().await;
    let agent = linked(&cluster, None).await;
    let heard = agent.wait("answers", |heard| heard.acks >= 5).await;
    assert_eq!(heard.confirmed, 0);
}
