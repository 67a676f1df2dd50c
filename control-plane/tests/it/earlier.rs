//! What a second operator is told about the first one's requests.

use annulus_proto::{grpc, v1};
use annulus_test_doubles::servers::{Admin, Cluster, cause, create, fresh_id};
use tonic::{Code, Response, Status};

use crate::tls::Pki;

fn pause(reason: Option<&str>) -> v1::BrakeRequest {
    v1::BrakeRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        reason: reason.map(str::to_owned),
        ..Default::default()
    }
}

fn notes(result: Result<Response<v1::MutationResponse>, Status>) -> String {
    result.unwrap().into_inner().notes.join("\n")
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_operator_is_told_whose_pause_they_replace_and_a_retry_is_not() {
    let pki = Pki::new();
    let servers = pki.cluster(3).await;
    let follower = servers
        .iter()
        .find(|server| !server.node().standing().is_leader())
        .unwrap();
    let mut alice = Admin::new(pki.channel("operator/alice", &servers[0]));
    let mut bob = Admin::new(pki.channel("operator/bob", follower));

    let first = pause(Some("disk alarm"));
    for _ in 0..2 {
        assert_eq!(notes(alice.pause_ring(first.clone()).await), "");
    }
    let told = notes(bob.pause_ring(pause(Some("latency"))).await);
    assert_contains(&told, "replaces the pause, requested by operator/alice at ");
    assert_contains(
        &told,
        "\"disk alarm\"; one `annulus ring resume r` lifts both",
    );
    let told = notes(alice.pause_ring(pause(None)).await);
    assert_contains(&told, "lifts the pause, requested by operator/bob");

    let status = bob.pause_ring(pause(None)).await.unwrap_err();
    assert_eq!(grpc::cause(&status).unwrap().name, "NotPaused");
    assert_contains(status.message(), "requested by operator/alice");
    let status = bob.create_ring(create("r")).await.unwrap_err();
    assert_eq!(status.code(), Code::AlreadyExists);
    assert_contains(status.message(), "; earlier: ring create (");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_operator_is_told_which_change_or_maintenance_they_override() {
    let cluster = Cluster::three().await;
    let _agents = cluster.founded().await;
    let mut admin = cluster.admin(cluster.follower().await);
    // The pause keeps the changes queued.
    admin.pause_ring(pause(Some("test"))).await.unwrap();

    let weight = |weight| v1::SetWeightRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        node: "a".to_owned(),
        weight: Some(weight),
        ..v1::SetWeightRequest::default()
    };
    let first = admin.set_weight(weight(200)).await.unwrap().into_inner();
    let id = first.change_id;
    let described = format!("change {id} (weight a to 200, queued), requested by anonymous");
    let status = admin.set_weight(weight(200)).await.unwrap_err();
    assert_eq!(cause(&status).0, "SameWeight");
    assert_contains(status.message(), &format!("; earlier: {described}"));
    let told = notes(admin.set_weight(weight(300)).await);
    assert_contains(&told, &format!("overrides {described}"));

    let maintain = |for_ms| v1::MaintainRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        node: "b".to_owned(),
        for_ms,
        accept: true,
    };
    admin
        .maintain_node(maintain(Some(7_200_000)))
        .await
        .unwrap();
    for (for_ms, verb) in [
        (Some(600_000), "shortens"),
        (Some(3_600_000), "extends"),
        (None, "ends"),
    ] {
        let told = notes(admin.maintain_node(maintain(for_ms)).await);
        assert_contains(&told, &format!("{verb} the maintenance of b with "));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_cannot_catch_up_does_not_claim_that_a_request_was_already_done() {
    let cluster = Cluster::three().await;
    let _agents = cluster.founded().await;
    let follower = cluster.follower().await;
    let settle = || v1::SettleRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
    };
    let status = cluster
        .admin(follower)
        .settle_transition(settle())
        .await
        .unwrap_err();
    assert_eq!(cause(&status).0, "NothingToSettle");

    // The follower still forwards the request, but cannot tell whether the last change was aborted.
    annulus_control_plane::raft::testing::diverge(cluster.server(follower).node()).await;
    let status = cluster
        .admin(follower)
        .settle_transition(settle())
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
}
