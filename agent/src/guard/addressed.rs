//! Compares the cluster, ring and node that a request names with this node's own.

use std::{
    convert::Infallible,
    task::{Context, Poll},
};

use annulus_client::grpc::node;
use futures::future::BoxFuture;
use http::{Request, Response};
use tonic::{body::Body, server::NamedService};
use tower::Service;

use crate::guard::{EpochGuard, NodeView};

/// The error reason of a request that reached the wrong party and did not run.
pub const MISDIRECTED: &str = node::MISDIRECTED;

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
    let cluster = view.lookup.as_ref().map(|map| map.snapshot().cluster_id);
    let foreign = node::other_ring(request.headers(), cluster, &view.ring);
    let peer = node::other_node(request.headers(), &view.node);
    let misdirected = foreign.is_some() || peer.is_some();
    let served = match foreign.or(peer.filter(|_| other_node == OtherNode::Refuse)) {
        Some(refusal) => Err(refusal),
        None => Ok(serve(request)),
    };
    Box::pin(async move {
        let mut response = match served {
            Ok(response) => response.await?,
            Err(status) => status.into_http(),
        };
        node::mark_misdirected(&mut response, misdirected);
        Ok(response)
    })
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
