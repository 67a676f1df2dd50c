//! Bounds the memory of a node's calls: their requests, what they read, and the responses that their callers have yet to
//! take.
//!
//! A connection may hold only as much as it leaves free. The first can thus take half of the budget, the second a quarter,
//! and so on.

mod bodies;
#[cfg(test)]
mod tests;

use std::{
    collections::HashMap,
    convert::Infallible,
    future::{poll_fn, ready},
    net::SocketAddr,
    sync::{Arc, Weak},
    task::{Context, Poll},
    time::Duration,
};

use futures::future::BoxFuture;
use http::{Request, Response};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Status, body::Body, server::NamedService, transport::server::TcpConnectInfo};
use tower::Service;

use self::bodies::{Incoming, Outgoing, Unsent};

/// What a running call takes besides its messages: its task, its stream and its buffers.
const CALL_BYTES: usize = 8 << 10;
/// Smaller messages are part of that.
pub const SMALL_BYTES: usize = 4 << 10;
/// While calls are refused, a response is dropped if its caller has taken nothing of it for this long.
const MAX_STALL: Duration = Duration::from_secs(5);
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);

/// The message of a refusal.
pub const EXHAUSTED: &str =
    "the node has no memory left for this connection's calls, and did nothing; retry shortly";

/// A connection, by its remote address. `None` stands for all work outside a call.
pub type Connection = Option<SocketAddr>;

tokio::task_local! {
    static CONNECTION: Connection;
}

/// The connection of the call whose handler runs in the current task.
#[must_use]
pub fn current_connection() -> Connection {
    CONNECTION.try_with(Clone::clone).ok().flatten()
}

/// The memory of one node's calls. Cheap to clone.
#[derive(Clone)]
pub struct Budget(Arc<Shared>);

struct Shared {
    limit: usize,
    state: Mutex<State>,
    on_refusal: Box<dyn Fn() + Send + Sync>,
}

#[derive(Default)]
struct State {
    /// No connection counts with more than half of the limit, even if it was forced to take more.
    used: usize,
    by_connection: HashMap<Connection, usize>,
    unsent: Vec<Weak<Unsent>>,
    evicted_at: Option<Instant>,
}

impl State {
    fn held_by(&self, connection: Connection) -> usize {
        self.by_connection.get(&connection).copied().unwrap_or(0)
    }

    fn set(&mut self, connection: Connection, bytes: usize, limit: usize) {
        let before = match bytes {
            0 => self.by_connection.remove(&connection),
            _ => self.by_connection.insert(connection, bytes),
        };
        self.used = self.used + bytes.min(limit / 2) - before.unwrap_or(0).min(limit / 2);
    }
}

impl Budget {
    /// `on_refusal` runs whenever a charge does not fit.
    pub fn new(limit: usize, on_refusal: impl Fn() + Send + Sync + 'static) -> Self {
        Self(Arc::new(Shared {
            limit,
            state: Mutex::default(),
            on_refusal: Box::new(on_refusal),
        }))
    }

    /// An empty charge to `connection`.
    #[must_use]
    pub fn charge(&self, connection: Connection) -> Charge {
        Charge {
            budget: self.clone(),
            connection,
            bytes: 0,
        }
    }

    /// The bytes that are charged now.
    #[must_use]
    pub fn used(&self) -> usize {
        self.0.state.lock().by_connection.values().sum()
    }

    /// Whether the current call's connection could begin another call. If not, that counts as a refusal.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.charge(current_connection()).try_add(CALL_BYTES)
    }

    /// Charges the calls of `service`. A call that does not fit gets `refusal` before its handler sees a message.
    pub fn wrap<S>(
        &self,
        service: S,
        refusal: impl Fn() -> Status + Send + Sync + 'static,
    ) -> Budgeted<S> {
        Budgeted {
            service,
            budget: self.clone(),
            refusal: Arc::new(refusal),
        }
    }

    fn watch(&self, unsent: &Arc<Unsent>) {
        let watched = &mut self.0.state.lock().unsent;
        if watched.len() == watched.capacity() {
            watched.retain(|unsent| unsent.strong_count() > 0);
        }
        watched.push(Arc::downgrade(unsent));
    }

    fn evict_stalled(&self) {
        let (mut state, now) = (self.0.state.lock(), Instant::now());
        if state
            .evicted_at
            .is_some_and(|at| now < at + EVICTION_INTERVAL)
        {
            return;
        }
        state.evicted_at = Some(now);
        let watched: Vec<Arc<Unsent>> = state.unsent.iter().filter_map(Weak::upgrade).collect();
        // Releasing a charge takes this lock.
        drop(state);
        for unsent in watched {
            unsent.evict_after(MAX_STALL);
        }
    }
}

/// Bytes of a [`Budget`], which are released when this is dropped.
pub struct Charge {
    budget: Budget,
    connection: Connection,
    bytes: usize,
}

impl Charge {
    /// The bytes that it holds.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds `bytes` if they fit. A charge of any size fits into an unused budget.
    pub fn try_add(&mut self, bytes: usize) -> bool {
        let Shared { limit, state, .. } = &*self.budget.0;
        let mut state = state.lock();
        let held = state.held_by(self.connection);
        let free = limit.checked_sub(state.used + bytes.min(limit / 2));
        if free.is_some_and(|free| held - self.bytes <= free) {
            state.set(self.connection, held + bytes, *limit);
            self.bytes += bytes;
            return true;
        }
        drop(state);
        (self.budget.0.on_refusal)();
        self.budget.evict_stalled();
        false
    }

    /// Sets the charge to bytes that are in use already, whether or not they fit.
    fn set(&mut self, bytes: usize) {
        if bytes != self.bytes {
            let mut state = self.budget.0.state.lock();
            let held = state.held_by(self.connection) - self.bytes + bytes;
            state.set(self.connection, held, self.budget.0.limit);
            self.bytes = bytes;
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

type Refusal = Arc<dyn Fn() -> Status + Send + Sync>;

/// A service behind [`Budget::wrap`].
#[derive(Clone)]
pub struct Budgeted<S> {
    service: S,
    budget: Budget,
    refusal: Refusal,
}

impl<S: NamedService> NamedService for Budgeted<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Budgeted<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let info = request.extensions().get::<TcpConnectInfo>();
        let connection = info.and_then(TcpConnectInfo::remote_addr);
        let mut charge = self.budget.charge(connection);
        if !charge.try_add(CALL_BYTES) {
            return Box::pin(ready(Ok((self.refusal)().into_http())));
        }
        let (charge, refusal) = (Arc::new(Mutex::new(charge)), self.refusal.clone());
        let request = request.map(|body| Body::new(Incoming::new(body, &charge, refusal)));
        let response = CONNECTION.scope(connection, self.service.call(request));
        let budget = self.budget.clone();
        Box::pin(async move {
            let (parts, body) = response.await?.into_parts();
            let mut body = Outgoing::new(body, budget, connection);
            // The connection does not poll a body while its caller reads nothing, so the message would stay uncharged.
            poll_fn(|context| {
                body.read_ahead(context);
                Poll::Ready(())
            })
            .await;
            drop(charge);
            Ok(Response::from_parts(parts, Body::new(body)))
        })
    }
}
