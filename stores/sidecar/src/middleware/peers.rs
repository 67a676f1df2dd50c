//! The transport over which a service copies slots from another.

use std::time::Duration;

use annulus_ring::Endpoint;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture, stream::BoxStream};
use http::{HeaderValue, Request, StatusCode, header::CONTENT_TYPE};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::{
    client::legacy::{Builder, Client, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};

use crate::{Error, remote::explain, secret};

/// The sidecar quotes error responses up to this size.
pub(super) const MAX_REASON_BYTES: usize = 200;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Shorter than servers keep a connection, so that no request is sent on one that is being closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The secret that came with the running hook. Transfers pass it on, so that a caller cannot make this service
    /// send a secret that the caller lacks.
    pub(super) static SECRET: Option<HeaderValue>;
}

/// Reaches the services of other nodes.
pub trait Peers: Send + Sync + 'static {
    /// Passes `request` to [`Ownership::export`](super::Ownership::export) at `source`, and returns its
    /// bytes in chunks of any size.
    fn export(
        &self,
        source: &Endpoint,
        request: Bytes,
    ) -> BoxFuture<'static, Result<BoxStream<'static, Result<Bytes, Error>>, Error>>;
}

pub(super) fn connector() -> HttpConnector {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    connector
}

pub(super) fn client_builder() -> Builder {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE_TIMEOUT);
    builder
}

/// Posts to `export` under the prefix of the hooks.
#[derive(Clone)]
pub(super) struct HttpPeers {
    path: String,
    client: Client<HttpConnector, Full<Bytes>>,
}

impl HttpPeers {
    pub(super) fn new(base: &str) -> Self {
        Self {
            path: format!("{base}export"),
            client: client_builder().build(connector()),
        }
    }

    async fn post(
        self,
        source: Endpoint,
        request: Bytes,
    ) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error> {
        let mut head = Request::post(format!("http://{source}{}", self.path))
            .header(CONTENT_TYPE, "application/json");
        if let Ok(Some(secret)) = SECRET.try_with(Clone::clone) {
            head = head.header(secret::HEADER, secret);
        }
        let request = head.body(Full::new(request))?;
        let response = self.client.request(request).await;
        let response = response.map_err(|error| explain(&self.path, &error))?;
        let (head, body) = response.into_parts();
        if head.status != StatusCode::OK {
            let reason = BodyExt::collect(Limited::new(body, MAX_REASON_BYTES)).await;
            let reason = reason.map(|body| body.to_bytes()).unwrap_or_default();
            let reason = reason.trim_ascii().escape_ascii();
            return Err(format!("{}: {reason}", head.status).into());
        }
        let chunks = TryStreamExt::map_err(body.into_data_stream(), Error::from);
        Ok(StreamExt::boxed(chunks))
    }
}

impl Peers for HttpPeers {
    fn export(
        &self,
        source: &Endpoint,
        request: Bytes,
    ) -> BoxFuture<'static, Result<BoxStream<'static, Result<Bytes, Error>>, Error>> {
        FutureExt::boxed(self.clone().post(source.clone(), request))
    }
}
