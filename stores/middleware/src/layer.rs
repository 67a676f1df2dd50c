//! The tower layer: serves the hooks, and admits or forwards every other request.

use std::{
    fmt,
    sync::Arc,
    task::{Context, Poll},
};

use annulus_daemon::upload::fail_on_cancel;
use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use http::{Method, Request, Response, StatusCode, request::Parts};
use http_body::Frame;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::upgrade::OnUpgrade;
use tonic::body::Body;
use tower::{Layer, ServiceExt};
use tracing::Instrument;

use super::{
    Admission, Ownership, Permit, State,
    body::{self, Checked, Cuttable, ReadAhead},
    error::{invalid, rejection, status_of},
    forward::origin_of,
    peers::MAX_REASON_BYTES,
    respond::{Protocol, response, text},
    stop::{is_long_lived, is_websocket},
    upgrade::Upgrade,
};
use crate::{Error, protocol::Call, secret};

const MAX_HOOK_BYTES: usize = 8 << 20;
const NO_GRACE: &str = "a WebSocket with a key needs a connection grace; set `Options::grace`";

type KeyFn = dyn Fn(&Parts) -> Option<Vec<u8>> + Send + Sync;

/// The layer that [`Ownership::layer`] returns.
pub struct OwnershipLayer<S> {
    ownership: Ownership<S>,
    key: Arc<KeyFn>,
}

/// A service that an [`OwnershipLayer`] has wrapped.
pub struct OwnershipService<S, I> {
    layer: OwnershipLayer<S>,
    inner: I,
}

impl<S: State> Ownership<S> {
    /// A layer for an axum router or a tonic server, which must accept HTTP/1.1 for the hooks.
    /// A request for which `key` returns `None` bypasses it. The hooks require `ANNULUS_HOOK_SECRET`, and
    /// refuse every call if that is not set.
    ///
    /// A handler finds its slot and fencing token in the request extension `Arc<Permit>`; see [`Permit`].
    /// It runs to its end even if the client leaves. A handover waits for the handler, for a streamed
    /// response, and for every clone of the permit. Put the layer outermost, and serve an axum router with
    /// `into_make_service_with_connect_info::<SocketAddr>`, so that a forwarded request names its caller.
    pub fn layer(
        &self,
        key: impl Fn(&Parts) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> OwnershipLayer<S> {
        OwnershipLayer {
            ownership: self.clone(),
            key: Arc::new(key),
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
        self.inner.secrets.check(secret)?;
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
        let (head, mut body) = request.into_parts();
        let ownership = &self.ownership;
        if let Some(name) = ownership.hook_name(head.uri.path()) {
            let served = ownership.serve_hook(name, &head, Body::new(body));
            return Ok(served.await.unwrap_or_else(|error| error_response(&error)));
        }
        let protocol = Protocol::of(&head);
        if protocol == Protocol::Grpc
            && let Some(upload) = body::take(&mut body)
        {
            body::give_back(fail_on_cancel(upload), &mut body);
        }
        let Some(key) = (self.key)(&head) else {
            let response = inner.oneshot(Request::from_parts(head, body)).await?;
            return Ok(response.map(Body::new));
        };
        let is_closable = ownership.inner.grace.is_some();
        if !is_closable && is_websocket(&head.headers) {
            tracing::warn!(path = head.uri.path(), "{NO_GRACE}");
            return Ok(text(StatusCode::FORBIDDEN, NO_GRACE.to_owned()));
        }
        let origin = origin_of(&head.headers);
        let admission = match ownership.admit_now(&key, origin) {
            Some(admission) => admission,
            None => match body::take(&mut body).map(ReadAhead::new) {
                None => ownership.hold(&key, origin).await,
                Some(mut ahead) => {
                    let admission = tokio::select! {
                        biased;
                        () = ahead.until_broken() => Admission::Refused("the request broke off".to_owned()),
                        admission = ownership.hold(&key, origin) => admission,
                    };
                    body::give_back(Body::new(ahead), &mut body);
                    admission
                }
            },
        };
        match admission {
            Admission::Local(permit) => {
                if is_closable && is_long_lived(&head.headers) {
                    let mut table = ownership.inner.table.lock();
                    table
                        .record(permit.slot())
                        .flights
                        .mark_long_lived(permit.id);
                }
                run(inner, head, body, Arc::new(permit), is_closable).await
            }
            Admission::Refused(reason) => Ok(protocol.refused(reason)),
            Admission::Forward { to, origin } => {
                let is_down = ownership.inner.table.lock().routes.is_down(&to) == Some(true);
                let forwarder = &ownership.inner.forwarder;
                Ok((forwarder.forward(&to, is_down, origin, head, Body::new(body))).await)
            }
        }
    }
}

/// Runs an admitted request. Closing it shows the handler a caller that has left.
async fn run<I, B, R>(
    inner: I,
    mut head: Parts,
    mut body: B,
    permit: Arc<Permit>,
    is_closable: bool,
) -> Result<Response<Body>, I::Error>
where
    I: tower::Service<Request<B>, Response = Response<R>> + Send + 'static,
    I::Future: Send + 'static,
    I::Error: Send + 'static,
    B: Send + 'static,
    R: http_body::Body<Data = Bytes> + Send + 'static,
    R::Error: Into<Error>,
{
    let (protocol, mut upgrade) = (Protocol::of(&head), None);
    if is_closable {
        upgrade = match Upgrade::intercept(&mut head, &permit).await {
            Ok(upgrade) => upgrade,
            Err(error) => return Ok(protocol.refused(format!("cannot upgrade: {error}"))),
        };
        if let Some(taken) = body::take(&mut body) {
            body::give_back(Cuttable::wrap(taken, permit.closed()), &mut body);
        }
    } else {
        // No other protocol may take the connection over either, because its writes would not be checked.
        head.extensions.remove::<OnUpgrade>();
    }
    head.extensions.insert(Arc::clone(&permit));
    let handler = inner.oneshot(Request::from_parts(head, body));
    let held = Arc::clone(&permit);
    // hyper drops this future when the client leaves, so the handler gets its own task.
    let task = async move {
        let result = handler.await;
        drop(held);
        result
    };
    let result = tokio::select! {
        biased;
        () = permit.closed() => None,
        joined = tokio::spawn(task.in_current_span()) => match joined {
            Ok(result) => Some(result),
            Err(_) => return Ok(protocol.unknown("the handler panicked")),
        },
    };
    let Some(result) = result.filter(|_| permit.may_respond()) else {
        let mut reason = format!("this node may no longer own slot {}", permit.slot());
        if is_closable {
            reason += ", or the request outlasted the grace of its move";
        }
        return Ok(protocol.unknown(&reason));
    };
    let response = result?;
    if let Some(upgrade) = upgrade.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS)
    {
        tokio::spawn(upgrade.run(permit));
        return Ok(response.map(Body::new));
    }
    let closed = is_closable.then(|| permit.closed());
    let response = response.map(|body| Body::new(Checked::new(Body::new(body), permit)));
    Ok(match closed {
        Some(closed) => response.map(|body| Cuttable::wrap(body, closed)),
        None => response,
    })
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
