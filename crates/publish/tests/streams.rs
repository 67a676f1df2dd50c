//! Watch streams as a gRPC client sees them, when the source lags, recovers or stops.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use annulus_proto::{
    convert::EpochRef,
    v1::{self, bye::Reason, watch_client::WatchClient, watch_event::Event},
};
use annulus_publish::{Publisher, Refusal, Settings, Source};
use annulus_ring::{Checksum, Epoch, Generation, RingName};
use prometheus_client::{encoding::text, registry::Registry};
use tokio_util::sync::CancellationToken;
use tonic::{
    Status, Streaming,
    metadata::MetadataMap,
    transport::{Channel, Endpoint, server::TcpIncoming},
};

const RING: &str = "r";
const HOUR: Duration = Duration::from_secs(3_600);

/// A source that stores no older snapshots and reports the lag that the test sets.
struct TestSource {
    publisher: Publisher,
    behind_ms: AtomicU64,
}

impl Source for TestSource {
    fn publisher(&self) -> &Publisher {
        &self.publisher
    }

    fn kept(&self, _: &RingName, _: EpochRef) -> Option<v1::SnapshotBytes> {
        None
    }

    fn checksum(&self, _: &RingName, _: (Generation, Epoch)) -> Option<Checksum> {
        None
    }

    fn behind(&self, _: &RingName) -> Duration {
        Duration::from_millis(self.behind_ms.load(Ordering::Relaxed))
    }

    fn others(&self) -> Vec<String> {
        ["a:1", "b:1", "c:1"].map(str::to_owned).into()
    }

    async fn find(&self, _: &RingName, _: &MetadataMap) -> Result<(), Status> {
        Ok(())
    }

    fn refuse(&self, refusal: Refusal) -> Status {
        Status::invalid_argument(refusal.to_string())
    }
}

struct TestServer {
    source: Arc<TestSource>,
    channel: Channel,
}

impl TestServer {
    async fn start() -> Self {
        let settings = Settings {
            progress: Duration::from_millis(50),
            behind: Duration::from_secs(5),
            ahead: Duration::from_secs(5),
            streams: 1_000,
            streams_per_address: 0,
        };
        let source = Arc::new(TestSource {
            publisher: Publisher::new(settings, CancellationToken::new()),
            behind_ms: AtomicU64::new(0),
        });
        let address = "127.0.0.1:0".parse().expect("an address");
        let incoming = TcpIncoming::bind(address).expect("a free port");
        let address = incoming.local_addr().expect("it is bound");
        let serving = tonic::transport::Server::builder()
            .add_service(annulus_publish::service(Arc::clone(&source)))
            .serve_with_incoming(incoming);
        tokio::spawn(serving);
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
        let channel = endpoint.connect().await.expect("it listens");
        let served = Self { source, channel };
        served.publish(7);
        served
    }

    fn publish(&self, epoch: u64) {
        let bytes = v1::SnapshotBytes {
            checksum: vec![epoch as u8; 32].into(),
            ..v1::SnapshotBytes::default()
        };
        let ring = RING.parse().expect("a name");
        let place = (Generation(0), Epoch(epoch));
        self.source.publisher.hub.offer(&ring, place, bytes, None);
    }

    fn is_behind(&self, behind: Duration) {
        let behind = behind.as_millis() as u64;
        self.source.behind_ms.store(behind, Ordering::Relaxed);
    }

    async fn watch(&self, have: Option<u64>, patient: bool) -> Streaming<v1::WatchEvent> {
        let have = have.map(|epoch| v1::EpochRef {
            generation: 0,
            epoch,
            checksum: vec![epoch as u8; 32].into(),
        });
        let request = v1::WatchRequest {
            ring: RING.to_owned(),
            have,
            patient,
            ..v1::WatchRequest::default()
        };
        let opened = WatchClient::new(self.channel.clone()).watch(request).await;
        opened.expect("a stream").into_inner()
    }

