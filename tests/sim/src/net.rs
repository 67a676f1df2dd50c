//! Listeners and dialers that connect the production code to the simulated network.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
    time::Duration,
};

use annulus_client::DialSettings;
use futures::Stream;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::{Channel, Endpoint, server::Connected};
use turmoil::net::{TcpListener, TcpStream};

/// The port of every server and node. Each has its own host.
pub const PORT: u16 = 7000;

/// turmoil drops in-flight data on a partition and never retransmits, so the connection hangs until a
/// keepalive fails. A short interval keeps runs short.
const KEEPALIVE: Duration = Duration::from_millis(600);
const CONNECT: Duration = Duration::from_millis(400);

/// A turmoil connection, or `None` once its host's process has ended.
type Shared = Mutex<Option<TcpStream>>;

thread_local! {
    /// Connections of all hosts of this thread's simulation, oldest first.
    static OPEN: RefCell<BTreeMap<u64, (IpAddr, Weak<Shared>)>> = const { RefCell::new(BTreeMap::new()) };
    static OPENED: Cell<u64> = const { Cell::new(0) };
    static ENDING: Cell<bool> = const { Cell::new(false) };
    static NO_OUTBOUND: RefCell<BTreeSet<IpAddr>> = const { RefCell::new(BTreeSet::new()) };
}

/// Sets whether the connections that `host` opens to data nodes fail. Others are unaffected.
pub fn block_outbound(host: IpAddr, blocked: bool) {
    NO_OUTBOUND.with_borrow_mut(|hosts| match blocked {
        true => hosts.insert(host),
        false => hosts.remove(&host),
    });
}

/// Runs `end`, which stops or restarts a host by dropping its runtime, with a deterministic close order.
///
/// tokio drops tasks in an order that depends on how many tasks the whole program has spawned, including
/// other simulations. That would change the random latency of each close. So the first connection to be
/// dropped closes all connections of its host, oldest first.
pub fn ending(end: impl FnOnce()) {
    ENDING.set(true);
    end();
    ENDING.set(false);
}

/// A simulated TCP connection.
pub struct Connection {
    number: u64,
    host: IpAddr,
    /// Whether this is an outgoing connection to a data node.
    calls_node: bool,
    stream: Arc<Shared>,
}

impl Connection {
    fn new(stream: TcpStream, calls_node: bool) -> io::Result<Self> {
        let (number, host) = (OPENED.get(), stream.local_addr()?.ip());
        OPENED.set(number + 1);
        let stream = Arc::new(Mutex::new(Some(stream)));
        OPEN.with_borrow_mut(|open| open.insert(number, (host, Arc::downgrade(&stream))));
        Ok(Self {
            number,
            host,
            calls_node,
            stream,
        })
    }

    fn poll<T>(
        &self,
        poll: impl FnOnce(Pin<&mut TcpStream>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.calls_node && NO_OUTBOUND.with_borrow(|hosts| hosts.contains(&self.host)) {
            return Poll::Ready(Err(io::ErrorKind::HostUnreachable.into()));
        }
        match &mut *self.stream.lock() {
            Some(stream) => poll(Pin::new(stream)),
            None => Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let mut gone = Vec::new();
        OPEN.with_borrow_mut(|open| {
            open.retain(|&number, (host, stream)| {
                let goes = number == self.number || ENDING.get() && *host == self.host;
                gone.extend(stream.upgrade().filter(|_| goes));
                !goes
            });
        });
        for stream in gone {
            drop(stream.lock().take());
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = ();
    fn connect_info(&self) {}
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll(|stream| stream.poll_read(context, buffer))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll(|stream| stream.poll_write(context, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(|stream| stream.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(|stream| stream.poll_shutdown(context))
    }
}

/// Listens on the current simulated host.
///
/// # Errors
/// The port is taken.
pub async fn listen() -> io::Result<impl Stream<Item = io::Result<Connection>> + Send + 'static> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
    Ok(futures::stream::unfold(listener, |listener| async move {
        let accepted = listener.accept().await;
        let accepted = accepted.and_then(|(stream, _)| Connection::new(stream, false));
        Some((accepted, listener))
    }))
}

/// The bind address given to servers and nodes. Peers connect by host name instead.
#[must_use]
pub fn local_address() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, PORT).into()
}

/// The endpoint of a host.
#[must_use]
pub fn endpoint(host: &str) -> annulus_ring::Endpoint {
    annulus_ring::Endpoint::new(format!("{host}:{PORT}")).expect("hosts have plain names")
}

/// A channel over the simulated network.
#[must_use]
pub fn connect(address: &Endpoint) -> Channel {
    address.connect_with_connector_lazy(tower::service_fn(|uri: http::Uri| async move {
        let host = uri.host().unwrap_or_default().to_owned();
        let stream = TcpStream::connect((host.as_str(), PORT)).await?;
        Connection::new(stream, !host.starts_with("server-")).map(TokioIo::new)
    }))
}

/// Returns the dialer for clients and data nodes.
#[must_use]
pub fn client_dial() -> annulus_client::Dial {
    let settings = DialSettings {
        connect_timeout: CONNECT,
        keepalive_interval: KEEPALIVE,
        keepalive_timeout: KEEPALIVE,
    };
    annulus_client::Dial::new(settings, |address| connect(&address))
}

/// Returns the dialer for control-plane servers.
#[must_use]
pub fn server_dial() -> annulus_control_plane::raft::Dial {
    use annulus_control_plane::raft::{Dial, dial};
    Dial::new(|address| {
        let endpoint = dial::endpoint(address)?
            .connect_timeout(CONNECT)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE);
        Ok(connect(&endpoint))
    })
}
