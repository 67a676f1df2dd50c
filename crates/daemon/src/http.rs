//! `/metrics`, `/livez` and `/readyz`.

use std::{sync::Arc, time::Duration};

use axum::{
    Router,
    http::{HeaderMap, StatusCode, header::CONTENT_TYPE},
    routing::get,
};
use tokio::{net::TcpListener, task::JoinHandle};

use crate::{
    Listener, exposition,
    health::{Health, Probe, State},
};

/// How long open requests may delay a shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves the probes and the OpenMetrics text from `metrics` until the daemon stops. Clients that
/// accept only `text/plain` get the same samples in the Prometheus text format.
pub fn serve(
    listener: TcpListener,
    health: &Health,
    metrics: impl Fn() -> String + Send + Sync + 'static,
) -> JoinHandle<()> {
    serve_erased(listener, health, Arc::new(metrics))
}

/// Not generic, so that the HTTP server is compiled here and not in each daemon's crate.
fn serve_erased(
    listener: TcpListener,
    health: &Health,
    metrics: Arc<dyn Fn() -> String + Send + Sync>,
) -> JoinHandle<()> {
    let page = move |request: HeaderMap| async move {
        // The page of a large cluster takes too long to build on a thread that serves requests.
        let built = tokio::task::spawn_blocking(move || exposition::negotiate(&request, metrics()));
        match built.await {
            Ok((format, body)) => Ok(([(CONTENT_TYPE, format)], body)),
            Err(_) => Err(StatusCode::INTERNAL_SERVER_ERROR),
        }
    };
    let route = |probe: Probe| {
        let state = health.state.subscribe();
        get(move || async move {
            match probe(&state.borrow()) {
                Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
                Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
            }
        })
    };
    let router = Router::new()
        .route("/metrics", get(page))
        .route("/livez", route(State::liveness))
        .route("/readyz", route(State::readiness));
    let stop = health.stop.clone();
    let serving = axum::serve(Listener(listener), router)
        .with_graceful_shutdown(stop.clone().cancelled_owned());
    health.spawn("HTTP listener", async move {
        tokio::select! {
            served = serving => if let Err(error) = served {
                tracing::error!(%error, "HTTP listener failed");
            },
            () = async { stop.cancelled().await; tokio::time::sleep(STOP_TIMEOUT).await } => {}
        }
    })
}
