//! A service in another process: health checks over TCP, HTTP or gRPC, and hooks over HTTP.

use std::{str::FromStr, sync::Once, time::Duration};

use annulus_middleware::explain;
use annulus_ring::{Endpoint, Slot};
use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, header::CONTENT_TYPE, uri::Authority,
};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use serde_json::json;
use tokio::{net::TcpStream, sync::watch};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};
use tracing::warn;

use crate::{
    Batch, Error, Service, SlotRates, Source, Usage, host,
    protocol::{Call, Reply},
    secret,
};

/// The response header with which a service identifies its running instance.
const INSTANCE: &str = "annulus-instance";
/// The response header with the rates of a service's busiest slots.
const SLOT_LOAD: &str = "annulus-slot-load";
/// Error responses up to this size are quoted.
const QUOTED_BYTES: usize = 200;
/// The part of a hook's successful response that is kept. It has room for a load that names far too many
/// slots, because a truncated response would fail the lease.
const REPLY_BYTES: usize = 8 << 20;

/// An invalid setting of a [`Remote`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RemoteError {
    /// The kind of health check is unknown.
    #[error("expected tcp, grpc, grpc:SERVICE, /PATH or http://HOST:PORT/PATH")]
    Check,
    /// A URL is unusable.
    #[error("expected /PATH or http://HOST:PORT/PATH, without credentials or a fragment")]
    Url,
    /// Hook names could not be appended to the URL.
    #[error("the URL of the hooks cannot have a query")]
    Query,
    /// The secret cannot be sent as a header.
    #[error("ANNULUS_HOOK_SECRET has a control character")]
    Secret,
    /// There is no secret, so the service could not tell the sidecar's calls from those of any other caller.
    #[error(
        "the hooks have no secret; give the sidecars and the services the same ANNULUS_HOOK_SECRET, or set \
         ANNULUS_HOOK_SECRET_OPTIONAL=1 if any caller may read and delete the service's state"
    )]
    NoSecret,
    /// The hooks are on another host, and [`Remote::with_insecure_secrets`] was not called.
    #[error(
        "the hook secret would go to {0}, another host, in plaintext; run the sidecar beside its service, or pass --insecure-secrets"
    )]
    Plaintext(String),
}

/// A kind of health check.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Check {
    /// The service accepts a connection.
    Tcp,
    /// A GET of this path or URL returns 2xx.
    Http(String),
    /// `grpc.health.v1` reports this service name as serving. Empty means the whole server.
    Grpc(String),
}

impl FromStr for Check {
    type Err = RemoteError;

    fn from_str(text: &str) -> Result<Self, RemoteError> {
        match text.split_once(':').unwrap_or((text, "")) {
            ("tcp", "") => Ok(Self::Tcp),
            ("grpc", name) if !name.contains('/') => Ok(Self::Grpc(name.to_owned())),
            _ if text.starts_with('/') || text.starts_with("http://") => {
                Ok(Self::Http(text.to_owned()))
            }
            _ => Err(RemoteError::Check),
        }
    }
}

/// A [`Service`] that forwards to another process, in plaintext.
#[derive(Debug)]
pub struct Remote {
    address: Endpoint,
    check: Check,
    hooks: Option<(String, Duration)>,
    secret: Option<HeaderValue>,
    /// The `HOST:PORT` of the hooks, if the secret may go there only as long as that is on this host.
    local_hooks: Option<String>,
    http: Client<HttpConnector, Full<Bytes>>,
    /// The load reported in the headers of the last successful check.
    usage: watch::Sender<Usage>,
    slot_rates: watch::Sender<Option<SlotRates>>,
}

impl Remote {
    /// A service without hooks.
    ///
    /// # Errors
    /// The URL of an HTTP check is invalid.
    pub fn new(address: Endpoint, check: Check) -> Result<Self, RemoteError> {
        if let Check::Http(target) = &check {
            url(&address, target)?;
        }
        // An idle connection would block a single-threaded server and hide a closed listener.
        let http = Client::builder(TokioExecutor::new())
            .pool_max_idle_per_host(0)
            .build_http();
        Ok(Self {
            address,
            check,
            hooks: None,
            secret: None,
            local_hooks: None,
            http,
            usage: watch::Sender::default(),
            slot_rates: watch::Sender::default(),
        })
    }

