//! Key-based routing for gRPC. [`RingChannel`] replaces the plain channel of any generated client, and
//! sends each request to the node that serves its key. On the node, a [`ForwardLayer`] forwards the
//! requests that an outdated snapshot has sent there. A node with an agent uses `annulus_agent::grpc` instead.
//!
//! ```no_run
//! # use annulus_client::{grpc::{RingChannel, RouteBy}, Client, Router, RouterConfig};
//! # use annulus_proto::v1::{self, watch_client::WatchClient as GreeterClient};
//! # async fn greet(client: Client) -> Result<(), tonic::Status> {
//! let router = Router::new(client, RouterConfig::default());
//! let mut greeter = GreeterClient::new(RingChannel::new(router));
//! let mut request = tonic::Request::new(v1::ReportAppliedRequest::default());
//! request.extensions_mut().insert(RouteBy::owner_of("user:42"));
//! greeter.report_applied(request).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Routing adds only HTTP [`headers`] to the application's messages, so a data node in any language can
//! implement it.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use annulus_daemon::listener::{MAX_METADATA_BYTES, metadata_bytes};
use annulus_ring::{Epoch, NodeId};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue};
use tonic::{Code, Status, body::Body, metadata::MetadataMap};
use tower::Service;

use crate::{
    channels::Addressee,
    deadline::Deadline,
    dial::Dial,
    error::Error,
    router::{CallError, CallKind, Reach, Router, Target, Unserved},
};

mod caller;
mod calls;
mod fan_out;
mod held;
mod layer;
#[doc(hidden)]
pub mod node;
mod ownership;
mod pool;
mod slots;

pub use annulus_daemon::listener::server;
pub use annulus_ring::forward::MAX_HOPS;
pub use caller::original_caller;
pub use held::{Held, MAX_REQUEST_BYTES};
pub use layer::{Forward, ForwardLayer, ForwardStats};
pub use ownership::{Ownership, SlotRecord};
pub use pool::MAX_OPEN_STREAMS;
use pool::Pool;

/// Names of the routing headers.
pub mod headers {
    /// Optional request header: the target cluster's ID, as 32 hex digits.
    pub const CLUSTER: &str = "annulus-cluster";
    /// Optional request header: the target node's ID.
    pub const NODE: &str = "annulus-node";
    /// Request header: the ring's name.
    pub const RING: &str = "annulus-ring";
    /// Request header: the generation of the snapshot used for routing.
    pub const GENERATION: &str = "annulus-generation";
    /// In a request: the epoch used for routing. In a rejection, or the response to a forwarded request:
    /// the node's epoch.
    pub const EPOCH: &str = "annulus-epoch";
    /// Request header: 1 if routed by the snapshot, 2 if redirected or forwarded by a node. It rises by one
    /// each time a service passes the request on through a [`RingChannel`](super::RingChannel).
    pub const HOPS: &str = "annulus-hops";
    /// Request header: the key, in base64 like all binary metadata.
    pub const KEY: &str = "annulus-key-bin";
    /// Header of a request without a deadline: how long the caller waits for the response to begin, in the form of
    /// `grpc-timeout`. A node that holds the request must refuse it before then.
    pub const WAIT: &str = "annulus-wait";
    /// In a request of [`RingChannel::ask_every_slot`](super::RingChannel::ask_every_slot): the slots to cover. In its
    /// response: those that it covers. Four bytes name the first slot, big-endian. A bitmap of the slots from that one
    /// on follows, with the lowest bit first.
    pub const SLOTS: &str = "annulus-slots-bin";
    /// Request header beside [`SLOTS`]: the ring's slot count, hash and seed, as in `256/xxh3-64/0`.
    pub const NUMBERING: &str = "annulus-numbering";
    /// Rejection header: `stale`, `behind`, `sealed`, `not-owner` or `unavailable`. The request was not
    /// applied.
    pub const REFUSED: &str = "annulus-refused";
    /// Header of a `not-owner` rejection: the owner according to the rejecting node.
    pub const OWNER: &str = "annulus-owner";
    /// Header of a forwarded request: its first caller's identity as a URI, or `anonymous`. Read it with
    /// [`original_caller`](super::original_caller).
    pub const ORIGINAL_CALLER: &str = "annulus-original-caller";
}

