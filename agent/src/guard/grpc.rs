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
//! annulus_client::grpc::server().add_service(service);
//! # }
//! ```
//!
//! With [`Guarded::forwarding`], a request that reaches the wrong node is restamped and forwarded once to
//! the owner. A client with an outdated snapshot then pays an extra hop instead of being rejected.

use std::{
    convert::Infallible,
    fmt,
    sync::Arc,
    task::{Context, Poll},
};

use annulus_client::{
    Addressee, CallError, Deadline, Dial,
    grpc::{
        headers,
        node::{self, Hop, Pool},
    },
};
use annulus_daemon::upload::fail_on_cancel;
use annulus_ring::{Epoch, Generation, Lookup, admission::Reason};
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use tonic::{Status, body::Body, server::NamedService};
use tower::Service;

pub use crate::guard::addressed::{Addressed, MISDIRECTED};
use crate::guard::{
    Admission, EpochGuard, Intent, Refusal, Stamp,
    addressed::{self, OtherNode},
};

/// Maps a method's path, `/package.Service/Method`, to the kind of access that it needs.
pub type IntentOf = fn(&str) -> Intent;

/// A generated gRPC service whose requests must pass the node's [`EpochGuard`].
#[derive(Clone)]
pub struct Guarded<S> {
    inner: S,
    guard: EpochGuard,
    intent: IntentOf,
    /// Connections to the other nodes, if forwarding is enabled.
    others: Option<Pool>,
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
    /// A node that has left the ring forwards for as long as it runs. With TLS, pass the agent's own `dial`;
    /// the owner's handler then finds the client with [`annulus_client::grpc::original_caller`].
    #[must_use]
    pub fn forwarding(mut self, dial: Dial) -> Self {
        self.others = Some(Pool::new(dial.for_nodes(&self.guard.view().ring)));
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
        let mut request = request.map(fail_on_cancel);
        // Use the instance that `poll_ready` prepared, and keep a clone for the next call.
        let next = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, next);
        let (guard, intent) = (self.guard.clone(), (self.intent)(request.uri().path()));
        let (others, deadline) = (self.others.clone(), node::deadline(request.headers()));
        let view = self.guard.view();
        node::authenticate(&mut request, &view.ring);
        addressed::check(
            &view,
            OtherNode::Serve,
            request,
            move |mut request| async move {
                let admission = match admit(&guard, request.headers(), intent).await {
                    Ok(admission) => Arc::new(admission),
                    Err(Refused { status, forward }) => {
                        let passed_on = match (others, forward) {
                            (Some(others), Some(key)) => {
                                pass_on(&guard, &others, &key, request, intent, deadline).await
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
    others: &Pool,
    key: &[u8],
    request: Request<Body>,
    intent: Intent,
    deadline: Option<Deadline>,
) -> Option<Response<Body>> {
    let view = guard.view();
    if !node::may_forward(request.headers()) {
        return None;
    }
    let version = |map: &Arc<Lookup>| (map.snapshot().generation, map.epoch());
    let mut map = view.lookup.clone();
    if view.own.is_none() {
        let cluster = map.as_ref().map(|map| map.snapshot().cluster_id);
        let watched = guard.observer().newest(cluster).await;
        map = map.into_iter().chain(watched).max_by_key(version);
    }
    let map = map?;
    let owner = map.route(key).ok()?.owner();
    if owner.node_id == view.node {
        return None;
    }
    let hop = Hop {
        addressee: Addressee::peer(&view, Some(&owner.node_id)),
        endpoint: &owner.endpoint,
        as_of: version(&map),
        deadline,
    };
    guard.count_forwarded();
    match hop.send(others, request).await {
        Ok(response) => Some(response),
        // A redirect would use up the caller's attempts while the owner restarts.
        Err(CallError::Unavailable(error)) => {
            let message = format!("{} cannot forward to {}: {error}", view.node, owner.node_id);
            Some(node::refusal(Reason::Unavailable, map.epoch(), None, &message).into_http())
        }
        // A read can safely be retried. A write may have been applied, so its outcome is unknown.
        Err(error) => (intent == Intent::Write).then(|| {
            Status::unknown(format!("forwarded to {}: {error}", owner.node_id)).into_http()
        }),
    }
}

/// The response to a rejected request.
struct Refused {
    status: Status,
    /// The request's key, if another node could serve it.
    forward: Option<Vec<u8>>,
}

impl From<Status> for Refused {
    fn from(status: Status) -> Self {
        Self {
            status,
            forward: None,
        }
    }
}

async fn admit(
    guard: &EpochGuard,
    headers: &HeaderMap,
    intent: Intent,
) -> Result<Admission, Refused> {
    let number = |name| node::number(headers, name)?.ok_or_else(|| node::malformed(name));
    let stamp = Stamp {
        generation: Generation(number(headers::GENERATION)?),
        epoch: Epoch(number(headers::EPOCH)?),
    };
    // `addressed::check` has already checked the header's value.
    if !headers.contains_key(headers::RING) {
        return Err(node::malformed(headers::RING).into());
    }
    let key = node::key(headers)?.ok_or_else(|| node::malformed(headers::KEY))?;
    loop {
        let Some(place) = guard.view().locate(&key) else {
            let message =
                "this node has not received its ring from the control plane yet; retry shortly";
            return Err(node::refusal(Reason::Behind, Epoch(0), None, message).into());
        };
        match guard.admit(place, stamp, intent).await {
            // A conversion renumbered the slots meanwhile, so locate the key again.
            Err(Refusal::Converted { .. }) => {}
            Err(refusal) => {
                let (reason, message) = (refusal.reason(), refusal.to_string());
                let named = refusal.owner().map(|owner| &owner.node_id);
                // A node outside the ring names no owner, but can look one up.
                let has_left =
                    matches!(refusal, Refusal::NotMember { .. } | Refusal::Removed { .. });
                return Err(Refused {
                    status: node::refusal(reason, refusal.epoch(), named, &message),
                    forward: (named.is_some() || has_left).then_some(key),
                });
            }
            Ok(admission) => return Ok(admission),
        }
    }
}
