//! Callers exceed each limit of the test's own leader, by a fixed amount, while an operator changes the ring.

use std::{collections::BTreeSet, time::Duration};

use annulus_proto::v1::{self, admin_client::AdminClient, raft_client::RaftClient};
use annulus_security::TlsFiles;
use annulus_tests::{
    cluster::{STARTUP_TIMEOUT, Setup},
    dial,
};
use futures::{Stream, StreamExt as _, stream};
use prost::Message as _;
use tokio::{
    io::AsyncReadExt as _,
    net::TcpStream,
    task::JoinSet,
    time::{sleep, timeout},
};
use tonic::{Code, Request, Status};

use super::{
    RING,
    deployment::{Daemon, Deployment},
    http2::{self, CONTINUATION, Frame, GOAWAY, HEADERS, RST_STREAM, frame},
    wire::{HEALTH, call, reason},
};

const WATCH: &str = "/annulus.v1.Watch/Watch";
const MUTATION_BURST: u32 = 20;
const REQUEST_BYTES: usize = 64 << 10;
const CHUNK_BYTES: u64 = 256 << 10;
const MAX_GROWTH_KIB: u64 = 128 << 10;

struct Scenario {
    deployment: Deployment,
    before: v1::ClusterStatus,
    /// The server's limit on connections and streams. Callers attempt ten times as many.
    limit: u32,
}

impl Scenario {
    async fn start(limit: u32) -> Self {
        let config = format!(
            "[raft]
            # Other tests share the CPU.
            election_timeout_ms = 1000
            [limits]
            handshake_timeout_ms = 2000
            pending_connections = {limit}
            connections_per_identity = {limit}
            streams_per_connection = {limit}
            request_bytes = {REQUEST_BYTES}
            mutations_per_second = 5
            mutation_burst = {MUTATION_BURST}"
        );
        let deployment = Deployment::start(Setup {
            config,
            ..Setup::secure()
        })
        .await;
        Self {
            before: deployment.status().await,
            deployment,
            limit,
        }
    }

    fn leader(&self) -> &Daemon {
        &self.deployment.servers()[self.before.leader_id as usize - 1]
    }

    fn peak_kib(&self) -> u64 {
        let pid = self.deployment.cluster.servers[self.before.leader_id as usize - 1].pid();
        let status =
            std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the leader runs");
        let mut words = status
            .split_whitespace()
            .skip_while(|word| *word != "VmHWM:");
        words
            .nth(1)
            .and_then(|kib| kib.parse().ok())
            .expect("a peak")
    }

    /// Runs `excess`, which exceeds a server limit, while committing changes. Checks that the leader keeps
    /// its Raft term and that its memory stays bounded.
    async fn withstands(&self, excess: impl Future<Output = ()>) {
        let peak = self.peak_kib();
        let mut admin = AdminClient::new(dial::channel(&self.leader().endpoint));
        let mut commits = 0;
        let mut change = async || {
            let request = v1::SetLivenessRequest {
                ring: RING.to_owned(),
                down_ms: Some(60_000 + commits),
                ..Default::default()
            };
            admin
                .set_liveness(request)
                .await
                .expect("every change commits");
            commits += 1;
        };
        change().await;
        let keep_changing = async {
            loop {
                sleep(Duration::from_millis(250)).await;
                change().await;
            }
        };
        tokio::select! {
            () = excess => {}
            () = keep_changing => {}
        }
        let growth = self.peak_kib().saturating_sub(peak);
        println!("{commits} changes committed; the leader's peak memory grew by {growth} KiB");
        assert!(commits > 2, "changes stalled");
        assert!(growth < MAX_GROWTH_KIB);
        assert_eq!(
            self.deployment.status().await.term,
            self.before.term,
            "the leader changed"
        );
        self.deployment.check_logs();
    }

    async fn exceed_every_limit(&self) {
        self.reset_streams().await;
        self.unfinished_header_block().await;
        self.watches_on_one_connection().await;
        self.connections_of_one_identity().await;
        self.large_and_frequent_changes().await;
        self.oversized_snapshots().await;
        self.idle_connections().await;
        self.slow_headers(Vec::new()).await;
    }

