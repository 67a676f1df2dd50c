//! Every way in which a routed call ends, directly and through a forwarding node, against the manual's table.

use std::{future::pending, num::NonZeroU32, sync::Arc, time::Duration};

use annulus_client::{
    Router, RouterConfig,
    grpc::{MAX_OPEN_STREAMS, MAX_REQUEST_BYTES, RingChannel, RouteBy, node::refusal},
    ring::{Epoch, admission::Reason},
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future::join_all, stream};
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
    task::{JoinHandle, JoinSet},
    time::timeout,
};
use tonic::{Code, Status, Streaming, body::Body};
use tower::ServiceExt as _;

use crate::{
    isolation::{Empty, LIMIT, MESSAGE, forwarder, owner, ring, routed},
    layer::Handler,
    proxies::{PROXIES, Proxy},
};

const MANUAL: &str = include_str!("../../../docs/clients/rust.md");
/// The status that a handler chooses for its own errors.
const OWN: Code = Code::NotFound;

#[derive(Clone, Copy, Debug)]
enum Ending {
    Method(&'static str),
    NoKey,
    LongKey,
    LargeMessage,
    TooManyStreams,
    NoOwner,
    OwnerStopped,
    /// The deadline passes while this method runs.
    Deadline(&'static str),
    /// The connection to the owner, or the caller's own, fails while this method runs.
    Cut(&'static str, Link),
}

#[derive(Clone, Copy, Debug)]
enum Link {
    Owners,
    Callers,
}

/// The start of each row, and the calls that end in that way.
const ROWS: [(&str, &[Ending]); 12] = {
    use Ending::*;
    [
        (
            "The handler returns",
            &[Method("Ok"), Method("Fail"), Method("FailLater")],
        ),
        (
            "The handler's error exceeds",
            &[Method("LongError"), Method("LongErrorLater")],
        ),
        (
            "Other metadata",
            &[Method("LargeHeader"), Method("LargeTrailer")],
        ),
        ("It has no routing key", &[NoKey, LongKey]),
        ("Its message exceeds", &[LargeMessage]),
        ("Too many streams", &[TooManyStreams]),
        ("The ring has no members", &[NoOwner]),
        (
            "The owner is unreachable",
            &[OwnerStopped, Method("Sealed"), Method("Overloaded")],
        ),
        (
            "Its deadline passes",
            &[Deadline("Hang"), Deadline("TimeOut")],
        ),
        (
            "A connection fails, or the handler panics, before",
            &[
                Cut("Hang", Link::Owners),
                Cut("Hang", Link::Callers),
                Method("Panic"),
            ],
        ),
        (
            "The same happens",
            &[
                Cut("Open", Link::Owners),
                Cut("Open", Link::Callers),
                Method("PanicLater"),
                Method("Truncate"),
            ],
        ),
        (
            "A proxy answers",
            &[Method("BadGateway"), Method("BareUnavailable")],
        ),
    ]
};

/// A message, and then `rest`.
fn streamed(rest: impl futures::Stream<Item = Frame<Bytes>> + Send + 'static) -> Response<Body> {
    let frames = stream::iter([Frame::data(MESSAGE)]).chain(rest);
    Response::new(Body::new(StreamBody::new(frames.map(Ok::<_, Status>))))
}

fn ending_with(status: &Status) -> Response<Body> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers).unwrap();
    streamed(stream::iter([Frame::trailers(trailers)]))
}

/// Counts the calls that it does not refuse.
fn handler(applied: watch::Sender<usize>, received: watch::Receiver<bool>) -> Handler {
    Handler(Arc::new(move |request| {
        let (applied, mut received) = (applied.clone(), received.clone());
        Box::pin(async move {
            let method = request.uri().path().rsplit('/').next().unwrap();
            match method {
                "Sealed" => return refusal(Reason::Sealed, Epoch(0), None, "").into_http(),
                "Overloaded" => {
                    return refusal(Reason::Unavailable, Epoch(0), None, "").into_http();
                }
                _ => applied.send_modify(|count| *count += 1),
            }
            match method {
                "Ok" => ending_with(&Status::ok("")),
                "Fail" => Status::new(OWN, "").into_http(),
                "FailLater" => ending_with(&Status::new(OWN, "")),
                "LongError" => Status::new(OWN, "é".repeat(100_000)).into_http(),
                "LongErrorLater" => ending_with(&Status::new(OWN, "é".repeat(100_000))),
                "LargeHeader" => Response::builder()
                    .header("large", "x".repeat(200_000))
                    .body(ending_with(&Status::ok("")).into_body())
                    .unwrap(),
                "LargeTrailer" => ending_with(&Status::ok("x".repeat(200_000))),
                "BadGateway" => Response::builder().status(502).body(Body::empty()).unwrap(),
                "BareUnavailable" => Status::unavailable("upstream reset").into_http(),
                "Hang" => pending().await,
                "TimeOut" => {
                    // Holds up the caller's timer too, so that the caller finds this answer first.
                    std::thread::sleep(Duration::from_millis(600));
                    Status::cancelled("Timeout expired").into_http()
                }
                "Open" => streamed(stream::pending()),
                "Truncate" => streamed(stream::empty()),
                "PanicLater" => streamed(stream::once(async move {
                    let _ = received.wait_for(|is_received| *is_received).await;
                    panic!("the stream fails")
                })),
                _ => panic!("the handler fails"),
            }
        })
    }))
}

/// Relays connections to `target` until its task is aborted.
async fn relay(target: String) -> (String, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let task = tokio::spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut near, _)) = listener.accept().await {
            let mut far = TcpStream::connect(&target).await.unwrap();
            connections.spawn(async move { copy_bidirectional(&mut near, &mut far).await });
        }
    });
    (address, task)
}