    /// Posts the hooks under `base`, which is a URL or a path on the service. They carry the first secret in
    /// `ANNULUS_HOOK_SECRET`, and fail if that would go to another host.
    ///
    /// # Errors
    /// `base` or the secret is invalid, or there is no secret and `ANNULUS_HOOK_SECRET_OPTIONAL` is not `1`.
    pub fn with_hooks(mut self, base: &str, timeout: Duration) -> Result<Self, RemoteError> {
        let base = url(&self.address, base)?;
        if base.query().is_some() {
            return Err(RemoteError::Query);
        }
        let secrets = secret::Secrets::load(None);
        self.secret = secrets.sent().map_err(|_| RemoteError::Secret)?;
        if self.secret.is_none() && secrets.are_required() {
            return Err(RemoteError::NoSecret);
        }
        let (host, port) = (
            base.host().unwrap_or_default(),
            base.port_u16().unwrap_or(80),
        );
        self.local_hooks = self.secret.as_ref().map(|_| format!("{host}:{port}"));
        self.hooks = Some((base.to_string().trim_end_matches('/').to_owned(), timeout));
        Ok(self)
    }

    /// Lets the hooks carry their secret to another host. Call it after [`Self::with_hooks`].
    #[must_use]
    pub fn with_insecure_secrets(mut self) -> Self {
        self.local_hooks = None;
        self
    }

    /// Checks where the secret would go. Each hook does so again, because a name may resolve only later.
    ///
    /// # Errors
    /// [`RemoteError::Plaintext`], or the failure to resolve the host of the hooks.
    pub async fn check_destination(&self) -> Result<(), Error> {
        let Some(address) = &self.local_hooks else {
            return Ok(());
        };
        match host::is_elsewhere(address).await {
            Ok(false) => Ok(()),
            Ok(true) => Err(RemoteError::Plaintext(address.clone()).into()),
            Err(error) => Err(explain(address, &error).into()),
        }
    }

    async fn send(&self, request: Request<Full<Bytes>>) -> Result<(HeaderMap, Vec<u8>), Error> {
        let uri = request.uri();
        let host = uri.authority().map_or("", Authority::as_str);
        let call = format!("{} {} at {host}", request.method(), uri.path());
        let is_hook = request.method() == Method::POST;
        let response = self.http.request(request).await;
        let (head, mut body) = response
            .map_err(|error| explain(&call, &error))?
            .into_parts();
        if !head.status.is_success() {
            let body = Limited::new(body, QUOTED_BYTES).collect().await;
            let body = body.map(|body| body.to_bytes()).unwrap_or_default();
            let hint = match head.status {
                StatusCode::NOT_FOUND if is_hook => {
                    " (does the service serve its hooks under this path?)"
                }
                _ => "",
            };
            let text = format!(
                "{call} returned {}{hint}: {}",
                head.status,
                body.trim_ascii().escape_ascii()
            );
            return Err(text.trim_end_matches(": ").into());
        }
        // A service may send its headers before it has finished the work.
        let mut reply = Vec::new();
        let limit = if is_hook { REPLY_BYTES } else { 0 };
        while let Some(frame) = body.frame().await {
            let data = frame.map_err(|error| explain(&call, &error))?.into_data();
            reply.extend(data.unwrap_or_default().iter().take(limit - reply.len()));
        }
        Ok((head.headers, reply))
    }

    /// Returns the response's body, which is empty for a service without hooks.
    async fn post_json(&self, hook: &str, body: Vec<u8>) -> Result<Vec<u8>, Error> {
        let Some((base, timeout)) = &self.hooks else {
            return Ok(Vec::new());
        };
        let mut request =
            Request::post(format!("{base}/{hook}")).header(CONTENT_TYPE, "application/json");
        if let Some(secret) = &self.secret {
            request = request.header(secret::HEADER, secret);
        }
        let request = request.body(body.into())?;
        let call = async {
            self.check_destination().await?;
            self.send(request).await
        };
        let response = tokio::time::timeout(*timeout, call).await;
        Ok(response
            .map_err(|_| format!("no response within {timeout:?}"))??
            .1)
    }

    async fn post(&self, hook: &str, batch: &Batch, source: Option<&Source>) -> Result<(), Error> {
        let (snapshot, layout) = (&batch.snapshot, &batch.snapshot.layout);
        let body = json!({
            "ring": snapshot.ring,
            "generation": snapshot.generation.0.to_string(),
            "epoch": snapshot.epoch.0.to_string(),
            "hash": layout.hash.as_str(),
            "seed": layout.seed.to_string(),
            "hash_tags": layout.hash_tags(),
            "slot_bits": layout.slots.bits(),
            "slots": batch.slots,
            "source": source,
        });
        self.post_json(hook, body.to_string().into())
            .await
            .map(drop)
    }

