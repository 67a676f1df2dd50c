//! A test upstream for relays: a snapshot publisher on loopback.

use std::{sync::Arc, time::Duration};

use annulus_proto::{convert::EpochRef, snapshot::encode, v1};
use annulus_publish::{Publisher, Refusal, Settings, Source};
use annulus_relay::Config;
use annulus_ring::{Checksum, Epoch, Generation, RingName, Snapshot};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::{Status, metadata::MetadataMap, transport::server::TcpIncoming};

/// A source that serves only the newest snapshot, and so sends no deltas.
#[derive(Debug)]
struct TestSource(Publisher);

impl Source for TestSource {
    fn publisher(&self) -> &Publisher {
        &self.0
    }

    fn kept(&self, _: &RingName, _: EpochRef) -> Option<v1::SnapshotBytes> {
        None
    }

    fn checksum(&self, _: &RingName, _: (Generation, Epoch)) -> Option<Checksum> {
        None
    }

    fn behind(&self, _: &RingName) -> Duration {
        Duration::ZERO
    }

    fn others(&self) -> Vec<String> {
        Vec::new()
    }

    async fn find(&self, _: &RingName, _: &MetadataMap) -> Result<(), Status> {
        Ok(())
    }

    fn refuse(&self, refusal: Refusal) -> Status {
        Status::invalid_argument(refusal.to_string())
    }
}

/// A running publisher and its endpoint.
pub struct TestPublisher {
    source: Arc<TestSource>,
    pub endpoint: String,
}

impl TestPublisher {
    pub async fn open(snapshot: &Snapshot) -> Self {
        annulus_test_support::cluster_limit::wait_for_turn();
        let relay = Config::new(Vec::new(), "127.0.0.1:0".parse().unwrap());
        let settings = Settings {
            behind: Duration::from_secs(60),
            ..relay.streams
        };
        let source = TestSource(Publisher::new(settings, CancellationToken::new()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let test_publisher = Self {
            source: Arc::new(source),
            endpoint: listener.local_addr().unwrap().to_string(),
        };
        test_publisher.offer(snapshot);
        let service = annulus_publish::service(Arc::clone(&test_publisher.source));
        let server = tonic::transport::Server::builder().add_service(service);
        tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        test_publisher
    }

    pub fn publisher(&self) -> &Publisher {
        &self.source.0
    }

    /// Publishes a snapshot and returns its checksum, for the next snapshot's `previous_checksum`.
    pub fn offer(&self, snapshot: &Snapshot) -> Checksum {
        let encoded = encode(snapshot, &Default::default());
        let place = (snapshot.generation, snapshot.epoch);
        let hub = &self.publisher().hub;
        hub.offer(&snapshot.ring, place, (&encoded).into(), None);
        encoded.checksum
    }
}
