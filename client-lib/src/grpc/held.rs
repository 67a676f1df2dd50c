//! A request buffered in memory, so that it can be retried.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use annulus_ring::Endpoint;
use bytes::Bytes;
use http::{HeaderMap, request::Parts};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt as _, Full, Limited};
use tokio::time::{Instant, sleep_until};
use tonic::{
    Status,
    body::Body,
    transport::{self, Channel},
};
use tower::{Service, ServiceExt as _};

use super::pool::Pool;
use crate::{
    channels::Addressee,
    router::{CallError, Unserved},
};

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
        super::set_timeout(self.headers_mut(), super::TIMEOUT, left);
    }

    /// Sends the request over `channel`.
    ///
    /// # Errors
    /// [`CallError::Unavailable`] if the request was certainly not sent, else [`CallError::Unknown`].
    pub async fn send(self, channel: Channel) -> Result<http::Response<Body>, CallError> {
        self.call(channel).await
    }

    /// Sends the request through `pool`. If it still waits for a connection at `deadline`, it is [`Unserved`].
    pub(super) async fn send_through(
        self,
        pool: &Pool,
        endpoint: &Endpoint,
        addressee: Addressee<'_>,
        deadline: Instant,
    ) -> Result<http::Response<Body>, CallError> {
        // Without a message, the headers are the whole request, and there is no telling when they leave.
        let is_claimed = Arc::new(AtomicBool::new(self.body.is_empty()));
        let message = Withdrawable {
            message: self.body,
            is_claimed: Arc::clone(&is_claimed),
        };
        let request = http::Request::from_parts(self.parts, Body::new(message));
        let sent = tokio::select! {
            biased;
            sent = pool.send(endpoint, addressee, request) => sent,
            () = sleep_until(deadline) => Err(CallError::Unknown("the attempt timed out".into())),
        };
        sent.map_err(|error| match error {
            CallError::Unknown(cause) if !is_claimed.swap(true, Ordering::Relaxed) => {
                Unserved::error(cause)
            }
            error => error,
        })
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

/// A request's message. Either the connection claims it, to send it, or the caller does, to be sure that it never is.
struct Withdrawable {
    message: Bytes,
    is_claimed: Arc<AtomicBool>,
}

impl http_body::Body for Withdrawable {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.message.is_empty() {
            return Poll::Ready(None);
        }
        if self.is_claimed.swap(true, Ordering::Relaxed) {
            return Poll::Ready(Some(Err(Status::aborted("the request was withdrawn"))));
        }
        Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.message)))))
    }

    fn is_end_stream(&self) -> bool {
        self.message.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.message.len() as u64)
    }
}
