//! Peer roles, inherited credentials and revocation lists.

use std::{
    fs,
    path::{Path, PathBuf},
};

use annulus_client::{Channels, Dial, explain};
use annulus_proto::{convert::id128_bytes, v1};
use annulus_ring::Endpoint;
use annulus_security::{Authority, CA_VALIDITY, CERT_VALIDITY, Gate, Identity, Limits, Tls};
use tokio::net::TcpListener;

use crate::{
    rings::bytes,
    stub::{Event, Stub, at_epoch, builder, closed_port, until},
};

fn credentials(dir: &Path, identity: &str) -> Tls {
    let identity: Identity = identity.parse().unwrap();
    let authority = Authority::open(dir).or_else(|_| Authority::create(dir, CA_VALIDITY));
    let issued = authority
        .unwrap()
        .issue(&identity, &[], CERT_VALIDITY)
        .unwrap();
    Tls::load(issued.write(dir, identity.name()).unwrap()).unwrap()
}

async fn serve(dir: &Path, identity: &str) -> Stub {
    let gate = Gate::new(Some(credentials(dir, identity)), Limits::default());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    Stub::serve(
        listener,
        &gate,
        Box::new(|_, _| vec![Event::Full(bytes(1))]),
    )
}

fn revoke(cluster: u128, version: u64, identity: &str) -> Event {
    Event::Servers(v1::ServerList {
        cluster_id: id128_bytes(cluster),
        generation: 1,
        revocations: Some(v1::Revocations {
            identities: vec![identity.to_owned()],
            history: 0,
            version,
        }),
        ..v1::ServerList::default()
    })
}

#[tokio::test]
async fn snapshots_come_only_from_servers_and_relays() {
    let dir = tempfile::tempdir().unwrap();
    let tls = credentials(dir.path(), "client/app");
    let watch = |stub: &Stub| {
        let builder = builder([&*stub.endpoint()]).tls(tls.clone());
        builder.dial(Dial::default()).connect_lazy().unwrap()
    };
    for identity in ["server/s1", "relay/r1"] {
        let stub = serve(dir.path(), identity).await;
        at_epoch(&watch(&stub), 1).await;
    }
    let node = serve(dir.path(), "node/n1").await;
    let client = watch(&node);
    until("the role is rejected", || {
        client
            .status()
            .last_error
            .is_some_and(|error| error.contains("wrong role"))
    })
    .await;
    assert!(node.requests().is_empty());
}

#[tokio::test]
async fn node_channels_inherit_tls_and_expect_a_node_of_the_ring() {
    let dir = tempfile::tempdir().unwrap();
    let server = closed_port();
    let client = builder([server.endpoint()]).tls(credentials(dir.path(), "client/app"));
    let channels = Channels::new(client.connect_lazy().unwrap().node_dial(Dial::default()));
    let call = async |identity| {
        let stub = serve(dir.path(), identity).await;
        let channel = channels.to(&Endpoint::new(stub.endpoint()).unwrap());
        let mut client = v1::watch_client::WatchClient::new(channel.unwrap());
        client
            .report_applied(v1::ReportAppliedRequest::default())
            .await
    };
    call("node/n1").await.unwrap();
    for (identity, cause) in [
        ("node/n2?ring=other", "does not cover"),
        ("server/s1", "wrong role"),
    ] {
        let status = call(identity).await.unwrap_err();
        assert!(explain::status(&status).contains(cause), "{status}");
        assert!(explain::never_sent(&status));
    }
}

#[tokio::test]
async fn a_lagging_or_foreign_server_cannot_undo_a_revocation() {
    let dir = tempfile::tempdir().unwrap();
    let tls = credentials(dir.path(), "client/app");
    let dial = Dial::from(Some(tls.clone()));
    for (server, version, identity) in [("server/s1", 2, "node/new"), ("server/s2", 1, "node/old")]
    {
        let stub = serve(dir.path(), server).await;
        let client = builder([&*stub.endpoint()]).dial(dial.clone());
        let client = client.connect_lazy().unwrap();
        at_epoch(&client, 1).await;
        stub.send(revoke(7, version, identity));
        stub.send(revoke(8, 9, "node/foreign"));
        until("the client reconnects", || stub.requests().len() > 1).await;
        assert_eq!(tls.revoked(), ["node/new"]);
    }
}

/// A client with a cache directory, whose server has revoked `node/a`.
struct Cached {
    dir: tempfile::TempDir,
    server: Stub,
    _client: annulus_client::Client,
}

impl Cached {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let server = serve(dir.path(), "server/s1").await;
        let client = builder([&*server.endpoint()]).tls(credentials(dir.path(), "client/app"));
        let client = client.cache_dir(dir.path()).connect_lazy().unwrap();
        until("the snapshot is cached", || {
            client.status().cached.is_some()
        })
        .await;
        server.send(revoke(7, 1, "node/a"));
        let cached = Self {
            dir,
            server,
            _client: client,
        };
        until("the list is saved", || cached.file("revocations").exists()).await;
        cached
    }

    fn file(&self, extension: &str) -> PathBuf {
        self.dir.path().join(format!("{:032x}.{extension}", 7))
    }

    /// Starts another client from the directory, without a server. Returns whether it has a snapshot, and
    /// the identities that it refuses.
    fn restart(&self, cluster: Option<u128>) -> (bool, String) {
        let (server, certs) = (closed_port(), tempfile::tempdir().unwrap());
        let tls = credentials(certs.path(), "client/app");
        let mut client = builder([server.endpoint()]).tls(tls.clone());
        if let Some(cluster) = cluster {
            client = client.cluster_id(annulus_ring::ClusterId(cluster));
        }
        let client = client.cache_dir(self.dir.path()).connect_lazy().unwrap();
        (client.held().is_some(), tls.revoked().join(","))
    }
}

#[tokio::test]
async fn a_restarted_client_knows_the_revocations_of_its_own_cluster_only() {
    let cached = Cached::start().await;
    assert_eq!(cached.restart(None), (true, "node/a".to_owned()));
    assert_eq!(cached.restart(Some(8)), (false, String::new()));
}

#[tokio::test]
async fn a_cached_snapshot_is_used_without_a_revocation_file_but_not_with_a_damaged_one() {
    let cached = Cached::start().await;
    fs::write(cached.file("revocations"), [1; 64]).unwrap();
    assert_eq!(cached.restart(None), (false, String::new()));
    fs::remove_file(cached.file("revocations")).unwrap();
    assert_eq!(cached.restart(None), (true, String::new()));
}

#[tokio::test]
async fn an_unsaved_revocation_disables_the_cache_until_a_retry_saves_it() {
    let cached = Cached::start().await;
    let is_empty = || fs::read(cached.file("revocations")).unwrap().is_empty();
    fs::create_dir(cached.file("tmp")).unwrap();
    cached.server.send(revoke(7, 2, "node/b"));
    until("the save fails", is_empty).await;
    assert_eq!(cached.restart(None), (false, String::new()));
    fs::remove_dir(cached.file("tmp")).unwrap();
    until("the retry succeeds", || !is_empty()).await;
    assert_eq!(cached.restart(None), (true, "node/b".to_owned()));
}
