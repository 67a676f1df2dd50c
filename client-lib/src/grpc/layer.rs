//! The tower layer that serves, holds, forwards or refuses each request to a node.

use std::{
    convert::Infallible,
    fmt,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use annulus_daemon::upload::fail_on_cancel;
use annulus_proto::grpc::working_time;
use annulus_ring::{Endpoint, Epoch, Generation, Lookup, NodeId, admission::Reason};
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use prometheus_client::{metrics::counter::Counter, registry::Registry};
use tokio::time::sleep;
use tonic::{Status, body::Body, server::NamedService};
use tower::{Layer, Service};

use super::{
    DEFAULT_TIMEOUT, TIMEOUT, headers,
    node::{self, Hop, Pool},
    ownership::{KnownOwner, Ownership, SlotRecord, version},
    set_timeout,
};
use crate::{Addressee, CallError, Client, Deadline, Dial};

/// Limits the memory that callers with long deadlines can occupy while a slot stays closed.
const MAX_HOLD: Duration = Duration::from_secs(30);
/// Without this, each retry would be held for most of the remaining time, until a refusal came too late.
const MIN_REFUSAL_TIME: Duration = Duration::from_millis(100);

/// Routes the requests that reach a node's gRPC service. Cheap to clone.
///
/// | The node's [`SlotRecord`], and the newest map that it or the caller has | The request |
/// |---|---|
/// | The node serves the slot | Reaches the service, whatever its epoch |
/// | The slot is closed, and no other node owns it | Waits. It is refused shortly before its deadline, or after 5 s without one, or after 30 s |
/// | Another node owns the slot | Is forwarded with its metadata, deadline and streams, unless it was forwarded before |
///
/// A refusal has the form that the routers follow, and means that nothing was applied. If the owner fails
/// after a request was forwarded, the status is `UNKNOWN`. A request without a routing key reaches the service.
///
/// ```no_run
/// # use annulus_client::{Client, grpc::{ForwardLayer, Ownership}};
/// # use annulus_proto::v1::watch_server::{Watch as Greeter, WatchServer as GreeterServer};
/// # use std::sync::Arc;
/// # fn serve(client: Client, records: Arc<impl Ownership>, greeter: impl Greeter) -> Result<(), Box<dyn std::error::Error>> {
/// let layer = ForwardLayer::new(client, "n1".parse()?, records);
/// annulus_client::grpc::server().add_service(layer.wrap(GreeterServer::new(greeter)));
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct ForwardLayer(Arc<Routing>);

struct Routing {
    client: Client,
    node: NodeId,
    ownership: Arc<dyn Ownership>,
    pool: Pool,
    stale: Counter,
    held: Counter,
    forwarded: Counter,
    refused: Counter,
}

/// A layer's counters since its creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForwardStats {
    /// Requests that were routed by an older epoch than the node's.
    pub stale: u64,
    /// Requests that waited for their slot.
    pub held: u64,
    /// Requests that were sent on to another node.
    pub forwarded: u64,
    /// Requests that the layer refused.
    pub refused: u64,
}

impl ForwardLayer {
    /// Creates the layer of `node`. It reaches other nodes with the TLS settings of `client`.
    #[must_use]
    pub fn new(client: Client, node: NodeId, ownership: Arc<dyn Ownership>) -> Self {
        Self(Arc::new(Routing {
            pool: Pool::new(client.node_dial(Dial::default())),
            client,
            node,
            ownership,
            stale: Counter::default(),
            held: Counter::default(),
            forwarded: Counter::default(),
            refused: Counter::default(),
        }))
    }

    /// Wraps a generated service, as [`Layer::layer`] does.
    pub fn wrap<S>(&self, service: S) -> Forward<S> {
        Forward {
            inner: service,
            routing: Arc::clone(&self.0),
        }
    }

    /// Returns the counters.
    #[must_use]
    pub fn stats(&self) -> ForwardStats {
        ForwardStats {
            stale: self.0.stale.get(),
            held: self.0.held.get(),
            forwarded: self.0.forwarded.get(),
            refused: self.0.refused.get(),
        }
    }

