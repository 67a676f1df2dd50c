//! A gRPC data plane in ten lines: [`RingChannel`] takes the place of a plain channel under any generated
//! client, and goes where the ring says. Its other half, which data nodes put before their services, is
//! `annulus_agent::grpc`.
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
//! What goes over the wire beside the user's own messages are headers, [`headers`]; a data node in
//! another language can read and write them as well.

use std::{
    task::{Context, Poll},
    time::Duration,
};

use annulus_proto::convert::grpc_timeout;
use annulus_ring::{Epoch, NodeId};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue};
use tonic::{Code, Status, body::Body, metadata::MetadataMap};
use tower::Service;

use crate::{
    channels::{Addressee, Channels},
    deadline::Deadline,
    dial::Dial,
    error::Error,
    router::{CallError, CallKind, Reach, Router, Target},
};

mod held;

pub use annulus_ring::forward::MAX_HOPS;
pub use held::{Held, MAX_REQUEST_BYTES};

/// Names of headers.
pub mod headers {
    /// Of a request, optional: the cluster that it is for, in 32 hex digits.
    pub const CLUSTER: &str = "annulus-cluster";
    /// Of a request, optional: the node that it is for.
    pub const NODE: &str = "annulus-node";
    /// Of a request: the ring.
    pub const RING: &str = "annulus-ring";
    /// Of a request: the generation of the snapshot that it was routed by.
    pub const GENERATION: &str = "annulus-generation";
    /// Of a request: the epoch that it was routed by. Of a refusal, and of the answer to a request that
    /// was passed on: the node's.
    pub const EPOCH: &str = "annulus-epoch";
    /// Of a request: 1 straight from the ring, 2 on a node's word.
    pub const HOPS: &str = "annulus-hops";
    /// Of a request: the key, in base64 as all binary metadata.
    pub const KEY: &str = "annulus-key-bin";
    /// Of a refusal: `stale`, `behind`, `sealed`, `not-owner` or `unavailable`. Nothing was done.
    pub const REFUSED: &str = "annulus-refused";
    /// Of `not-owner`: who is, as the node sees it.
    pub const OWNER: &str = "annulus-owner";
}

/// What a request is about; to be put into its extensions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteBy {
    key: Bytes,
    kind: CallKind,
}

impl RouteBy {
    /// For writes, and reads that see every write.
    pub fn owner_of(key: impl Into<Bytes>) -> Self {
        Self {
            key: key.into(),
            kind: CallKind::default(),
        }
    }

    /// For reads that may be old: any member that holds the key. Doing one twice is harmless.
    pub fn any_of(key: impl Into<Bytes>) -> Self {
        Self {
            key: key.into(),
            kind: CallKind {
                reach: Reach::Any,
                repeatable: true,
            },
        }
    }

    /// Doing it twice is harmless: it is sent again when its outcome is unknown.
    #[must_use]
    pub fn repeatable(mut self) -> Self {
        self.kind.repeatable = true;
        self
    }
}

/// A channel to whichever node holds the key of each request. Cheap to clone.
///
/// Requests are stamped with the epoch that they were routed by, and sent again where a node says that
/// the ring has moved. So a request is held in memory, whole: for calls with one message of up to
/// [`MAX_REQUEST_BYTES`], whatever comes back.
#[derive(Clone, Debug)]
pub struct RingChannel {
    router: Router,
    channels: Channels,
}

/// For requests that say no time of their own.
const PATIENCE: Duration = Duration::from_secs(5);

impl RingChannel {
    /// Dials nodes as clients of the control plane do.
    #[must_use]
    pub fn new(router: Router) -> Self {
        Self::with_dial(router, Dial::default())
    }

    /// Dials nodes with `dial`, as adapted by [`crate::Client::node_dial`].
    #[must_use]
    pub fn with_dial(router: Router, dial: Dial) -> Self {
        Self {
            channels: Channels::new(router.client().node_dial(dial)),
            router,
        }
    }

    async fn route(self, mut request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let RouteBy { key, kind } = request.extensions_mut().remove().ok_or_else(|| {
            Status::invalid_argument(
                "the request has no routing key; add a RouteBy to its extensions",
            )
        })?;
        let timeout = request.headers().get("grpc-timeout");
        let timeout = timeout.and_then(|value| grpc_timeout(value.to_str().ok()?));
        let deadline = Deadline::from(timeout.unwrap_or(PATIENCE));
        let request = Held::take(request).await?;
        let answer = self.router.call_as(kind, &key, deadline, |target| {
            self.attempt(target, &key, request.clone())
        });
        answer.await.map_err(|error| status(&error))
    }

