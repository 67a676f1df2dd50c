//! A data node's gRPC listener: its limits, the checks on each call, and its stop.

use std::{
    future::{Ready, ready},
    io,
    task::{Context, Poll},
    time::Duration,
};

use futures::{
    Stream, TryFutureExt as _,
    future::{Either, MapOk},
    stream::BoxStream,
};
use http::{Request, Response, Version};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
};
use tokio_util::sync::CancellationToken;
use tonic::{
    Status,
    body::Body,
    codegen::Bytes,
    service::Routes,
    transport::{
        self,
        server::{Connected, Server, TcpIncoming},
    },
};
use tower::{
    Layer, Service,
    layer::util::{Identity, Stack},
};

pub use crate::metadata::{MAX_METADATA_BYTES, metadata_bytes};
use crate::{limited, metadata, upload};

/// Calls that a caller may cancel before the listener has seen them, as when they time out while the process
/// is paused. One more closes the connection, which bounds a flood.
pub const MAX_PENDING_RESETS: usize = 10_000;
/// The largest window that HTTP/2 allows. Unread streams then fill only their own windows, and never the
/// connection's. h2 also derives its limit on unread small frames from this.
pub const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// The unread bytes of one stream, in either direction of a call to a node. A larger window would raise the
/// throughput of one stream, and lower [`MAX_UNREAD_STREAMS`].
pub const STREAM_WINDOW: u32 = 256 << 10;
/// The streams of one connection whose windows can all be full of unread empty messages, of 5 bytes each. h2 counts
/// 256 bytes of memory for such a frame, and closes the connection at half of its window, which bounds a flood.
pub const MAX_UNREAD_STREAMS: usize = (CONNECTION_WINDOW / 2 / (STREAM_WINDOW / 5 * 256)) as usize;

/// Concurrent calls on one connection. Further calls wait.
const MAX_STREAMS: u32 = 2_000;
const _: () = assert!(MAX_STREAMS * STREAM_WINDOW < CONNECTION_WINDOW);
/// h2 closes the connection for headers far above its limit. This one has room for a key of 64 KiB, so that such
/// a call is decoded, and refused alone.
pub const MAX_DECODED_HEADER_BYTES: u32 = 128 << 10;
/// The interval and timeout of HTTP/2 pings.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// How long open calls may delay a shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// A replacement for tonic's `Server::builder()` on a data node.
///
/// A call that is canceled, unread or oversized does not affect the others on its connection. A handler that reads
/// a stream gets `ABORTED` unless its caller has ended the stream.
#[must_use]
pub fn server() -> Server<Stack<CheckLayer, Identity>> {
    Server::builder()
        .max_concurrent_streams(MAX_STREAMS)
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE))
        .http2_max_pending_accept_reset_streams(Some(MAX_PENDING_RESETS))
        .http2_max_header_list_size(MAX_DECODED_HEADER_BYTES)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .layer(CheckLayer)
}

/// The connections that `listener` accepts, within the limit on file descriptors.
pub fn sockets(listener: TcpListener) -> BoxStream<'static, io::Result<TcpStream>> {
    // A response is several small packets, and Nagle's algorithm would delay each one.
    limited(TcpIncoming::from(listener).with_nodelay(Some(true)))
}

/// Serves `routes` until `stop`. Then it drops `incoming` before it closes the connections, so that a caller who
/// reconnects is refused, and gives open calls 3 s.
///
/// # Errors
/// If tonic cannot serve a connection.
pub async fn serve<IO>(
    routes: Routes,
    incoming: impl Stream<Item = io::Result<IO>> + Send + 'static,
    stop: CancellationToken,
) -> Result<(), transport::Error>
where
    IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let router = server().add_routes(routes);
    tokio::select! {
        biased;
        served = router.serve_with_incoming_shutdown(incoming, stop.cancelled()) => served,
        () = async { stop.cancelled().await; tokio::time::sleep(STOP_TIMEOUT).await } => {
            tracing::warn!("requests were still in flight at shutdown");
            Ok(())
        }
    }
}

/// The layer that [`server`] puts around its services.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct CheckLayer;

impl<S> Layer<S> for CheckLayer {
    type Service = Checked<S>;

    fn layer(&self, service: S) -> Checked<S> {
        Checked(service)
    }
}

/// A service behind a [`CheckLayer`].
#[derive(Clone, Debug)]
pub struct Checked<S>(S);

impl<S, B> Service<Request<Body>> for Checked<S>
where
    S: Service<Request<Body>, Response = Response<B>>,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<
        MapOk<S::Future, fn(Response<B>) -> Response<Body>>,
        Ready<Result<Response<Body>, S::Error>>,
    >;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let bytes = metadata_bytes(request.headers());
        if bytes > MAX_METADATA_BYTES {
            let refusal = Status::invalid_argument(format!(
                "the request has {bytes} bytes of metadata, and the limit is {MAX_METADATA_BYTES}; \
                 send a shorter routing key or less metadata"
            ));
            return Either::Right(ready(Ok(refusal.into_http())));
        }
        let response = self.0.call(match request.version() {
            Version::HTTP_2 => request.map(upload::require_end),
            _ => request,
        });
        Either::Left(response.map_ok(metadata::bound))
    }
}
