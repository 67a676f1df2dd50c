//! Serves gRPC on one HTTP/2 connection. Unlike with tonic's server, a handler can move the connection to
//! another runtime.

use std::{convert::Infallible, future::Future, time::Duration};

use annulus_proto::convert::grpc_timeout;
use futures::future::BoxFuture;
use http::{Request, Response};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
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

/// Serves `routes` on `io` in a new task, which holds `open` until the connection has closed. After `stop`, open
/// calls may finish.
pub(crate) fn spawn<IO>(
    io: IO,
    routes: Routes,
    max_streams: u32,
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
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(info.clone());
        request.extensions_mut().insert(runtime.clone());
        request.extensions_mut().insert(silence.clone());
        call(routes.clone(), request)
    });
    let connection = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .max_concurrent_streams(max_streams)
        .max_local_error_reset_streams(None)
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .serve_connection(TokioIo::new(io), service);
    let mut connection = Box::pin(connection);
    let mut served: BoxFuture<'static, ()> = Box::pin(async move {
        let result = match stop.run_until_cancelled(&mut connection).await {
            Some(result) => result,
            None => {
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

/// Runs one call until its response begins or its deadline passes.
fn call(
    mut routes: Routes,
    request: Request<Incoming>,
) -> impl Future<Output = Result<Response<Body>, Infallible>> + Send + use<> {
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