    async fn check_grpc(&self, service: String) -> Result<HeaderMap, Error> {
        let endpoint = tonic::transport::Endpoint::from(url(&self.address, "/")?);
        let channel = endpoint
            .connect()
            .await
            .map_err(|error| explain(self.address.as_str(), &error))?;
        let response = HealthClient::new(channel)
            .check(HealthCheckRequest { service })
            .await
            .map_err(|status| format!("gRPC {:?}: {}", status.code(), status.message()))?;
        match response.get_ref().status() {
            ServingStatus::Serving => Ok(response.into_parts().0.into_headers()),
            other => Err(format!("the gRPC status is {}", other.as_str_name()).into()),
        }
    }
}

impl Service for Remote {
    fn address(&self) -> Endpoint {
        self.address.clone()
    }

    fn needs_probe(&self) -> bool {
        let Check::Http(target) = &self.check else {
            return false;
        };
        let checked = url(&self.address, target).ok();
        let checked = checked.as_ref().and_then(Uri::authority);
        checked.map(Authority::as_str) != Some(self.address.as_str())
    }

    fn max_busy_time(&self) -> Duration {
        let hooks = self.hooks.as_ref();
        hooks.map_or(Duration::ZERO, |(_, timeout)| *timeout)
    }

    async fn check(&self) -> Result<Option<String>, Error> {
        let headers = match &self.check {
            Check::Tcp => {
                let address = self.address.as_str();
                TcpStream::connect(address)
                    .await
                    .map_err(|error| explain(address, &error))?;
                return Ok(None);
            }
            Check::Http(target) => {
                let request = Request::get(url(&self.address, target)?).body(Full::default())?;
                self.send(request).await?.0
            }
            Check::Grpc(service) => self.check_grpc(service.clone()).await?,
        };
        let [keys, bytes, requests] = ["annulus-keys", "annulus-bytes", "annulus-requests"]
            .map(|name| headers.get(name)?.to_str().ok()?.parse().ok());
        self.usage.send_replace(Usage::new(keys, bytes, requests));
        self.slot_rates.send_replace(rates_in(&headers));
        Ok(headers
            .get(INSTANCE)
            .map(|id| id.as_bytes().escape_ascii().to_string()))
    }

    fn usage(&self) -> Usage {
        *self.usage.borrow()
    }

    fn slot_rates(&self) -> Option<SlotRates> {
        self.slot_rates.borrow().clone()
    }

    async fn prepare(&self, batch: &Batch, source: Option<&Source>) -> Result<(), Error> {
        self.post("prepare", batch, source).await
    }

    async fn gained(&self, batch: &Batch) -> Result<(), Error> {
        self.post("gained", batch, None).await
    }

    async fn lost(&self, batch: &Batch) -> Result<(), Error> {
        self.post("lost", batch, None).await
    }

    fn copies_state(&self) -> bool {
        self.hooks.is_some()
    }

    fn supports_exclusive(&self) -> bool {
        self.hooks.is_some()
    }

    async fn exclusive(&self, call: Call) -> Result<Reply, Error> {
        let body = self
            .post_json(call.name(), serde_json::to_vec(&call)?)
            .await?;
        if body.trim_ascii().is_empty() {
            return Ok(Reply::default());
        }
        let reply: Option<Reply> = serde_json::from_slice(&body)
            .map_err(|error| format!("the response is not the expected JSON: {error}"))?;
        Ok(reply.unwrap_or_default())
    }
}

/// Parses a header such as `7=120.5, 9=80, *=500`. Returns `None` if it is missing or malformed.
fn rates_in(headers: &HeaderMap) -> Option<SlotRates> {
    static WARNING: Once = Once::new();
    let mut rates = headers.contains_key(SLOT_LOAD).then(SlotRates::default)?;
    for line in headers.get_all(SLOT_LOAD) {
        let line = String::from_utf8_lossy(line.as_bytes());
        for entry in line.split(',').map(str::trim) {
            if !entry.is_empty() && add_rate(&mut rates, entry).is_none() {
                WARNING.call_once(|| {
                    warn!(
                        "ignoring Annulus-Slot-Load: found {entry:?}, expected SLOT=RATE or *=RATE"
                    );
                });
                return None;
            }
        }
    }
    Some(rates)
}

fn add_rate(rates: &mut SlotRates, entry: &str) -> Option<()> {
    let (slot, rate) = entry.split_once('=')?;
    let rate = rate.trim().parse::<f64>().ok();
    let rate = rate.filter(|rate| rate.is_finite() && *rate >= 0.0)?;
    match slot.trim() {
        "*" => rates.rest += rate,
        slot => rates.slots.push((Slot(slot.parse().ok()?), rate)),
    }
    Some(())
}

