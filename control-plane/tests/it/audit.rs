//! The audit trail and access changes, through the admin API.

use annulus_proto::{grpc, v1};
use annulus_test_doubles::servers::{Admin, Cluster, create, found, join, until};
use tonic::{Request, Status, metadata::MetadataValue};

use crate::tls::Pki;

fn because<T>(reason: &[u8], message: T) -> Request<T> {
    let mut request = Request::new(message);
    let value = MetadataValue::from_bytes(reason);
    request
        .metadata_mut()
        .insert_bin(grpc::REASON_METADATA, value);
    request
}

fn refusal<T: std::fmt::Debug>(result: Result<T, Status>) -> String {
    grpc::cause(&result.unwrap_err()).unwrap().name
}

fn all() -> v1::ListAuditRequest {
    v1::ListAuditRequest::default()
}

async fn trail(admin: &mut Admin, request: v1::ListAuditRequest) -> Vec<String> {
    let response = admin.list_audit(request).await.unwrap().into_inner();
    let line = |record: v1::AuditRecord| {
        let mut words = vec![
            record.actor,
            record.action,
            record.ring,
            record.outcome,
            record.error_name,
            record.reason,
        ];
        words.retain(|word| !word.is_empty());
        words.join(" ")
    };
    response.records.into_iter().map(line).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_through_a_follower_is_recorded_once_under_its_caller() {
    let pki = Pki::new();
    let servers = pki.cluster(3).await;
    let follower = servers
        .iter()
        .find(|server| !server.node().standing().is_leader())
        .unwrap();
    let mut bob = Admin::new(pki.channel("operator/bob?ring=new", follower));
    let request = create("new");
    for _ in 0..2 {
        bob.create_ring(because("größer".as_bytes(), request.clone()))
            .await
            .unwrap();
    }
    let rejected = create("new");
    for _ in 0..2 {
        assert_eq!(
            refusal(bob.create_ring(rejected.clone()).await),
            "RingExists"
        );
    }
    let forwarded = v1::FoundRingRequest {
        ring: "new".to_owned(),
        ..found(&[])
    };
    bob.found_ring(because(b"launch", forwarded))
        .await
        .unwrap_err();
    for reason in [&b"two\nlines"[..], &[0xff], &[b'x'; 257]] {
        assert_eq!(
            refusal(bob.create_ring(because(reason, create("new"))).await),
            "BadReason"
        );
    }
    assert_eq!(refusal(bob.join_node(join("a")).await), "AccessDenied");
    let foreign = v1::ListAuditRequest {
        ring: "r".to_owned(),
        ..all()
    };
    assert_eq!(
        refusal(bob.list_audit(foreign.clone()).await),
        "AccessDenied"
    );

    let expected = [
        "operator/bob create_ring new applied größer",
        "operator/bob create_ring new rejected RingExists",
        "operator/bob bootstrap_ring new rejected NoFounders launch",
    ];
    assert_eq!(trail(&mut bob, all()).await, expected);
    for server in &servers {
        let mut root = Admin::new(pki.channel("admin/root", server));
        let by_bob = v1::ListAuditRequest {
            actor: "operator/bob".to_owned(),
            ..all()
        };
        assert_eq!(trail(&mut root, by_bob).await, expected);
        assert_eq!(
            trail(&mut root, foreign.clone()).await,
            ["admin/root create_ring r applied"]
        );
    }

    let page = |before_id| v1::ListAuditRequest {
        before_id,
        limit: 2,
        ..all()
    };
    let newest = bob.list_audit(page(0)).await.unwrap().into_inner();
    assert!(newest.more);
    assert_eq!(
        trail(&mut bob, page(newest.records[0].id)).await,
        expected[..1]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoking_an_identity_applies_at_once_but_is_refused_for_the_caller_and_for_servers() {
    let pki = Pki::new();
    let servers = pki.cluster(3).await;
    let connect = |identity| Admin::new(pki.channel(identity, &servers[1]));
    let request = |identity: &str| v1::IdentityRequest {
        identity: identity.to_owned(),
        ..Default::default()
    };
    let mut root = connect("admin/root");
    for (identity, expected) in [
        ("admin/root", "LocksOut"),
        ("server/s1", "IdentityInUse"),
        ("server/s3", "IdentityInUse"),
        ("bob", "BadField"),
        ("operator/bob?ring=r", "BadField"),
    ] {
        assert_eq!(
            refusal(root.revoke_identity(request(identity)).await),
            expected
        );
    }
    for identity in ["server/s9", "operator/bob"] {
        root.revoke_identity(because(b"leaked", request(identity)))
            .await
            .unwrap();
    }
    assert_eq!(
        refusal(connect("operator/bob").list_audit(all()).await),
        "IdentityRevoked"
    );
    root.restore_identity(request("operator/bob"))
        .await
        .unwrap();
    let records = trail(&mut connect("operator/bob"), all()).await;
    assert_eq!(
        records.last().unwrap(),
        "admin/root restore_identity applied"
    );
    let listed = root
        .list_revoked(v1::ListRevokedRequest::default())
        .await
        .unwrap()
        .into_inner();
    let listed: Vec<_> = listed
        .revoked
        .into_iter()
        .map(|entry| [entry.identity, entry.actor, entry.reason])
        .collect();
    assert_eq!(listed, [["server/s9", "admin/root", "leaked"]]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_trail_covers_the_upgrade_backups_and_server_changes() {
    let cluster = Cluster::start(3, |_| {}).await;
    cluster.init_at(7).await;
    let follower = cluster.follower().await;
    let mut admin = cluster.admin(follower);
    until("the upgrade", || async {
        admin
            .clone()
            .finalize_upgrade(v1::FinalizeUpgradeRequest {})
            .await
            .ok()
    })
    .await;
    let backup = admin.save_backup(v1::SaveBackupRequest::default()).await;
    backup.unwrap().into_inner().message().await.unwrap();
    let transfer = v1::TransferLeadershipRequest {
        id: follower as u64,
    };
    until("the transfer", || async {
        let response = admin.clone().transfer_leadership(transfer).await.ok()?;
        response.into_inner().done.then_some(())
    })
    .await;
    assert_eq!(
        trail(&mut admin, all()).await,
        [
            "anonymous init_cluster applied",
            "anonymous finalize_upgrade applied",
            "anonymous save_backup applied",
            "anonymous transfer_leadership started",
            "anonymous transfer_leadership applied",
        ]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_identity_is_not_revoked_while_a_member_is_unreachable() {
    let pki = Pki::new();
    let mut servers = pki.cluster(3).await;
    let follower = servers
        .iter()
        .position(|server| !server.node().standing().is_leader())
        .unwrap();
    servers.remove(follower).shutdown().await;
    let id = follower + 1;
    let mut root = Admin::new(pki.channel("admin/root", &servers[0]));
    let request = v1::IdentityRequest {
        identity: format!("server/s{id}"),
        ..Default::default()
    };
    let status = root.revoke_identity(request).await.unwrap_err();
    let hint = format!("`annulus cluster remove {id}`");
    assert!(status.message().contains(&hint), "{status}");
}
