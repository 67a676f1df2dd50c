//! Server middleware for a routed gRPC service. A handler sees only requests that its node may serve.
//!
//! [`Guarded`] wraps a generated service. It reads the stamp that `annulus_client::grpc` writes and asks
//! the [`EpochGuard`] for admission. A rejection carries the metadata that the client needs to retry. The
//! handler finds its [`Admission`] in the request's extensions.
//!
//! ```no_run
//! # use annulus_agent::{EpochGuard, Intent, grpc::Guarded};
//! # use annulus_proto::v1::watch_server::{Watch as Greeter, WatchServer as GreeterServer};
//! # fn serve(guard: EpochGuard, greeter: impl Greeter) {
//! // `Recall` is a linearizable read. All other methods are writes.
//! let intent = |method: &str| match method {
//!     "/hello.Greeter/Recall" => Intent::ReadExact,
//!     _ => Intent::Write,
//! };
//! let service = Guarded::new(GreeterServer::new(greeter), guard, intent);
//! tonic::transport::Server::builder().add_service(service);
//! # }
//! ```
//!
//! With [`Guarded::forwarding`], a request that reaches the wrong node is restamped and forwarded once to
//! the owner. A client with an outdated snapshot then pays an extra hop instead of being rejected.

use std::{
    collections::HashMap,
    convert::Infallible,
    fmt,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use annulus_client::{
    Addressee, CallError, Channels, Dial,
    grpc::{Held, MAX_HOPS, headers},
};
use annulus_proto::{convert::grpc_timeout, grpc};
use annulus_ring::{Epoch, Generation, admission::Reason};
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status, body::Body, metadata::MetadataMap, server::NamedService};
use tower::Service;

pub use crate::guard::addressed::{Addressed, MISDIRECTED};
use crate::guard::{
    Admission, EpochGuard, Intent, Peer, Refusal, Stamp,
    addressed::{self, OtherNode},
};

/// The forwarding timeout for a request without a `grpc-timeout` header.
const DEFAULT_FORWARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Maps a method's path, `/package.Service/Method`, to the kind of access that it needs.
pub type IntentOf = fn(&str) -> Intent;

/// A generated gRPC service whose requests must pass the node's [`EpochGuard`].
#[derive(Clone)]
pub struct Guarded<S> {
    inner: S,
    guard: EpochGuard,
    intent: IntentOf,
    /// Channels to the other nodes, if forwarding is enabled.
    others: Option<Channels>,
}

impl<S> Guarded<S> {
    /// Wraps `inner`. `intent` decides what access each method needs, and clients cannot override it.
    pub fn new(inner: S, guard: EpochGuard, intent: IntentOf) -> Self {
        Self {
            inner,
            guard,
            intent,
            others: None,
        }
    }

    /// Forwards a request to the slot's owner instead of rejecting it, with this node's stamp and within
    /// the caller's deadline. A request that was already forwarded is rejected.
    ///
    /// The whole request is buffered, so use this for calls with one message of up to
    /// [`annulus_client::grpc::MAX_REQUEST_BYTES`]. With TLS, pass the agent's own `dial`; the owner then
    /// sees this node as the caller.
    #[must_use]
    pub fn forwarding(mut self, dial: Dial) -> Self {
        self.others = Some(Channels::new(dial.for_nodes(&self.guard.view().ring)));
        self
    }
}

impl<S> fmt::Debug for Guarded<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guarded").finish_non_exhaustive()
    }
}

impl<S: NamedService> NamedService for Guarded<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Guarded<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S: Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // Use the instance that `poll_ready` prepared, and keep a clone for the next call.
        let next = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, next);
        let (guard, intent) = (self.guard.clone(), (self.intent)(request.uri().path()));
        let (others, come) = (self.others.clone(), Instant::now());
        let view = self.guard.view();
        addressed::check(
            &view,
            OtherNode::Serve,
            request,
            move |mut request| async move {
                let admission = match admit(&guard, request.headers(), intent).await {
                    Ok(admission) => Arc::new(admission),
                    Err(Refused { status, owner }) => {
                        let passed_on = match (others, owner) {
                            (Some(others), Some(owner)) => {
                                pass_on(&guard, &others, owner, request, intent, come).await
                            }
                            _ => None,
                        };
                        return Ok(passed_on.unwrap_or_else(|| status.into_http()));
                    }
                };
                request.extensions_mut().insert(Arc::clone(&admission));
                let answer = inner.call(request).await?;
                // If the safety window expired while the handler ran, the outcome is unknown.
                if intent != Intent::ReadAny
                    && let Err(refusal) = admission.may_answer()
                {
                    return Ok(Status::unknown(refusal.to_string()).into_http());
                }
                Ok(answer)
            },
        )
    }
}