    /// Adds the counters to `registry`, as `annulus_layer_*_requests_total`.
    pub fn register(&self, registry: &mut Registry) {
        let routing = &self.0;
        for (name, counter, help) in [
            ("stale", &routing.stale, "were routed by an older epoch"),
            ("held", &routing.held, "waited for their slot"),
            ("forwarded", &routing.forwarded, "were sent to another node"),
            ("refused", &routing.refused, "the layer refused"),
        ] {
            let name = format!("annulus_layer_{name}_requests");
            registry.register(name, format!("Requests that {help}"), counter.clone());
        }
    }
}

impl<S> Layer<S> for ForwardLayer {
    type Service = Forward<S>;

    fn layer(&self, service: S) -> Forward<S> {
        self.wrap(service)
    }
}

impl fmt::Debug for ForwardLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ForwardLayer").field(&self.0.node).finish()
    }
}

/// A gRPC service behind a [`ForwardLayer`].
#[derive(Clone)]
pub struct Forward<S> {
    inner: S,
    routing: Arc<Routing>,
}

impl<S> fmt::Debug for Forward<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Forward").field(&self.routing.node).finish()
    }
}

impl<S: NamedService> NamedService for Forward<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Forward<S>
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
        let routing = &self.routing;
        node::authenticate(&mut request, routing.client.ring());
        let map = routing.client.current();
        let cluster = map.as_ref().map(|map| map.snapshot().cluster_id);
        if let Some(refusal) = node::other_ring(request.headers(), cluster, routing.client.ring()) {
            return respond(std::future::ready(Ok(routing.refuse(refusal))), true);
        }
        let is_misdirected = node::other_node(request.headers(), &routing.node).is_some();
        let waiting = match routing.receive(&request, map.as_deref(), is_misdirected) {
            Ok(Some(waiting)) => waiting,
            Ok(None) => return respond(self.inner.call(request), is_misdirected),
            Err(malformed) => {
                let response = Ok(routing.refuse(malformed));
                return respond(std::future::ready(response), is_misdirected);
            }
        };
        // Use the instance that `poll_ready` prepared, and keep a clone for the next call.
        let next = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, next);
        let routing = Arc::clone(routing);
        let response = async move {
            let held = routing.hold(&waiting).await;
            if let Some(wait) = waiting.wait {
                set_timeout(request.headers_mut(), headers::WAIT, wait.left());
            }
            match held {
                Ok(None) => {
                    if let Some(deadline) = waiting.deadline {
                        set_timeout(request.headers_mut(), TIMEOUT, deadline.left());
                    }
                    inner.call(request).await
                }
                Ok(Some(owner)) => Ok(routing.forward(request, &waiting, owner).await),
                Err(refusal) => Ok(routing.refuse(refusal)),
            }
        };
        respond(response, is_misdirected)
    }
}

fn respond(
    response: impl Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
    is_misdirected: bool,
) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
    Box::pin(async move {
        let mut response = response.await?;
        node::mark_misdirected(&mut response, is_misdirected);
        Ok(response)
    })
}

/// A request whose slot the node did not serve when it arrived.
struct Waiting {
    key: Vec<u8>,
    method: String,
    /// The version of the caller's map, if that names this node as the owner.
    named_at: Option<(Generation, Epoch)>,
    deadline: Option<Deadline>,
    /// When a caller without a deadline stops waiting for the response to begin.
    wait: Option<Deadline>,
}

/// Another node that owns a slot.
struct Owner {
    node: NodeId,
    endpoint: Endpoint,
    as_of: (Generation, Epoch),
}

fn stamp(request: &HeaderMap) -> Result<(Generation, Epoch), Status> {
    let number = |name| node::number(request, name).map(Option::unwrap_or_default);
    let generation = Generation(number(headers::GENERATION)?);
    Ok((generation, Epoch(number(headers::EPOCH)?)))
}

