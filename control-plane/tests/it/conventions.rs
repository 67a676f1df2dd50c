//! What a plain gRPC client may expect: optional fields, short deadlines and readable errors.

use std::time::Duration;

use annulus_proto::{grpc, v1};
use annulus_test_doubles::servers::*;
use tonic::{Code, Request};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mutation_succeeds_within_a_short_deadline_and_without_an_id() {
    let cluster = Cluster::three().await;
    for server in 1..=3 {
        // A busy host may miss a deadline. A new name keeps each attempt independent.
        let mut attempt = 0;
        until("a commit within 200 ms", || {
            attempt += 1;
            let mut request = Request::new(create(&format!("r{server}-{attempt}")));
            request.get_mut().request_id.clear();
            request.set_timeout(Duration::from_millis(200));
            let mut admin = cluster.admin(server);
            async move { admin.create_ring(request).await.ok() }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tonic_client_gets_standard_error_details() {
    let cluster = Cluster::three().await;
    let mut admin = cluster.admin(cluster.follower().await);
    let message = v1::GetRingRequest {
        ring: "typo".to_owned(),
        mode: 0,
    };
    let status = admin.get_ring(message).await.unwrap_err();
    assert_eq!(cause(&status), ("UnknownRing".to_owned(), Code::NotFound));
    assert_eq!(grpc::error_metadata(&status)["ring"], "typo");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_for_a_change_ends_at_the_timeout_or_when_the_change_is_aborted() {
    let cluster = Cluster::three().await;
    let _members = cluster.founded().await;
    let joiner = Agent::start(&cluster, hello("d")).await;
    joiner.welcomed().await;
    let mut admin = cluster.admin(cluster.follower().await);
    // These agents copy nothing, so the join cannot finish.
    let request = v1::JoinNodeRequest {
        accept: true,
        ..join("d")
    };
    let change_id = admin
        .join_node(request)
        .await
        .unwrap()
        .into_inner()
        .change_id;
    let wait = async |timeout_ms| {
        let request = v1::WaitChangeRequest {
            ring: "r".to_owned(),
            change_id,
            timeout_ms,
        };
        let response = within("the wait", cluster.admin(1).wait_change(request)).await;
        response.unwrap().into_inner().state()
    };
    assert!(matches!(
        wait(Some(10)).await,
        v1::ChangeState::Queued | v1::ChangeState::Running
    ));
    let abort = v1::AbortChangeRequest {
        ring: "r".to_owned(),
        change_id,
        ..Default::default()
    };
    let (state, aborted) = tokio::join!(wait(None), admin.abort_change(abort));
    aborted.unwrap();
    assert_eq!(state, v1::ChangeState::Aborted);
}