    fn skipped(&self) -> String {
        let mut registry = Registry::default();
        self.source.publisher.metrics.register(&mut registry);
        let mut page = String::new();
        text::encode(&mut page, &registry).expect("a string takes everything");
        let line = page
            .lines()
            .find(|line| line.starts_with("watch_epochs_skipped_total{"));
        line.and_then(|line| line.rsplit(' ').next())
            .unwrap_or("none")
            .to_owned()
    }
}

async fn next(stream: &mut Streaming<v1::WatchEvent>) -> Event {
    let event = tokio::time::timeout(Duration::from_secs(20), stream.message()).await;
    let event = event.expect("an event in time").expect("it is whole");
    event
        .expect("the stream goes on")
        .event
        .expect("it says something")
}

/// Reads the stream up to its final `Bye` event.
async fn bye(mut stream: Streaming<v1::WatchEvent>) -> v1::Bye {
    loop {
        if let Event::Bye(bye) = next(&mut stream).await {
            return bye;
        }
    }
}

#[tokio::test]
async fn a_stopping_server_redirects_its_readers_evenly_to_the_other_servers() {
    let served = TestServer::start().await;
    let mut streams = Vec::new();
    for _ in 0..30 {
        streams.push(served.watch(Some(7), false).await);
    }
    served.source.publisher.stop.cancel();
    let mut first: BTreeMap<String, u32> = BTreeMap::new();
    for stream in streams {
        let bye = bye(stream).await;
        assert_eq!(bye.reason(), Reason::Shutdown);
        assert_eq!(bye.try_endpoints.len(), 3, "everybody is told all of them");
        *first.entry(bye.try_endpoints[0].clone()).or_default() += 1;
    }
    let alike = ["a:1", "b:1", "c:1"].map(|one| (one.to_owned(), 10));
    assert_eq!(first, alike.into());
}

#[tokio::test]
async fn a_lagging_server_reports_its_lag_before_it_sends_a_snapshot() {
    let served = TestServer::start().await;
    served.is_behind(HOUR);
    let mut stream = served.watch(None, false).await;
    let Event::Progress(late) = next(&mut stream).await else {
        panic!("how old it is comes before the snapshot");
    };
    assert_eq!((late.epoch, late.behind_ms), (0, 3_600_000));
    assert!(matches!(next(&mut stream).await, Event::Full(_)));
    assert_eq!(bye(stream).await.reason(), Reason::Behind);
    // A source that is up to date sends the snapshot without a progress event first.
    served.is_behind(Duration::ZERO);
    let mut stream = served.watch(None, false).await;
    assert!(matches!(next(&mut stream).await, Event::Full(_)));
}

#[tokio::test]
async fn a_reader_with_no_other_server_stays_connected_while_there_is_no_leader() {
    let served = TestServer::start().await;
    served.is_behind(HOUR);
    let mut stream = served.watch(Some(7), true).await;
    for _ in 0..5 {
        let Event::Progress(progress) = next(&mut stream).await else {
            panic!("there is nowhere better to go");
        };
        assert_eq!(progress.behind_ms, 3_600_000);
    }
    // The leader is back, and the reader that stayed gets the new epoch at once.
    served.is_behind(Duration::ZERO);
    served.publish(8);
    loop {
        match next(&mut stream).await {
            Event::Progress(_) => {}
            Event::Full(_) => break,
            other => panic!("{other:?}"),
        }
    }
    // A progress event follows immediately, to report that the snapshot is current.
    let Event::Progress(fresh) = next(&mut stream).await else {
        panic!("how old the snapshot is was said otherwise before");
    };
    assert_eq!((fresh.epoch, fresh.behind_ms), (8, 0));
}

#[tokio::test]
async fn epochs_missed_before_a_stream_opens_are_not_counted_as_skipped() {
    let served = TestServer::start().await;
    let mut stream = served.watch(Some(2), false).await;
    assert!(matches!(next(&mut stream).await, Event::Full(_)));
    assert_eq!(served.skipped(), "0");
    // Three epochs are published before the stream's task runs, so only the last one is sent.
    (8..=10).for_each(|epoch| served.publish(epoch));
    while !matches!(next(&mut stream).await, Event::Full(_)) {}
    assert_eq!(served.skipped(), "2");
}