fn url(service: &Endpoint, target: &str) -> Result<Uri, RemoteError> {
    let url = if target.starts_with('/') {
        format!("http://{service}{target}").parse::<Uri>()
    } else {
        target.parse()
    };
    let is_usable = |url: &Uri| {
        let host = url.host().unwrap_or_default();
        // `Uri` ignores credentials and an invalid port.
        let authority = url
            .port()
            .map_or(host.to_owned(), |port| format!("{host}:{port}"));
        url.scheme_str() == Some("http")
            && !host.is_empty()
            && url.authority().is_some_and(|found| *found == authority)
            && !target.contains('#')
    };
    url.ok().filter(is_usable).ok_or(RemoteError::Url)
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
        net::TcpListener,
    };
    use tonic::transport::{Server, server::TcpIncoming};

    use super::*;

    #[tokio::test]
    async fn a_check_of_the_published_address_names_it_and_needs_no_probe() {
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = closed.local_addr().unwrap().to_string();
        let remote = |check: &str| {
            Remote::new(Endpoint::new(&address).unwrap(), check.parse().unwrap()).unwrap()
        };
        for check in ["tcp", "grpc", "/up", &format!("http://{address}/up")] {
            let error = remote(check).check().await.unwrap_err().to_string();
            assert!(error.contains(&address), "{error}");
            assert!(!remote(check).needs_probe(), "{check}");
        }
        assert!(remote("http://127.0.0.1:1/up").needs_probe());
    }

    #[test]
    fn unusable_urls_are_rejected() {
        let service = Endpoint::new("[::1]:80").unwrap();
        assert_eq!(url(&service, "/a").unwrap(), "http://[::1]:80/a");
        for target in [
            "",
            "hooks",
            "/a b",
            "/a#b",
            "https://h/",
            "http://u:p@h/",
            "http://h:99999/",
        ] {
            assert!(url(&service, target).is_err(), "{target}");
        }
    }

    #[tokio::test]
    async fn usage_is_read_from_health_check_headers_and_a_malformed_value_is_unknown() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Endpoint::new(listener.local_addr().unwrap().to_string()).unwrap();
        tokio::spawn(async move {
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            while !lines.next_line().await.unwrap().unwrap().is_empty() {}
            let response = b"HTTP/1.0 200 OK\r\nAnnulus-Keys: 7\r\nAnnulus-Bytes: -1\r\n\
                Annulus-Requests: 90\r\nAnnulus-Slot-Load: 7=120.5, 9=80,\r\n\
                Annulus-Slot-Load: * = 5e2\r\n\r\n";
            lines.get_mut().write_all(response).await.unwrap();
        });
        let remote = Remote::new(address, Check::Http("/".into())).unwrap();
        remote.check().await.unwrap();
        assert_eq!(remote.usage(), Usage::new(Some(7), None, Some(90)));
        let slots = vec![(Slot(7), 120.5), (Slot(9), 80.0)];
        assert_eq!(remote.slot_rates(), Some(SlotRates::new(slots, 500.0)));
    }

    #[test]
    fn a_missing_or_malformed_slot_load_header_is_unknown() {
        let mut headers = HeaderMap::new();
        assert_eq!(rates_in(&headers), None);
        for value in [
            "7", "7=", "=1", "-7=1", "7=-1", "7=NaN", "*=inf", "7=1; 8=1",
        ] {
            headers.insert(SLOT_LOAD, value.parse().unwrap());
            assert_eq!(rates_in(&headers), None, "{value}");
        }
    }

    #[tokio::test]
    async fn grpc_and_tcp_health_checks_pass_only_while_the_service_is_serving() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Endpoint::new(listener.local_addr().unwrap().to_string()).unwrap();
        let (reporter, health) = tonic_health::server::health_reporter();
        reporter
            .set_service_status("busy", tonic_health::ServingStatus::NotServing)
            .await;
        let server = Server::builder().add_service(health);
        let server = tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        let check = async |kind: &str| {
            let remote = Remote::new(address.clone(), kind.parse().unwrap()).unwrap();
            remote.check().await.map_err(|error| error.to_string())
        };
        assert_eq!(check("tcp").await, Ok(None));
        assert_eq!(check("grpc").await, Ok(None));
        assert!(
            check("grpc:busy")
                .await
                .unwrap_err()
                .contains("NOT_SERVING")
        );
        assert!(check("grpc:other").await.unwrap_err().contains("NotFound"));
        server.abort();
        drop(server.await);
        assert!(check("tcp").await.unwrap_err().contains("refused"));
    }
}