    fn stream_ids(&self) -> impl Iterator<Item = u32> {
        (0..10 * self.limit).map(|number| 2 * number + 1)
    }

    fn files(&self) -> TlsFiles {
        self.deployment
            .cluster
            .pki()
            .tls("client/frames")
            .files()
            .clone()
    }

    async fn frames_until_closed(&self, output: impl Stream<Item = Vec<u8>>) -> Vec<Frame> {
        http2::exchange(&self.files(), &self.leader().endpoint, output, |_| false).await
    }

    async fn is_cut_off(&self, output: Vec<u8>) {
        let frames = self.frames_until_closed(stream::iter([output])).await;
        let cause = frames
            .iter()
            .find(|frame| frame.kind == GOAWAY)
            .map(|frame| &frame.payload[4..8]);
        assert_eq!(
            cause,
            Some(&http2::ENHANCE_YOUR_CALM[..]),
            "{:?}",
            frames.last()
        );
    }

    /// Canceled calls use up no streams, so the next call on their connection is answered.
    async fn reset_streams(&self) {
        let open_and_reset = |id| {
            [
                http2::headers(id, WATCH),
                frame(RST_STREAM, 0, id, &http2::CANCEL),
            ]
            .concat()
        };
        let canceled = self.stream_ids().flat_map(open_and_reset).collect();
        let next = 20 * self.limit + 1;
        let output = stream::iter([canceled, http2::request(next, HEALTH, &[])]);
        let is_answer = |frame: &Frame| frame.stream == next && frame.kind == HEADERS;
        let endpoint = &self.leader().endpoint;
        let frames = http2::exchange(&self.files(), endpoint, output, is_answer).await;
        assert!(frames.last().is_some_and(is_answer), "{:?}", frames.last());
    }

    async fn unfinished_header_block(&self) {
        let more = frame(CONTINUATION, 0, 1, &http2::header("a", "b"));
        self.is_cut_off([frame(HEADERS, 0, 1, &[]), more.repeat(1_000)].concat())
            .await;
    }

    /// Sends `first`, and then a request's headers at one byte a second.
    async fn slow_headers(&self, first: Vec<u8>) {
        let slow = stream::iter(http2::headers(3, WATCH)).then(async |byte| {
            sleep(Duration::from_secs(1)).await;
            vec![byte]
        });
        let frames = self
            .frames_until_closed(stream::iter([first]).chain(slow))
            .await;
        assert!(frames.iter().all(|frame| frame.stream != 3), "{frames:?}");
    }

    async fn watches_on_one_connection(&self) {
        let watch = v1::WatchRequest {
            ring: RING.to_owned(),
            ..Default::default()
        }
        .encode_to_vec();
        let output = stream::iter(
            self.stream_ids()
                .map(|id| http2::request(id, WATCH, &watch)),
        );
        let mut unanswered: BTreeSet<_> = self.stream_ids().collect();
        let is_last = |frame: &Frame| unanswered.remove(&frame.stream) && unanswered.is_empty();
        let frames = http2::exchange(&self.files(), &self.leader().endpoint, output, is_last).await;
        let served = frames.iter().filter(|frame| frame.kind == HEADERS).count();
        assert!(served <= self.limit as usize, "{served} watches");
        assert!(
            frames
                .iter()
                .any(|frame| frame.kind == RST_STREAM && frame.payload == http2::REFUSED_STREAM)
        );
    }

    async fn connections_of_one_identity(&self) {
        let connect = async |identity| {
            let channel = self.deployment.channel(identity, self.leader());
            call(&channel, HEALTH, &[]).await.map(|_| channel)
        };
        let mut open = Vec::new();
        for _ in 0..self.limit {
            open.push(connect("client/leaky").await.expect("within the limit"));
        }
        let refused = connect("client/leaky").await.expect_err("over the limit");
        assert_eq!(reason(&refused), "TooManyConnections");
        connect("client/modest")
            .await
            .expect("another identity is served");
    }

