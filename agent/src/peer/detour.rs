//! Asking a range's owner through another member, where this node cannot reach it itself.
//!
//! ```text
//!   this node --x--> owner
//!       '--> another member --> owner      the request as it is; the header says for whom
//! ```
//!
//! The owner stays the one source of copies, tails and digests, and judges the request as ever: the
//! member between passes bytes on and vouches for nothing. So a broken cable between two nodes delays
//! a change and does not stop it.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use annulus_ring::{Availability, NodeId, Slot};
use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response};
use tokio::time::Instant;
use tonic::{
    Status, body::Body, metadata::AsciiMetadataValue, server::NamedService, service::Interceptor,
};
use tower::{Service, ServiceExt};
use tracing::{info, warn};

use crate::{
    fetch::{FetchError, Source},
    guard::NodeView,
    peer::PeerService,
    shared::Shared,
};

/// Names the node that a request is for, where that is not the one it is sent to.
const FOR: &str = "annulus-for";
/// After so long the straight way is tried again.
const AGAIN: Duration = Duration::from_secs(60);

type Inner = annulus_proto::v1::peer_server::PeerServer<PeerService>;

/// The service between data nodes; add it to the store's own tonic server.
#[derive(Clone)]
pub struct PeerServer {
    inner: Inner,
    shared: Arc<Shared>,
}

impl PeerServer {
    pub(crate) fn new(inner: Inner, shared: Arc<Shared>) -> Self {
        Self { inner, shared }
    }
}

impl fmt::Debug for PeerServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerServer").finish_non_exhaustive()
    }
}

impl NamedService for PeerServer {
    const NAME: &'static str = Inner::NAME;
}

impl Service<Request<Body>> for PeerServer {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<Request<Body>>::poll_ready(&mut self.inner, context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // Taken out, so that nothing is passed on twice.
        let Some(receiver) = request.headers_mut().remove(FOR) else {
            return self.inner.call(request);
        };
        let shared = self.shared.clone();
        Box::pin(async move {
            let passed = pass_on(&shared, &receiver, request).await;
            Ok(passed.unwrap_or_else(Status::into_http))
        })
    }
}

async fn pass_on(
    shared: &Shared,
    receiver: &HeaderValue,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let unavailable = |why: String| {
        let own = &shared.config.node_id;
        Status::unavailable(format!("{own} cannot pass it on to {receiver:?}: {why}"))
    };
    let node = receiver
        .to_str()
        .ok()
        .and_then(|name| NodeId::new(name).ok());
    let view = shared.guard.view();
    let endpoint = node.as_ref().and_then(|node| view.endpoint(node));
    let endpoint = endpoint.ok_or_else(|| unavailable("no member by that name".to_owned()))?;
    let channel = shared.channel(endpoint);
    let mut channel = channel.map_err(|error| unavailable(error.to_string()))?;
    let channel = channel.ready().await;
    let answer = channel
        .map_err(|error| unavailable(error.to_string()))?
        .call(request);
    answer.await.map_err(|error| unavailable(error.to_string()))
}

/// Writes for whom a request is.
#[derive(Clone, Debug, Default)]
pub(crate) struct For(Option<AsciiMetadataValue>);

impl For {
    pub(crate) fn of(source: &Source) -> Self {
        let through = source.through.as_ref();
        Self(through.and_then(|_| source.node.as_str().parse().ok()))
    }
}

impl Interceptor for For {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, Status> {
        if let Some(node) = &self.0 {
            request.metadata_mut().insert(FOR, node.clone());
        }
        Ok(request)
    }
}

/// Nodes that this one could not reach lately.
#[derive(Debug, Default)]
pub(crate) struct Detours(Mutex<BTreeMap<NodeId, Detour>>);

#[derive(Debug)]
struct Detour {
    /// When the straight way failed.
    since: Instant,
    /// How many ways failed: the straight one first, then through each other member in turn.
    failed: usize,
    why: String,
}

/// A node that cannot be reached, for people.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Unreached {
    pub node: NodeId,
    pub why: String,
}

impl Detours {
    fn all(&self) -> MutexGuard<'_, BTreeMap<NodeId, Detour>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The member through which the slot's owner is to be asked; none: straight.
    pub(crate) fn through(&self, view: &NodeView, slot: Slot, owner: &NodeId) -> Option<NodeId> {
        let failed = {
            let all = self.all();
            let detour = all.get(owner).filter(|one| one.since.elapsed() < AGAIN)?;
            detour.failed
        };
        let snapshot = view.lookup.as_ref()?.snapshot();
        let others: Vec<_> = view
            .read_set(slot)
            .into_iter()
            .filter(|peer| Some(peer.handle) != view.own && peer.node_id != *owner)
            .filter(|peer| {
                let member = snapshot.member_by_handle(peer.handle);
                member.is_some_and(|member| member.availability == Availability::Up)
            })
            .collect();
        // After all of them the straight way has its turn again.
        let turn = failed % (others.len() + 1);
        let at = turn.checked_sub(1)?;
        others.into_iter().nth(at).map(|peer| peer.node_id)
    }

    fn note(&self, source: &NodeId, why: &str) {
        let mut all = self.all();
        let fresh = || Detour {
            since: Instant::now(),
            failed: 0,
            why: String::new(),
        };
        let detour = all.entry(source.clone()).or_insert_with(fresh);
        if detour.since.elapsed() >= AGAIN {
            *detour = fresh();
        }
        detour.failed += 1;
        why.clone_into(&mut detour.why);
    }

    /// Of the last time: who is asked no more is forgotten.
    pub(crate) fn unreached(&self) -> Vec<Unreached> {
        let mut all = self.all();
        all.retain(|_, detour| detour.since.elapsed() < 2 * AGAIN);
        let told = all.iter().map(|(node, detour)| Unreached {
            node: node.clone(),
            why: detour.why.clone(),
        });
        told.collect()
    }
}

impl Shared {
    /// Remembers how it went to ask an owner, for the next time and for people.
    pub(crate) fn learn<T>(&self, slot: Slot, answer: &Result<T, FetchError>) {
        match answer {
            Err(FetchError::Unreached {
                source_node,
                message,
            }) => {
                self.detours.note(source_node, message);
                warn!(%slot, owner = %source_node, message, "the owner of a range cannot be reached");
            }
            // Whatever it says, it was reached; by which way is remembered until it is tried again.
            _ => {
                if self.detours.all().is_empty() {
                    return;
                }
                let Ok(source) = self.source(slot) else {
                    return;
                };
                if source.through.is_some() {
                    return;
                }
                if self.detours.all().remove(&source.node).is_some() {
                    info!(%slot, owner = %source.node, "the owner can be reached again");
                }
            }
        }
        self.board.unreached(self.detours.unreached());
    }
}
