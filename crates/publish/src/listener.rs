//! Listener setup for long-lived watch connections, including the detection of dead peers.

#[cfg(target_os = "linux")]
use std::time::Duration;
use std::{io, pin::pin};

use annulus_security::{Connection, Gate};
use futures::{Stream, StreamExt as _, future::BoxFuture};
#[cfg(target_os = "linux")]
use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::transport::server::{Connected, TcpIncoming};

use crate::connection::{self, Services};

/// The kernel closes a connection when sent data stays unacknowledged for this long.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(10);

/// The listener's incoming connections, with the socket options for watch streams.
///
/// # Errors
/// If the operating system rejects a socket option.
pub fn incoming(listener: TcpListener) -> io::Result<TcpIncoming> {
    // Accepted connections inherit this option from the listener.
    #[cfg(target_os = "linux")]
    SockRef::from(&listener).set_tcp_user_timeout(Some(TCP_USER_TIMEOUT))?;
    Ok(TcpIncoming::from(listener).with_nodelay(Some(true)))
}

/// Runs [`serve`] behind `gate`. The gRPC routes must come from [`Gate::routes`]. Not generic, so that
/// servers and relays share one fully optimized copy of the HTTP/2 stack.
#[inline(never)]
pub fn serve_gated(
    services: Services,
    incoming: TcpIncoming,
    gate: &Gate,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    let incoming = gate.incoming(annulus_daemon::limited(incoming));
    Box::pin(accept(
        services,
        incoming,
        Connection::negotiated_http2,
        stop,
    ))
}

/// Serves `services`. After `stop`, closes the listener and waits for the open calls.
pub async fn serve<IO>(
    services: Services,
    incoming: impl Stream<Item = io::Result<IO>>,
    stop: CancellationToken,
) where
    IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    accept(services, incoming, |_| false, stop).await;
}

async fn accept<IO>(
    services: Services,
    incoming: impl Stream<Item = io::Result<IO>>,
    is_http2: fn(&IO) -> bool,
    stop: CancellationToken,
) where
    IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let grpc = services.grpc.prepare();
    let (services, open) = (Services { grpc, ..services }, TaskTracker::new());
    // A token of its own for each connection, because every poll locks it.
    let closing = CancellationToken::new();
    let accept = async {
        let mut incoming = pin!(incoming);
        while let Some(accepted) = incoming.next().await {
            match accepted {
                Ok(io) => {
                    let closing = closing.child_token();
                    let is_http2 = is_http2(&io);
                    connection::spawn(io, is_http2, services.clone(), closing, open.token());
                }
                Err(error) => tracing::debug!(%error, "cannot accept a connection"),
            }
        }
    };
    let close_on_drop = closing.clone().drop_guard();
    stop.run_until_cancelled(accept).await;
    drop(close_on_drop);
    open.close();
    open.wait().await;
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn accepted_connections_inherit_the_listeners_tcp_user_timeout() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let mut incoming = incoming(listener).expect("it is set up");
        let _reader = TcpStream::connect(address).await.expect("it listens");
        let accepted = incoming.next().await.expect("one").expect("accepted");
        let timeout = SockRef::from(&accepted).tcp_user_timeout();
        assert_eq!(timeout.expect("it is kept"), Some(TCP_USER_TIMEOUT));
    }
}
