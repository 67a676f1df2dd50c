//! Per-key counters on an exclusive ring: POST increments, GET reads. Usage: counter PORT
//!
//! Run it behind `annulus agent --service 127.0.0.1:PORT --hooks /annulus`. It hands its slots over on SIGTERM.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_middleware::{Error, Ownership, Permit, State};
use annulus_ring::{Endpoint, Slot};
use axum::{Router, body::Body, extract, response::IntoResponse, routing::get};
use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode, header::CONTENT_TYPE, request::Parts};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    sync::Mutex,
};

/// Sorted maps, so that an unchanged slot exports the same bytes.
#[derive(Default)]
struct Counters(Mutex<BTreeMap<Slot, BTreeMap<String, u64>>>);

impl State for Counters {
    async fn export(&self, slot: Slot) -> Result<Bytes, Error> {
        let json = self.0.lock().await.get(&slot).map(serde_json::to_vec);
        Ok(json.transpose()?.unwrap_or_default().into())
    }

    async fn import(&self, slot: Slot, bytes: Bytes) -> Result<(), Error> {
        let counts = serde_json::from_slice(&bytes)?;
        self.0.lock().await.insert(slot, counts);
        Ok(())
    }

    async fn delete(&self, slot: Slot) -> Result<(), Error> {
        self.0.lock().await.remove(&slot);
        Ok(())
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let value = str::from_utf8(headers.get(name)?.as_bytes()).ok();
    value.filter(|value| !value.is_empty())
}

async fn delay(head: &Parts, name: &str) {
    if let Some(ms) = header(&head.headers, name).and_then(|ms| ms.parse::<u64>().ok()) {
        tokio::time::sleep(Duration::from_millis(ms.min(30_000))).await;
    }
}

async fn count(
    extract::State((ownership, port)): extract::State<(Ownership<Counters>, u16)>,
    head: Parts,
) -> Result<impl IntoResponse, (StatusCode, &'static str)> {
    let request = header(&head.headers, "x-key").zip(head.extensions.get::<Arc<Permit>>());
    let (key, permit) = request.ok_or((StatusCode::BAD_REQUEST, "X-Key is missing"))?;
    delay(&head, "x-sleep-ms").await;
    let mut slots = ownership.state().0.lock().await;
    if head.method == Method::POST {
        let counts = slots.entry(permit.slot()).or_default();
        *counts.entry(key.to_owned()).or_default() += 1;
    }
    let count = slots.get(&permit.slot()).and_then(|counts| counts.get(key));
    let json = serde_json::json!({
        "count": count.copied().unwrap_or(0),
        "port": port,
        "generation": permit.generation().to_string(),
        "term": permit.term().to_string(),
    });
    let json = json.to_string();
    let body = match head.headers.contains_key("x-stream-ms") {
        true => Body::from_stream(futures::stream::once(async move {
            delay(&head, "x-stream-ms").await;
            Ok::<_, Error>(json)
        })),
        false => Body::from(json),
    };
    Ok(([(CONTENT_TYPE, "application/json")], body))
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let port = std::env::args().nth(1).and_then(|port| port.parse().ok());
    let port: u16 = port.ok_or("usage: counter PORT")?;
    let address = Endpoint::new(format!("127.0.0.1:{port}"))?;
    let listener = TcpListener::bind(address.as_str()).await?;
    let ownership = Ownership::new(address, Counters::default());
    let app = Router::new()
        .route("/", get(count).post(count))
        .layer(ownership.layer(|head| header(&head.headers, "x-key").map(Vec::from)))
        .with_state((ownership.clone(), port));
    let mut terminate = signal(SignalKind::terminate())?;
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let app = app.into_make_service_with_connect_info::<std::net::SocketAddr>();
    let serving = axum::serve(listener, app).with_graceful_shutdown(async { drop(stopped.await) });
    let serving = tokio::spawn(serving.into_future());
    tokio::select! {
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    let handed_over = ownership.shutdown(Duration::from_secs(25)).await;
    drop(stop);
    serving.await??;
    handed_over
}
