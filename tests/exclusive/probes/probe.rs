//! The Rust service of `test_connections.py`, which says what it must do. Usage: probe PORT

use std::{net::SocketAddr, sync::Arc, time::Duration};

use annulus_ring::Endpoint;
use annulus_sidecar::{
    Error,
    middleware::{
        Options, Ownership, Permit, Token, Worker,
        rustls::{
            self, ClientConfig, RootCertStore,
            pki_types::{CertificateDer, pem::PemObject},
        },
    },
};
use axum::{
    Extension, Router,
    body::Body,
    extract::Request,
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use base64::Engine;
use bytes::Bytes;
use futures::{SinkExt, StreamExt, stream};
use http::{HeaderMap, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpListener, signal::unix, time::sleep};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::protocol::{CloseFrame, Role, frame::coding::CloseCode},
};

const CLEAN_UP: Duration = Duration::from_millis(300);
const WEBSOCKET_GUID: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// Keeps a slot in flight for a while after it is dropped, and then logs the event.
struct CleanUp(Arc<Permit>, &'static str);

impl Drop for CleanUp {
    fn drop(&mut self) {
        let (permit, event) = (Arc::clone(&self.0), self.1);
        tokio::spawn(async move {
            sleep(CLEAN_UP).await;
            println!("{event} {} {}", permit.slot(), permit.term());
        });
    }
}

async fn leaving(permit: Arc<Permit>, is_polite: bool) {
    match is_polite {
        true => permit.leaving().await,
        false => std::future::pending().await,
    }
}

async fn events(Extension(permit): Extension<Arc<Permit>>, headers: HeaderMap) -> Response {
    let clean_up = CleanUp(Arc::clone(&permit), "ended");
    let bye = async move {
        leaving(permit, headers.contains_key("x-polite")).await;
        drop(clean_up);
        "bye\n"
    };
    let parts = stream::iter(["open\n"]).chain(stream::once(bye));
    Body::from_stream(parts.map(Ok::<_, Error>)).into_response()
}

async fn websocket(Extension(permit): Extension<Arc<Permit>>, request: Request) -> Response {
    let mut digest = sha1_smol::Sha1::from(&request.headers()["sec-websocket-key"]);
    digest.update(WEBSOCKET_GUID.as_bytes());
    let accept = base64::prelude::BASE64_STANDARD.encode(digest.digest().bytes());
    let is_polite = request.headers().contains_key("x-polite");
    let upgrade = hyper::upgrade::on(request);
    tokio::spawn(async move {
        let _clean_up = CleanUp(Arc::clone(&permit), "ended");
        let io = TokioIo::new(upgrade.await?);
        let mut socket = WebSocketStream::from_raw_socket(io, Role::Server, None).await;
        let echo = async {
            while let Some(Ok(message)) = socket.next().await {
                if message.is_text() || message.is_binary() {
                    drop(socket.send(message).await);
                }
            }
        };
        tokio::select! {
            () = echo => return Ok::<_, Error>(()),
            () = leaving(permit, is_polite) => {}
        }
        let (code, reason) = (CloseCode::Restart, "".into());
        Ok(socket.close(Some(CloseFrame { code, reason })).await?)
    });
    let headers = [
        ("connection", "upgrade"),
        ("upgrade", "websocket"),
        ("sec-websocket-accept", &accept),
    ];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

#[derive(Clone)]
struct Key(String);

async fn key_from_json(request: Request, next: Next) -> Result<Response, StatusCode> {
    if request.uri().path() != "/json" {
        return Ok(next.run(request).await);
    }
    let (mut head, body) = request.into_parts();
    let bytes = axum::body::to_bytes(body, 1 << 20).await;
    let bytes = bytes.map_err(|_| StatusCode::PAYLOAD_TOO_LARGE)?;
    let json: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
    let key = json["key"].as_str().ok_or(StatusCode::BAD_REQUEST)?;
    head.extensions.insert(Key(key.to_owned()));
    Ok(next.run(Request::from_parts(head, bytes.into())).await)
}

struct Logger;

impl Worker for Logger {
    async fn gained(&self, token: Token) -> Result<(), Error> {
        sleep(CLEAN_UP).await;
        println!("gained {} {}", token.slot, token.term);
        Ok(())
    }

    async fn run(&self, permit: Arc<Permit>) -> Result<(), Error> {
        println!("run {} {}", permit.slot(), permit.term());
        if permit.term() == 13 {
            return Err("an injected failure".into());
        }
        let _clean_up = CleanUp(permit, "stopped");
        std::future::pending().await
    }

    async fn lost(&self, token: Token) {
        println!("lost {} {}", token.slot, token.term);
    }
}

fn milliseconds(name: &str) -> Option<Duration> {
    Some(Duration::from_millis(
        std::env::var(name).ok()?.parse().ok()?,
    ))
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let port = std::env::args().nth(1).ok_or("usage: probe PORT")?;
    let address = Endpoint::new(format!("127.0.0.1:{port}"))?;
    let mut options = Options::default();
    options.grace = milliseconds("PROBE_GRACE_MS");
    options.forward_timeout = milliseconds("PROBE_FORWARD_TIMEOUT_MS");
    if let Ok(file) = std::env::var("PROBE_CA") {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(file)?)?;
        #[allow(deprecated, reason = "the workspace builds no other provider")]
        let provider = rustls::crypto::ring::default_provider();
        let tls = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        options.tls = Some(Arc::new(tls.with_no_client_auth()));
    }
    let mut terminate = unix::signal(unix::SignalKind::terminate())?;
    let listener = TcpListener::bind(address.as_str()).await?;
    let mut ownership = Ownership::with_options(address, (), options);
    let worker = std::env::var("PROBE_WORKER").ok();
    if worker.is_some() {
        ownership = ownership.with_worker(Logger);
    }
    let stop = async {
        terminate.recv().await;
    };
    if worker.as_deref() == Some("alone") {
        return ownership.serve(listener, stop).await;
    }
    let layer = ownership.layer(|head| match head.extensions.get::<Key>() {
        Some(Key(key)) => Some(key.clone().into()),
        None => Some(head.headers.get("x-key")?.as_bytes().to_vec()),
    });
    let app = Router::new()
        .route("/", post(async || "ok"))
        .route("/events", get(events))
        .route("/ws", get(websocket))
        .route("/json", post(async |body: Bytes| body))
        .layer(layer)
        .layer(from_fn(key_from_json));
    let app = app.into_make_service_with_connect_info::<SocketAddr>();
    let (stopped, has_stopped) = tokio::sync::oneshot::channel::<()>();
    let serving =
        axum::serve(listener, app).with_graceful_shutdown(async { drop(has_stopped.await) });
    let serving = tokio::spawn(serving.into_future());
    stop.await;
    ownership.shutdown(Duration::from_secs(25)).await?;
    drop(stopped);
    Ok(serving.await??)
}
