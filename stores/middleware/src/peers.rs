//! The transport over which a service copies slots from another.

use annulus_ring::Endpoint;
use annulus_security::rustls::ClientConfig;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture, stream::BoxStream};
use http::{HeaderValue, Request, StatusCode, header::CONTENT_TYPE};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::client::legacy::Client;

use super::connect::{self, Connector};
use crate::{Error, error::explain, secret};

/// The sidecar quotes error responses up to this size.
pub(super) const MAX_REASON_BYTES: usize = 200;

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

/// Posts to `export` under the prefix of the hooks.
#[derive(Clone)]
pub(super) struct HttpPeers {
    path: String,
    client: Client<Connector, Full<Bytes>>,
    /// For a transfer that carries a secret.
    secret_client: Client<Connector, Full<Bytes>>,
}

impl HttpPeers {
    pub(super) fn new(base: &str, tls: Option<&ClientConfig>, is_local_only: bool) -> Self {
        let client = connect::client(None, tls, false);
        Self {
            path: format!("{base}export"),
            secret_client: if is_local_only {
                connect::local_client()
            } else {
                client.clone()
            },
            client,
        }
    }

    async fn post(
        self,
        source: Endpoint,
        request: Bytes,
    ) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error> {
        let mut head = Request::post(format!("http://{source}{}", self.path))
            .header(CONTENT_TYPE, "application/json");
        let mut client = &self.client;
        if let Ok(Some(secret)) = SECRET.try_with(Clone::clone) {
            client = &self.secret_client;
            head = head.header(secret::HEADER, secret);
        }
        let request = head.body(Full::new(request))?;
        let response = client.request(request).await;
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
