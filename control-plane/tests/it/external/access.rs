//! Which certificates may move slots, and what the audit trail says about them.

use tonic::Code;

use super::*;
use crate::tls::Pki;

fn is_denied<T>(result: Result<T, Status>) -> bool {
    result.is_err_and(|status| status.code() == Code::PermissionDenied)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_operator_of_the_ring_moves_slots_and_is_named_in_the_audit_trail() {
    let pki = Pki::new();
    let servers = pki.cluster(3).await;
    let follower = servers
        .iter()
        .find(|server| !server.node().standing().is_leader());
    let client = |identity| Client(pki.channel(identity, follower.unwrap()));
    let own = client("operator/m?ring=x");
    own.bootstrap(&["a"]).await;
    own.join("b").await;
    let task = own.work_until("delete").await;

    for identity in ["viewer/v", "client/c", "node/a", "operator/o?ring=other"] {
        let other = client(identity);
        let renewal = request!(RenewTaskRequest { token: task.token });
        let denials = [
            is_denied(other.try_claim(request!(ClaimTaskRequest {})).await),
            is_denied(other.mover().renew_task(renewal).await),
            is_denied(
                other
                    .mover()
                    .audit_stores(request!(AuditStoresRequest {}))
                    .await,
            ),
            is_denied(other.finish(ending(&task, TaskResult::Done)).await),
            is_denied(other.admin().declare_node(declaration("c")).await),
        ];
        assert_eq!(denials, [true; 5], "{identity}");
    }
    let listed = client("viewer/v").moves().await.moves;
    assert!(
        listed
            .iter()
            .any(|slot_move| slot_move.mover == "operator/m"),
        "{listed:?}"
    );

    own.done(&task).await;
    for action in ["switch_slots", "delete_copy"] {
        let record = own.records(action).await.remove(0);
        assert_eq!(record.actor, "operator/m");
        assert!(record.details.contains("source=a"), "{record:?}");
    }
    let recover = request!(BeginRecoveryRequest {});
    assert!(is_denied(own.admin().begin_recovery(recover.clone()).await));
    client("admin/a?ring=x")
        .admin()
        .begin_recovery(recover)
        .await
        .unwrap();
}
