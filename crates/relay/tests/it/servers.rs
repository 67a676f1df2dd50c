//! A relay follows its cluster to new servers, and never serves another cluster's clients.

use std::{net::SocketAddr, time::Duration};

use crate::test_publisher::TestPublisher;
use annulus_client::Client;
use annulus_proto::v1;
use annulus_relay::{Config, Relay};
use annulus_ring::{
    Checksum, ClusterId, Epoch, Generation, HashName, Layout, Replication, RingName, SlotTable,
    Snapshot, snapshot::FORMAT,
};
use annulus_security::{Authority, CA_VALIDITY, CERT_VALIDITY, Limits, Mode, Tls};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

const CLUSTER: ClusterId = ClusterId(1);
const TIMEOUT: Duration = Duration::from_secs(60);

fn ring(name: &str, epoch: u64) -> Snapshot {
    Snapshot {
        format: FORMAT,
        cluster_id: CLUSTER,
        ring: RingName::new(name).unwrap(),
        generation: Generation(0),
        epoch: Epoch(epoch),
        previous_checksum: Checksum::default(),
        created_at_ms: 0,
        layout: Layout {
            placement_version: 1,
            hash: HashName::Xxh3_64,
            seed: 0,
            replication: Replication { rf: 1, w: 1, r: 1 },
            slots: SlotTable::empty(4, 1),
        },
        members: Vec::new(),
        transition: None,
    }
}

#[tokio::test]
async fn a_relay_survives_the_replacement_of_its_upstream() {
    let old = TestPublisher::open(&ring("a", 1)).await;
    let upstream = vec![old.endpoint.parse().unwrap()];
    let config = Config::new(upstream, "127.0.0.1:0".parse().unwrap());
    let relay = Relay::start(config).await.unwrap();
    let builder = |ring| Client::builder(ring).endpoints([relay.local_addr()]);
    let client = builder("a").connect_lazy().unwrap();
    client.ready(TIMEOUT).await.unwrap();

    let new = TestPublisher::open(&ring("a", 5)).await;
    old.publisher()
        .hub
        .announce(CLUSTER, vec![new.endpoint.clone()], 1);
    old.publisher().stop.cancel();
    client.wait_newer_than(Epoch(1), TIMEOUT).await.unwrap();

    // Another cluster takes over the configured address before ring b is first requested.
    old.publisher().hub.announce(ClusterId(2), Vec::new(), 1);
    old.offer(&Snapshot {
        cluster_id: ClusterId(2),
        ..ring("b", 9)
    });
    new.offer(&ring("b", 1));
    let late = builder("b").connect_lazy().unwrap();
    assert_eq!(late.ready(TIMEOUT).await.unwrap().epoch, Epoch(1));

    let foreign = builder("a")
        .cluster_id(ClusterId(2))
        .connect_lazy()
        .unwrap();
    let both = format!(
        "server belongs to cluster {CLUSTER}, expected {}",
        ClusterId(2)
    );
    wait_for_error(&foreign, &both).await;
}

async fn wait_for_error(client: &Client, text: &str) {
    let last_error = || client.status().last_error.unwrap_or_default();
    until(text, || last_error().contains(text)).await;
}

