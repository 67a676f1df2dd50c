//! Accepts connections without spinning when the host is short of a resource.

use std::{
    io::{self, ErrorKind},
    time::Duration,
};

use futures::{Stream, StreamExt, stream::BoxStream};

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Logs accept errors and pauses after each. tonic alone retries at once and logs at debug level.
pub fn with_backoff<T: Send + 'static>(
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
