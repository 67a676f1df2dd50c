//! The data node's half of a routed gRPC service: nothing reaches a handler that its node may not serve.
//!
//! [`Guarded`] stands before a generated service. It reads the stamp that `annulus_client::grpc` writes,
//! asks the [`EpochGuard`], and refuses in a way that the client's half understands and acts on. The
//! handler finds its [`Admission`] in the request's extensions.
//!
//! ```no_run
//! # use annulus_agent::{EpochGuard, Intent, grpc::Guarded};
//! # use annulus_proto::v1::watch_server::{Watch as Greeter, WatchServer as GreeterServer};
//! # fn serve(guard: EpochGuard, greeter: impl Greeter) {
//! // Everything but reads by this name writes.
//! let intent = |method: &str| match method {
//!     "/hello.Greeter/Recall" => Intent::ReadExact,
//!     _ => Intent::Write,
//! };
//! let service = Guarded::new(GreeterServer::new(greeter), guard, intent);
//! tonic::transport::Server::builder().add_service(service);
//! # }
//! ```
//!
//! With [`Guarded::forwarding`] a request that came to the wrong node is passed on to the owner, once,
//! stamped anew: a client that hears late of a change has one hop more instead of a refusal.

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

/// For requests that say no time of their own.
const PATIENCE: Duration = Duration::from_secs(5);

/// What a method does to its key, by the path that it is called by: `/package.Service/Method`.
pub type IntentOf = fn(&str) -> Intent;

/// A generated service behind the guard of its node.
#[derive(Clone)]
pub struct Guarded<S> {
    inner: S,
    guard: EpochGuard,
    intent: IntentOf,
    /// To the other nodes, if requests are passed on.
    others: Option<Channels>,
}

impl<S> Guarded<S> {
    /// `intent` decides what each method needs; the client has no say in it.
    pub fn new(inner: S, guard: EpochGuard, intent: IntentOf) -> Self {
        Self {
            inner,
            guard,
            intent,
            others: None,
        }
    }

    /// Passes a request on to the owner where this node is not, instead of refusing it: once, stamped by what
    /// this node knows, and within the time that the caller gave. Whoever passed it on already is refused.
    ///
    /// Such a request is held in memory, whole: for calls with one message of up to
    /// [`annulus_client::grpc::MAX_REQUEST_BYTES`]. With TLS, pass the agent's own `dial`; the owner
    /// then sees this node as the caller.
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
        // The one that was ready goes; its clone stays.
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
                // What came too late was perhaps done: the client must not take it for refused.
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

/// Asks the owner in the caller's place. `None`: nothing was done, and the refusal stands.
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
    // Two nodes that take each other for the owner would send it to and fro.
    if hops >= u64::from(MAX_HOPS) || owner.node_id == view.node {
        return None;
    }
    let asked = request.headers().get("grpc-timeout");
    let asked = asked.and_then(|asked| grpc_timeout(asked.to_str().ok()?));
    let until = come.checked_add(asked.unwrap_or(PATIENCE))?;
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
            // The caller learns by it that it is late. A refusal has the owner's own.
            let epoch = HeaderValue::from(view.epoch().0);
            answer.headers_mut().entry(headers::EPOCH).or_insert(epoch);
            return Some(answer);
        }
        Ok(Err(CallError::Unavailable(_))) => return None,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "no response before the deadline".to_owned(),
    };
    // To read twice is harmless. A write was perhaps done.
    let text = format!("forwarded to {}: {error}", owner.node_id);
    (intent == Intent::Write).then(|| Status::unknown(text).into_http())
}

/// What is answered to a request that is not let through, and who would take it.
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
    // `addressed::check` has compared it.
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
            // Its slot was named before the ring was cut anew: it is named again.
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
