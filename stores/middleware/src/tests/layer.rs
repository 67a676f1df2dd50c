//! The layer, in front of axum and tonic servers.

use std::{pin::pin, sync::Arc};

use axum::{Router, body::Body, routing::post};
use bytes::Bytes;
use http::{Request, Version, request::Parts, response};
use http_body_util::BodyExt;
use serde_json::json;
use tokio::{io::AsyncReadExt, net::TcpListener, sync::Notify};
use tonic::{Code, Status, transport::server::TcpIncoming};
use tower::{Layer as _, ServiceExt, service_fn};

use super::{KEY, Node, SECRET, is_blocked};
use crate::{Options, Ownership, Permit, protocol::Call, secret};

fn key(head: &Parts) -> Option<Vec<u8>> {
    (head.uri.path() != "/free").then(|| KEY.to_vec())
}

async fn echo(head: Parts, body: String) -> String {
    let term = head.extensions.get::<Arc<Permit>>().map(|it| it.term());
    let names = ["host", "annulus-epoch", "annulus-hops", "x-hop"];
    let headers = names.map(|name| {
        head.headers
            .get(name)
            .map_or("-", |it| it.to_str().unwrap())
    });
    format!("{} {} {term:?} {body}", head.uri, headers.join(" "))
}

fn app(node: &Node) -> Router {
    let app = Router::new().route("/{name}", post(echo));
    app.layer(node.ownership.layer(key))
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

fn request(path: &str, body: &str) -> Request<Body> {
    let request = Request::post(path)
        .header("host", "shop")
        .header(secret::HEADER, SECRET)
        .header("connection", "x-hop")
        .header("x-hop", "1");
    request.body(Body::from(body.to_owned())).unwrap()
}

fn health_check() -> Request<Body> {
    let request = Request::post("http://shop/grpc.health.v1.Health/Check")
        .version(Version::HTTP_2)
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    request.body(Body::from(vec![0_u8; 5])).unwrap()
}

async fn send(app: &Router, request: Request<Body>) -> (response::Parts, Bytes) {
    let (head, body) = app.clone().oneshot(request).await.unwrap().into_parts();
    (head, body.collect().await.unwrap().to_bytes())
}

#[tokio::test]
async fn requests_and_slots_reach_another_node_over_http() {
    let (a, b) = (Node::owner().await, Node::start("b", None).await);
    let (listener, address) = listen().await;
    tokio::spawn(axum::serve(listener, app(&a)).into_future());
    b.route(7, "a", &address).await;
    let app = app(&b);
    let (head, body) = send(&app, request("/x?y=1", "hello")).await;
    assert_eq!(body, "/x?y=1 shop 7 2 - Some(5) hello");
    assert_eq!(head.headers["annulus-epoch"], "7");
    let (_, body) = send(&app, request("/free", "hello")).await;
    assert_eq!(body, "/free shop - - 1 None hello");

    let source = json!({"source": {"node": "a", "service": address}, "cursor": "a"});
    let call = b.body(&source).to_string();
    for (path, body, status) in [
        ("/annulus/prepare", call.as_str(), 200_u16),
        ("/annulus/catch_up", call.as_str(), 500),
        ("/annulus/prepare", "{", 400),
        ("/annulus/other", "{}", 404),
    ] {
        let (head, _) = send(&app, request(path, body)).await;
        assert_eq!(head.status, status, "{path}");
    }
    assert_eq!(b.get(), "one");
}

#[tokio::test]
async fn a_service_without_a_secret_refuses_hooks_over_http_and_from_an_embedded_sidecar() {
    let options = Options {
        hook_secret: Some(" ,".to_owned()),
        ..Options::default()
    };
    let ownership = Ownership::with_options("service.invalid:1".parse().unwrap(), (), options);
    let app = Router::new().layer(ownership.layer(key));
    for sent in [None, Some(""), Some(SECRET)] {
        let mut request = Request::post("/annulus/export");
        if let Some(sent) = sent {
            request = request.header(secret::HEADER, sent);
        }
        let (head, _) = send(&app, request.body(Body::empty()).unwrap()).await;
        assert_eq!(head.status, 403, "{sent:?}");
    }
    let lease = Call::Lease(crate::protocol::Lease::default());
    let error = ownership.local_hook(lease).await.unwrap_err();
    assert!(error.to_string().contains("no hook secret"), "{error}");
}

#[tokio::test]
async fn a_websocket_with_a_key_is_refused_without_a_grace_but_an_offer_of_http2_is_not() {
    let app = app(&Node::owner().await);
    for (path, upgrade, status) in [
        ("/x", "WebSocket", 403_u16),
        ("/x", "h2c", 200),
        ("/free", "websocket", 200),
    ] {
        let request = Request::post(path).header("upgrade", upgrade);
        let (head, _) = send(&app, request.body(Body::empty()).unwrap()).await;
        assert_eq!(head.status, status, "{path} {upgrade}");
    }
}

#[tokio::test]
async fn a_forwarded_grpc_call_keeps_its_trailers() {
    let (a, b) = (Node::owner().await, Node::start("b", None).await);
    let (listener, address) = listen().await;
    let (_reporter, health) = tonic_health::server::health_reporter();
    let server = annulus_daemon::listener::server()
        .accept_http1(true)
        .layer(a.ownership.layer(key))
        .add_service(health);
    b.route(7, "a", &address).await;
    let call = async {
        let response = app(&b).oneshot(health_check()).await.unwrap();
        response.into_body().collect().await.unwrap()
    };
    tokio::select! {
        ended = server.serve_with_incoming(TcpIncoming::from(listener)) => panic!("{ended:?}"),
        body = call => assert_eq!(body.trailers().unwrap()["grpc-status"], "0"),
    }
}

#[tokio::test]
async fn a_canceled_upload_does_not_reach_a_handler_as_the_code_that_tonic_reads_as_its_end() {
    let handler = service_fn(|request: Request<tonic::body::Body>| async {
        let status = request.into_body().collect().await.unwrap_err();
        Ok::<_, Status>(status.into_http::<Body>())
    });
    let node = Node::owner().await;
    let service = node.ownership.layer(key).layer(handler);
    let canceled = futures::stream::iter([Err::<Bytes, _>(Status::cancelled("reset"))]);
    let request = health_check().map(|_| tonic::body::Body::new(Body::from_stream(canceled)));
    let response = service.oneshot(request).await.unwrap();
    let status = Status::from_header_map(response.headers()).unwrap();
    assert_eq!(status.code(), Code::Aborted);
}

#[tokio::test]
async fn a_forwarded_request_counts_as_refused_only_if_it_was_never_sent() {
    let b = Node::start("b", None).await;
    let (listener, address) = listen().await;
    b.route(7, "a", &address).await;
    let app = app(&b);
    let hang_up = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.read_u8().await.unwrap();
    };
    let ((head, _), ()) = tokio::join!(send(&app, request("/x", "")), hang_up);
    assert_eq!(head.status, 502);
    assert!(!head.headers.contains_key("annulus-refused"));

    // A bound socket that does not listen refuses connections, and keeps its port from other tests.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = closed.local_addr().unwrap().to_string();
    b.route(8, "a", &address).await;
    let (head, _) = send(&app, request("/x", "")).await;
    assert_eq!(head.status, 503);
    assert_eq!(head.headers["annulus-refused"], "unavailable");
    assert_eq!(head.headers["retry-after"], "1");
    let (head, _) = send(&app, health_check()).await;
    assert_eq!(head.headers["grpc-status"], "14");
    assert_eq!(head.headers["annulus-refused"], "unavailable");
}

