//! A request buffered in memory, so that it can be retried.

use std::time::Duration;

use annulus_security::KeptChannel;
use bytes::Bytes;
use http::{HeaderMap, request::Parts};
use http_body_util::{BodyExt as _, Full, Limited};
use tonic::{
    Status,
    body::Body,
    transport::{self, Channel},
};
use tower::{Service, ServiceExt as _};

use crate::router::CallError;

/// The maximum request size. Larger requests are rejected before sending.
pub const MAX_REQUEST_BYTES: usize = 4 << 20;

/// A buffered gRPC request with one message.
#[derive(Clone, Debug)]
pub struct Held {
    parts: Parts,
    body: Bytes,
}

impl Held {
    /// Buffers the whole body of `request`.
    ///
    /// # Errors
    /// `OUT_OF_RANGE` beyond [`MAX_REQUEST_BYTES`].
    pub async fn take(request: http::Request<Body>) -> Result<Self, Status> {
        let (parts, body) = request.into_parts();
        let body = Limited::new(body, MAX_REQUEST_BYTES).collect().await;
        let body = body.map_err(|error| {
            let limit = format!("a routed request has at most {MAX_REQUEST_BYTES} bytes: {error}");
            Status::out_of_range(limit)
        })?;
        let body = body.to_bytes();
        Ok(Self { parts, body })
    }

    /// Returns the headers, so that each attempt can update its stamp.
    pub fn headers_mut(&mut self) -> &mut HeaderMap {
        &mut self.parts.headers
    }

    /// Sets the `grpc-timeout` header to `left`.
    pub fn allow(&mut self, left: Duration) {
        super::set_timeout(self.headers_mut(), left);
    }

    /// Sends the request over `channel`.
    ///
    /// # Errors
    /// [`CallError::Unavailable`] if the request was certainly not sent, else [`CallError::Unknown`].
    pub async fn send(self, channel: Channel) -> Result<http::Response<Body>, CallError> {
        self.call(channel).await
    }

    /// Sends the request over a channel that reconnects when the wrong node responds.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub async fn send_over(self, channel: KeptChannel) -> Result<http::Response<Body>, CallError> {
        self.call(channel).await
    }

    async fn call<S>(self, mut channel: S) -> Result<http::Response<Body>, CallError>
    where
        S: Service<http::Request<Body>, Response = http::Response<Body>, Error = transport::Error>,
    {
        let request = http::Request::from_parts(self.parts, Body::new(Full::new(self.body)));
        let sent = async { channel.ready().await?.call(request).await };
        sent.await.map_err(|error| {
            if crate::explain::never_sent(&error) {
                CallError::Unavailable(error.into())
            } else {
                CallError::Unknown(error.into())
            }
        })
    }
}
