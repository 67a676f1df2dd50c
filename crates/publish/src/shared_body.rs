//! Sends gRPC streams of already encoded messages.
//!
//! tonic encodes every message once per stream, so a 250 KB snapshot for 10,000 watchers would cost 2.5
//! GB of copies. Instead, the handler returns an empty stream and puts the real one, made of shared
//! frames, in the response's extensions. [`Shared`] then uses it as the body. tonic still handles
//! routing, request decoding, limits and errors, and clients see no difference.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::{Stream, future::BoxFuture};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use parking_lot::Mutex;
use tonic::{body::Body, server::NamedService};
use tower::Service;

/// A stream of encoded gRPC messages, each with a flag that marks the last one.
pub(crate) type Frames = Pin<Box<dyn Stream<Item = (Bytes, bool)> + Send>>;

/// The real response body, which a handler puts in the response's extensions. Extensions must be `Clone`,
/// so the frames are behind a mutex and can be taken once.
#[derive(Clone)]
pub(crate) struct SharedBody {
    frames: Arc<Mutex<Option<Frames>>>,
    compressed: bool,
}

impl SharedBody {
    /// `compressed` says whether some of the frames may be compressed.
    pub(crate) fn new(frames: Frames, compressed: bool) -> Self {
        Self {
            frames: Arc::new(Mutex::new(Some(frames))),
            compressed,
        }
    }

    fn take(&self) -> Option<Frames> {
        let mut frames = self.frames.lock();
        frames.take()
    }
}

/// A response body that sends the frames and then the gRPC trailer with status OK.
struct FrameBody {
    /// `None` after the last frame was sent.
    frames: Option<Frames>,
    trailers: Option<HeaderMap>,
}

impl http_body::Body for FrameBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if let Some(frames) = &mut self.frames {
            match ready!(frames.as_mut().poll_next(context)) {
                Some((bytes, is_last)) => {
                    if is_last {
                        self.frames = None;
                    }
                    return Poll::Ready(Some(Ok(Frame::data(bytes))));
                }
                None => self.frames = None,
            }
        }
        Poll::Ready(self.trailers.take().map(|all| Ok(Frame::trailers(all))))
    }
}

/// Wraps a generated service, and sends the `SharedBody` that its handler attaches to a response.
#[derive(Clone, Debug)]
pub struct Shared<S>(S);

impl<S> Shared<S> {
    pub(crate) fn new(inner: S) -> Self {
        Self(inner)
    }
}

impl<S: NamedService> NamedService for Shared<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Shared<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let response = self.0.call(request);
        Box::pin(async move {
            let mut response = response.await?;
            let left = response.extensions_mut().remove::<SharedBody>();
            let Some((frames, compressed)) =
                left.and_then(|left| Some((left.take()?, left.compressed)))
            else {
                return Ok(response);
            };
            if compressed {
                let gzip = HeaderValue::from_static("gzip");
                response.headers_mut().insert("grpc-encoding", gzip);
            }
            let ok_status = (
                http::HeaderName::from_static("grpc-status"),
                HeaderValue::from_static("0"),
            );
            let body = Body::new(FrameBody {
                frames: Some(frames),
                trailers: Some(HeaderMap::from_iter([ok_status])),
            });
            Ok(response.map(|_| body))
        })
    }
}
