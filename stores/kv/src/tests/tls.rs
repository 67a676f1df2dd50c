//! Access to data over TLS.

use std::path::Path;

use annulus_client::{Channels, Dial};
use annulus_ring::{Endpoint, NodeId, RingName, Zone};
use annulus_security::{Authority, CA_VALIDITY, CERT_VALIDITY, Identity, Tls};
use tonic::Code;

use super::cluster::Cluster;
use crate::{
    BatchItem, Error, KvClient, KvClientConfig, KvConfig, Server, WriteOptions,
    backup::{self, BackupError, Options},
    pb,
    server::node::Settings,
};

fn dial(dir: &Path, identity: &str) -> Dial {
    let identity: Identity = identity.parse().unwrap();
    let authority = Authority::open(dir).or_else(|_| Authority::create(dir, CA_VALIDITY));
    let issued = authority
        .unwrap()
        .issue(&identity, &[], CERT_VALIDITY)
        .unwrap();
    Some(Tls::load(issued.write(dir, identity.name()).unwrap()).unwrap()).into()
}

async fn cluster(dir: &Path) -> Cluster {
    let settings = |handle| Settings {
        dial: dial(dir, &format!("node/n{handle}")),
        ..Settings::default()
    };
    Cluster::start_with(3, 3, settings).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denied_write_is_final_and_has_a_known_outcome() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster(dir.path()).await;
    let plaintext = cluster.client().await;
    let client = |identity| {
        let config = KvClientConfig {
            dial: dial(dir.path(), identity),
            ..KvClientConfig::default()
        };
        KvClient::with_config(plaintext.ring().clone(), config)
    };
    let allowed = client("client/app?ring=test");
    allowed.put(b"k", "v").await.unwrap();
    for (client, reason) in [
        (client("viewer/v"), "AccessDenied"),
        (client("client/c?ring=other"), "AccessDenied"),
        (plaintext.clone(), "TlsRequired"),
    ] {
        let items = [BatchItem {
            key: "k".into(),
            value: None,
        }];
        let mut results = client.batch(&items, WriteOptions::default()).await;
        results.push(client.delete(b"k").await);
        for error in results.into_iter().map(Result::unwrap_err) {
            assert!(error.to_string().contains(reason), "{error}");
            assert!(
                !error.is_retryable() && !matches!(error, Error::Unknown(_)),
                "{error}"
            );
        }
    }
    assert_eq!(allowed.get(b"k").await.unwrap().value.unwrap(), "v");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_needs_the_same_certificate_as_a_read() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster(dir.path()).await;
    let plaintext = cluster.client().await;
    for (identity, allowed) in [
        ("client/app?ring=test", true),
        ("client/c?ring=other", false),
        ("admin/a", false),
    ] {
        let config = KvClientConfig {
            dial: dial(dir.path(), identity),
            ..KvClientConfig::default()
        };
        let client = KvClient::with_config(plaintext.ring().clone(), config);
        match backup::export(&client, Vec::new(), Options::default(), |_| {}).await {
            Ok(_) => assert!(allowed, "{identity}"),
            Err(BackupError::Rejected { .. }) => assert!(!allowed, "{identity}"),
            Err(error) => panic!("{identity}: {error}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_replicates_only_under_its_own_name() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster(dir.path()).await;
    let endpoint = Endpoint::new(cluster.owner_endpoint()).unwrap();
    let channel = Channels::new(dial(dir.path(), "node/n9")).to(&endpoint);
    let mut replica = pb::replica_client::ReplicaClient::new(channel.unwrap());
    for (sender, expected) in [("n9", None), ("n1", Some(Code::PermissionDenied))] {
        let write = pb::ReplicateRequest {
            sender: sender.to_owned(),
            ..Default::default()
        };
        let confirm = pb::ConfirmReignRequest {
            sender: sender.to_owned(),
            ..Default::default()
        };
        for error in [
            replica.replicate(write).await.err(),
            replica.confirm_reign(confirm).await.err(),
        ] {
            assert_eq!(error.map(|status| status.code()), expected);
        }
    }
}

#[tokio::test]
async fn an_unsuitable_certificate_stops_a_node_before_it_creates_its_directory() {
    for (identity, advertise, cause) in [
        ("client/n1", "localhost:1", "wrong role"),
        ("node/n2", "localhost:1", "expected node/n1"),
        ("node/n1?ring=other", "[::1]:1", "ring test"),
        ("node/n1", "127.0.0.2:1", "wrong host"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let mut config = KvConfig::new(
            data.clone(),
            "127.0.0.1:0".parse().unwrap(),
            RingName::new("test").unwrap(),
            NodeId::new("n1").unwrap(),
            Zone::new("z").unwrap(),
            Vec::new(),
        );
        config.advertise = Some(Endpoint::new(advertise).unwrap());
        config.dial = dial(dir.path(), identity);
        let error = Server::start(config).await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
        assert!(!data.exists());
    }
}
