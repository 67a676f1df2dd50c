//! Turns accepted sockets into authenticated connections.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::extract::Request;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinSet,
    time::timeout,
};
use tonic::transport::server::{Connected, TcpConnectInfo};

use super::{
    Incoming, Shared,
    connections::{Authentication, Session, check_periodically},
    socket::Socket,
    verifier::Verifier,
};
use crate::{
    handshake::{Failure, Peer},
    stream::{Check, Checked, Io},
};

/// The first byte that a TLS client sends.
const HANDSHAKE_RECORD: u8 = 0x16;
const LINGER: Duration = Duration::from_secs(1);
const LINGER_BYTES: u64 = 64 << 10;

/// A connection accepted by a [`super::Gate`]. It fails once the gate closes it, for example after a
/// revocation.
pub type Connection = Checked<Accepted>;

/// What tonic copies from a connection into each of its requests.
#[derive(Clone)]
pub struct ConnectInfo {
    tcp: TcpConnectInfo,
    pub(super) session: Option<Arc<Session>>,
}

/// Unregisters a connection when dropped.
pub struct Accepted {
    info: ConnectInfo,
    gate: Option<Arc<Shared>>,
    is_http2: bool,
}

impl Connection {
    /// Whether the TLS handshake chose HTTP/2. The server must then speak first, because our clients wait for that
    /// as proof that it has accepted their certificates.
    #[doc(hidden)]
    #[must_use]
    pub fn negotiated_http2(&self) -> bool {
        self.check.is_http2
    }
}

/// A stream after its TLS handshake, if it has one.
struct Opened {
    io: Pin<Box<dyn Io>>,
    authentication: Authentication,
    is_http2: bool,
}

impl Drop for Accepted {
    fn drop(&mut self) {
        if let (Some(gate), Some(session)) = (&self.gate, &self.info.session) {
            gate.connections.close(session);
        }
    }
}

impl Check for Accepted {
    fn check(&mut self, cx: &Context<'_>) -> io::Result<()> {
        match &self.info.session {
            Some(session) if session.poll_closed(cx).is_ready() => {
                Err(io::ErrorKind::ConnectionAborted.into())
            }
            _ => Ok(()),
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = ConnectInfo;

    fn connect_info(&self) -> ConnectInfo {
        self.check.info.clone()
    }
}

/// Puts the addresses where `tonic::Request::remote_addr` looks for them.
pub(super) fn expose_addresses(mut request: Request) -> Request {
    if let Some(info) = request.extensions().get::<ConnectInfo>() {
        let tcp = info.tcp.clone();
        request.extensions_mut().insert(tcp);
    }
    request
}

pub(super) fn unchecked(socket: TcpStream) -> Connection {
    let info = ConnectInfo {
        tcp: socket.connect_info(),
        session: None,
    };
    Checked {
        io: Box::pin(Socket::new(socket)),
        check: Accepted {
            info,
            gate: None,
            is_http2: false,
        },
    }
}

pub(super) fn incoming(
    gate: Arc<Shared>,
    mut sockets: BoxStream<'static, io::Result<TcpStream>>,
) -> Incoming {
    // Dropping the stream aborts the periodic connection check and unfinished handshakes.
    let mut tasks = JoinSet::new();
    let checked = gate.clone();
    tasks.spawn(async move { match check_periodically(checked).await {} });
    stream::poll_fn(move |cx| {
        loop {
            while let Poll::Ready(Some(finished)) = tasks.poll_join_next(cx) {
                if let Ok(Some(connection)) = finished {
                    return Poll::Ready(Some(Ok(connection)));
                }
            }
            let Some(socket) = ready!(sockets.poll_next_unpin(cx)?) else {
                return Poll::Ready(None);
            };
            tasks.spawn(accept(gate.clone(), socket));
        }
    })
    .boxed()
}

async fn accept(gate: Arc<Shared>, socket: TcpStream) -> Option<Connection> {
    let tcp = socket.connect_info();
    let session = gate.connections.open(tcp.remote_addr?);
    let mut check = Accepted {
        info: ConnectInfo {
            tcp,
            session: Some(session.clone()),
        },
        gate: Some(gate.clone()),
        is_http2: false,
    };
    if let Some(remote) = gate.connections.evict(gate.limits.pending_connections) {
        let failure = Failure::new("overload", "too many unauthenticated connections");
        gate.report.handshake_failed(remote, None, &failure);
    }
    let Opened {
        io,
        authentication,
        is_http2,
    } = tokio::select! {
        () = poll_fn(|cx| session.poll_closed(cx)) => return None,
        outcome = handshake(&gate, &session, socket) => outcome?,
    };
    session.authentication.set(authentication).ok()?;
    check.is_http2 = is_http2;
    Some(Checked { io, check })
}

async fn handshake(gate: &Shared, session: &Session, socket: TcpStream) -> Option<Opened> {
    let mut first = [0];
    if socket.peek(&mut first).await.ok()? == 0 {
        return None;
    }
    let socket = Socket::new(socket);
    // Plaintext reaches HTTP in every mode, so that a refusal can say why.
    if first != [HANDSHAKE_RECORD] {
        return Some(Opened {
            io: Box::pin(socket),
            authentication: Authentication::Plaintext,
            is_http2: false,
        });
    }
    let credentials = gate.tls.current();
    let verifier = Verifier::new(credentials.clone());
    // Boxed to keep the task of an idle socket small.
    match Box::pin(verifier.acceptor(gate.http1).accept(socket).into_fallible()).await {
        Ok(stream) => {
            let authentication = Peer::new(stream.get_ref().1, &credentials)
                .map_or_else(Authentication::NoIdentity, Authentication::Peer);
            Some(Opened {
                is_http2: stream.get_ref().1.alpn_protocol() == Some(b"h2"),
                io: Box::pin(stream),
                authentication,
            })
        }
        Err((error, mut socket)) => {
            gate.report
                .handshake_failed(session.remote, verifier.rejected(), &error.into());
            // Closing a socket with unread input resets the connection, which can discard the TLS alert that
            // tells the client why it was rejected.
            socket.shutdown().await.ok()?;
            let (mut rest, mut sink) = (socket.take(LINGER_BYTES), tokio::io::sink());
            let _ = timeout(LINGER, tokio::io::copy(&mut rest, &mut sink)).await;
            None
        }
    }
}
