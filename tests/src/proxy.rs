//! A TCP proxy that simulates limited bandwidth, latency, packet loss and half-open connections.
//!
//! Each chunk first queues for bandwidth and then waits out the latency. A connection queues one chunk at
//! a time, so a bulk transfer cannot starve the other connections.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep_until},
};

/// The largest chunk that is forwarded as one unit, in bytes.
const CHUNK_BYTES: usize = 16 << 10;
/// The maximum number of chunks in flight in one direction of a connection.
const MAX_IN_FLIGHT: usize = 1_024;
/// Linux's minimum TCP retransmission timeout.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(200);

/// The properties of a simulated network link, in each direction.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    /// The bandwidth, shared by all connections.
    pub bytes_per_s: u64,
    /// The one-way latency.
    pub delay: Duration,
    /// One in this many chunks is lost, or none if 0. As in TCP, a lost chunk arrives one retransmission
    /// timeout late and delays the rest of its own connection, but no other connection.
    pub loses_one_in: u64,
}

/// A link with ample bandwidth, no latency and no loss.
pub const FAST: Link = Link {
    bytes_per_s: 1 << 30,
    delay: Duration::ZERO,
    loses_one_in: 0,
};

/// A running proxy. Dropping it closes all of its connections.
#[derive(Debug)]
pub struct Proxy {
    /// The proxy's listen address.
    pub endpoint: String,
    line: Arc<Line>,
    _tasks: JoinSet<()>,
}

#[derive(Debug)]
struct Line {
    link: Link,
    /// The time until which the link is busy, in each direction.
    taken: [Mutex<Instant>; 2],
    /// The number of chunks sent in both directions.
    sent: AtomicU64,
    carried: [AtomicU64; 2],
    /// Incremented to stall every connection that is open at that time.
    cuts: watch::Sender<u64>,
}

impl Proxy {
    /// Listens on a free port of `at` and forwards each connection to `to`.
    ///
    /// # Panics
    /// If no port can be bound.
    pub async fn start(at: IpAddr, to: String, link: Link) -> Self {
        let listener = TcpListener::bind(SocketAddr::new(at, 0)).await;
        let listener = listener.expect("a port is free");
        let endpoint = listener.local_addr().expect("it is bound").to_string();
        let now = Instant::now();
        let line = Arc::new(Line {
            link,
            taken: [Mutex::new(now), Mutex::new(now)],
            sent: AtomicU64::default(),
            carried: Default::default(),
            cuts: watch::Sender::new(0),
        });
        let mut tasks = JoinSet::new();
        let shared = Arc::clone(&line);
        tasks.spawn(async move {
            let mut open = JoinSet::new();
            while let Ok((near, _)) = listener.accept().await {
                while open.try_join_next().is_some() {}
                open.spawn(carry(near, to.clone(), Arc::clone(&shared)));
            }
        });
        Self {
            endpoint,
            line,
            _tasks: tasks,
        }
    }

    /// Stops forwarding on all open connections without closing them, like a middlebox that has lost its
    /// state. New connections still work.
    pub fn forget(&self) {
        self.line.cuts.send_modify(|cuts| *cuts += 1);
    }

    /// Returns the number of bytes forwarded from clients to the target.
    #[must_use]
    pub fn carried(&self) -> u64 {
        self.line.carried[0].load(Ordering::Relaxed)
    }
}

async fn carry(near: TcpStream, to: String, line: Arc<Line>) {
    let mut cuts = line.cuts.subscribe();
    cuts.mark_unchanged();
    // If the target is unreachable, dropping `near` closes the client's connection.
    let Ok(far) = TcpStream::connect(to).await else {
        return;
    };
    let quick = near.set_nodelay(true).and_then(|()| far.set_nodelay(true));
    quick.expect("a connected socket");
    let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
    let both = async {
        tokio::join!(
            pass(near_in, far_out, &line, 0),
            pass(far_in, near_out, &line, 1)
        )
    };
    tokio::pin!(both);
    tokio::select! {
        _ = &mut both => {}
        _ = cuts.changed() => {
            // Keep both sockets open and unread until the proxy is dropped.
            std::future::pending::<()>().await;
        }
    }
}

/// Forwards one direction of a connection until the sender closes it.
async fn pass(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, line: &Line, way: usize) {
    let (on_the_way, mut arriving) = mpsc::channel::<(Instant, Vec<u8>)>(MAX_IN_FLIGHT);
    let sends = async move {
        let mut piece = vec![0; CHUNK_BYTES];
        while let Ok(count @ 1..) = from.read(&mut piece).await {
            let leaves = line.turn(count, way);
            sleep_until(leaves).await;
            let arrives = leaves + line.way();
            if on_the_way
                .send((arrives, piece[..count].to_vec()))
                .await
                .is_err()
            {
                return;
            }
        }
    };
    let arrives = async move {
        while let Some((at, piece)) = arriving.recv().await {
            sleep_until(at).await;
            if to.write_all(&piece).await.is_err() {
                return;
            }
            line.carried[way].fetch_add(piece.len() as u64, Ordering::Relaxed);
        }
        // Ignore errors: the receiver may have disconnected already.
        let _ = to.shutdown().await;
    };
    tokio::join!(sends, arrives);
}

