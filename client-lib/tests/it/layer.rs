//! `ForwardLayer` on loopback, and the hop count of requests that a service passes on itself.

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use annulus_client::{
    Client, Router, RouterConfig,
    grpc::{ForwardLayer, Ownership, RingChannel, RouteBy, SlotRecord, headers},
    ring::{Epoch, Generation},
    testing::{TestMember, TestRing},
};
use bytes::Bytes;
use futures::{StreamExt as _, future::BoxFuture};
use http::{Request, Response};
use http_body_util::BodyExt as _;
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{
    Code, Status,
    body::Body,
    server::NamedService,
    transport::{Endpoint, Server, server::TcpIncoming},
};
use tower::{Layer as _, Service, ServiceExt as _};

const PATH: &str = "/test.Service/Call";
const KEY_HEADER: &str = "aw==";
pub const CLOSED: SlotRecord = SlotRecord::Closed {
    as_of: (Generation(0), Epoch(0)),
};

#[derive(Clone)]
pub struct Handler(
    pub Arc<dyn Fn(Request<Body>) -> BoxFuture<'static, Response<Body>> + Send + Sync>,
);

impl NamedService for Handler {
    const NAME: &'static str = "test.Service";
}

impl Service<Request<Body>> for Handler {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let response = self.0(request);
        Box::pin(async { Ok(response.await) })
    }
}

/// Streams the request's body back, and shows its headers as `saw-NAME`.
pub fn echo(name: &'static str) -> Handler {
    Handler(Arc::new(move |request| {
        let mut response = Response::builder().header("served-by", name);
        for (header, value) in request.headers() {
            response = response.header(format!("saw-{header}"), value);
        }
        Box::pin(async { response.body(request.into_body()).unwrap() })
    }))
}

/// One record for every slot.
struct Records(std::sync::Mutex<SlotRecord>, watch::Sender<()>);

impl Ownership for Records {
    fn record(&self, key: &[u8], method: &str) -> SlotRecord {
        assert_eq!((key, method), (&b"k"[..], PATH));
        self.0.lock().unwrap().clone()
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.1.subscribe()
    }
}

/// A node with its own map, so that it can lag.
struct Node {
    map: TestRing,
    records: Arc<Records>,
    layer: ForwardLayer,
    address: String,
}

