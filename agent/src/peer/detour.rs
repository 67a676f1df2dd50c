//! Reaches a slot's owner through another member when the direct connection fails.
//!
//! ```text
//!   this node --x--> owner
//!       '--> another member --> owner      the unchanged request; a header names the owner
//! ```
//!
//! The owner remains the only source of copies, tails and digests, and checks the request as usual. The
//! proxy only forwards bytes and vouches for the sender's name. A broken link between two nodes therefore
//! delays a transition but does not block it.

use std::{
    convert::Infallible,
    fmt,
    sync::Arc,
    task::{Context, Poll},
};

use annulus_client::{
    Addressee, DialError,
    grpc::headers,
    security::{KeptChannel, MISDIRECTED_HEADER},
};
use annulus_proto::{MAX_MESSAGE_BYTES, v1::peer_client::PeerClient};
use annulus_ring::{Endpoint, NodeId, Slot};
use annulus_security::Caller;
use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response};
use tonic::{
    Status,
    body::Body,
    metadata::AsciiMetadataValue,
    server::NamedService,
    service::{Interceptor, interceptor::InterceptedService},
    transport::server::TcpConnectInfo,
};
use tower::{Service, ServiceExt};
use tracing::{info, warn};

use crate::{
    context::Shared,
    guard::addressed::{self, OtherNode},
    peer::{
        PeerService,
        fetch::{FetchError, Source},
    },
    types::config::{ConfigError, check_listener},
};

/// The header that names the final receiver of a proxied request.
const FOR: &str = "annulus-for";

/// A client of another data node's service.
pub(crate) type Peer = PeerClient<InterceptedService<KeptChannel, For>>;

type Inner = annulus_proto::v1::peer_server::PeerServer<PeerService>;

/// The service between data nodes; add it to the store's own tonic server.
#[derive(Clone)]
pub struct PeerServer {
    inner: Inner,
    shared: Arc<Shared>,
}

impl PeerServer {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let service = PeerService {
            shared: shared.clone(),
        };
        let inner = Inner::new(service)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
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
        if let Err(error) = check_caller(&self.shared, &request) {
            let refusal = Status::permission_denied(error.to_string());
            return Box::pin(std::future::ready(Ok(refusal.into_http())));
        }
        // Remove the header, so that a request is forwarded at most once.
        let Some(receiver) = request.headers_mut().remove(FOR) else {
            let view = self.shared.guard.view();
            return addressed::check(&view, OtherNode::Refuse, request, |request| {
                self.inner.call(request)
            });
        };
        super::sender::record(&mut request);
        let shared = self.shared.clone();
        Box::pin(async move {
            let passed = pass_on(&shared, &receiver, request).await;
            Ok(passed.unwrap_or_else(Status::into_http))
        })
    }
}

/// A program's own server may listen anywhere, so only its connections show whether the port is open.
fn check_caller(shared: &Shared, request: &Request<Body>) -> Result<(), ConfigError> {
    let connection = request.extensions().get::<TcpConnectInfo>();
    let is_anonymous = || {
        Caller::from_extensions(request.extensions())
            .identity()
            .is_none()
    };
    match connection.and_then(TcpConnectInfo::local_addr) {
        Some(address) if is_anonymous() => check_listener(address, None, shared.config.insecure),
        _ => Ok(()),
    }
}

async fn pass_on(
    shared: &Shared,
    receiver: &HeaderValue,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let unavailable = |why: String| {
        let own = &shared.config.node_id;
        Status::unavailable(format!(
            "{own} cannot forward the request to {receiver:?}: {why}"
        ))
    };
    let node = receiver
        .to_str()
        .ok()
        .and_then(|name| NodeId::new(name).ok());
    let view = shared.guard.view();
    let endpoint = node.as_ref().and_then(|node| view.endpoint(node));
    let endpoint = endpoint.ok_or_else(|| unavailable("the ring has no such member".to_owned()))?;
    let channel = shared.channel(endpoint);
    let mut channel = channel.map_err(|error| unavailable(error.to_string()))?;
    let channel = channel.ready().await;
    let answer = channel
        .map_err(|error| unavailable(error.to_string()))?
        .call(request);
    let mut answer = answer
        .await
        .map_err(|error| unavailable(error.to_string()))?;
    // This header describes the proxy's connection to the receiver, so the caller must not see it.
    answer.headers_mut().remove(MISDIRECTED_HEADER);
    Ok(answer)
}

/// Names the node that must answer a request, and asks for forwarding if it is not the one dialed.
#[derive(Clone, Debug)]
pub(crate) struct For {
    node: Option<AsciiMetadataValue>,
    forwarded: bool,
}

impl For {
    fn new(node: &NodeId, forwarded: bool) -> Self {
        let node = node.as_str().parse().ok();
        Self { node, forwarded }
    }
}

impl Interceptor for For {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, Status> {
        if let Some(node) = &self.node {
            request.metadata_mut().insert(headers::NODE, node.clone());
            if self.forwarded {
                request.metadata_mut().insert(FOR, node.clone());
            }
        }
        Ok(request)
    }
}

fn client(channel: KeptChannel, receiver: For) -> Peer {
    PeerClient::with_interceptor(channel, receiver)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

impl Shared {
    /// A client of `node`; connects at its first call. Any other node at `endpoint` refuses.
    pub(crate) fn peer(&self, node: &NodeId, endpoint: &Endpoint) -> Result<Peer, DialError> {
        self.peer_for(endpoint, For::new(node, false))
    }

    /// As [`Self::peer`], but a new connection closes with the last clone of the client.
    pub(crate) fn transient_peer(
        &self,
        node: &NodeId,
        endpoint: &Endpoint,
    ) -> Result<Peer, DialError> {
        let view = self.guard.view();
        let addressee = Addressee::peer(&view, None);
        let channel = self.channels.transient(endpoint, addressee)?;
        Ok(client(channel, For::new(node, false)))
    }

    /// A client for a slot's owner, through a proxy if `source` names one.
    pub(crate) fn asked(&self, source: &Source) -> Result<Peer, DialError> {
        let receiver = For::new(&source.node, source.through.is_some());
        self.peer_for(&source.endpoint, receiver)
    }

    fn peer_for(&self, endpoint: &Endpoint, receiver: For) -> Result<Peer, DialError> {
        Ok(client(self.channel(endpoint)?, receiver))
    }

    /// Records whether the slot's owner was reachable, to route the next call and for status reports.
    pub(crate) fn learn<T>(&self, slot: Slot, answer: &Result<T, FetchError>) {
        match answer {
            Err(FetchError::Unreached {
                source_node,
                message,
            }) => {
                self.detours.note(source_node, message);
                let view = self.guard.view();
                let endpoint = view.endpoint(source_node).map(tracing::field::display);
                warn!(%slot, owner = %source_node, endpoint, reason = message, "slot owner is unreachable");
            }
            // The owner was reached. Stop using a proxy only if this call was direct.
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
                    info!(%slot, owner = %source.node, "slot owner is reachable again");
                }
            }
        }
        self.board
            .unreached(self.detours.unreached(&self.guard.view()));
    }
}
