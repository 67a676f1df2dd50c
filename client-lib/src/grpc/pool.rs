//! The connections of routed and forwarded calls. A node gets more of them as its calls pile up, so that open or
//! unread streams delay no other call.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_daemon::listener::{MAX_UNREAD_STREAMS, STREAM_WINDOW};
use annulus_ring::Endpoint;
use annulus_security::KeptChannel;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Status, body::Body};
use tower::ServiceExt as _;

use crate::{
    channels::{Addressee, MAX_CHANNELS},
    dial::{Dial, DialError},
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
        let open = (channel, self.open_stream(endpoint, method));
        Ok(response.map(|body| {
            Body::new(body.map_err(move |status| {
                let _until_dropped = &open;
                interrupted(&status)
            }))
        }))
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
        let connections = &mut node.connections;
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
            let channel = KeptChannel::new(move || dial.node_channel(&address, STREAM_WINDOW))?;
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

/// The status of a response that broke off. tonic derives its code from the kind of reset, and `UNAVAILABLE` would claim
/// that the call was not applied. A handler's own status arrives in the trailers instead.
fn interrupted(status: &Status) -> Status {
    Status::unknown(format!("the response broke off: {}", status.message()))
}
