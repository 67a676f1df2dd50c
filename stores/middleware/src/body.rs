//! The bodies of requests and responses that the middleware holds, checks or cuts short.

use std::{
    any::Any,
    collections::VecDeque,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::body::Body;

use super::Permit;
use crate::Error;

const MAX_READ_AHEAD_BYTES: usize = 4 << 20;

/// Takes a request's body if it has a type that [`give_back`] can build again: axum's or tonic's.
pub(super) fn take(body: &mut dyn Any) -> Option<Body> {
    match body.downcast_mut::<axum::body::Body>() {
        Some(body) => Some(Body::new(std::mem::take(body))),
        None => body.downcast_mut::<Body>().map(std::mem::take),
    }
}

pub(super) fn give_back(taken: Body, body: &mut dyn Any) {
    if let Some(body) = body.downcast_mut::<axum::body::Body>() {
        *body = axum::body::Body::new(taken);
    } else if let Some(body) = body.downcast_mut::<Body>() {
        *body = taken;
    }
}

/// Reads the body of a held request, because the server notices a closed connection only after the body.
pub(super) struct ReadAhead {
    frames: VecDeque<Frame<Bytes>>,
    bytes: usize,
    rest: Option<Body>,
}

impl ReadAhead {
    pub(super) fn new(body: Body) -> Self {
        Self {
            frames: VecDeque::new(),
            bytes: 0,
            rest: Some(body),
        }
    }

    /// Returns only if the body breaks off. May be canceled at any time.
    pub(super) async fn until_broken(&mut self) {
        while let Some(rest) = (self.rest.as_mut()).filter(|_| self.bytes <= MAX_READ_AHEAD_BYTES) {
            match rest.frame().await {
                None => self.rest = None,
                Some(Err(_)) => return,
                Some(Ok(frame)) => {
                    self.bytes += frame.data_ref().map_or(0, Bytes::len) + 1;
                    self.frames.push_back(frame);
                }
            }
        }
        std::future::pending().await
    }
}

impl HttpBody for ReadAhead {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        match (self.frames.pop_front(), &mut self.rest) {
            (None, Some(rest)) => Pin::new(rest).poll_frame(cx),
            (frame, _) => Poll::Ready(frame.map(Ok)),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.frames.is_empty() && self.rest.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let data = self.frames.iter().filter_map(Frame::data_ref);
        let read = data.map(|data| data.len() as u64).sum::<u64>();
        let rest = (self.rest.as_ref()).map_or(Some(0), |rest| rest.size_hint().exact());
        rest.map_or_else(SizeHint::new, |rest| SizeHint::with_exact(read + rest))
    }
}

/// A response whose every part, and whose end, needs the slot and the lease. Producing a part may run the
/// handler's code, so the request stays in flight until the last one.
pub(super) struct Checked {
    body: Body,
    permit: Option<Arc<Permit>>,
}

impl Checked {
    pub(super) fn new(body: Body, permit: Arc<Permit>) -> Self {
        let permit = Some(permit);
        Self { body, permit }
    }
}

impl HttpBody for Checked {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(permit) = self.permit.as_ref().filter(|permit| !permit.may_respond()) {
            let reason = format!("this node may no longer own slot {}", permit.slot());
            return Poll::Ready(Some(Err(reason.into())));
        }
        if frame.is_none() || self.body.is_end_stream() {
            self.permit = None;
        }
        Poll::Ready(frame.map(|frame| frame.map_err(Error::from)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A body that can be dropped from outside, even while a peer that has stopped reading keeps it from being polled.
pub(super) struct Cuttable {
    shared: Arc<Mutex<Uncut>>,
    /// Ends the task that waits for the cut.
    _alive: oneshot::Sender<()>,
}

struct Uncut {
    body: Option<Body>,
    reader: Waker,
}

impl Cuttable {
    /// When `cut` resolves, `body` is dropped and its reader gets an error.
    pub(super) fn wrap(body: Body, cut: impl Future<Output = ()> + Send + 'static) -> Body {
        if body.is_end_stream() {
            return body;
        }
        let shared = Arc::new(Mutex::new(Uncut {
            body: Some(body),
            reader: Waker::noop().clone(),
        }));
        let (_alive, dropped) = oneshot::channel();
        let watched = Arc::downgrade(&shared);
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = dropped => {}
                () = cut => {
                    if let Some(shared) = watched.upgrade() {
                        let mut uncut = shared.lock();
                        uncut.body = None;
                        uncut.reader.wake_by_ref();
                    }
                }
            }
        });
        Body::new(Self { shared, _alive })
    }
}

impl HttpBody for Cuttable {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let mut uncut = self.shared.lock();
        uncut.reader.clone_from(cx.waker());
        let reason = "the stream was closed, because its slot has moved or its owner is down";
        match &mut uncut.body {
            Some(body) => Pin::new(body).poll_frame(cx),
            None => Poll::Ready(Some(Err(tonic::Status::unknown(reason)))),
        }
    }

    fn is_end_stream(&self) -> bool {
        (self.shared.lock().body.as_ref()).is_some_and(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        (self.shared.lock().body.as_ref()).map_or_else(SizeHint::new, HttpBody::size_hint)
    }
}