impl Routing {
    /// Reads the stamp. Returns `None` if the request may reach the service at once.
    fn receive(
        &self,
        request: &Request<Body>,
        map: Option<&Lookup>,
        is_misdirected: bool,
    ) -> Result<Option<Waiting>, Status> {
        let Some(key) = node::key(request.headers())? else {
            return Ok(None);
        };
        let (stamp, own) = (stamp(request.headers())?, map.map(version));
        let own = own.unwrap_or_default();
        if stamp > own {
            self.client.refresh(own.1);
        } else if stamp < own && stamp.1 > Epoch(0) {
            self.stale.inc();
        }
        let method = request.uri().path();
        if self.ownership.record(&key, method) == SlotRecord::Serving {
            return Ok(None);
        }
        Ok(Some(Waiting {
            key,
            method: method.to_owned(),
            named_at: (!is_misdirected).then_some(stamp),
            deadline: node::deadline(request.headers()),
            wait: node::timeout(request.headers(), headers::WAIT),
        }))
    }

    /// Waits until a node serves the slot. Returns `None` if this node does.
    async fn hold(&self, waiting: &Waiting) -> Result<Option<Owner>, Status> {
        let (mut records, mut epochs) = (self.ownership.changes(), self.client.epochs());
        // The refusal must arrive before the deadline, or the caller could not know that nothing was applied.
        let limit = waiting.deadline.or(waiting.wait);
        let left = limit.map_or(DEFAULT_TIMEOUT, Deadline::left);
        let longest = working_time(left).min(left.saturating_sub(MIN_REFUSAL_TIME));
        let mut expiry = std::pin::pin!(sleep(longest.min(MAX_HOLD)));
        let mut is_counted = false;
        loop {
            records.mark_unchanged();
            epochs.mark_unchanged();
            let record = self.ownership.record(&waiting.key, &waiting.method);
            let map = self.client.current();
            let Some(KnownOwner { as_of, other }) =
                KnownOwner::of(record, map.as_deref(), &waiting.key, &self.node)
            else {
                return Ok(None);
            };
            // A newer map has sent the caller here, so the slot's activation or that map is on its way.
            let is_behind = waiting.named_at > Some(as_of);
            if let Some((node, endpoint)) = other.filter(|_| !is_behind) {
                return Ok(Some(Owner {
                    node,
                    endpoint,
                    as_of,
                }));
            }
            if !std::mem::replace(&mut is_counted, true) {
                self.held.inc();
            }
            tokio::select! {
                biased;
                () = &mut expiry => return Err(self.expired(as_of.1, is_behind)),
                Ok(()) = records.changed() => {}
                Ok(()) = epochs.changed() => {}
            }
        }
    }

    fn expired(&self, epoch: Epoch, is_behind: bool) -> Status {
        let (reason, state) = match is_behind {
            true => (Reason::Behind, "has not received the caller's epoch"),
            false => (Reason::Sealed, "waits for the slot to be activated"),
        };
        let (node, ring) = (&self.node, self.client.ring());
        let message = format!(
            "{node} does not serve the key at epoch {epoch}, and {state}; see `annulus move list {ring}` and `annulus check`"
        );
        node::refusal(reason, epoch, None, &message)
    }

    async fn forward(
        &self,
        request: Request<Body>,
        waiting: &Waiting,
        owner: Owner,
    ) -> Response<Body> {
        let (own, epoch) = (&self.node, owner.as_of.1);
        if !node::may_forward(request.headers()) {
            let message = format!(
                "{own} does not serve the key at epoch {epoch}; its owner is {}",
                owner.node
            );
            let refusal = node::refusal(Reason::NotOwner, epoch, Some(&owner.node), &message);
            return self.refuse(refusal);
        }
        let hop = Hop {
            addressee: Addressee::member(&self.client, &owner.node),
            endpoint: &owner.endpoint,
            as_of: owner.as_of,
            deadline: waiting.deadline,
        };
        match hop.send(&self.pool, request).await {
            Err(CallError::Unavailable(error)) => {
                let message = format!("{own} cannot forward to {}: {error}", owner.node);
                self.refuse(node::refusal(Reason::Unavailable, epoch, None, &message))
            }
            sent => {
                self.forwarded.inc();
                sent.unwrap_or_else(|error| {
                    Status::unknown(format!("forwarded to {}: {error}", owner.node)).into_http()
                })
            }
        }
    }

    fn refuse(&self, refusal: Status) -> Response<Body> {
        self.refused.inc();
        refusal.into_http()
    }
}