/// A request's routing key and call kind. Insert it into the request's extensions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteBy {
    key: Bytes,
    kind: CallKind,
}

impl RouteBy {
    /// Routes to the key's owner, for writes and linearizable reads.
    pub fn owner_of(key: impl Into<Bytes>) -> Self {
        Self {
            key: key.into(),
            kind: CallKind::default(),
        }
    }

    /// Routes to any replica of the key, for stale reads. The request is treated as idempotent.
    pub fn any_of(key: impl Into<Bytes>) -> Self {
        Self {
            key: key.into(),
            kind: CallKind {
                reach: Reach::Any,
                repeatable: true,
            },
        }
    }

    /// Marks the request as idempotent, so that it is retried when its outcome is unknown.
    #[must_use]
    pub fn repeatable(mut self) -> Self {
        self.kind.repeatable = true;
        self
    }
}

/// A channel that sends each request to the node that serves its key. Cheap to clone.
///
/// Requests are stamped with the client's epoch and retried if a node reports that the slot has moved.
/// Each request is therefore buffered, and must be a single message of at most [`MAX_REQUEST_BYTES`].
/// Responses may stream, up to [`MAX_OPEN_STREAMS`]. Without a deadline, a response must begin within 5 s, and may
/// then last indefinitely. The key, in base64, and the metadata may have 15 KiB together; a request with more fails with
/// `INVALID_ARGUMENT`, and is not sent.
///
/// A request that already has the stamp of the same ring and key is being passed on, and gains one hop. Above
/// four hops it fails with `FAILED_PRECONDITION`, which ends a loop between nodes with different snapshots.
#[derive(Clone, Debug)]
pub struct RingChannel {
    router: Router,
    pool: Pool,
    scope: Option<Arc<fan_out::Scope>>,
}

const TIMEOUT: &str = "grpc-timeout";
/// The limit on a request's key and metadata. The rest of a node's limit is for the routing headers.
const MAX_CALLER_METADATA_BYTES: usize = MAX_METADATA_BYTES - (1 << 10);
/// How long a request without a deadline waits for its response to begin.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// How much earlier than its caller a node can reach a deadline, because each hop rounds it down to milliseconds.
const TIMER_SLACK: Duration = Duration::from_millis(5);
/// The most hops of a request that services pass on themselves.
const MAX_PASSED_HOPS: u8 = 4;

impl RingChannel {
    /// Creates a channel that connects to nodes with the default [`Dial`] settings.
    #[must_use]
    pub fn new(router: Router) -> Self {
        Self::with_dial(router, Dial::default())
    }

    /// Dials nodes with `dial`, as adapted by [`crate::Client::node_dial`].
    #[must_use]
    pub fn with_dial(router: Router, dial: Dial) -> Self {
        Self {
            pool: Pool::new(router.client().node_dial(dial)),
            router,
            scope: None,
        }
    }

    async fn route(self, mut request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        if let Some(scope) = &self.scope {
            scope.apply(&mut request);
        }
        let RouteBy { key, kind } = request.extensions_mut().remove().ok_or_else(|| {
            Status::invalid_argument(
                "the request has no routing key; add a RouteBy to its extensions",
            )
        })?;
        // A `grpc-timeout` would also end a stream, so only a caller's own deadline becomes one.
        let (deadline, timeout_header) = match node::deadline(request.headers()) {
            Some(deadline) => (deadline, TIMEOUT),
            None => (DEFAULT_TIMEOUT.into(), headers::WAIT),
        };
        let hops = self.next_hop(request.headers(), &key)?;
        // A node that passes its caller's metadata on must not vouch for a name that the caller chose.
        request.headers_mut().remove(headers::ORIGINAL_CALLER);
        set_key(request.headers_mut(), &key)?;
        let request = Held::take(request).await?;
        let answer = self.router.call_as(kind, &key, deadline, |mut target| {
            target.stamp.hops = target.stamp.hops.max(hops);
            let mut request = request.clone();
            stamp(request.headers_mut(), &target, timeout_header);
            self.attempt(target, request)
        });
        answer.await.map_err(|error| status(&error))
    }

