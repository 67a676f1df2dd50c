//! Connections to other services, for forwarding and for copies.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use annulus_security::{
    rustls::{ClientConfig, pki_types::ServerName},
    tokio_rustls::TlsConnector,
};
use futures::future::BoxFuture;
use http::Uri;
use hyper_util::{
    client::legacy::{
        Builder, Client,
        connect::{Connected, Connection, HttpConnector},
    },
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};
use tower::{Service, ServiceExt};

use crate::{Error, secret};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Shorter than servers keep a connection, so that no request is sent on one that is being closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time before and between TCP keepalive probes. Three failures end a stream from a host that has vanished.
const KEEPALIVE: Duration = Duration::from_secs(2);
/// The owner and the caller have their own limits.
const MAX_HEADERS: usize = 1_024;
const MAX_HEADER_BYTES: u32 = 1 << 20;

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Connection for Box<dyn Stream> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

#[derive(Clone)]
pub(super) struct Connector {
    /// Overrides a request's URI, so that gRPC calls keep their `:authority`.
    address: Option<Uri>,
    tls: Option<TlsConnector>,
    /// Whether a connection to another host fails.
    is_local_only: bool,
}

impl Connector {
    async fn connect(self, uri: Uri) -> Result<TokioIo<Box<dyn Stream>>, Error> {
        let address = self.address.unwrap_or(uri);
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector.set_keepalive(Some(KEEPALIVE));
        connector.set_keepalive_interval(Some(KEEPALIVE));
        connector.set_keepalive_retries(Some(3));
        let tcp = connector.oneshot(address.clone()).await?.into_inner();
        if self.is_local_only && !annulus_util::is_own_address(tcp.peer_addr()?.ip()) {
            return Err(secret::PLAINTEXT.into());
        }
        let Some(tls) = self.tls else {
            return Ok(TokioIo::new(Box::new(tcp)));
        };
        let host = address.host().unwrap_or_default().trim_matches(['[', ']']);
        let handshake = tls.connect(ServerName::try_from(host.to_owned())?, tcp);
        let stream = timeout(CONNECT_TIMEOUT, handshake).await??;
        Ok(TokioIo::new(Box::new(stream)))
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = Error;
    type Future = BoxFuture<'static, Result<Self::Response, Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}

/// A pool, which resends only a request of which nothing was written. Its URIs have the scheme `http` even with TLS.
pub(super) fn client<B>(
    address: Option<Uri>,
    tls: Option<&ClientConfig>,
    is_http2: bool,
) -> Client<Connector, B>
where
    B: http_body::Body<Data: Send> + Send,
{
    let tls = tls.cloned().map(|mut config| {
        config.alpn_protocols = vec![Vec::from(if is_http2 { "h2" } else { "http/1.1" })];
        TlsConnector::from(Arc::new(config))
    });
    let connector = Connector {
        address,
        tls,
        is_local_only: false,
    };
    pool(connector, is_http2)
}

/// A plaintext HTTP/1.1 pool that reaches only this host.
pub(super) fn local_client<B>() -> Client<Connector, B>
where
    B: http_body::Body<Data: Send> + Send,
{
    let connector = Connector {
        address: None,
        tls: None,
        is_local_only: true,
    };
    pool(connector, false)
}

fn pool<B>(connector: Connector, is_http2: bool) -> Client<Connector, B>
where
    B: http_body::Body<Data: Send> + Send,
{
    Builder::new(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE_TIMEOUT)
        .http1_max_headers(MAX_HEADERS)
        .http2_max_header_list_size(MAX_HEADER_BYTES)
        .http2_initial_connection_window_size(annulus_daemon::listener::CONNECTION_WINDOW)
        .http2_only(is_http2)
        .build(connector)
}
