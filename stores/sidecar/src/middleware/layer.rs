//! The tower layer: serves the hooks, and admits or forwards every other request.

use std::{
    fmt,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use http::{Method, Request, Response, StatusCode, request::Parts};
use http_body::Frame;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use tonic::body::Body;
use tower::{Layer, ServiceExt};
use tracing::Instrument;

use super::{
    Admission, Ownership, State,
    body::{Checked, ReadAhead},
    error::{invalid, rejection, status_of},
    forward::{Forwarder, Protocol, origin_of, response, text},
    peers::MAX_REASON_BYTES,
};
use crate::{Error, protocol::Call, secret};

const MAX_HOOK_BYTES: usize = 8 << 20;
const WRONG_SECRET: &str = "the hook secret is missing or wrong; give the sidecars and the services the same ANNULUS_HOOK_SECRET";

type KeyFn = dyn Fn(&Parts) -> Option<Vec<u8>> + Send + Sync;

/// The layer that [`Ownership::layer`] returns.
pub struct OwnershipLayer<S> {
    ownership: Ownership<S>,
    key: Arc<KeyFn>,
    forwarder: Arc<Forwarder>,
}

/// A service that an [`OwnershipLayer`] has wrapped.
pub struct OwnershipService<S, I> {
    layer: OwnershipLayer<S>,
    inner: I,
}

impl<S: State> Ownership<S> {
    /// A layer for an axum router or a tonic server, which must accept HTTP/1.1 for the hooks.
    /// A request for which `key` returns `None` bypasses it. The hooks require `ANNULUS_HOOK_SECRET` if
    /// that is set. Otherwise any caller can use them.
    ///
    /// A handler finds its slot and fencing token in the request extension `Arc<Permit>`; see [`Permit`](super::Permit).
    /// It runs to its end even if the client leaves. A handover waits for the handler, for a streamed
    /// response, and for every clone of the permit.
    pub fn layer(
        &self,
        key: impl Fn(&Parts) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> OwnershipLayer<S> {
        OwnershipLayer {
            ownership: self.clone(),
            key: Arc::new(key),
            forwarder: Arc::default(),
        }
    }

    /// The name of the hook that `path` asks for.
    fn hook_name<'a>(&self, path: &'a str) -> Option<&'a str> {
        let name = path.strip_prefix(self.inner.base.as_str())?;
        // Without a prefix, the application keeps all other paths.
        let is_hook =
            self.inner.base != "/" || name == "export" || Call::decode(name, b"").is_some();
        is_hook.then_some(name)
    }

    async fn serve_hook(
        &self,
        name: &str,
        head: &Parts,
        body: Body,
    ) -> Result<Response<Body>, Error> {
        let secret = head.headers.get(secret::HEADER);
        if !self.inner.secrets.accepts(secret) {
            return Err(rejection(StatusCode::FORBIDDEN, WRONG_SECRET));
        }
        if head.method != Method::POST {
            return Err(rejection(StatusCode::METHOD_NOT_ALLOWED, "hooks need POST"));
        }
        let body = BodyExt::collect(Limited::new(body, MAX_HOOK_BYTES)).await;
        let body = body.map_err(|error| invalid(error.to_string()))?.to_bytes();
        if name == "export" {
            let mut rest = self.export(&body)?;
            // Export one slot before the status is sent, so that a broken callback can give its reason.
            let first = rest.next().await.transpose()?;
            return Ok(export_response(first, rest));
        }
        let call = Call::decode(name, &body)
            .ok_or_else(|| rejection(StatusCode::NOT_FOUND, format!("no hook is named {name}")))?
            .map_err(|error| invalid(error.to_string()))?;
        let reply = self.hook(call, secret.cloned()).await?;
        let json = Bytes::from(serde_json::to_vec(&reply)?);
        Ok(response("application/json", Body::new(Full::new(json))))
    }
}

fn export_response(
    first: Option<Bytes>,
    rest: BoxStream<'static, Result<Bytes, Error>>,
) -> Response<Body> {
    let parts = stream::iter(first.map(Ok::<Bytes, Error>)).chain(rest);
    let body = Body::new(StreamBody::new(parts.map_ok(Frame::data)));
    response("application/octet-stream", body)
}

fn error_response(error: &Error) -> Response<Body> {
    let mut reason = error.to_string();
    let end = (0..=MAX_REASON_BYTES).rfind(|at| reason.is_char_boundary(*at));
    reason.truncate(end.unwrap_or(0));
    text(status_of(error), reason)
}

