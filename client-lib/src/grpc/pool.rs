//! The connections of routed and forwarded calls. A node gets more of them as its calls pile up, so that open or
//! unread streams delay no other call.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_daemon::listener::{MAX_UNREAD_STREAMS, STREAM_WINDOW};
use annulus_ring::Endpoint;
use annulus_security::{KeptChannel, MISDIRECTED_HEADER};
use bytes::Bytes;
use futures::{StreamExt as _, future::ready};
use http::{HeaderMap, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Code, Status, body::Body};
use tower::ServiceExt as _;

use super::headers;
use crate::{
    channels::{Addressee, MAX_CHANNELS},
    dial::{Dial, DialError, Pings},
    explain::{self, never_sent},
    router::{CallError, Unserved},
};

/// The most streams of one method that a channel or a forwarding node keeps open to one node. Further calls of
/// that method fail with `RESOURCE_EXHAUSTED`, and are not sent.
pub const MAX_OPEN_STREAMS: usize = 2_048;

/// Below the 100 concurrent calls that every HTTP/2 server should allow.
const CALLS_PER_CONNECTION: usize = 64;
const _: () = assert!(CALLS_PER_CONNECTION <= MAX_UNREAD_STREAMS);
/// Beyond this, a node's connections carry more than [`CALLS_PER_CONNECTION`] each.
const MAX_CONNECTIONS: usize = 64;
/// How long a node's additional connections outlive their last use.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Connections to data nodes, opened on first use. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Pool {
    dial: Dial,
    nodes: Arc<Mutex<BTreeMap<Endpoint, Node>>>,
}

#[derive(Debug, Default)]
struct Node {
    connections: Vec<Connection>,
    /// Frequent once a response has shown that the node runs our server.
    pings: Pings,
    /// By method, the calls whose response has begun. Each holds a clone.
    streams: BTreeMap<String, Arc<()>>,
}

#[derive(Debug)]
struct Connection {
    /// Each open call holds a clone.
    channel: Arc<KeptChannel>,
    used: Instant,
}

fn holders<T>(shared: &Arc<T>) -> usize {
    Arc::strong_count(shared) - 1
}

impl Pool {
    /// Creates an empty pool.
    #[must_use]
    pub fn new(dial: Dial) -> Self {
        Self {
            dial,
            nodes: Arc::default(),
        }
    }

    /// Sends `request`, and returns the node's response, or a refusal beyond [`MAX_OPEN_STREAMS`].
    pub(super) async fn send(
        &self,
        endpoint: &Endpoint,
        addressee: Addressee<'_>,
        request: Request<Body>,
    ) -> Result<Response<Body>, CallError> {
        let uri = request.uri().clone();
        let method = uri.path();
        let channel = match self.choose(endpoint, method) {
            Ok(Some(channel)) => channel,
            Ok(None) => {
                let message = format!(
                    "{MAX_OPEN_STREAMS} streams of {method} are open to {endpoint}, which is the limit; \
                     close some, or use another channel"
                );
                return Ok(Status::resource_exhausted(message).into_http());
            }
            Err(error) => return Err(CallError::Unavailable(error.into())),
        };
        let addressed = addressee.label(KeptChannel::clone(&channel));
        let response = match addressed.oneshot(request).await {
            Ok(response) => response,
            Err(error) if never_sent(&error) => return Err(Unserved::error(error)),
            Err(error) => {
                let cause = explain::status(&Status::from_error(error.into()));
                return Err(CallError::Unknown(cause.into()));
            }
        };
        if response.headers().contains_key(MISDIRECTED_HEADER) {
            self.allow_pings(endpoint);
        } else if let Some(cause) = proxy_failure(&response) {
            return Err(CallError::Unknown(cause.into()));
        }
        if response.headers().contains_key(Status::GRPC_STATUS) {
            // The response has no body, and a forwarder must pass it on as such.
            return Ok(response);
        }
        let open = (channel, self.open_stream(endpoint, method));
        Ok(response.map(|body| {
            // A broken body repeats its error without end.
            let frames = BodyStream::new(body).scan(false, move |is_broken, frame| {
                let _until_dropped = &open;
                let was_broken = std::mem::replace(is_broken, frame.is_err());
                let frame = frame.unwrap_or_else(|status| interrupted(&status));
                ready((!was_broken).then_some(Ok::<_, Status>(frame)))
            });
            Body::new(StreamBody::new(frames))
        }))
    }

