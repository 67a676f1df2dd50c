//! Claiming, renewing and finishing tasks.

use annulus_test_doubles::servers::fresh_id;
use futures::future::join_all;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_audit_gets_the_newest_token_and_only_its_first_report_enters_the_log() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a"]).await;
    client.join("b").await;
    let fence = client.work_until("fence").await;
    let mut mover = client.mover();
    let response = mover.audit_stores(request!(AuditStoresRequest {})).await;
    let audit = response.unwrap().into_inner();
    assert_eq!(audit.fenced_slots, fence.slots);
    assert_eq!(audit.map.unwrap().token, fence.token);
    for _ in 0..2 {
        let report = request!(AuditStoresRequest { token: fence.token });
        mover.audit_stores(report).await.unwrap();
    }
    for texts in [vec![String::new(); 101], vec!["\x1b[2J".to_owned()]] {
        let report = request!(AuditStoresRequest {
            token: fence.token,
            notices: texts
        });
        let refused = mover.audit_stores(report).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::InvalidArgument);
    }
    let metrics = cluster.server(1).metrics();
    assert!(metrics.contains("kind=\"expect_audits\",outcome=\"applied\"} 1\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_finish_returns_the_same_activation_under_a_new_leader() {
    let mut cluster = Cluster::three().await;
    let client = Client::at(&cluster, cluster.follower().await);
    client.bootstrap(&["a"]).await;
    client.join("b").await;
    let fence = client.work_until("fence").await;
    assert_eq!(fence.source.as_ref().unwrap().address, "a.example:5432");
    assert_eq!(fence.groups[0].new, ["b"]);

    let first = client.done(&fence).await;
    let activate = first.next.clone().unwrap();
    assert_eq!(
        (&*activate.task, &activate.groups),
        ("activate", &fence.groups)
    );
    assert!(activate.epoch > fence.epoch);

    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    let client = Client::at(&cluster, cluster.follower().await);
    assert_eq!(client.done(&fence).await, first);
    assert_eq!(client.records("switch_slots").await.len(), 1);
    let renewal = request!(RenewTaskRequest {
        token: activate.token
    });
    client.mover().renew_task(renewal.clone()).await.unwrap();

    client.done(&activate).await;
    assert_eq!(client.done(&fence).await.next, None);
    assert_eq!(
        refusal(client.mover().renew_task(renewal).await),
        "StaleToken"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_task_is_offered_again_and_cannot_pass_for_done() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a"]).await;
    let task = client.claim().await;
    let mut failure = ending(&task, TaskResult::Failed);
    failure.error = format!("{}\x1b[2J\ndisk full\n", "€".repeat(5_000));
    for _ in 0..2 {
        client.finish(failure.clone()).await.unwrap();
    }
    assert_eq!(
        refusal(client.finish(ending(&task, TaskResult::Done)).await),
        "StaleToken"
    );
    let listed = client.moves().await.moves.remove(0);
    assert_eq!(listed.failures, 1);
    assert!(
        listed.error.len() <= 1_024 && listed.error.ends_with("€ [2J disk full"),
        "{listed:?}"
    );

    let again = client.claim().await;
    assert_eq!(again.r#move, task.r#move);
    assert_ne!(again.token, task.token);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn competing_movers_propose_one_claim_and_a_retry_finds_it() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a"]).await;
    let requests = [(); 8].map(|()| {
        request!(ClaimTaskRequest {
            request_id: fresh_id(),
            lease_ms: 600_000
        })
    });
    let round = || {
        join_all(
            requests
                .iter()
                .map(|request| async { client.try_claim(request.clone()).await.unwrap() }),
        )
    };
    let first = round().await;
    assert_eq!(first.iter().flatten().count(), 1);
    assert_eq!(round().await, first);
    let metrics = cluster.server(1).metrics();
    assert!(metrics.contains("kind=\"claim_task\",outcome=\"applied\"} 1\n"));
    assert!(!metrics.contains("kind=\"claim_task\",outcome=\"rejected\""));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_calls_are_refused_and_leave_the_claim_alone() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a"]).await;
    let task = client.claim().await;
    let huge = v1::MoveToken {
        generation: u64::MAX,
        counter: 0,
    };
    for (claim, reason) in [
        (request!(ClaimTaskRequest { lease_ms: 1 }), "BadField"),
        (
            request!(ClaimTaskRequest {
                mover: "a\x1bb".into()
            }),
            "BadField",
        ),
        (
            request!(ClaimTaskRequest {
                newest_token: Some(huge)
            }),
            "BadField",
        ),
        (request!(ClaimTaskRequest { r#move: 99 }), "UnknownMove"),
        (
            request!(ClaimTaskRequest {
                r#move: task.r#move
            }),
            "TaskUnavailable",
        ),
    ] {
        assert_eq!(refusal(client.try_claim(claim).await), reason);
    }
    let done = || ending(&task, TaskResult::Done);
    for (finish, reason) in [
        (ending(&task, TaskResult::Unspecified), "BadField"),
        (
            v1::FinishTaskRequest {
                token: None,
                ..done()
            },
            "MissingField",
        ),
        (
            v1::FinishTaskRequest {
                token: Some(huge),
                ..done()
            },
            "StaleToken",
        ),
        (
            v1::FinishTaskRequest {
                cursor: Some("c".repeat(1_025)),
                ..done()
            },
            "BadField",
        ),
    ] {
        assert_eq!(refusal(client.finish(finish).await), reason);
    }
    client.done(&task).await;
    assert_eq!(client.moves().await.moves, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_that_the_servers_never_gave_out_begins_a_recovery() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    for is_stored in [true, false] {
        client.bootstrap(&["a"]).await;
        let task = client.claim().await;
        let report = async |token| {
            if is_stored {
                let mut failure = ending(&task, TaskResult::Failed);
                failure.stored_token = Some(token);
                client.finish(failure).await.map(drop)
            } else {
                let claim = request!(ClaimTaskRequest {
                    newest_token: Some(token)
                });
                client.try_claim(claim).await.map(drop)
            }
        };
        let mut token = task.token.unwrap();
        report(token).await.unwrap();
        token.counter += 1;
        assert_eq!(refusal(report(token).await), "Recovering");

        let claim = request!(ClaimTaskRequest {
            newest_token: Some(token)
        });
        assert_eq!(refusal(client.try_claim(claim).await), "Recovering");
        let renewal = request!(RenewTaskRequest { token: task.token });
        assert_eq!(
            refusal(client.mover().renew_task(renewal).await),
            "Recovering"
        );
        client
            .admin()
            .delete_ring(request!(DeleteRingRequest { force: true }))
            .await
            .unwrap();
    }
    assert_eq!(client.records("begin_recovery").await.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_epoch_rate_limit_delays_neither_switches_nor_the_end_of_a_change() {
    let hour = 3_600_000.try_into().unwrap();
    let mut cluster = Cluster::start(3, |config| config.limits.epoch_interval_ms = hour).await;
    cluster.init().await;
    let leader = cluster.leader().await;
    let client = Client::at(&cluster, leader);
    client.bootstrap(&["a"]).await;
    let change_id = client.join("b").await;
    // Only a new leader may start the transition within the hour.
    cluster.stop(leader).await;
    let client = Client::at(&cluster, cluster.leader().await);
    for _ in 0..2 {
        client.done(&client.work_until("delete").await).await;
    }
    let wait = request!(WaitChangeRequest {
        change_id: change_id,
        timeout_ms: Some(60_000)
    });
    let change = client.admin().wait_change(wait).await.unwrap().into_inner();
    assert_eq!(change.state(), v1::ChangeState::Done);
}