/// Returns the call's status, and whether the handler ran. The owner may be behind a proxy.
async fn run(ending: Ending, is_forwarded: bool, proxy: Option<&Proxy>) -> (Code, bool) {
    let (applied, mut applied_count) = watch::channel(0);
    let (received, is_received) = watch::channel(false);
    let (mut address, to_owner) = relay(owner(handler(applied, is_received)).await).await;
    if matches!(ending, Ending::OwnerStopped) {
        address = annulus_test_support::ports::free_endpoint();
    }
    let running = match proxy {
        Some(proxy) => Some(proxy.start(&address).await),
        None => None,
    };
    if let Some(running) = &running {
        address.clone_from(&running.address);
    }
    if is_forwarded {
        address = forwarder(&address).await;
    }
    let (relayed, from_caller) = relay(address.clone()).await;
    let ring = ring(match ending {
        Ending::Cut(_, Link::Callers) => &relayed,
        _ => &address,
    });
    let config = RouterConfig {
        max_tries: NonZeroU32::MIN,
        ..RouterConfig::default()
    };
    let channel = RingChannel::new(Router::new(ring.client(), config));

    let mut request = match ending {
        Ending::Method(method) | Ending::Deadline(method) | Ending::Cut(method, _) => {
            routed(method, "k")
        }
        Ending::LongKey => routed("Ok", vec![0_u8; 64 << 10]),
        Ending::TooManyStreams => routed("Open", "k"),
        _ => routed("Ok", "k"),
    };
    let (mut limit, mut open) = ("30S", Vec::new());
    match ending {
        Ending::NoKey => drop(request.extensions_mut().remove::<RouteBy>()),
        Ending::LargeMessage => {
            *request.body_mut() = Body::new(Full::new(Bytes::from(vec![0; MAX_REQUEST_BYTES + 1])));
        }
        Ending::NoOwner => drop(ring.remove("owner")),
        Ending::Deadline(_) => {
            end(
                channel.clone(),
                routed("Ok", "k"),
                &watch::Sender::default(),
            )
            .await;
            limit = "500m";
        }
        Ending::TooManyStreams => {
            for _ in 0..MAX_OPEN_STREAMS / 64 {
                let calls = (0..64).map(|_| channel.clone().oneshot(routed("Open", "k")));
                open.extend(join_all(calls).await);
            }
        }
        _ => {}
    }
    let before = *applied_count.borrow();
    request
        .headers_mut()
        .insert("grpc-timeout", limit.parse().unwrap());
    let cut = async {
        let Ending::Cut(method, link) = ending else {
            return;
        };
        match method {
            "Open" => drop(
                received
                    .subscribe()
                    .wait_for(|is_received| *is_received)
                    .await,
            ),
            _ => drop(applied_count.wait_for(|count| *count > 0).await),
        }
        match link {
            Link::Owners => to_owner.abort(),
            Link::Callers => from_caller.abort(),
        }
    };
    let (code, ()) = tokio::join!(end(channel, request, &received), cut);
    let has_run = *applied_count.borrow() > before;
    (code, has_run)
}