    /// Makes further calls use connections that notice a frozen node. The others close with their last call.
    fn allow_pings(&self, endpoint: &Endpoint) {
        if self.dial.limits_pings()
            && let Some(node) = self.nodes.lock().get_mut(endpoint)
            && std::mem::replace(&mut node.pings, Pings::Frequent) == Pings::Rare
        {
            node.connections.clear();
        }
    }

    /// The connection for the next call, or `None` if `method` has reached its limit.
    fn choose(
        &self,
        endpoint: &Endpoint,
        method: &str,
    ) -> Result<Option<Arc<KeptChannel>>, DialError> {
        let (mut nodes, now) = (self.nodes.lock(), Instant::now());
        if nodes.len() >= MAX_CHANNELS && !nodes.contains_key(endpoint) {
            nodes.clear();
        }
        let node = nodes.entry(endpoint.clone()).or_default();
        if node.streams.get(method).map_or(0, holders) >= MAX_OPEN_STREAMS {
            return Ok(None);
        }
        let (connections, pings) = (&mut node.connections, node.pings);
        let is_idle = |connection: &Connection| {
            holders(&connection.channel) == 0 && now - connection.used >= IDLE_TIMEOUT
        };
        while connections.len() > 1 && connections.last().is_some_and(is_idle) {
            connections.pop();
        }
        let is_full =
            |connection: &Connection| holders(&connection.channel) >= CALLS_PER_CONNECTION;
        if connections.len() < MAX_CONNECTIONS && connections.iter().all(is_full) {
            let (dial, address) = (self.dial.clone(), endpoint.clone());
            let channel =
                KeptChannel::new(move || dial.node_channel(&address, STREAM_WINDOW, pings))?;
            connections.push(Connection {
                channel: Arc::new(channel.with_renewal(self.dial.credentials().cloned())),
                used: now,
            });
        }
        // The first with room, so that the others become idle. Otherwise the least loaded.
        let chosen = connections
            .iter_mut()
            .min_by_key(|connection| holders(&connection.channel).max(CALLS_PER_CONNECTION - 1))
            .expect("a node has a connection");
        chosen.used = now;
        Ok(Some(Arc::clone(&chosen.channel)))
    }

    fn open_stream(&self, endpoint: &Endpoint, method: &str) -> Option<Arc<()>> {
        let mut nodes = self.nodes.lock();
        let streams = &mut nodes.get_mut(endpoint)?.streams;
        if !streams.contains_key(method) {
            // A forwarding node's callers choose the names.
            streams.retain(|_, open| holders(open) > 0);
            streams.insert(method.to_owned(), Arc::default());
        }
        streams.get(method).cloned()
    }
}

/// Describes a response that is not from our server, if a proxy may have sent it after it had passed the request on.
fn proxy_failure(response: &Response<Body>) -> Option<String> {
    if response.status() != StatusCode::OK {
        return Some(format!(
            "the response has HTTP status {}",
            response.status()
        ));
    }
    let status = Status::from_header_map(response.headers())?;
    (status.code() == Code::Unavailable && !response.headers().contains_key(headers::REFUSED))
        .then(|| format!("unavailable, but not refused: {}", status.message()))
}

/// The trailers of a response that broke off. tonic derives a code from the kind of reset, and `UNAVAILABLE` would claim
/// that the call was not applied. If a forwarder passed the error on, its caller would see only another reset.
fn interrupted(cause: &Status) -> Frame<Bytes> {
    let status = Status::unknown(format!("the response broke off: {}", cause.message()));
    let mut trailers = HeaderMap::new();
    // The message is percent-encoded, so it is always a valid header value.
    let _ = status.add_header(&mut trailers);
    Frame::trailers(trailers)
}
