//! Serves one connection. Unlike with tonic's server, a handler can move the connection to another runtime.

use std::{convert::Infallible, pin::pin, time::Duration};

use annulus_daemon::listener::MAX_PENDING_RESETS;
use annulus_proto::convert::grpc_timeout;
use futures::future::BoxFuture;
use http::{Request, Response, Version, header::CONTENT_TYPE};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    runtime::Handle,
    sync::watch,
};
use tokio_util::{sync::CancellationToken, task::task_tracker::TaskTrackerToken};
use tonic::{Status, TimeoutExpired, body::Body, service::Routes, transport::server::Connected};
use tower::Service as _;

use crate::silence::{Measured, Silence};

/// The HTTP/2 ping interval on an idle connection. Progress events and `TCP_USER_TIMEOUT` detect dead
/// watchers sooner. More frequent pings would dominate the load of a server with 10,000 idle readers.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// How long to wait for the response to a ping.
pub(crate) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// h2 charges up to 256 bytes for each unread frame, and closes the connection at half this window. The requests of
/// all pending resets must fit.
const CONNECTION_WINDOW: u32 = 8 << 20;
/// The same limit as hyper's default for HTTP/2.
const MAX_HTTP1_HEADER_BYTES: usize = 16 << 10;

/// An extension of every request, with which its handler can choose the connection's runtime.
#[derive(Clone, Debug)]
pub struct ConnectionRuntime(watch::Sender<Option<Handle>>);

impl ConnectionRuntime {
    /// Moves the connection and its later calls to `runtime`. A connection moves at most once.
    pub fn move_to(&self, runtime: &Handle) {
        self.0.send_if_modified(|chosen| {
            let is_first = chosen.is_none();
            chosen.get_or_insert_with(|| runtime.clone());
            is_first
        });
    }
}

/// What a listener serves.
#[derive(Clone, Debug)]
pub struct Services {
    /// The gRPC services.
    pub grpc: Routes,
    /// The limit on concurrent calls of one connection.
    pub max_streams: u32,
    /// Without this, the listener speaks only HTTP/2 and treats every request as gRPC.
    pub http: Option<Http>,
}

/// Serves every request that is not gRPC, which includes all of HTTP/1.1.
#[derive(Clone, Debug)]
pub struct Http {
    /// Answers those requests.
    pub routes: Routes,
    /// How long a new connection may take to show its protocol, and an HTTP/1.1 one to send its next headers.
    pub header_timeout: Duration,
}

impl Services {
    /// Without a `header_timeout`, it speaks only HTTP/2, and begins without waiting for the peer.
    fn builder(&self, header_timeout: Option<Duration>) -> auto::Builder<TokioExecutor> {
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(self.max_streams)
            .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_local_error_reset_streams(None)
            .keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT);
        let Some(header_timeout) = header_timeout else {
            return builder.http2_only();
        };
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(header_timeout)
            .max_buf_size(MAX_HTTP1_HEADER_BYTES);
        builder
    }

    /// Runs one call until its response begins.
    fn call(
        &self,
        request: Request<Incoming>,
    ) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
        match &self.http {
            Some(http) if !is_grpc(&request) => Box::pin(http.routes.clone().call(request)),
            _ => call_grpc(self.grpc.clone(), request),
        }
    }
}

/// A web page can send any content type over HTTP/1.1, so the version matters too.
fn is_grpc(request: &Request<Incoming>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    request.version() == Version::HTTP_2
        && content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Serves `services` on `io` in a new task, which holds `open` until the connection has closed. After `stop`, open
/// calls may finish.
pub(crate) fn spawn<IO>(
    io: IO,
    is_http2: bool,
    services: Services,
    stop: CancellationToken,
    open: TaskTrackerToken,
) where
    IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let (runtime, mut chosen) = watch::channel(None);
    let (info, runtime) = (io.connect_info(), ConnectionRuntime(runtime));
    let silence = Silence::default();
    let io = Measured {
        io,
        silence: silence.clone(),
    };
    let http1 = services.http.as_ref().filter(|_| !is_http2);
    let builder = services.builder(http1.map(|http| http.header_timeout));
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(info.clone());
        request.extensions_mut().insert(runtime.clone());
        request.extensions_mut().insert(silence.clone());
        services.call(request)
    });
    let mut served: BoxFuture<'static, ()> = Box::pin(async move {
        let mut connection = pin!(builder.serve_connection(TokioIo::new(io), service));
        let result = tokio::select! {
            biased;
            result = &mut connection => result,
            () = stop.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = result {
            tracing::debug!(%error, "connection failed");
        }
        drop(open);
    });
    tokio::spawn(async move {
        tokio::select! {
            biased;
            () = &mut served => {}
            Ok(()) = chosen.changed() => {
                if let Some(runtime) = &*chosen.borrow() {
                    runtime.spawn(served);
                }
            }
        }
    });
}

/// Runs one gRPC call until its response begins or its deadline passes.
fn call_grpc(
    mut routes: Routes,
    request: Request<Incoming>,
) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
    let timeout = request.headers().get("grpc-timeout");
    let timeout = timeout.and_then(|text| grpc_timeout(text.to_str().ok()?));
    let response = routes.call(request);
    // Boxed, because the task of a long-lived stream would otherwise keep the timer's memory.
    Box::pin(async move {
        let Some(timeout) = timeout else {
            return response.await;
        };
        let expired = |_| Ok(Status::cancelled(TimeoutExpired(()).to_string()).into_http());
        tokio::time::timeout(timeout, response)
            .await
            .unwrap_or_else(expired)
    })
}
