//! A link that is slow, that loses what it carries, or that forgets its connections: a TCP proxy of our own.
//!
//! Bytes wait for their turn on the link, then for their way over it; a connection has one piece
//! waiting at a time, so that bulk keeps nobody else from the link.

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

/// Bytes that take their turn at once.
const PIECE: usize = 16 << 10;
/// Pieces that may be on their way.
const ON_THE_WAY: usize = 1_024;
/// The least time after which Linux takes a packet for lost.
const SENT_AGAIN: Duration = Duration::from_millis(200);

/// What a link can do, each way.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    /// Bytes a second, all connections together.
    pub bytes_per_s: u64,
    /// From one end to the other.
    pub delay: Duration,
    /// One piece in so many is lost; 0 = none. TCP sends it again: it comes `SENT_AGAIN` later, what
    /// follows it on its connection waits behind it, and other connections overtake both.
    pub loses_one_in: u64,
}

/// A link nobody would notice.
pub const FAST: Link = Link {
    bytes_per_s: 1 << 30,
    delay: Duration::ZERO,
    loses_one_in: 0,
};

/// Ends when dropped, and its connections with it.
#[derive(Debug)]
pub struct Proxy {
    /// Where it listens.
    pub endpoint: String,
    line: Arc<Line>,
    _tasks: JoinSet<()>,
}

#[derive(Debug)]
struct Line {
    link: Link,
    /// Up to when the link is taken: there, and back.
    taken: [Mutex<Instant>; 2],
    /// Pieces, both ways.
    sent: AtomicU64,
    carried: [AtomicU64; 2],
    /// Connections that began before this many cuts are dead.
    cuts: watch::Sender<u64>,
}

impl Proxy {
    /// Listens on a free port of `at` and passes everything on to `to`.
    ///
    /// # Panics
    /// If there is no port.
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

    /// Connections that are open now stay open and carry nothing any more, as behind a middlebox that
    /// forgot them. New ones work.
    pub fn forget(&self) {
        self.line.cuts.send_modify(|cuts| *cuts += 1);
    }

    /// Bytes carried so far from the caller to the listener.
    #[must_use]
    pub fn carried(&self) -> u64 {
        self.line.carried[0].load(Ordering::Relaxed)
    }
}

async fn carry(near: TcpStream, to: String, line: Arc<Line>) {
    let mut cuts = line.cuts.subscribe();
    cuts.mark_unchanged();
    // Whoever dialled notices by itself that nobody is there.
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
            // The sockets stay open, and nobody reads them, for as long as the proxy lives.
            std::future::pending::<()>().await;
        }
    }
}

/// One way of one connection, until its sender has said everything.
async fn pass(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, line: &Line, way: usize) {
    let (on_the_way, mut arriving) = mpsc::channel::<(Instant, Vec<u8>)>(ON_THE_WAY);
    let sends = async move {
        let mut piece = vec![0; PIECE];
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
        // The other side may be gone; then there is nobody to tell.
        let _ = to.shutdown().await;
    };
    tokio::join!(sends, arrives);
}

impl Line {
    /// When a piece of so many bytes has left.
    fn turn(&self, bytes: usize, way: usize) -> Instant {
        let takes = Duration::from_secs_f64(bytes as f64 / self.link.bytes_per_s as f64);
        let mut taken = self.taken[way].lock().expect("nobody panics holding it");
        *taken = (*taken).max(Instant::now()) + takes;
        *taken
    }

    /// How long the next piece is on its way.
    fn way(&self) -> Duration {
        let Link {
            delay,
            loses_one_in,
            ..
        } = self.link;
        let sent = self.sent.fetch_add(1, Ordering::Relaxed) + 1;
        // No number but 0 is a multiple of 0.
        if sent.is_multiple_of(loses_one_in) {
            delay + SENT_AGAIN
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
    async fn a_link_takes_its_time_and_may_forget() {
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
    async fn what_is_lost_comes_late_and_holds_up_its_own_connection_alone() {
        let (at, _echo) = echo().await;
        let link = Link {
            loses_one_in: 3,
            ..FAST
        };
        let proxy = Proxy::start(Ipv4Addr::LOCALHOST.into(), at, link).await;
        let mut stream = TcpStream::connect(&proxy.endpoint).await.expect("it is up");
        let mut other = TcpStream::connect(&proxy.endpoint).await.expect("it is up");
        // There and back are two pieces: whoever speaks first now loses its next one.
        says(&mut stream).await.expect("an answer");
        let (one, two) = tokio::join!(says(&mut stream), says(&mut other));
        let (one, two) = (one.expect("an answer"), two.expect("an answer"));
        assert!(one.max(two) >= SENT_AGAIN, "{one:?}, {two:?}");
        assert!(one.min(two) < SENT_AGAIN, "{one:?}, {two:?}");
    }

    #[tokio::test]
    async fn a_link_carries_no_more_than_it_can() {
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
