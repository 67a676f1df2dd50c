//! Accepts connections without taking the last file descriptors, or spinning when a resource is short.

use std::{
    future::ready,
    io::{self, ErrorKind},
    net::SocketAddr,
    time::Duration,
};

use futures::{Stream, StreamExt, stream::BoxStream};
use tokio::net::{TcpListener, TcpStream};

use crate::descriptors;

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The connections that leave the [reserve](descriptors::reserve) of descriptors free. Others are closed.
pub fn limited(
    incoming: impl Stream<Item = io::Result<TcpStream>> + Send + 'static,
) -> BoxStream<'static, io::Result<TcpStream>> {
    let is_admitted =
        |accepted: &io::Result<TcpStream>| ready(accepted.as_ref().is_ok_and(descriptors::admits));
    with_backoff(incoming).filter(is_admitted).boxed()
}

/// As [`limited`], for `axum::serve`, which pauses after accept errors by itself.
#[derive(Debug)]
pub struct Listener(pub TcpListener);

impl axum::serve::Listener for Listener {
    type Io = TcpStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        loop {
            let accepted = axum::serve::Listener::accept(&mut self.0).await;
            if descriptors::admits(&accepted.0) {
                return accepted;
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// Logs accept errors and pauses after each. tonic alone retries at once and logs at debug level.
fn with_backoff<T: Send + 'static>(
    incoming: impl Stream<Item = io::Result<T>> + Send + 'static,
) -> BoxStream<'static, io::Result<T>> {
    let accepted = incoming.filter_map(|accepted| async {
        let Err(error) = &accepted else {
            return Some(accepted);
        };
        // These errors concern one client, not the listener, so they need no pause.
        if !matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset) {
            tracing::warn!(%error, "cannot accept connections; check the open-file limit and free memory");
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
        }
        None
    });
    accepted.boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_errors_of_the_listener_cause_a_pause() {
        let errors = [
            ErrorKind::OutOfMemory,
            ErrorKind::ConnectionAborted,
            ErrorKind::Other,
        ];
        let results = errors
            .map(|kind| Err(kind.into()))
            .into_iter()
            .chain([Ok(7)]);
        let start = tokio::time::Instant::now();
        let first = with_backoff(futures::stream::iter(results)).next().await;
        assert!(matches!(first, Some(Ok(7))));
        assert_eq!(start.elapsed(), 2 * ACCEPT_RETRY_DELAY);
    }
}
