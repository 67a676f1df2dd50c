//! A long-lived channel that reconnects when it has reached the wrong peer, or when certificates change.
//!
//! A name is resolved only when a connection is made. If two processes swap IP addresses while DNS
//! lags, a connection to the wrong one stays healthy, so only its responses can end it.

use std::{
    fmt,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::future::BoxFuture;
use http::{HeaderName, HeaderValue, Request, Response};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{
    Code,
    body::Body,
    transport::{Channel, Error},
};
use tower::{Service, ServiceExt as _};

use crate::Tls;

/// A response header: `true` if the request named another cluster, ring or node, else `false`.
pub const MISDIRECTED_HEADER: &str = "annulus-misdirected";

/// The minimum time between reconnects, so that stale DNS does not cause one for every request.
const REDIAL_INTERVAL: Duration = Duration::from_secs(1);

/// A channel that replaces its connection after a response from the wrong party, at most once a
/// second. Calls in flight finish on the old connection. Clones share the connection.
///
/// [`MISDIRECTED_HEADER`] decides. Without it, an HTTP error counts as the wrong party, and so does
/// `FAILED_PRECONDITION`, `UNAVAILABLE`, `UNIMPLEMENTED`, `UNAUTHENTICATED` or `PERMISSION_DENIED`.
#[derive(Clone)]
pub struct KeptChannel {
    dial: Arc<dyn Fn() -> Option<Channel> + Send + Sync>,
    connection: Arc<Mutex<Connection>>,
    headers: Vec<(HeaderName, HeaderValue)>,
    tls: Option<Tls>,
}

struct Connection {
    channel: Channel,
    dialed: Instant,
    suspect: bool,
    /// [`Tls::redial_version`] when it was dialed.
    version: Option<u64>,
}

impl Connection {
    fn new(channel: Channel, version: Option<u64>) -> Self {
        Self {
            channel,
            dialed: Instant::now(),
            suspect: false,
            version,
        }
    }
}

impl KeptChannel {
    /// Calls `dial` now and for each replacement. It must not block.
    ///
    /// # Errors
    /// The error of the first call. If a later call fails, the connection stays.
    pub fn new<E>(
        dial: impl Fn() -> Result<Channel, E> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        Ok(Self {
            connection: Arc::new(Mutex::new(Connection::new(dial()?, None))),
            dial: Arc::new(move || dial().ok()),
            headers: Vec::new(),
            tls: None,
        })
    }

    /// Also replaces the connection when the files of `tls` change, or a peer's certificate is about to expire.
    /// No call is then in flight when the old certificate ends its connection. Call it before cloning.
    #[must_use]
    pub fn with_renewal(mut self, tls: Option<Tls>) -> Self {
        self.connection.lock().version = tls.as_ref().map(Tls::redial_version);
        self.tls = tls;
        self
    }

    /// Sets a header on every request that this handle sends.
    #[must_use]
    pub fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    /// Schedules a reconnect. Call it when a response's body shows that the wrong peer answered.
    pub fn reconnect(&self) {
        self.connection.lock().suspect = true;
    }

    /// The current plain channel, which neither sets headers nor examines responses.
    #[must_use]
    pub fn current(&self) -> Channel {
        let version = self.tls.as_ref().map(Tls::redial_version);
        let mut connection = self.connection.lock();
        let is_misdirected = connection.suspect && connection.dialed.elapsed() >= REDIAL_INTERVAL;
        if (is_misdirected || version > connection.version)
            && let Some(channel) = (self.dial)()
        {
            *connection = Connection::new(channel, version);
        }
        connection.channel.clone()
    }
}

fn suggests_wrong_party<B>(response: &Response<B>) -> bool {
    let headers = response.headers();
    if let Some(misdirected) = headers.get(MISDIRECTED_HEADER) {
        return misdirected == "true";
    }
    let code = headers.get("grpc-status");
    !response.status().is_success()
        || matches!(
            code.map(|code| Code::from_bytes(code.as_bytes())),
            Some(
                Code::FailedPrecondition
                    | Code::Unavailable
                    | Code::Unimplemented
                    | Code::Unauthenticated
                    | Code::PermissionDenied
            )
        )
}

impl Service<Request<Body>> for KeptChannel {
    type Response = Response<Body>;
    type Error = Error;
    type Future = BoxFuture<'static, Result<Response<Body>, Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        for (name, value) in &self.headers {
            request.headers_mut().insert(name, value.clone());
        }
        let (channel, connection) = (self.current(), self.connection.clone());
        Box::pin(async move {
            let response = channel.oneshot(request).await?;
            if suggests_wrong_party(&response) {
                connection.lock().suspect = true;
            }
            Ok(response)
        })
    }
}

impl fmt::Debug for KeptChannel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeptChannel")
            .field("headers", &self.headers)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn a_wrong_peer_is_detected_by_the_misdirected_header_or_else_by_the_status_code() {
        for (code, header, wrong) in [
            (Code::Ok, Some("true"), true),
            (Code::FailedPrecondition, Some("false"), false),
            (Code::FailedPrecondition, None, true),
            (Code::Unimplemented, None, true),
            (Code::Ok, None, false),
            (Code::NotFound, None, false),
            // A new connection would only add to the load.
            (Code::ResourceExhausted, None, false),
        ] {
            let mut response: Response<Body> = Status::new(code, "").into_http();
            if let Some(value) = header {
                let value = HeaderValue::from_static(value);
                response.headers_mut().insert(MISDIRECTED_HEADER, value);
            }
            let found = suggests_wrong_party(&response);
            assert_eq!(found, wrong, "{code:?} {header:?}");
        }
        let web_server = Response::builder().status(404).body(()).unwrap();
        assert!(suggests_wrong_party(&web_server));
    }
}
