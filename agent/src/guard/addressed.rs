//! Compares the cluster, ring and node that a request names with this node's own.

use std::{
    collections::HashMap,
    convert::Infallible,
    task::{Context, Poll},
};

use annulus_client::{grpc::headers, security::MISDIRECTED_HEADER};
use annulus_proto::grpc;
use annulus_ring::admission::Reason;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response};
use tonic::{Code, Status, body::Body, server::NamedService};
use tower::Service;

use crate::guard::{EpochGuard, NodeView};

/// The error reason of a request that reached the wrong party and did not run.
pub const MISDIRECTED: &str = "Misdirected";

/// What a service does with a request for another node of its own ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OtherNode {
    /// Leave the decision to admission, because the response is valid from any node that admits it.
    Serve,
    /// Reject it, because the caller would attribute the response to the other node.
    Refuse,
}

/// Runs `serve` unless the request must be refused. The response says if it was misdirected.
pub(crate) fn check<F>(
    view: &NodeView,
    other_node: OtherNode,
    request: Request<Body>,
    serve: impl FnOnce(Request<Body>) -> F,
) -> BoxFuture<'static, Result<Response<Body>, Infallible>>
where
    F: Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
{
    let named = request.headers();
    let (foreign, node) = (other_ring(view, named), another_node(view, named));
    let misdirected = foreign.is_some() || node.is_some();
    let served = match foreign.or(node.filter(|_| other_node == OtherNode::Refuse)) {
        Some(message) => Err(refusal(&message)),
        None => Ok(serve(request)),
    };
    Box::pin(async move {
        let mut response = match served {
            Ok(response) => response.await?,
            Err(status) => status.into_http(),
        };
        let value = HeaderValue::from_static(if misdirected { "true" } else { "false" });
        response.headers_mut().insert(MISDIRECTED_HEADER, value);
        Ok(response)
    })
}

/// The message for a request that names another cluster or ring.
fn other_ring(view: &NodeView, named: &HeaderMap) -> Option<String> {
    if let (Some(asked), Some(lookup)) = (named.get(headers::CLUSTER), &view.lookup) {
        let own = lookup.snapshot().cluster_id;
        let id = asked.to_str().ok();
        if id.and_then(|id| u128::from_str_radix(id, 16).ok()) != Some(own.0) {
            return Some(format!(
                "this node belongs to cluster {own}, but the request is for {asked:?}"
            ));
        }
    }
    let (asked, own) = (named.get(headers::RING)?, &view.ring);
    (asked != own.as_str())
        .then(|| format!("this node serves ring {own}, but the request is for {asked:?}"))
}

fn another_node(view: &NodeView, named: &HeaderMap) -> Option<String> {
    let (asked, own) = (named.get(headers::NODE)?, &view.node);
    (asked != own.as_str()).then(|| format!("this node is {own}, but the request is for {asked:?}"))
}

fn refusal(message: &str) -> Status {
    let message = format!("{message}; check DNS and the advertised addresses");
    let mut status = grpc::error(Code::Unavailable, MISDIRECTED, &message, HashMap::new());
    let reason = tonic::metadata::MetadataValue::from_static(Reason::Unavailable.as_str());
    status.metadata_mut().insert(headers::REFUSED, reason);
    status
}

/// Tells callers that they reached the wrong node, so that they connect again.
///
/// For a service that asks the [`EpochGuard`] itself; [`Guarded`](super::grpc::Guarded) includes
/// it. A request for another cluster or ring fails with `UNAVAILABLE` and [`MISDIRECTED`]. One for
/// another node of this ring still reaches the service.
#[derive(Clone, Debug)]
pub struct Addressed<S> {
    inner: S,
    guard: EpochGuard,
}

impl<S> Addressed<S> {
    /// Wraps a generated service.
    pub fn new(inner: S, guard: EpochGuard) -> Self {
        Self { inner, guard }
    }
}

impl<S: NamedService> NamedService for Addressed<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Addressed<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        check(&self.guard.view(), OtherNode::Serve, request, |request| {
            self.inner.call(request)
        })
    }
}