impl Line {
    /// Reserves bandwidth for a chunk, and returns the time at which its transmission ends.
    fn turn(&self, bytes: usize, way: usize) -> Instant {
        let takes = Duration::from_secs_f64(bytes as f64 / self.link.bytes_per_s as f64);
        let mut taken = self.taken[way].lock().expect("nobody panics holding it");
        *taken = (*taken).max(Instant::now()) + takes;
        *taken
    }

    /// Returns the next chunk's latency, including a retransmission if the chunk is lost.
    fn way(&self) -> Duration {
        let Link {
            delay,
            loses_one_in,
            ..
        } = self.link;
        let sent = self.sent.fetch_add(1, Ordering::Relaxed) + 1;
        // `sent` is positive, so this never holds if `loses_one_in` is 0.
        if sent.is_multiple_of(loses_one_in) {
            delay + RETRANSMIT_DELAY
        } else {
            delay
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::time::sleep;

    use super::*;

    async fn echo() -> (String, JoinSet<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let at = listener.local_addr().expect("it is bound").to_string();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut open = JoinSet::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                open.spawn(async move {
                    let (mut from, mut to) = stream.split();
                    let _ = tokio::io::copy(&mut from, &mut to).await;
                });
            }
        });
        (at, tasks)
    }

    async fn says(stream: &mut TcpStream) -> Option<Duration> {
        let began = Instant::now();
        stream.write_all(b"ping").await.expect("it is open");
        let mut answer = [0; 4];
        tokio::select! {
            read = stream.read_exact(&mut answer) => read.ok().map(|_| began.elapsed()),
            () = sleep(Duration::from_millis(500)) => None,
        }
    }

    #[tokio::test]
    async fn the_proxy_adds_latency_and_can_stall_open_connections() {
        let (at, _echo) = echo().await;
        let delay = Duration::from_millis(40);
        let link = Link { delay, ..FAST };
        let proxy = Proxy::start(Ipv4Addr::LOCALHOST.into(), at, link).await;
        let mut old = TcpStream::connect(&proxy.endpoint).await.expect("it is up");
        let took = says(&mut old).await.expect("an answer");
        assert!(took >= delay * 2, "{took:?}");
        proxy.forget();
        assert_eq!(says(&mut old).await, None);
        let mut new = TcpStream::connect(&proxy.endpoint).await.expect("it is up");
        assert!(says(&mut new).await.is_some());
    }

    #[tokio::test]
    async fn simulated_packet_loss_in_the_proxy_delays_only_the_affected_connection() {
        let (at, _echo) = echo().await;
        let link = Link {
            loses_one_in: 3,
            ..FAST
        };
        let proxy = Proxy::start(Ipv4Addr::LOCALHOST.into(), at, link).await;
        let mut stream = TcpStream::connect(&proxy.endpoint).await.expect("it is up");
        let mut other = TcpStream::connect(&proxy.endpoint).await.expect("it is up");
        // The first round trip uses chunks 1 and 2, so the next request to be sent is the lost third
        // chunk.
        says(&mut stream).await.expect("an answer");
        let (one, two) = tokio::join!(says(&mut stream), says(&mut other));
        let (one, two) = (one.expect("an answer"), two.expect("an answer"));
        assert!(one.max(two) >= RETRANSMIT_DELAY, "{one:?}, {two:?}");
        assert!(one.min(two) < RETRANSMIT_DELAY, "{one:?}, {two:?}");
    }

    #[tokio::test]
    async fn the_proxy_limits_bandwidth() {
        let (at, _echo) = echo().await;
        let link = Link {
            bytes_per_s: 1 << 20,
            ..FAST
        };
        let proxy = Proxy::start(Ipv4Addr::LOCALHOST.into(), at, link).await;
        let stream = TcpStream::connect(&proxy.endpoint).await.expect("it is up");
        let (mut from, mut to) = stream.into_split();
        let began = Instant::now();
        let sent = vec![7; 300 << 10];
        let mut back = vec![0; sent.len()];
        let (_, read) = tokio::join!(to.write_all(&sent), from.read_exact(&mut back));
        assert!(read.is_ok() && back == sent);
        let took = began.elapsed();
        assert!(took >= Duration::from_millis(290), "{took:?}");
        assert_eq!(proxy.carried(), sent.len() as u64);
    }
}
