//! Calls that break, pile up or never leave: each gets a true outcome, and the others go on.

use std::{
    convert::Infallible,
    future::pending,
    io,
    num::NonZeroU32,
    sync::{Arc, Mutex},
    time::Duration,
};

use annulus_client::{
    CallError, Dial, DialSettings, Error, Router, RouterConfig,
    grpc::{
        ForwardLayer, MAX_OPEN_STREAMS, Ownership, RingChannel, RouteBy, SlotRecord, headers,
        server,
    },
    testing::{TestMember, TestRing},
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future::join_all, stream};
use h2::{Reason, client::SendRequest};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, duplex},
    net::{TcpListener, TcpStream},
    sync::{mpsc, watch},
    task::JoinHandle,
    time::{sleep, timeout},
};
use tonic::{
    Code, Status, Streaming,
    body::Body,
    codec::{DecodeBuf, Decoder},
    transport::{Server, server::TcpIncoming},
};
use tower::{ServiceExt as _, service_fn};

use crate::layer::{CLOSED, Handler, code, echo, header};

pub const LIMIT: Duration = Duration::from_secs(30);
/// A gRPC message of no bytes.
pub const MESSAGE: Bytes = Bytes::from_static(&[0; 5]);

struct Fixed(SlotRecord, watch::Sender<()>);

impl Ownership for Fixed {
    fn record(&self, _: &[u8], _: &str) -> SlotRecord {
        self.0.clone()
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.1.subscribe()
    }
}

pub fn ring(owner: &str) -> TestRing {
    TestRing::new([TestMember::new("owner").endpoint(owner)])
}

fn layer(node: &str, owner: &str, record: SlotRecord) -> ForwardLayer {
    let records = Arc::new(Fixed(record, Default::default()));
    ForwardLayer::new(ring(owner).client(), node.parse().unwrap(), records)
}

async fn listen() -> (TcpIncoming, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (
        TcpIncoming::from(listener).with_nodelay(Some(true)),
        address,
    )
}

pub async fn owner(handler: Handler) -> String {
    let (incoming, address) = listen().await;
    tokio::spawn(server().add_service(handler).serve_with_incoming(incoming));
    address
}

pub async fn forwarder(owner: &str) -> String {
    let (incoming, address) = listen().await;
    let service = layer("forwarder", owner, CLOSED).wrap(echo("forwarder"));
    tokio::spawn(server().add_service(service).serve_with_incoming(incoming));
    address
}

fn serve_pipe(pipe: DuplexStream) {
    let incoming = stream::iter([io::Result::Ok(pipe)]).chain(stream::pending());
    tokio::spawn(
        server()
            .add_service(echo("owner"))
            .serve_with_incoming(incoming),
    );
}

fn channel(address: &str) -> RingChannel {
    RingChannel::new(Router::new(ring(address).client(), RouterConfig::default()))
}

/// A channel whose connections are `pipes`. Further attempts to connect hang.
fn channel_over(mut pipes: Vec<DuplexStream>) -> RingChannel {
    pipes.reverse();
    let pipes = Arc::new(Mutex::new(pipes));
    let dial = Dial::new(DialSettings::default(), move |endpoint| {
        let pipes = pipes.clone();
        endpoint.connect_with_connector_lazy(service_fn(move |_: http::Uri| {
            let next = pipes.lock().unwrap().pop();
            async move {
                match next {
                    Some(pipe) => io::Result::Ok(TokioIo::new(pipe)),
                    None => pending().await,
                }
            }
        }))
    });
    let router = Router::new(ring("owner:1").client(), RouterConfig::default());
    RingChannel::with_dial(router, dial)
}

pub fn routed(method: &str, key: impl Into<Bytes>) -> Request<Body> {
    Request::post(format!("/test.Service/{method}"))
        .extension(RouteBy::owner_of(key))
        .body(Body::new(Full::new(MESSAGE)))
        .unwrap()
}

fn raw(key: &str) -> Request<()> {
    Request::post("http://node/test.Service/Call")
        .header(headers::KEY, key)
        .body(())
        .unwrap()
}

