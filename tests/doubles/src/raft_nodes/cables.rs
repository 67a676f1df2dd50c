//! Connections between servers that drop all traffic, in both directions, when one end is isolated.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use annulus_control_plane::raft::{Dial, dial};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

#[derive(Debug, Default)]
pub struct Cables {
    /// The ID of the isolated server, or 0 for none.
    cut: AtomicU64,
    /// Stale DNS: new connections to these servers go to these addresses.
    pub stale: Mutex<BTreeMap<u64, SocketAddr>>,
    /// How many connections went to a stale address.
    pub misdirected: AtomicU64,
}

impl Cables {
    /// Isolates `server` from all other servers. 0 ends the partition.
    pub fn cut_off(&self, server: u64) {
        self.cut.store(server, Ordering::SeqCst);
    }

    fn are_cut(&self, ends: [u64; 2]) -> bool {
        ends.contains(&self.cut.load(Ordering::SeqCst))
    }

    /// The dialer for server `from`.
    pub fn dial(self: &Arc<Self>, from: u64, servers: &BTreeMap<u64, SocketAddr>) -> Dial {
        let (cables, servers) = (Arc::clone(self), servers.clone());
        Dial::new(move |address| {
            let to = servers.iter().find(|(_, at)| at.to_string() == address);
            let (to, at) = to.map(|(id, at)| (*id, *at)).unwrap();
            let cables = Arc::clone(&cables);
            let connector = tower::service_fn(move |_: http::Uri| {
                let cables = Arc::clone(&cables);
                async move {
                    if cables.are_cut([from, to]) {
                        return Err(io::Error::from(io::ErrorKind::HostUnreachable));
                    }
                    let stale = cables.stale.lock().unwrap().get(&to).copied();
                    let stream = TcpStream::connect(stale.unwrap_or(at)).await?;
                    cables
                        .misdirected
                        .fetch_add(stale.is_some().into(), Ordering::SeqCst);
                    Ok(TokioIo::new(Cable {
                        stream,
                        ends: [from, to],
                        cables,
                        dead: AtomicBool::new(false),
                    }))
                }
            });
            Ok(dial::endpoint(address)?.connect_with_connector_lazy(connector))
        })
    }
}

/// One connection. Once cut, it stays dead, because the dropped bytes cannot be recovered.
struct Cable {
    stream: TcpStream,
    ends: [u64; 2],
    cables: Arc<Cables>,
    dead: AtomicBool,
}

impl Cable {
    fn is_dead(&self) -> bool {
        if self.cables.are_cut(self.ends) {
            self.dead.store(true, Ordering::SeqCst);
        }
        self.dead.load(Ordering::SeqCst)
    }
}

impl AsyncRead for Cable {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if self.is_dead() {
            // Drop the received bytes. A keepalive timeout eventually closes the connection.
            buffer.set_filled(before);
            return Poll::Pending;
        }
        read
    }
}

impl AsyncWrite for Cable {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.is_dead() {
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
