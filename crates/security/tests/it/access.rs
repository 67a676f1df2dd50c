use annulus_security::Limits;

use crate::support::*;

#[tokio::test]
async fn a_call_needs_an_access_rule_an_allowed_role_and_a_certificate_for_the_ring() {
    let pki = Pki::new();
    let server = pki.server(Limits::default());
    for (path, allowed, denied) in [
        (JOIN, "operator/x", "viewer/x"),
        (JOIN, "admin/x?ring=a", "admin/x?ring=b"),
        (
            "/annulus.v1.Admin/ListEpochs",
            "viewer/x?ring=a",
            "viewer/x?ring=b",
        ),
        ("/annulus.v1.Admin/SaveBackup", "admin/x", "admin/x?ring=a"),
        ("/annulus.v1.Raft/Append", "server/x", "admin/x"),
        ("/annulus.v1.Peer/Pull", "node/x?ring=a", "node/x?ring=b"),
        ("/app.Data/Get", "client/x", "viewer/x"),
    ] {
        let seen = call(&server.dial(&pki.tls(allowed)), path).await;
        assert_eq!(Some(&*seen), allowed.split('?').next(), "{path}");
        assert_eq!(
            call(&server.dial(&pki.tls(denied)), path).await,
            "AccessDenied",
            "{path}"
        );
    }
    let admin = server.dial(&pki.tls("admin/x"));
    assert_eq!(
        call(&admin, "/annulus.v1.Admin/Unlisted").await,
        "AccessDenied"
    );
    server
        .wait_for_metric("denied_calls_total{reason=\"AccessDenied\"} 8")
        .await;
}

#[tokio::test]
async fn a_watch_is_denied_unless_the_certificate_covers_all_of_its_rings() {
    let pki = Pki::new();
    let channel = pki
        .server(Limits::default())
        .dial(&pki.tls("client/c?ring=a&ring=b"));
    for (first, also, expected) in [
        ("a", "b", "client/c"),
        ("a", "c", "AccessDenied"),
        ("c", "a", "AccessDenied"),
    ] {
        let mut request = fields(first, "");
        request.also.push(fields(also, ""));
        assert_eq!(send(&channel, WATCH, request).await, expected);
    }
}

#[tokio::test]
async fn only_a_server_may_forward_a_call_and_the_original_callers_rights_apply() {
    let pki = Pki::new();
    let server = pki.server(Limits::default());
    server
        .gate
        .tls()
        .unwrap()
        .set_revoked(["admin/gone".into()]);
    let follower = server.dial(&pki.tls("server/follower"));
    for (caller, expected) in [
        ("annulus://operator/o", "operator/o"),
        ("annulus://operator/o?ring=b", "AccessDenied"),
        ("annulus://viewer/v", "AccessDenied"),
        ("annulus://admin/gone", "IdentityRevoked"),
        ("anonymous", "TlsRequired"),
        ("", "AccessDenied"),
    ] {
        assert_eq!(join_as(&follower, caller).await, expected, "{caller}");
    }
    let admin = server.dial(&pki.tls("admin/a"));
    assert_eq!(
        join_as(&admin, "annulus://operator/o").await,
        "AccessDenied"
    );
}

#[tokio::test]
async fn revocation_closes_streams_and_can_be_undone() {
    let pki = Pki::new();
    let server = pki.server(Limits::default());
    let channel = server.dial(&pki.tls("viewer/v"));
    let mut stream = watch(&channel).await.unwrap();
    server.gate.tls().unwrap().set_revoked(["viewer/v".into()]);
    assert!(bounded(stream.message()).await.is_err());
    until(async || call(&channel, WATCH).await == "IdentityRevoked").await;
    server.gate.tls().unwrap().set_revoked([]);
    assert_eq!(call(&channel, WATCH).await, "viewer/v");
}

#[tokio::test]
async fn an_outgoing_connection_closes_when_its_peer_is_revoked() {
    let pki = Pki::new();
    let tls = pki.tls("node/n");
    let channel = pki.server(Limits::default()).dial(&tls);
    assert_eq!(call(&channel, WATCH).await, "node/n");
    tls.set_revoked(["server/s".into()]);
    until(async || call(&channel, WATCH).await.contains("server/s is revoked")).await;
}