    async fn idle_connections(&self) {
        let mut sockets = JoinSet::new();
        for _ in 0..10 * self.limit {
            let socket = TcpStream::connect(&self.leader().endpoint).await;
            let mut socket = socket.expect("a connection");
            sockets.spawn(async move {
                socket
                    .read_u8()
                    .await
                    .expect_err("the server sends nothing")
            });
        }
        let newcomer = self.deployment.channel("client/modest", self.leader());
        call(&newcomer, HEALTH, &[])
            .await
            .expect("a new caller is served");
        timeout(STARTUP_TIMEOUT, sockets.join_all())
            .await
            .expect("the server closes idle connections");
        for reason in ["overload", "timeout"] {
            let series = format!("tls_handshake_failures_total{{reason=\"{reason}\"}}");
            assert!(self.leader().metric(&series) > 0, "{series}");
        }
    }

    async fn large_and_frequent_changes(&self) {
        let admin = AdminClient::new(self.deployment.channel("operator/script", self.leader()));
        let hold = async |bytes| {
            let request = v1::BrakeRequest {
                ring: RING.to_owned(),
                reason: Some("x".repeat(bytes)),
                ..Default::default()
            };
            admin
                .clone()
                .hold_ring(request)
                .await
                .err()
                .as_ref()
                .map(reason)
        };
        assert_eq!(
            hold(REQUEST_BYTES).await.as_deref(),
            Some("RequestTooLarge")
        );
        let burst = stream::iter(0..10 * MUTATION_BURST)
            .map(|_| hold(1))
            .buffered(8);
        let outcomes: BTreeSet<_> = burst.collect().await;
        assert_eq!(outcomes, [None, Some("RateLimited".to_owned())].into());
    }

    /// Announces `total_bytes`, sends `chunks` and leaves the stream open.
    async fn send_snapshot(&self, total_bytes: u64, chunks: u64) -> Status {
        let chunks = (0..chunks).map(move |number| v1::SnapshotChunk {
            meta: Some(v1::SnapshotMeta {
                total_bytes,
                ..Default::default()
            }),
            offset: number * CHUNK_BYTES,
            data: vec![0; CHUNK_BYTES as usize].into(),
            last: false,
        });
        let mut request = Request::new(stream::iter(chunks).chain(stream::pending()));
        request
            .metadata_mut()
            .insert("annulus-to", self.before.leader_id.into());
        request
            .metadata_mut()
            .insert("annulus-max-level", self.before.feature_level.into());
        let mut raft = RaftClient::new(self.deployment.channel("server/faulty", self.leader()));
        let response = timeout(STARTUP_TIMEOUT, raft.install_snapshot(request)).await;
        response
            .expect("the server ends the stream")
            .expect_err("an incomplete snapshot")
    }

    async fn oversized_snapshots(&self) {
        for (announced, cause) in [
            (u64::MAX, "exceeds the limit"),
            (1 << 20, "more than the announced"),
        ] {
            let status = self.send_snapshot(announced, 1_024).await;
            assert!(
                status.code() == Code::ResourceExhausted && status.message().contains(cause),
                "{status}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for handshake timeouts"]
async fn requests_over_the_server_limits_are_rejected_while_changes_keep_committing() {
    let scenario = Scenario::start(50).await;
    scenario.withstands(scenario.exceed_every_limit()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(cluster): needs `ulimit -n 4096`, and waits for the keepalive and snapshot timeouts"]
async fn the_leader_withstands_ten_thousand_connections_and_stalled_streams() {
    let scenario = Scenario::start(1_000).await;
    let excess = async {
        scenario.exceed_every_limit().await;
        let after_a_call = scenario.slow_headers(http2::request(1, HEALTH, &[]));
        let (stalled, ()) = tokio::join!(scenario.send_snapshot(1 << 20, 1), after_a_call);
        assert_eq!(stalled.code(), Code::DeadlineExceeded, "{stalled}");
    };
    scenario.withstands(excess).await;
}