async fn connect(
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> (SendRequest<Bytes>, JoinHandle<Result<(), h2::Error>>) {
    let (sender, connection) = h2::client::handshake(io).await.unwrap();
    (sender, tokio::spawn(connection))
}

fn open_response() -> Response<Body> {
    let messages = stream::pending::<Result<Bytes, Infallible>>();
    Response::new(Body::new(axum::body::Body::from_stream(messages)))
}

pub struct Empty;

impl Decoder for Empty {
    type Item = ();
    type Error = Status;

    fn decode(&mut self, _: &mut DecodeBuf<'_>) -> Result<Option<()>, Status> {
        Ok(Some(()))
    }
}

#[tokio::test]
async fn a_handler_sees_an_error_unless_its_caller_ends_the_stream() {
    let (ends, mut ended) = mpsc::unbounded_channel();
    let upload = Handler(Arc::new(move |request| {
        let mut messages = Streaming::new_request(Empty, request.into_body(), None, None);
        let ends = ends.clone();
        Box::pin(async move {
            messages.message().await.unwrap().unwrap();
            tokio::spawn(async move {
                let rest = messages.try_collect::<Vec<()>>().await;
                ends.send(rest.is_ok()).unwrap();
            });
            open_response()
        })
    }));
    let direct = owner(upload.clone()).await;
    let forwarded = forwarder(&direct).await;
    let (incoming, plain) = listen().await;
    let service = layer("owner", &plain, SlotRecord::Serving).wrap(upload);
    tokio::spawn(
        Server::builder()
            .add_service(service)
            .serve_with_incoming(incoming),
    );

    let all = ["end", "cancel", "disconnect", "reset without an error"];
    for (route, address, endings) in [
        ("direct", direct, &all[..]),
        ("forwarded", forwarded, &all[..]),
        ("the layer on tonic's own server", plain, &all[..3]),
    ] {
        for &ending in endings {
            let (mut sender, connection) =
                connect(TcpStream::connect(&address).await.unwrap()).await;
            let (response, mut body) = sender.send_request(raw("aw"), false).unwrap();
            body.send_data(MESSAGE, false).unwrap();
            let _response = response.await.unwrap();
            match ending {
                "end" => body.send_data(MESSAGE, true).unwrap(),
                "cancel" => body.send_reset(Reason::CANCEL),
                "disconnect" => connection.abort(),
                _ => body.send_reset(Reason::NO_ERROR),
            }
            let is_complete = timeout(LIMIT, ended.recv()).await.unwrap().unwrap();
            assert_eq!(is_complete, ending == "end", "{route}: {ending}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn calls_that_time_out_while_a_node_is_paused_leave_its_connection_open() {
    let (near, far) = duplex(1 << 20);
    let (mut sender, _connection) = connect(near).await;
    let (patient, _) = sender.send_request(raw("aw"), true).unwrap();
    for _ in 0..300 {
        let (response, _) = sender.send_request(raw("aw"), true).unwrap();
        timeout(Duration::from_millis(1), response)
            .await
            .unwrap_err();
    }
    serve_pipe(far);
    assert_eq!(patient.await.unwrap().headers()["served-by"], "owner");
    let (next, _) = sender.send_request(raw("aw"), true).unwrap();
    assert_eq!(next.await.unwrap().headers()["served-by"], "owner");
}

#[tokio::test]
async fn a_long_routing_key_is_refused_alone() {
    let address = owner(Handler(Arc::new(|_| {
        Box::pin(async { Response::default() })
    })))
    .await;
    let channel = channel(&address);
    for (bytes, expected) in [
        (11_000, Code::Ok),
        (13_000, Code::InvalidArgument),
        (1 << 20, Code::InvalidArgument),
    ] {
        let response = channel
            .clone()
            .oneshot(routed("Call", vec![7_u8; bytes]))
            .await;
        let found = response.map_or_else(|status| status.code(), |response| code(&response));
        assert_eq!(found, expected, "{bytes} bytes");
    }
    let (mut sender, _connection) = connect(TcpStream::connect(&address).await.unwrap()).await;
    for (key, expected) in [
        ("Zz+9".repeat(22_000), Some(Code::InvalidArgument)),
        ("aw".to_owned(), None),
    ] {
        let (response, _) = sender.send_request(raw(&key), true).unwrap();
        let status = Status::from_header_map(response.await.unwrap().headers());
        assert_eq!(status.map(|status| status.code()), expected);
    }
}

#[tokio::test]
async fn a_response_with_too_much_metadata_leaves_its_connection_open() {
    let address = owner(Handler(Arc::new(|request| {
        let response = Response::builder().header("large", "x".repeat(500_000));
        let response = match request.headers()[headers::KEY] == "large" {
            true => response.body(Body::empty()).unwrap(),
            false => Response::default(),
        };
        Box::pin(async { response })
    })))
    .await;
    let stream = TcpStream::connect(&address).await.unwrap();
    let limited = h2::client::Builder::new()
        .max_header_list_size(16 << 10)
        .handshake::<_, Bytes>(stream);
    let (mut sender, connection) = limited.await.unwrap();
    tokio::spawn(connection);
    for (key, expected) in [("large", Some(Code::Unknown)), ("aw", None)] {
        let (response, _) = sender.send_request(raw(key), true).unwrap();
        let status = Status::from_header_map(response.await.unwrap().headers());
        assert_eq!(status.map(|status| status.code()), expected);
    }
}

#[tokio::test]
async fn unread_forwarded_streams_delay_no_other_call() {
    let large = Bytes::from(vec![0_u8; 4 << 20]);
    let owner = owner(Handler(Arc::new(move |_| {
        let body = Body::new(Full::new(large.clone()));
        Box::pin(async { Response::new(body) })
    })))
    .await;
    let forwarder = forwarder(&owner).await;
    let slow = channel(&forwarder);
    let unread = join_all((0..40).map(|_| slow.clone().oneshot(routed("Follow", "k")))).await;
    assert!(unread.iter().all(Result::is_ok));
    for caller in [channel(&forwarder), slow] {
        let response = caller.oneshot(routed("Get", "k")).await.unwrap();
        let body = timeout(LIMIT, response.into_body().collect())
            .await
            .unwrap();
        assert_eq!(body.unwrap().to_bytes().len(), 4 << 20);
    }
}

#[tokio::test]
async fn streams_beyond_the_limit_fail_at_once_and_other_calls_go_on() {
    let owner = owner(Handler(Arc::new(|_| Box::pin(async { open_response() })))).await;
    let forwarder = forwarder(&owner).await;
    let (greedy, other) = (channel(&forwarder), channel(&forwarder));
    let call = async |caller: &RingChannel, method: &str| {
        caller.clone().oneshot(routed(method, "k")).await.unwrap()
    };
    let mut open = Vec::new();
    while open.len() < MAX_OPEN_STREAMS {
        open.extend(join_all((0..64).map(|_| call(&greedy, "Follow"))).await);
    }
    assert!(open.iter().all(|response| code(response) == Code::Ok));
    for caller in [&greedy, &other] {
        assert_eq!(code(&call(caller, "Follow").await), Code::ResourceExhausted);
        assert_eq!(code(&call(caller, "Get").await), Code::Ok);
    }
    open.clear();
    let reopened = async { while code(&call(&greedy, "Follow").await) != Code::Ok {} };
    timeout(LIMIT, reopened).await.unwrap();
}

#[tokio::test]
async fn a_call_outlasts_its_nodes_restart() {
    let address = annulus_test_support::ports::free_endpoint();
    let config = RouterConfig {
        pause: (Duration::from_millis(1), Duration::from_millis(2)),
        ..RouterConfig::default()
    };
    let router = Router::new(ring(&address).client(), config);
    let call = tokio::spawn(RingChannel::new(router.clone()).oneshot(routed("Call", "k")));
    while router.stats().tries < 20 && !call.is_finished() {
        sleep(Duration::from_millis(1)).await;
    }
    let incoming = TcpIncoming::from(TcpListener::bind(&address).await.unwrap());
    tokio::spawn(
        server()
            .add_service(echo("owner"))
            .serve_with_incoming(incoming),
    );
    assert_eq!(header(&call.await.unwrap().unwrap(), "served-by"), "owner");
}

#[tokio::test]
async fn a_forwarded_call_outlasts_its_owners_restart() {
    let address = annulus_test_support::ports::free_endpoint();
    let config = RouterConfig {
        pause: (Duration::from_millis(1), Duration::from_millis(2)),
        ..RouterConfig::default()
    };
    let router = Router::new(ring(&forwarder(&address).await).client(), config);
    let call = tokio::spawn(RingChannel::new(router.clone()).oneshot(routed("Call", "k")));
    while router.stats().tries < 20 && !call.is_finished() {
        sleep(Duration::from_millis(1)).await;
    }
    let incoming = TcpIncoming::from(TcpListener::bind(&address).await.unwrap());
    tokio::spawn(
        server()
            .add_service(echo("owner"))
            .serve_with_incoming(incoming),
    );
    assert_eq!(header(&call.await.unwrap().unwrap(), "served-by"), "owner");
}

/// Opens uploads that the node never reads, fills their windows with `frame`, and then makes another call. Returns the
/// bytes that the node accepted for each.
async fn call_beside_unread_uploads(uploads: usize, frame: Bytes) -> usize {
    let (near, far) = duplex(1 << 20);
    let holding = Handler(Arc::new(|request| {
        Box::pin(async move {
            if request.headers()[headers::KEY] == "held" {
                pending::<()>().await;
            }
            Response::default()
        })
    }));
    let incoming = stream::iter([io::Result::Ok(far)]).chain(stream::pending());
    tokio::spawn(server().add_service(holding).serve_with_incoming(incoming));
    let (mut sender, _connection) = connect(near).await;
    let (mut open, mut sent) = (Vec::new(), 0);
    for _ in 0..uploads {
        let (response, mut body) = sender.send_request(raw("held"), false).unwrap();
        sent = 0;
        loop {
            body.reserve_capacity(1 << 20);
            // The clock is paused, so this ends when the connection is idle.
            sleep(Duration::from_millis(1)).await;
            let frames = body.capacity() / frame.len();
            if frames == 0 {
                break;
            }
            (0..frames).for_each(|_| body.send_data(frame.clone(), false).unwrap());
            sent += frames * frame.len();
        }
        open.push((response, body));
    }
    let (response, _) = sender.send_request(raw("aw"), true).unwrap();
    response.await.unwrap();
    sent
}

#[tokio::test(start_paused = true)]
async fn an_unread_upload_holds_too_few_messages_to_close_a_pooled_connection() {
    let accepted = call_beside_unread_uploads(1, vec![0; 1 << 10].into()).await;
    assert!((1..=(1 << 30) / 64).contains(&(accepted / MESSAGE.len() * 256)));
}

#[tokio::test(start_paused = true)]
#[ignore = "long(cluster): sends three million frames"]
async fn unread_uploads_of_empty_messages_leave_their_connection_open() {
    call_beside_unread_uploads(64, MESSAGE).await;
}

#[tokio::test(start_paused = true)]
async fn a_call_is_repeated_only_if_a_goaway_excludes_it() {
    for (last_stream, expected) in [(0_u8, Ok(())), (1, Err(Code::Unknown))] {
        let ((first, mut stopping), (second, restarted)) = (duplex(1 << 16), duplex(1 << 16));
        serve_pipe(restarted);
        let call = tokio::spawn(channel_over(vec![first, second]).oneshot(routed("Call", "k")));
        let mut received = Vec::new();
        // The end of a DATA frame that ends stream 1 with the message.
        while !received.ends_with(&[0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0]) {
            received.push(stopping.read_u8().await.unwrap());
        }
        let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        let goaway = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, last_stream, 0, 0, 0, 0];
        stopping.write_all(&settings).await.unwrap();
        stopping.write_all(&goaway).await.unwrap();
        sleep(Duration::from_millis(1)).await;
        drop(stopping);
        let outcome = call.await.unwrap();
        assert_eq!(outcome.map(drop).map_err(|status| status.code()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_still_waits_for_a_connection_at_its_deadline_was_not_applied() {
    let mut request = routed("Call", "k");
    request
        .headers_mut()
        .insert("grpc-timeout", "300m".parse().unwrap());
    let status = channel_over(Vec::new()).oneshot(request).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status}");
}

#[tokio::test(start_paused = true)]
async fn a_refused_stream_has_an_unknown_outcome_because_a_proxy_may_have_forwarded_it() {
    let (near, far) = duplex(1 << 16);
    let call = tokio::spawn(channel_over(vec![near]).oneshot(routed("Call", "k")));
    let mut proxy = h2::server::handshake(far).await.unwrap();
    let (_request, mut respond) = proxy.accept().await.unwrap().unwrap();
    respond.send_reset(Reason::REFUSED_STREAM);
    let repeated = timeout(Duration::from_secs(1), proxy.accept()).await;
    assert!(!matches!(repeated, Ok(Some(Ok(_)))), "it was repeated");
    let status = call.await.unwrap().unwrap_err();
    assert_eq!(status.code(), Code::Unknown, "{status}");
}

#[tokio::test(start_paused = true)]
async fn a_response_that_breaks_off_has_an_unknown_outcome() {
    for resets in [false, true] {
        let (near, far) = duplex(1 << 16);
        let call = tokio::spawn(channel_over(vec![near]).oneshot(routed("Call", "k")));
        let mut node = h2::server::handshake(far).await.unwrap();
        let (_request, mut respond) = node.accept().await.unwrap().unwrap();
        let mut body = respond.send_response(Response::new(()), false).unwrap();
        let mut flush = async || {
            let accepted = timeout(Duration::from_millis(1), node.accept()).await;
            assert!(accepted.is_err());
        };
        // The node sends its headers, and then freezes or refuses the stream.
        flush().await;
        let response = call.await.unwrap().unwrap();
        if resets {
            body.send_reset(h2::Reason::REFUSED_STREAM);
            flush().await;
        }
        let ended = response.into_body().collect().await.unwrap();
        let status = tonic::Status::from_header_map(ended.trailers().unwrap()).unwrap();
        assert_eq!(status.code(), Code::Unknown, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_router_starts_no_retry_that_cannot_be_answered_in_time() {
    let config = RouterConfig {
        max_tries: NonZeroU32::MAX,
        pause: (Duration::from_millis(1), Duration::from_millis(2)),
        ..RouterConfig::default()
    };
    let router = Router::new(ring("owner:1").client(), config);
    for _ in 0..10 {
        let refused = router.call(b"k", Duration::from_secs(1), |_| async {
            sleep(Duration::from_millis(30)).await;
            Err::<(), _>(CallError::Sealed)
        });
        let error = refused.await.unwrap_err();
        assert!(matches!(error, Error::Sealed { .. }), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_without_a_deadline_sends_none_and_is_still_refused_in_time() {
    let (near, far) = duplex(1 << 16);
    serve_pipe(far);
    let response = channel_over(vec![near]).oneshot(routed("Call", "k")).await;
    assert_eq!(header(&response.unwrap(), "saw-grpc-timeout"), "none");

    let (near, far) = duplex(1 << 16);
    let incoming = stream::iter([io::Result::Ok(far)]).chain(stream::pending());
    let fenced = layer("owner", "owner:1", CLOSED).wrap(echo("owner"));
    tokio::spawn(server().add_service(fenced).serve_with_incoming(incoming));
    let response = channel_over(vec![near]).oneshot(routed("Call", "k")).await;
    let status = response.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    assert!(status.message().contains("sealed"), "{status}");
}
