//! Listener setup for long-lived watch connections, including the detection of dead peers.

use std::{io, time::Duration};

use annulus_security::Gate;
use futures::future::BoxFuture;
use socket2::SockRef;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::{Router, TcpIncoming};

/// The HTTP/2 ping interval on an idle connection. Progress events and `TCP_USER_TIMEOUT` detect dead
/// watchers sooner. More frequent pings would dominate the load of a server with 10,000 idle readers.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// How long to wait for the response to a ping.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The kernel closes a connection when sent data stays unacknowledged for this long.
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

/// Serves `router`, whose routes must come from [`Gate::routes`], until `stop`. Not generic, so that
/// servers and relays share one fully optimized copy of the HTTP/2 stack.
#[inline(never)]
pub fn serve_gated(
    router: Router,
    incoming: TcpIncoming,
    gate: &Gate,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
    let incoming = gate.incoming(annulus_daemon::limited(incoming));
    Box::pin(router.serve_with_incoming_shutdown(incoming, stop.cancelled_owned()))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use futures::StreamExt;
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