/// Forwards the request to the owner. `None` means that nothing changed and the rejection stands.
async fn pass_on(
    guard: &EpochGuard,
    others: &Channels,
    owner: Peer,
    request: Request<Body>,
    intent: Intent,
    come: Instant,
) -> Option<Response<Body>> {
    let view = guard.view();
    let hops = number(request.headers(), headers::HOPS).ok()?;
    // Without a hop limit, two nodes that each consider the other the owner would loop forever.
    if hops >= u64::from(MAX_HOPS) || owner.node_id == view.node {
        return None;
    }
    let asked = request.headers().get("grpc-timeout");
    let asked = asked.and_then(|asked| grpc_timeout(asked.to_str().ok()?));
    let until = come.checked_add(asked.unwrap_or(DEFAULT_FORWARD_TIMEOUT))?;
    let addressee = Addressee::peer(&view, Some(&owner.node_id));
    let channel = others.addressed(&owner.endpoint, addressee).ok()?;
    let mut request = match Held::take(request).await {
        Ok(request) => request,
        Err(status) => return Some(status.into_http()),
    };
    request.allow(until.saturating_duration_since(Instant::now()));
    let stamped = request.headers_mut();
    for (header, value) in [
        (headers::GENERATION, view.generation().0),
        (headers::EPOCH, view.epoch().0),
        (headers::HOPS, hops.max(1) + 1),
    ] {
        stamped.insert(header, HeaderValue::from(value));
    }
    guard.count_forwarded();
    let error = match timeout_at(until, request.send_over(channel)).await {
        Ok(Ok(mut answer)) => {
            // Show the caller that its epoch is outdated. A rejection keeps the owner's epoch.
            let epoch = HeaderValue::from(view.epoch().0);
            answer.headers_mut().entry(headers::EPOCH).or_insert(epoch);
            return Some(answer);
        }
        Ok(Err(CallError::Unavailable(_))) => return None,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "no response before the deadline".to_owned(),
    };
    // A read can safely be retried. A write may have been applied, so its outcome is unknown.
    let text = format!("forwarded to {}: {error}", owner.node_id);
    (intent == Intent::Write).then(|| Status::unknown(text).into_http())
}

/// The response to a rejected request, and the owner that could serve it.
struct Refused {
    status: Status,
    owner: Option<Peer>,
}

impl From<Status> for Refused {
    fn from(status: Status) -> Self {
        Self {
            status,
            owner: None,
        }
    }
}

async fn admit(
    guard: &EpochGuard,
    headers: &HeaderMap,
    intent: Intent,
) -> Result<Admission, Refused> {
    let stamp = Stamp {
        generation: Generation(number(headers, headers::GENERATION)?),
        epoch: Epoch(number(headers, headers::EPOCH)?),
    };
    // `addressed::check` has already checked the header's value.
    if !headers.contains_key(headers::RING) {
        return Err(missing(headers::RING).into());
    }
    let metadata = MetadataMap::from_headers(headers.clone());
    let key = metadata.get_bin(headers::KEY);
    let key = key.and_then(|key| key.to_bytes().ok());
    let key = key.ok_or_else(|| missing(headers::KEY))?;
    loop {
        let Some(place) = guard.view().locate(&key) else {
            return Err(refused(
                Reason::Behind,
                Epoch(0),
                "this node has not received its ring from the control plane yet; retry shortly",
            )
            .into());
        };
        match guard.admit(place, stamp, intent).await {
            // A conversion renumbered the slots meanwhile, so locate the key again.
            Err(Refusal::Converted { .. }) => {}
            Err(refusal) => {
                let status = status(&refusal);
                let owner = refusal.owner().cloned();
                return Err(Refused { status, owner });
            }
            Ok(admission) => return Ok(admission),
        }
    }
}

fn number(headers: &HeaderMap, name: &'static str) -> Result<u64, Status> {
    let text = headers.get(name).and_then(|value| value.to_str().ok());
    let number = text.and_then(|text| text.parse().ok());
    number.ok_or_else(|| missing(name))
}

fn missing(name: &str) -> Status {
    Status::invalid_argument(format!(
        "the header {name} is missing or malformed: call this service through \
         annulus_client::grpc::RingChannel"
    ))
}

fn refused(reason: Reason, epoch: Epoch, text: impl Into<String>) -> Status {
    let mut headers = HeaderMap::new();
    headers.insert(headers::REFUSED, HeaderValue::from_static(reason.as_str()));
    headers.insert(headers::EPOCH, HeaderValue::from(epoch.0));
    let info = HashMap::from([("epoch".to_owned(), epoch.0.to_string())]);
    let mut status = grpc::error(Code::Unavailable, reason.as_str(), &text.into(), info);
    *status.metadata_mut() = MetadataMap::from_headers(headers);
    status
}

fn status(refusal: &Refusal) -> Status {
    let reason = refusal.reason();
    let mut status = refused(reason, refusal.epoch(), refusal.to_string());
    if reason == Reason::NotOwner
        && let Some(owner) = refusal.owner()
        && let Ok(owner) = owner.node_id.as_str().parse()
    {
        status.metadata_mut().insert(headers::OWNER, owner);
    }
    status
}
