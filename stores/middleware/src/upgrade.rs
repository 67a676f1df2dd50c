//! Upgraded connections, such as WebSockets, at their slot's owner.
//!
//! hyper cannot wrap the connection that a handler gets from an upgrade. The handler therefore gets one end of
//! a pipe, and a task that can check the lease and close both sides copies between it and the caller.

use std::{
    convert::Infallible,
    future::ready,
    io,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
};

use http::{Response, StatusCode, header::UPGRADE, request::Parts};
use hyper::{server::conn::http1, service::service_fn, upgrade::OnUpgrade};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf},
    sync::mpsc,
};
use tonic::body::Body;

use super::Permit;
use crate::Error;

const PIPE_BYTES: usize = 16 << 10;
const HANDSHAKE: &[u8] =
    b"GET / HTTP/1.1\r\nhost: pipe\r\nconnection: upgrade\r\nupgrade: pipe\r\n\r\n";

/// Takes the caller's connection from a request that asks for an upgrade.
pub(super) fn take(head: &mut Parts) -> Option<OnUpgrade> {
    head.headers.get(UPGRADE)?;
    head.extensions.remove()
}

/// The handler's end of the pipe. The request is in flight until the handler drops it.
struct HandlerEnd {
    pipe: DuplexStream,
    _permit: Arc<Permit>,
}

impl AsyncRead for HandlerEnd {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_read(cx, buffer)
    }
}

impl AsyncWrite for HandlerEnd {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.pipe).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_shutdown(cx)
    }
}

/// The caller's connection, and the middleware's end of the pipe.
pub(super) struct Upgrade {
    caller: OnUpgrade,
    pipe: DuplexStream,
}

impl Upgrade {
    /// If the request asks for an upgrade, gives it a pipe in place of its connection.
    pub(super) async fn intercept(
        head: &mut Parts,
        permit: &Arc<Permit>,
    ) -> Result<Option<Self>, Error> {
        let Some(caller) = take(head) else {
            return Ok(None);
        };
        let (mut pipe, far) = tokio::io::duplex(PIPE_BYTES);
        let far = HandlerEnd {
            pipe: far,
            _permit: Arc::clone(permit),
        };
        // Only an exchange with hyper yields an `OnUpgrade`.
        let (sender, mut upgrades) = mpsc::unbounded_channel();
        let accept = service_fn(move |request| {
            drop(sender.send(hyper::upgrade::on(request)));
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
            ready(Ok::<_, Infallible>(response))
        });
        pipe.write_all(HANDSHAKE).await?;
        let exchange = http1::Builder::new().serve_connection(TokioIo::new(far), accept);
        exchange.with_upgrades().await?;
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            response.push(pipe.read_u8().await?);
        }
        head.extensions.insert(upgrades.try_recv()?);
        Ok(Some(Self { caller, pipe }))
    }

    /// Copies both ways until the handler has ended or the request is closed.
    pub(super) async fn run(self, permit: Arc<Permit>) {
        tokio::select! {
            biased;
            () = permit.closed() => {}
            _ = self.copy(&permit) => {}
        }
    }

    async fn copy(self, permit: &Permit) -> Result<(), Error> {
        let (mut from_caller, mut to_caller) = tokio::io::split(TokioIo::new(self.caller.await?));
        let (mut from_handler, mut to_handler) = tokio::io::split(self.pipe);
        let incoming = async {
            drop(tokio::io::copy(&mut from_caller, &mut to_handler).await);
            drop(to_handler.shutdown().await);
        };
        let mut outgoing = pin!(async {
            let mut buffer = vec![0; PIPE_BYTES];
            while let length @ 1.. = from_handler.read(&mut buffer).await?
                && permit.may_respond()
            {
                to_caller.write_all(&buffer[..length]).await?;
                to_caller.flush().await?;
            }
            Ok(to_caller.shutdown().await?)
        });
        tokio::select! {
            biased;
            result = &mut outgoing => result,
            () = incoming => outgoing.await,
        }
    }
}