    /// The hop count with which to send a request. Metadata that was copied from a request for another ring or
    /// key belongs to another call, and does not count.
    fn next_hop(&self, request: &HeaderMap, key: &[u8]) -> Result<u8, Status> {
        let ring = self.router.client().ring();
        let named = request.get(headers::RING);
        if named.is_none_or(|named| named != ring.as_str())
            || !matches!(node::key(request), Ok(Some(stamped)) if stamped == key)
        {
            return Ok(1);
        }
        let hops = node::number(request, headers::HOPS)?.unwrap_or(0);
        let next = u8::try_from(hops.saturating_add(1)).ok();
        next.filter(|next| *next <= MAX_PASSED_HOPS).ok_or_else(|| {
            Status::failed_precondition(format!(
                "the request has made {hops} hops in ring {ring}, and the limit is {MAX_PASSED_HOPS}: its \
                 nodes disagree on the key's owner; find the one that lags with `annulus watchers {ring}`"
            ))
        })
    }

    async fn attempt(
        &self,
        target: Target,
        request: Held,
    ) -> Result<http::Response<Body>, CallError> {
        let client = self.router.client();
        let addressee = Addressee::of(client, &target);
        let sent = request.send_through(&self.pool, &target.endpoint, addressee, target.deadline);
        let answer = sent.await?;
        if let Some(refused) = refusal(answer.headers()) {
            return Err(refused);
        }
        if is_node_timeout(answer.headers(), Deadline::from(target.deadline).left()) {
            return Err(CallError::Unknown("the attempt timed out".into()));
        }
        // A node with a newer epoch forwarded the request. Refresh, so that the next one goes directly.
        if let Some(epoch) = epoch(answer.headers())
            && epoch > target.stamp.epoch
        {
            client.refresh(target.stamp.epoch);
        }
        Ok(answer)
    }
}

/// A node's timer for the same deadline can fire first, and tonic reports that as a cancellation.
fn is_node_timeout(answer: &http::HeaderMap, time_left: Duration) -> bool {
    time_left <= TIMER_SLACK
        && Status::from_header_map(answer).is_some_and(|status| status.code() == Code::Cancelled)
}

impl Service<http::Request<Body>> for RingChannel {
    type Response = http::Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.clone().route(request))
    }
}

fn stamp(headers: &mut HeaderMap, target: &Target, timeout_header: &'static str) {
    // Send the remaining time, not the original timeout, so that the node stops when the caller does.
    set_timeout(
        headers,
        timeout_header,
        Deadline::from(target.deadline).left(),
    );
    let number = |number: u64| HeaderValue::from(number);
    headers.insert(headers::GENERATION, number(target.stamp.generation.0));
    headers.insert(headers::EPOCH, number(target.stamp.epoch.0));
    headers.insert(headers::HOPS, number(target.stamp.hops.into()));
    let ring = HeaderValue::from_str(target.stamp.ring.as_str());
    headers.insert(headers::RING, ring.expect("names are plain text"));
}

/// Adds the key, unless the headers become too large. Far larger ones would close the connection for all its calls.
fn set_key(headers: &mut HeaderMap, key: &[u8]) -> Result<(), Status> {
    // Let tonic encode the binary metadata.
    let mut metadata = MetadataMap::new();
    metadata.insert_bin(
        headers::KEY,
        tonic::metadata::MetadataValue::from_bytes(key),
    );
    headers.extend(metadata.into_headers());
    let bytes = metadata_bytes(headers);
    if bytes > MAX_CALLER_METADATA_BYTES {
        return Err(Status::invalid_argument(format!(
            "the routing key of {} bytes and the metadata need {bytes} bytes of headers, and the limit is \
             {MAX_CALLER_METADATA_BYTES}; route by a shorter key, such as the hash tag, or send less metadata",
            key.len()
        )));
    }
    Ok(())
}

fn set_timeout(request: &mut HeaderMap, name: &'static str, left: Duration) {
    // gRPC allows at most eight digits.
    const MAX_VALUE: u64 = 99_999_999;
    let timeout = match u64::try_from(left.as_millis()) {
        Ok(millis @ ..=MAX_VALUE) => format!("{}m", millis.max(1)),
        _ => format!("{}S", left.as_secs().min(MAX_VALUE)),
    };
    let timeout = HeaderValue::from_str(&timeout).expect("digits are plain text");
    request.insert(name, timeout);
}

