//! A byte stream that can be failed underneath HTTP/2, which ends all of its calls.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Sync {}

impl<T: AsyncRead + AsyncWrite + Send + Sync> Io for T {}

/// A condition for keeping a connection open.
pub trait Check: Unpin {
    /// Runs before every I/O operation.
    fn check(&mut self, cx: &Context<'_>) -> io::Result<()>;
}

/// A TCP or TLS stream that fails once its check does.
pub struct Checked<C> {
    pub(crate) io: Pin<Box<dyn Io>>,
    pub(crate) check: C,
}

impl<C: Check> AsyncRead for Checked<C> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check.check(cx)?;
        self.io.as_mut().poll_read(cx, buf)
    }
}

impl<C: Check> AsyncWrite for Checked<C> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check.check(cx)?;
        self.io.as_mut().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check.check(cx)?;
        self.io.as_mut().poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check.check(cx)?;
        self.io.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check.check(cx)?;
        self.io.as_mut().poll_shutdown(cx)
    }
}