#[tokio::test]
async fn a_revocation_and_its_reversal_propagate_through_a_chain_of_relays() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::create(dir.path(), CA_VALIDITY).unwrap();
    let tls = |identity: &str, mode| {
        let identity = identity.parse().unwrap();
        let issued = authority.issue(&identity, &[], CERT_VALIDITY).unwrap();
        Tls::load_with_mode(issued.write(dir.path(), identity.name()).unwrap(), mode).unwrap()
    };
    let relay = |upstream: String, tls| {
        let config = Config::new(
            vec![upstream.parse().unwrap()],
            "127.0.0.1:0".parse().unwrap(),
        );
        Relay::start_secure(config, tls, Limits::default())
    };
    let source = TestPublisher::open(&ring("a", 1)).await;
    let hub = &source.publisher().hub;
    hub.announce(CLUSTER, Vec::new(), 1);
    let first = relay(source.endpoint.clone(), tls("relay/first", Mode::Accept))
        .await
        .unwrap();
    let last = relay(
        first.local_addr().to_string(),
        tls("relay/last", Mode::Require),
    )
    .await
    .unwrap();
    let client = Client::builder("a")
        .endpoints([last.local_addr()])
        .tls(tls("client/app", Mode::Require))
        .connect_lazy()
        .unwrap();
    client.ready(TIMEOUT).await.unwrap();

    let announce = |version, identities| {
        hub.announce_revocations(v1::Revocations {
            identities,
            history: 0,
            version,
        })
    };
    announce(2, vec!["client/app".to_owned()]);
    // An older list must not replace it.
    announce(1, Vec::new());
    wait_for_error(&client, "client/app is revoked").await;

    announce(3, Vec::new());
    source.offer(&ring("a", 5));
    client.wait_newer_than(Epoch(1), TIMEOUT).await.unwrap();
}

async fn until(what: &str, condition: impl Fn() -> bool) {
    let met = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, met).await.expect(what);
}

#[tokio::test]
async fn a_restarted_relay_enforces_and_lifts_a_revocation_before_any_reader_names_a_ring() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::create(dir.path(), CA_VALIDITY).unwrap();
    let issued = authority.issue(&"relay/r".parse().unwrap(), &[], CERT_VALIDITY);
    let files = issued.unwrap().write(dir.path(), "r").unwrap();
    let start = async |rings, version, identities| {
        let source = TestPublisher::open(&ring("a", 1)).await;
        let hub = &source.publisher().hub;
        hub.announce(CLUSTER, Vec::new(), 1);
        hub.announce_revocations(v1::Revocations {
            identities,
            history: 0,
            version,
        });
        let upstream = vec![source.endpoint.parse().unwrap()];
        let config = Config {
            rings,
            cache_dir: Some(dir.path().to_owned()),
            ..Config::new(upstream, "127.0.0.1:0".parse().unwrap())
        };
        let tls = Tls::load_with_mode(files.clone(), Mode::Accept).unwrap();
        let relay = Relay::start_secure(config, tls.clone(), Limits::default());
        (source, relay.await.unwrap(), tls)
    };
    let rings = vec![RingName::new("a").unwrap()];
    let (_source, relay, _) = start(rings, 2, vec!["client/app".to_owned()]).await;
    for file in [
        "a.snapshot".to_owned(),
        format!("{:032x}.revocations", CLUSTER.0),
    ] {
        until(&file, || dir.path().join(&file).exists()).await;
    }
    relay.shutdown().await;

    let (lagging, _relay, tls) = start(Vec::new(), 1, Vec::new()).await;
    assert_eq!(tls.revoked(), ["client/app"]);
    let lifted = v1::Revocations {
        version: 3,
        ..v1::Revocations::default()
    };
    lagging.publisher().hub.announce_revocations(lifted);
    until("the revocation is lifted", || tls.revoked().is_empty()).await;
}

async fn scrape(address: SocketAddr) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream
        .write_all(b"GET /metrics HTTP/1.0\r\n\r\n")
        .await
        .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn a_relay_exports_snapshot_age_until_the_ring_is_deleted() {
    const AGE: &str = "annulus_client_snapshot_age_seconds{ring=\"a\"}";
    let test_publisher = TestPublisher::open(&ring("a", 1)).await;
    let any_port = "127.0.0.1:0".parse().unwrap();
    let mut config = Config::new(vec![test_publisher.endpoint.parse().unwrap()], any_port);
    config.metrics_listen = Some(any_port);
    let relay = Relay::start(config).await.unwrap();
    let metrics = relay.metrics_addr().unwrap();
    let builder = Client::builder("a").endpoints([relay.local_addr()]);
    builder
        .connect_lazy()
        .unwrap()
        .ready(TIMEOUT)
        .await
        .unwrap();
    assert!(scrape(metrics).await.contains(AGE));

    test_publisher.publisher().hub.retain(|_| false);
    let removed = async {
        while scrape(metrics).await.contains(AGE) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, removed).await.unwrap();
}
