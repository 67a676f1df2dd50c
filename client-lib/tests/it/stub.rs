//! A stub Watch server on loopback that sends scripted events.

use std::{
    future::Future,
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use annulus_client::Client;
use annulus_proto::v1;
use annulus_security::Gate;
use tokio::{
    net::{TcpListener, TcpSocket},
    sync::mpsc,
    task::JoinHandle,
    time::{Instant, sleep},
};
use tokio_stream::wrappers::{TcpListenerStream, UnboundedReceiverStream};
use tonic::{Request, Response, Status, service::Routes};

pub type Event = v1::watch_event::Event;
type Sent = Result<v1::WatchEvent, Status>;
type Greeting = dyn Fn(&v1::WatchRequest, usize) -> Vec<Event> + Send + Sync;

/// The timeout for conditions that a test expects to become true.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone)]
pub struct Stub {
    state: Arc<State>,
    address: SocketAddr,
    server: Arc<Server>,
}

struct Server(JoinHandle<()>);

impl Drop for Server {
    fn drop(&mut self) {
        self.0.abort();
    }
}

struct State {
    greeting: Box<Greeting>,
    requests: Mutex<Vec<v1::WatchRequest>>,
    streams: Mutex<Vec<mpsc::UnboundedSender<Sent>>>,
    reports: Mutex<Vec<v1::ReportAppliedRequest>>,
    knows_fork: AtomicBool,
    loses: AtomicU32,
}

impl Stub {
    /// Starts a server that answers the n-th watch request (from 0) with the events that `greeting` returns,
    /// then keeps the stream open.
    pub async fn start(
        greeting: impl Fn(&v1::WatchRequest, usize) -> Vec<Event> + Send + Sync + 'static,
    ) -> Self {
        let address = annulus_test_support::ports::free_endpoint();
        Self::listen(TcpListener::bind(address).await.unwrap(), greeting)
    }

    /// Like [`Self::start`], on an existing listener.
    pub fn listen(
        listener: TcpListener,
        greeting: impl Fn(&v1::WatchRequest, usize) -> Vec<Event> + Send + Sync + 'static,
    ) -> Self {
        Self::serve(listener, &Gate::default(), Box::new(greeting))
    }

    /// Starts the server. Not generic, so that it is compiled once instead of once per closure.
    pub fn serve(listener: TcpListener, gate: &Gate, greeting: Box<Greeting>) -> Self {
        Self::serve_with(listener, gate, greeting, Routes::default())
    }

    /// Like [`Self::serve`], with other services on the same port.
    pub fn serve_with(
        listener: TcpListener,
        gate: &Gate,
        greeting: Box<Greeting>,
        others: Routes,
    ) -> Self {
        let address = listener.local_addr().unwrap();
        let state = Arc::new(State {
            greeting,
            requests: Mutex::default(),
            streams: Mutex::default(),
            reports: Mutex::default(),
            knows_fork: AtomicBool::new(false),
            loses: AtomicU32::new(0),
        });
        let service = v1::watch_server::WatchServer::new(Handler(Arc::clone(&state)));
        let serving = tonic::transport::Server::builder()
            .add_routes(gate.routes(others.add_service(service)))
            .serve_with_incoming(gate.incoming(TcpListenerStream::new(listener)));
        let server = tokio::spawn(async move { serving.await.unwrap() });
        Self {
            state,
            address,
            server: Arc::new(Server(server)),
        }
    }

    pub fn endpoint(&self) -> String {
        self.address.to_string()
    }

    /// Sends to every open stream.
    pub fn send(&self, event: Event) {
        let sent = v1::WatchEvent {
            event: Some(event),
            ..v1::WatchEvent::default()
        };
        lock(&self.state.streams).retain(|stream| stream.send(Ok(sent.clone())).is_ok());
    }

    /// Ends every open stream.
    pub fn hang_up(&self) {
        lock(&self.state.streams).clear();
    }

    /// Takes no new connections and ends every stream.
    pub fn stop(&self) {
        self.server.0.abort();
        self.hang_up();
    }

    pub fn requests(&self) -> Vec<v1::WatchRequest> {
        lock(&self.state.requests).clone()
    }

    /// Returns the epochs that clients reported as applied, in order.
    pub fn reported(&self) -> Vec<u64> {
        let reports = lock(&self.state.reports);
        reports
            .iter()
            .filter_map(|report| Some(report.applied.as_ref()?.epoch))
            .collect()
    }

    pub fn knows_fork(&self) {
        self.state.knows_fork.store(true, Ordering::Relaxed);
    }

    /// Makes the next `count` reports fail.
    pub fn lose_reports(&self, count: u32) {
        self.state.loses.store(count, Ordering::Relaxed);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap()
}

struct Handler(Arc<State>);

#[tonic::async_trait]
impl v1::watch_server::Watch for Handler {
    type WatchStream = UnboundedReceiverStream<Sent>;

    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let request = request.into_inner();
        let (stream, events) = mpsc::unbounded_channel();
        let mut requests = lock(&self.0.requests);
        for event in (self.0.greeting)(&request, requests.len()) {
            let _ = stream.send(Ok(v1::WatchEvent {
                event: Some(event),
                ..v1::WatchEvent::default()
            }));
        }
        requests.push(request);
        lock(&self.0.streams).push(stream);
        Ok(Response::new(UnboundedReceiverStream::new(events)))
    }

    async fn report_applied(
        &self,
        request: Request<v1::ReportAppliedRequest>,
    ) -> Result<Response<v1::ReportAppliedResponse>, Status> {
        let fewer = |left: u32| left.checked_sub(1);
        let (order, loses) = (Ordering::Relaxed, &self.0.loses);
        if loses.try_update(order, order, fewer).is_ok() {
            return Err(Status::unavailable("lost"));
        }
        lock(&self.0.reports).push(request.into_inner());
        let fork = self.0.knows_fork.load(Ordering::Relaxed);
        Ok(Response::new(v1::ReportAppliedResponse { fork }))
    }
}

/// An address on which nothing listens. Its port is below the ephemeral range.
pub const CLOSED_ENDPOINT: &str = "127.0.0.1:1";

/// A port that is bound but not listening, so connections are refused and no other test can take it.
pub struct ClosedPort {
    socket: TcpSocket,
    address: String,
}

impl ClosedPort {
    pub fn endpoint(&self) -> &str {
        &self.address
    }

    /// Starts listening on the port.
    pub fn listen(self) -> TcpListener {
        self.socket.listen(64).unwrap()
    }
}

pub fn closed_port() -> ClosedPort {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    ClosedPort { socket, address }
}

/// Opens a port that accepts connections and never responds.
pub async fn black_hole() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// Waits for `condition`, and panics with `what` on a timeout.
pub async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "in vain: {what}");
        sleep(Duration::from_millis(2)).await;
    }
}

/// Waits until the client holds `epoch`.
pub async fn at_epoch(client: &Client, epoch: u64) {
    let mut epochs = client.epochs();
    let reached = epochs.wait_for(|held| held.is_some_and(|held| held.epoch.0 == epoch));
    if within(reached).await.is_none_or(|reached| reached.is_err()) {
        panic!("epoch {epoch} never came: {:?}", client.status());
    }
}

/// Awaits `future`, or returns `None` on a timeout.
pub async fn within<T>(future: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout(WAIT_TIMEOUT, future).await.ok()
}

/// A client builder with a short backoff for tests.
pub fn builder<'a>(endpoints: impl IntoIterator<Item = &'a str>) -> annulus_client::Builder {
    Client::builder(crate::rings::RING)
        .endpoints(endpoints)
        .backoff(Duration::from_millis(5), Duration::from_millis(50))
        .seed(1)
}
