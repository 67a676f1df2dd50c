//! The same routed call to an in-memory counter, with and without the layer.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use annulus_client::{
    Client,
    grpc::{self, ForwardLayer, Ownership, SlotRecord},
    testing::{TestMember, TestRing},
};
use annulus_counter::{
    api::{Counts, Keys, counter_server},
    subscriber::Counters,
};
use futures::future::join_all;
use tokio::{net::TcpListener, sync::watch};
use tonic::{
    Request, Response, Status,
    service::Routes,
    transport::{Server, server::TcpIncoming},
};

use crate::{
    report::{Goal, Report},
    timing::median,
};

const CALLS_PER_PASS: usize = 2_048;

#[derive(Default)]
struct InMemory(AtomicU64);

#[tonic::async_trait]
impl counter_server::Counter for InMemory {
    async fn add(&self, _: Request<Keys>) -> Result<Response<Counts>, Status> {
        let counts = vec![self.0.fetch_add(1, Ordering::Relaxed) + 1];
        Ok(Response::new(Counts { counts }))
    }

    async fn get(&self, _: Request<Keys>) -> Result<Response<Counts>, Status> {
        let counts = vec![self.0.load(Ordering::Relaxed)];
        Ok(Response::new(Counts { counts }))
    }
}

/// Hashes the key and reads a table, as a store's records would.
struct ByMap(Client, watch::Sender<()>);

impl Ownership for ByMap {
    fn record(&self, key: &[u8], _: &str) -> SlotRecord {
        match self
            .0
            .with_route(key, |route| route.owner().node_id.as_str() == "a")
        {
            Ok(true) => SlotRecord::Serving,
            _ => SlotRecord::Closed {
                as_of: Default::default(),
            },
        }
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.1.subscribe()
    }
}

async fn start(is_layered: bool) -> Counters {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let member = TestMember::new("a").endpoint(listener.local_addr().expect("an address"));
    let client = TestRing::new([member]).client();
    let service = counter_server::CounterServer::new(InMemory::default());
    let routes = if is_layered {
        let records = Arc::new(ByMap(client.clone(), watch::Sender::default()));
        Routes::new(
            ForwardLayer::new(client.clone(), "a".parse().expect("a name"), records).wrap(service),
        )
    } else {
        Routes::new(service)
    };
    let sockets = TcpIncoming::from(listener).with_nodelay(Some(true));
    // The layered node also has the listener's checks, and the plain one has neither.
    match is_layered {
        true => tokio::spawn(
            grpc::server()
                .add_routes(routes)
                .serve_with_incoming(sockets),
        ),
        false => tokio::spawn(
            Server::builder()
                .add_routes(routes)
                .serve_with_incoming(sockets),
        ),
    };
    Counters::new(client)
}

/// Returns the microseconds per call.
async fn pass(counters: &Counters, concurrency: usize) -> f64 {
    let began = Instant::now();
    let caller = |_| {
        let mut counters = counters.clone();
        tokio::spawn(async move {
            for _ in 0..CALLS_PER_PASS / concurrency {
                counters.add("user:42").await.expect("a served call");
            }
        })
    };
    for ended in join_all((0..concurrency).map(caller)).await {
        ended.expect("no call failed");
    }
    began.elapsed().as_secs_f64() * 1e6 / CALLS_PER_PASS as f64
}

pub(super) async fn measure(report: &mut Report, quick: bool) {
    let (plain, layered) = (start(false).await, start(true).await);
    for concurrency in [1, 32] {
        let (mut plain_times, mut ratios) = (Vec::new(), Vec::new());
        for _ in 0..if quick { 5 } else { 41 } {
            let without = pass(&plain, concurrency).await;
            ratios.push(pass(&layered, concurrency).await / without);
            plain_times.push(without);
        }
        report.row(
            format!("layer, {concurrency} caller(s): time against a plain call"),
            median(ratios),
            "x",
            Goal::AtMost(1.1),
            format!("a plain call takes {:.1} us", median(plain_times)),
        );
    }
}