impl<S: State> OwnershipLayer<S> {
    async fn handle<I, B, R>(
        self,
        inner: I,
        request: Request<B>,
    ) -> Result<Response<Body>, I::Error>
    where
        I: tower::Service<Request<B>, Response = Response<R>> + Send + 'static,
        I::Future: Send + 'static,
        I::Error: Send + 'static,
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Error>,
        R: http_body::Body<Data = Bytes> + Send + 'static,
        R::Error: Into<Error>,
    {
        let (mut head, mut body) = request.into_parts();
        let ownership = &self.ownership;
        if let Some(name) = ownership.hook_name(head.uri.path()) {
            let served = ownership.serve_hook(name, &head, Body::new(body));
            return Ok(served.await.unwrap_or_else(|error| error_response(&error)));
        }
        let Some(key) = (self.key)(&head) else {
            let response = inner.oneshot(Request::from_parts(head, body)).await?;
            return Ok(response.map(Body::new));
        };
        let protocol = Protocol::of(&head);
        let origin = origin_of(&head.headers);
        let admission = match ownership.admit_now(&key, origin) {
            Some(admission) => admission,
            None => match ReadAhead::take(&mut body) {
                None => ownership.hold(&key, origin).await,
                Some(mut ahead) => {
                    let admission = tokio::select! {
                        biased;
                        () = ahead.until_broken() => Admission::Refused("the request broke off".to_owned()),
                        admission = ownership.hold(&key, origin) => admission,
                    };
                    ahead.give_back(&mut body);
                    admission
                }
            },
        };
        let permit = match admission {
            Admission::Local(permit) => Arc::new(permit),
            Admission::Refused(reason) => return Ok(protocol.refused(reason)),
            Admission::Forward { to, origin } => {
                let forwarded = self.forwarder.forward(&to, origin, head, Body::new(body));
                return Ok(forwarded.await);
            }
        };
        head.extensions.insert(Arc::clone(&permit));
        let handler = inner.oneshot(Request::from_parts(head, body));
        let held = Arc::clone(&permit);
        // hyper drops this future when the client leaves, so the handler gets its own task.
        let task = async move {
            let result = handler.await;
            drop(held);
            result
        };
        let Ok(result) = tokio::spawn(task.in_current_span()).await else {
            return Ok(protocol.unknown("the handler panicked"));
        };
        if !permit.may_respond() {
            let reason = format!("this node may no longer own slot {}", permit.slot());
            return Ok(protocol.unknown(&reason));
        }
        Ok(result?.map(|body| Body::new(Checked::new(Body::new(body), permit))))
    }
}

impl<S, I> Layer<I> for OwnershipLayer<S> {
    type Service = OwnershipService<S, I>;

    fn layer(&self, inner: I) -> Self::Service {
        let layer = self.clone();
        OwnershipService { layer, inner }
    }
}

impl<S, I, B, R> tower::Service<Request<B>> for OwnershipService<S, I>
where
    S: State,
    I: tower::Service<Request<B>, Response = Response<R>> + Clone + Send + 'static,
    I::Future: Send + 'static,
    I::Error: Send + 'static,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Error>,
    R: http_body::Body<Data = Bytes> + Send + 'static,
    R::Error: Into<Error>,
{
    type Response = Response<Body>;
    type Error = I::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, I::Error>>;

    /// Always ready, so that a busy application cannot delay a lease.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        Box::pin(self.layer.clone().handle(self.inner.clone(), request))
    }
}

impl<S> Clone for OwnershipLayer<S> {
    fn clone(&self) -> Self {
        Self {
            ownership: self.ownership.clone(),
            key: Arc::clone(&self.key),
            forwarder: Arc::clone(&self.forwarder),
        }
    }
}

impl<S, I: Clone> Clone for OwnershipService<S, I> {
    fn clone(&self) -> Self {
        Layer::layer(&self.layer, self.inner.clone())
    }
}

impl<S> fmt::Debug for OwnershipLayer<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OwnershipLayer")
            .field("ownership", &self.ownership)
            .finish_non_exhaustive()
    }
}

impl<S, I: fmt::Debug> fmt::Debug for OwnershipService<S, I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OwnershipService")
            .field("layer", &self.layer)
            .field("inner", &self.inner)
            .finish()
    }
}