/// Reads a call to its end, as a generated client does.
async fn end(channel: RingChannel, request: Request<Body>, received: &watch::Sender<bool>) -> Code {
    let ended = async {
        let response = channel.oneshot(request).await?;
        if let Some(status) = Status::from_header_map(response.headers()) {
            return Err(status);
        }
        received.send_replace(true);
        let (head, body) = response.into_parts();
        let messages = Streaming::new_response(Empty, body, head.status, None, None);
        messages.try_collect::<Vec<()>>().await
    };
    let ended = timeout(LIMIT, ended).await.unwrap();
    ended.map_or_else(|status| status.code(), |_| Code::Ok)
}

#[tokio::test]
async fn every_call_ends_as_the_manual_says() {
    let (_, table) = MANUAL.split_once("| How a call ends |").unwrap();
    let lines = table.lines().skip(2).take_while(|line| !line.is_empty());
    let rows: Vec<Vec<&str>> = lines
        .map(|line| line.split('|').skip(1).map(str::trim).collect())
        .collect();
    assert_eq!(rows.len(), ROWS.len());
    for (row, (start, endings)) in rows.iter().zip(ROWS) {
        assert!(row[0].starts_with(start), "{row:?}");
        for (&ending, is_forwarded) in endings
            .iter()
            .flat_map(|ending| [(ending, false), (ending, true)])
        {
            let (code, has_run) = run(ending, is_forwarded, None).await;
            let found = format!("{ending:?}, forwarded: {is_forwarded}: {code:?}, ran: {has_run}");
            let name = row[1].replace(['`', '_'], "");
            match ending {
                Ending::Method("Ok") => assert_eq!(code, Code::Ok, "{found}"),
                _ if row[1].starts_with("The handler's") => assert_eq!(code, OWN, "{found}"),
                _ => assert!(name.eq_ignore_ascii_case(&format!("{code:?}")), "{found}"),
            }
            assert!(row[2] != "No" || !has_run, "{found}");
        }
    }
}

#[tokio::test]
#[ignore = "long(cluster): needs nginx and HAProxy"]
async fn behind_a_proxy_only_the_owners_refusal_means_that_nothing_was_applied() {
    let cases = [
        (Ending::Method("Ok"), (Code::Ok, true)),
        (Ending::Method("Sealed"), (Code::Unavailable, false)),
        (Ending::Cut("Hang", Link::Owners), (Code::Unknown, true)),
        (Ending::Cut("Open", Link::Owners), (Code::Unknown, true)),
    ];
    for proxy in &PROXIES {
        for (ending, expected) in cases {
            for is_forwarded in [false, true] {
                let found = run(ending, is_forwarded, Some(proxy)).await;
                let case = format!("{}, {ending:?}, forwarded: {is_forwarded}", proxy.program);
                assert_eq!(found, expected, "{case}");
            }
        }
    }
}