/// Returns the node's epoch from the response headers, if present.
fn epoch(headers: &HeaderMap) -> Option<Epoch> {
    let text = headers.get(headers::EPOCH)?.to_str().ok()?;
    text.parse().ok().map(Epoch)
}

/// Parses a node's rejection, which is a headers-only response.
fn refusal(headers: &HeaderMap) -> Option<CallError> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let word = text(headers::REFUSED)?;
    let epoch = epoch(headers).unwrap_or_default();
    Some(match word {
        "stale" => CallError::Stale { epoch },
        "behind" => CallError::Behind { epoch },
        "sealed" => CallError::Sealed,
        "not-owner" => CallError::NotOwner {
            epoch,
            owner: text(headers::OWNER).and_then(|owner| NodeId::new(owner).ok()),
        },
        _ => {
            let status = Status::from_header_map(headers);
            Unserved::error(status.as_ref().map_or(word, Status::message))
        }
    })
}

fn status(error: &Error) -> Status {
    let code = match error {
        Error::Unknown { .. } => Code::Unknown,
        // gRPC libraries and service meshes retry `Unavailable`, which would make a hot key hotter.
        Error::TooHot { .. } => Code::ResourceExhausted,
        // The request was not applied.
        error if error.is_retryable() => Code::Unavailable,
        _ => Code::FailedPrecondition,
    };
    Status::new(code, error.to_string())
}

#[cfg(test)]
mod tests {
    use annulus_proto::convert::grpc_timeout;
    use annulus_ring::{Endpoint, Generation, LookupError as NoOwner, Slot};

    use super::*;
    use crate::{error::LookupError, router::Stamp};

    #[tokio::test]
    async fn each_attempt_sends_its_remaining_time_as_the_grpc_timeout() {
        let target = |left| Target {
            node_id: NodeId::new("a").unwrap(),
            endpoint: Endpoint::new("a:1").unwrap(),
            slot: Slot(0),
            stamp: Stamp {
                ring: "r".parse().unwrap(),
                generation: Generation(0),
                epoch: Epoch(1),
                hops: 1,
            },
            deadline: Deadline::from(left).at(),
        };
        // The caller's original timeout, which each attempt must replace.
        let request = http::Request::builder().header("grpc-timeout", "5S");
        let mut sent = Held::take(request.body(Body::empty()).unwrap())
            .await
            .unwrap();
        for left in [Duration::from_millis(250), Duration::MAX] {
            stamp(sent.headers_mut(), &target(left), TIMEOUT);
            let header = sent.headers_mut()["grpc-timeout"].to_str().unwrap();
            assert!(header.len() <= 9, "{header}");
            assert!(grpc_timeout(header).unwrap() <= left, "{header}");
        }
    }

    #[test]
    fn a_refusals_message_is_decoded() {
        let reason = annulus_ring::admission::Reason::Unavailable;
        let response: http::Response<Body> =
            node::refusal(reason, Epoch(1), None, "a is down").into_http();
        let error = refusal(response.headers()).unwrap();
        assert_eq!(error.to_string(), "unavailable: a is down");
    }

    #[test]
    fn only_errors_that_should_be_retried_map_to_unavailable() {
        let code = |error: Error| status(&error).code();
        assert_eq!(code(Error::TooHot { requests: 9 }), Code::ResourceExhausted);
        assert_eq!(code(LookupError::NoSnapshot.into()), Code::Unavailable);
        let nobody = LookupError::NoOwner(NoOwner::NoOwner {
            epoch: Epoch(1),
            slot: Slot(1),
        });
        assert_eq!(code(nobody.into()), Code::FailedPrecondition);
    }

    #[test]
    fn only_a_cancellation_at_the_deadline_is_the_nodes_timeout() {
        let is_timeout = |code, time_left| {
            let answer = Status::new(code, "").into_http::<Body>();
            is_node_timeout(answer.headers(), time_left)
        };
        assert!(is_timeout(Code::Cancelled, TIMER_SLACK));
        assert!(!is_timeout(Code::Cancelled, 2 * TIMER_SLACK));
        assert!(!is_timeout(Code::NotFound, Duration::ZERO));
    }
}
