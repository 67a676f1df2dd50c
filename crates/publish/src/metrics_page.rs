//! `/metrics` over HTTP.

use std::{io, net::SocketAddr};

use annulus_daemon::{Health, http};
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_util::sync::CancellationToken;

/// Serves the OpenMetrics output of `text` until `stop`. Returns the bound address and the task.
///
/// # Errors
/// The address cannot be listened on.
pub async fn serve(
    address: SocketAddr,
    text: impl Fn() -> String + Clone + Send + Sync + 'static,
    stop: CancellationToken,
) -> io::Result<(SocketAddr, JoinHandle<()>)> {
    let listener = TcpListener::bind(address).await?;
    let bound = listener.local_addr()?;
    let health = Health::new(stop);
    health.set_ready(Ok(()));
    Ok((bound, http::serve(listener, &health, text)))
}
