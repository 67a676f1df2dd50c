//! Measures for how long a connection's peer has sent nothing. The HTTP/2 server closes a connection whose ping goes
//! unanswered like any other, so only this tells a frozen watcher from one that has left.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::Instant,
};

/// An extension of every request: when its connection last showed that the peer runs, or has closed it.
#[derive(Clone, Debug)]
pub(crate) struct Silence(Arc<Mutex<Instant>>);

impl Default for Silence {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }
}

impl Silence {
    pub(crate) fn reset(&self) {
        *self.0.lock() = Instant::now();
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.0.lock().elapsed()
    }
}

/// A connection that resets its [`Silence`].
pub(crate) struct Measured<IO> {
    pub io: IO,
    pub silence: Silence,
}

impl<IO: AsyncRead + Unpin> AsyncRead for Measured<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.io).poll_read(context, buffer));
        if !matches!(&result, Err(error) if error.kind() == io::ErrorKind::TimedOut) {
            self.silence.reset();
        }
        Poll::Ready(result)
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for Measured<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
