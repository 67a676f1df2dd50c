//! Accepts clients, and turns their requests into commands on a ring.

mod connection;
mod info;
mod inline;
mod local;
mod request;
mod round;
mod session;

use std::{cell::RefCell, collections::BTreeMap, io, rc::Rc, time::Duration};

use annulus_security::tokio_rustls::TlsAcceptor;
use futures::StreamExt as _;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use self::session::Session;
use super::{
    Context, Passwords,
    budget::Lease,
    failure::Failure,
    ring::Ring,
    scripts::Scripts,
    tls::{Reloading, Stream},
};

/// How long requests that have arrived may delay a stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The silence after which TCP checks that a client's host is still there.
const KEEPALIVE: Duration = Duration::from_secs(300);

/// What all sessions share.
pub(super) struct Shared {
    pub context: Rc<Context>,
    pub rings: Vec<Rc<Ring>>,
    /// By the number for `SELECT`. There is one for 0.
    pub databases: BTreeMap<u32, Rc<Ring>>,
    pub scripts: RefCell<Scripts>,
    /// Whether `INFO` has the servers' eviction policy.
    pub shows_policy: bool,
    pub passwords: Option<RefCell<Passwords>>,
    /// Until then, requests wait for the first snapshots.
    pub starting_until: Instant,
}

impl Shared {
    pub(super) fn is_ready(&self) -> bool {
        !self.context.table.borrow().is_empty()
    }

    /// Waits for a ring's first snapshot, but only just after the start. Each request reports a missing one.
    pub(super) async fn await_snapshot(&self, ring: &Ring) {
        let left = self
            .starting_until
            .saturating_duration_since(Instant::now());
        drop(ring.client.ready(left).await);
    }

    /// Learns the servers' commands.
    pub(super) async fn become_ready(&self, ring: &Ring, lease: &Lease) -> Result<(), Failure> {
        self.await_snapshot(ring).await;
        ring.connect(lease, || self.is_ready()).await
    }
}

/// Serves clients until `stop`, and then until their requests are answered.
pub(super) async fn listen(
    listener: TcpListener,
    mut acceptor: Option<Reloading<TlsAcceptor>>,
    shared: Rc<Shared>,
    max_clients: usize,
    stop: CancellationToken,
) {
    let accepted = futures::stream::poll_fn(move |context| {
        (listener.poll_accept(context)).map(|accepted| Some(accepted.map(|(stream, _)| stream)))
    });
    let (mut incoming, mut clients) = (annulus_daemon::limited(accepted), JoinSet::new());
    for id in 1.. {
        shared.context.metrics.connections.set(clients.len() as i64);
        let mut stream = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(ended) = clients.join_next() => {
                match ended {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => debug!(%error, "a client's connection ended"),
                    Err(error) => warn!(%error, "a client's task failed"),
                }
                continue;
            }
            Some(Ok(stream)) = incoming.next() => stream,
        };
        if clients.len() >= max_clients {
            warn!(max_clients, "closing new connections; raise --max-clients");
            // A new socket takes this at once.
            let refusal = stream.write_all(b"-ERR max number of clients reached\r\n");
            drop(timeout(Duration::from_millis(1), refusal).await);
            continue;
        }
        let (acceptor, stop) = (acceptor.as_mut().map(Reloading::get), stop.child_token());
        let session = Session::new(shared.clone(), id);
        clients.spawn_local(async move {
            connection::serve(Box::pin(open(stream, acceptor)).await?, session, stop).await
        });
    }
    drop(incoming);
    drop(
        timeout(STOP_TIMEOUT, async {
            while clients.join_next().await.is_some() {}
        })
        .await,
    );
}

async fn open(stream: TcpStream, acceptor: Option<TlsAcceptor>) -> io::Result<Box<dyn Stream>> {
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
    Ok(match acceptor {
        Some(acceptor) => Box::new(timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await??),
        None => Box::new(stream),
    })
}