/// An application whose handler ends when it is notified.
fn slow_app(node: &Node) -> (Router, Arc<Notify>) {
    let finish = Arc::new(Notify::new());
    let finished = Arc::clone(&finish);
    let handler = post(move || async move { finished.notified().await });
    let app = Router::new().route("/", handler);
    (app.layer(node.ownership.layer(key)), finish)
}

#[tokio::test(start_paused = true)]
async fn a_release_waits_for_a_handler_whose_client_has_left() {
    let a = Node::owner().await;
    let (app, finish) = slow_app(&a);
    assert!(is_blocked(send(&app, request("/", ""))).await);
    let mut release = pin!(a.hook("release", json!({})));
    assert!(is_blocked(&mut release).await);
    finish.notify_one();
    release.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_response_is_withheld_if_the_lease_expired_during_the_handler() {
    let a = Node::owner().await;
    let (app, finish) = slow_app(&a);
    let mut response = pin!(send(&app, request("/", "")));
    assert!(is_blocked(&mut response).await);
    a.expire();
    finish.notify_one();
    assert_eq!(response.await.0.status, 502);
}

#[tokio::test]
async fn grpc_calls_leave_a_connection_that_has_gone_silent() {
    let b = Node::start("b", None).await;
    let (listener, address) = listen().await;
    b.route(7, "a", &address).await;
    let app = app(&b);
    let _unanswered = tokio::spawn(app.clone().oneshot(health_check()));
    let _silent = listener.accept().await.unwrap();
    tokio::time::pause();
    tokio::time::advance(std::time::Duration::from_secs(3)).await;
    tokio::time::resume();
    let _later = tokio::spawn(app.oneshot(health_check()));
    let second = tokio::time::timeout(std::time::Duration::from_secs(30), listener.accept());
    second.await.unwrap().unwrap();
}