    fn attempt(
        &self,
        target: Target,
        key: &Bytes,
        mut request: Held,
    ) -> impl Future<Output = Result<http::Response<Body>, CallError>> + Send + use<> {
        stamp(&mut request, &target, key);
        let client = self.router.client().clone();
        let addressee = Addressee::of(&client, &target);
        let channel = self.channels.addressed(&target.endpoint, addressee);
        async move {
            let channel = channel.map_err(|error| CallError::Unavailable(error.into()))?;
            let answer = request.send_over(channel).await?;
            if let Some(refused) = refusal(answer.headers()) {
                return Err(refused);
            }
            // Passed on by a node that knows more: the next request shall go straight there.
            if let Some(epoch) = epoch(answer.headers())
                && epoch > target.stamp.epoch
            {
                client.refresh(target.stamp.epoch);
            }
            Ok(answer)
        }
    }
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

fn stamp(request: &mut Held, target: &Target, key: &Bytes) {
    // What is left now, not what the caller had at first: or a node would work on for nobody.
    request.allow(Deadline::from(target.deadline).left());
    let headers = request.headers_mut();
    let number = |number: u64| HeaderValue::from(number);
    headers.insert(headers::GENERATION, number(target.stamp.generation.0));
    headers.insert(headers::EPOCH, number(target.stamp.epoch.0));
    headers.insert(headers::HOPS, number(target.stamp.hops.into()));
    let ring = HeaderValue::from_str(target.stamp.ring.as_str());
    headers.insert(headers::RING, ring.expect("names are plain text"));
    // tonic knows how binary metadata is written.
    let mut metadata = MetadataMap::new();
    metadata.insert_bin(
        headers::KEY,
        tonic::metadata::MetadataValue::from_bytes(key),
    );
    headers.extend(metadata.into_headers());
}

/// The node's epoch, where it says so.
fn epoch(headers: &HeaderMap) -> Option<Epoch> {
    let text = headers.get(headers::EPOCH)?.to_str().ok()?;
    text.parse().ok().map(Epoch)
}

/// What a node refused, if it did: its answer has nothing but headers then.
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
        _ => CallError::Unavailable(text("grpc-message").unwrap_or(word).into()),
    })
}

fn status(error: &Error) -> Status {
    let code = match error {
        Error::Unknown { .. } => Code::Unknown,
        // gRPC libraries and meshes send again what was unavailable: a key that is too hot must not get
        // hotter by it.
        Error::TooHot { .. } => Code::ResourceExhausted,
        // Nothing was done.
        error if error.is_retryable() => Code::Unavailable,
        _ => Code::FailedPrecondition,
    };
    Status::new(code, error.to_string())
}

#[cfg(test)]
mod tests {
    use annulus_ring::{Endpoint, Generation, LookupError as NoOwner, Slot};

    use super::*;
    use crate::{error::LookupError, router::Stamp};

    #[tokio::test]
    async fn each_attempt_says_how_long_it_has() {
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
        // As the caller had it; a retry comes later.
        let request = http::Request::builder().header("grpc-timeout", "5S");
        let mut sent = Held::take(request.body(Body::empty()).unwrap())
            .await
            .unwrap();
        for left in [Duration::from_millis(250), Duration::MAX] {
            stamp(&mut sent, &target(left), &Bytes::new());
            let told = sent.headers_mut()["grpc-timeout"].to_str().unwrap();
            assert!(told.len() <= 9, "{told}");
            assert!(grpc_timeout(told).unwrap() <= left, "{told}");
        }
    }

    #[test]
    fn only_what_may_be_sent_again_is_unavailable() {
        let code = |error: Error| status(&error).code();
        assert_eq!(code(Error::TooHot { requests: 9 }), Code::ResourceExhausted);
        assert_eq!(code(LookupError::NoSnapshot.into()), Code::Unavailable);
        let nobody = LookupError::NoOwner(NoOwner::NoOwner {
            epoch: Epoch(1),
            slot: Slot(1),
        });
        assert_eq!(code(nobody.into()), Code::FailedPrecondition);
    }
}