impl Node {
    async fn start(name: &'static str, owner: TestMember, record: SlotRecord) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (map, records) = (
            TestRing::new([owner]),
            Arc::new(Records(record.into(), Default::default())),
        );
        let layer = ForwardLayer::new(map.client(), name.parse().unwrap(), records.clone());
        let server = Server::builder().add_service(layer.layer(echo(name)));
        tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        Self {
            map,
            records,
            layer,
            address,
        }
    }

    fn record(&self, record: SlotRecord) {
        *self.records.0.lock().unwrap() = record;
        self.records.1.send_replace(());
    }

    fn version(&self) -> (Generation, Epoch) {
        self.map.client().held().unwrap().order()
    }

    async fn send(&self, extra: &[(&'static str, &str)], body: Body) -> Response<Body> {
        let mut request = Request::post(PATH)
            .header(headers::KEY, KEY_HEADER)
            .body(body)
            .unwrap();
        for (name, value) in extra {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        let channel = Endpoint::from_shared(format!("http://{}", self.address))
            .unwrap()
            .connect_lazy();
        timeout(Duration::from_secs(30), channel.oneshot(request))
            .await
            .unwrap()
            .unwrap()
    }

    async fn call(&self, extra: &[(&'static str, &str)]) -> Response<Body> {
        self.send(extra, Body::empty()).await
    }

    async fn holds(&self, requests: u64) {
        let is_held = async {
            while self.layer.stats().held < requests {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(Duration::from_secs(30), is_held).await.unwrap();
    }
}

/// The node `b`, which serves, and how a map names it.
async fn owner() -> (Node, TestMember) {
    let node = Node::start("b", "b".into(), SlotRecord::Serving).await;
    let member = TestMember::new("b").endpoint(&node.address);
    (node, member)
}

pub fn header<'a>(response: &'a Response<Body>, name: &str) -> &'a str {
    response
        .headers()
        .get(name)
        .map_or("none", |value| value.to_str().unwrap())
}

pub fn code(response: &Response<Body>) -> Code {
    Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code())
}

fn channel(client: Client) -> RingChannel {
    RingChannel::new(Router::new(client, RouterConfig::default()))
}

fn routed(mut request: Request<Body>) -> Request<Body> {
    *request.uri_mut() = PATH.parse().unwrap();
    request.extensions_mut().insert(RouteBy::owner_of("k"));
    request
}

#[tokio::test]
async fn an_outdated_clients_request_reaches_the_owner_and_makes_it_refresh() {
    let (b, member) = owner().await;
    let a = Node::start("a", member, CLOSED).await;
    a.map.advance();
    let client = TestRing::new([TestMember::new("a").endpoint(&a.address)]).client();
    let response = channel(client.clone())
        .oneshot(routed(Request::default()))
        .await
        .unwrap();
    assert_eq!(header(&response, "served-by"), "b");
    assert_eq!(header(&response, "saw-annulus-hops"), "2");
    assert_eq!(header(&response, "saw-annulus-node"), "b");
    assert_eq!(header(&response, "annulus-misdirected"), "false");
    assert_eq!(client.status().refresh_count, 1);
    let stats = a.layer.stats();
    assert_eq!((stats.stale, stats.forwarded, stats.refused), (1, 1, 0));
    // The forwarder's epoch is ahead of the owner's.
    assert_eq!(b.map.client().status().refresh_count, 1);
}

#[tokio::test]
async fn forwarding_keeps_metadata_and_the_deadline_and_adds_none() {
    let (_b, member) = owner().await;
    let a = Node::start("a", member, CLOSED).await;
    let response = a.call(&[("trace", "abc"), ("grpc-timeout", "48H")]).await;
    assert_eq!(header(&response, "saw-trace"), "abc");
    let left = annulus_proto::convert::grpc_timeout(header(&response, "saw-grpc-timeout")).unwrap();
    assert!(
        (47 * 3_600..48 * 3_600).contains(&left.as_secs()),
        "{left:?}"
    );
    assert_eq!(header(&a.call(&[]).await, "saw-grpc-timeout"), "none");
}

#[tokio::test]
async fn a_forwarded_stream_flows_in_both_directions_before_it_ends() {
    let (_b, member) = owner().await;
    let a = Node::start("a", member, CLOSED).await;
    let (sender, messages) = mpsc::unbounded_channel();
    let messages = UnboundedReceiverStream::new(messages).map(Ok::<Bytes, Infallible>);
    let body = Body::new(axum::body::Body::from_stream(messages));
    let mut echoed = a.send(&[], body).await.into_body();
    for message in ["one", "two"] {
        sender.send(message.into()).unwrap();
        assert_eq!(
            echoed.frame().await.unwrap().unwrap().into_data().unwrap(),
            message
        );
    }
}

#[tokio::test]
async fn a_fenced_slots_request_waits_until_the_node_serves_it_or_the_map_names_another() {
    let (_b, member) = owner().await;
    let a = Node::start("a", "a".into(), CLOSED).await;
    let fenced = SlotRecord::Closed { as_of: a.version() };
    a.record(fenced.clone());
    let unfence = async {
        a.holds(1).await;
        a.record(SlotRecord::Serving);
    };
    assert_eq!(
        header(&tokio::join!(a.call(&[]), unfence).0, "served-by"),
        "a"
    );
    a.record(fenced);
    let switch = async {
        a.holds(2).await;
        a.map.join(member);
        a.map.remove("a");
    };
    assert_eq!(
        header(&tokio::join!(a.call(&[]), switch).0, "served-by"),
        "b"
    );
}

#[tokio::test]
async fn a_held_request_is_refused_before_its_deadline() {
    let (a, began) = (Node::start("a", "a".into(), CLOSED).await, Instant::now());
    let response = a.call(&[("grpc-timeout", "1S")]).await;
    assert_eq!(
        (code(&response), header(&response, headers::REFUSED)),
        (Code::Unavailable, "sealed")
    );
    assert!(began.elapsed() >= Duration::from_millis(500));
    assert_eq!(a.layer.stats().refused, 1);
}

#[tokio::test]
async fn a_record_that_is_newer_than_the_map_decides_where_a_request_goes() {
    let (b, _) = owner().await;
    let a = Node::start("a", "earlier".into(), CLOSED).await;
    let as_of = (a.version().0, a.version().1.next());
    a.record(SlotRecord::Closed { as_of });
    let retain = async {
        a.holds(1).await;
        let (node, endpoint) = ("b".parse().unwrap(), b.address.parse().unwrap());
        a.record(SlotRecord::Elsewhere {
            as_of,
            node,
            endpoint,
        });
    };
    let response = tokio::join!(a.call(&[]), retain).0;
    assert_eq!(header(&response, "served-by"), "b");
    assert_eq!(header(&response, headers::EPOCH), as_of.1.to_string());
}

#[tokio::test]
async fn a_node_that_is_behind_its_caller_refreshes_and_waits_for_its_activation() {
    let (_b, member) = owner().await;
    let a = Node::start("a", member, CLOSED).await;
    let (generation, epoch) = (a.version().0.to_string(), a.version().1.next().to_string());
    let activate = async {
        a.holds(1).await;
        a.record(SlotRecord::Serving);
    };
    let stamp = [
        (headers::GENERATION, &*generation),
        (headers::EPOCH, &*epoch),
    ];
    assert_eq!(
        header(&tokio::join!(a.call(&stamp), activate).0, "served-by"),
        "a"
    );
    assert_eq!(a.map.client().status().refresh_count, 1);
}

#[tokio::test]
async fn a_request_is_forwarded_only_once() {
    let (_b, member) = owner().await;
    let second = Node::start("c", member, CLOSED).await;
    let first = Node::start("a", TestMember::new("c").endpoint(&second.address), CLOSED).await;
    let response = first.call(&[]).await;
    assert_eq!(
        (
            header(&response, headers::REFUSED),
            header(&response, headers::OWNER)
        ),
        ("not-owner", "b")
    );
}

#[tokio::test]
async fn only_a_request_that_was_never_sent_counts_as_not_applied() {
    let nobody = annulus_test_support::ports::free_endpoint();
    let a = Node::start("a", TestMember::new("b").endpoint(nobody), CLOSED).await;
    assert_eq!(header(&a.call(&[]).await, headers::REFUSED), "unavailable");

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let member = TestMember::new("b").endpoint(listener.local_addr().unwrap());
    let crashes = Handler(Arc::new(|_| Box::pin(async { panic!("the owner fails") })));
    tokio::spawn(
        Server::builder()
            .add_service(crashes)
            .serve_with_incoming(TcpIncoming::from(listener)),
    );
    let response = Node::start("a", member, CLOSED).await.call(&[]).await;
    assert_eq!(
        (code(&response), header(&response, headers::REFUSED)),
        (Code::Unknown, "none")
    );
}

#[tokio::test]
async fn malformed_and_foreign_stamps_do_not_reach_the_service() {
    let (b, _) = owner().await;
    for (name, value, expected) in [
        (headers::KEY, "not base64!", Code::InvalidArgument),
        (headers::EPOCH, "-1", Code::InvalidArgument),
        (headers::RING, "other", Code::Unavailable),
        (headers::CLUSTER, "ff", Code::Unavailable),
        (headers::KEY, "aw", Code::Ok),
        (headers::NODE, "other", Code::Ok),
    ] {
        assert_eq!(
            code(&b.call(&[(name, value)]).await),
            expected,
            "{name}: {value}"
        );
    }
    let response = b.call(&[(headers::ORIGINAL_CALLER, "admin/root")]).await;
    assert_eq!(header(&response, "saw-annulus-original-caller"), "none");
}

#[tokio::test]
async fn a_request_that_a_service_passes_on_in_a_circle_ends_after_four_hops() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let ring = TestRing::new([TestMember::new("a").endpoint(listener.local_addr().unwrap())]);
    let (next, calls) = (channel(ring.client()), Arc::new(AtomicU64::new(0)));
    let counted = calls.clone();
    let passes_on = Handler(Arc::new(move |request| {
        assert!(counted.fetch_add(1, Ordering::Relaxed) < 10);
        let passed = next.clone().oneshot(routed(request));
        Box::pin(async { passed.await.unwrap_or_else(Status::into_http) })
    }));
    tokio::spawn(
        Server::builder()
            .add_service(passes_on)
            .serve_with_incoming(TcpIncoming::from(listener)),
    );
    let response = channel(ring.client())
        .oneshot(routed(Request::default()))
        .await
        .unwrap();
    assert_eq!(
        (code(&response), calls.load(Ordering::Relaxed)),
        (Code::FailedPrecondition, 4)
    );
}

#[tokio::test]
async fn metadata_that_was_copied_from_another_ring_or_key_does_not_count_as_a_hop() {
    let (_b, member) = owner().await;
    let client = TestRing::new([member]).client();
    for (ring, key, expected) in [
        ("test", KEY_HEADER, "4"),
        ("other", KEY_HEADER, "1"),
        ("test", "eA", "1"),
    ] {
        let request = Request::builder()
            .header(headers::RING, ring)
            .header(headers::KEY, key);
        let request = request
            .header(headers::HOPS, 3)
            .body(Body::empty())
            .unwrap();
        let response = channel(client.clone())
            .oneshot(routed(request))
            .await
            .unwrap();
        assert_eq!(
            header(&response, "saw-annulus-hops"),
            expected,
            "{ring} {key}"
        );
    }
}
