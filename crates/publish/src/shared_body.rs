//! Streams whose messages are bytes already.
//!
//! tonic encodes every message for every stream: 250 KB for ten thousand watchers are 2.5 GB of
//! copies. Here the generated handler answers with an empty stream and leaves the real one, of
//! frames that all streams share, in the response's extensions; [`Shared`] puts it in the place of the body.
//! Routing, decoding of the request, limits and errors stay tonic's, and clients notice nothing.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::{Stream, future::BoxFuture};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use tonic::{body::Body, server::NamedService};
use tower::Service;

/// Framed messages, each with whether it is the last.
pub(crate) type Frames = Pin<Box<dyn Stream<Item = (Bytes, bool)> + Send>>;

/// What a handler leaves in its response's extensions. They want everything to be `Clone`; whoever
/// takes the frames first has them.
#[derive(Clone)]
pub(crate) struct SharedBody {
    frames: Arc<Mutex<Option<Frames>>>,
    packs: bool,
}

impl SharedBody {
    /// `packs`: some messages may be compressed by gzip.
    pub(crate) fn new(frames: Frames, packs: bool) -> Self {
        Self {
            frames: Arc::new(Mutex::new(Some(frames))),
            packs,
        }
    }

    fn take(&self) -> Option<Frames> {
        let mut frames = self.frames.lock().unwrap_or_else(PoisonError::into_inner);
        frames.take()
    }
}

/// A response's body: the frames, and gRPC's word that all went well.
struct Sending {
    /// None when the last one is out.
    frames: Option<Frames>,
    trailers: Option<HeaderMap>,
}

impl http_body::Body for Sending {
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

/// A generated service whose handlers may leave a `SharedBody`.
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
            let Some((frames, packs)) = left.and_then(|left| Some((left.take()?, left.packs)))
            else {
                return Ok(response);
            };
            if packs {
                let gzip = HeaderValue::from_static("gzip");
                response.headers_mut().insert("grpc-encoding", gzip);
            }
            let well = (
                http::HeaderName::from_static("grpc-status"),
                HeaderValue::from_static("0"),
            );
            let body = Body::new(Sending {
                frames: Some(frames),
                trailers: Some(HeaderMap::from_iter([well])),
            });
            Ok(response.map(|_| body))
        })
    }
}
