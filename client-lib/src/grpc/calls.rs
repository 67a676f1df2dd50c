//! Knows which of a node's calls may have written, so that no refusal lets a caller apply something twice.

use std::{
    collections::HashMap,
    convert::Infallible,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use annulus_ring::Slot;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tonic::{Code, Status, body::Body, codegen::Body as HttpBody, server::NamedService};
use tower::Service;

use super::{DEFAULT_TIMEOUT, headers, node};
use crate::{BoxError, Deadline};

tokio::task_local! {
    static CALL: Arc<Call>;
}

/// Counts a node's *detached* writes: those outside any handler's own task, except a background job's.
///
/// Such a write may belong to a task that a handler has spawned. So it counts for every running call, unless it is to
/// another slot and another call's.
#[derive(Debug, Default)]
pub struct Calls(Mutex<Detached>);

#[derive(Debug, Default)]
struct Detached {
    by_slot: HashMap<Slot, u64>,
    all: u64,
    /// Those that are no running call's own.
    unclaimed: u64,
}

/// What a request has done so far.
#[derive(Debug)]
pub struct Call {
    /// The slot of its routing key.
    pub routed: Option<Slot>,
    /// When its caller stops waiting for the response to begin.
    pub deadline: Option<Deadline>,
    has_written: AtomicBool,
    calls: Arc<Calls>,
    /// The detached writes before it arrived.
    detached_before: u64,
    /// Whether its handler has cloned a handle for its tasks.
    has_own_handle: AtomicBool,
    /// Set when such a handler returns a stream: the detached writes to its slot until then. From then on, no write
    /// to another slot counts for it unless it comes through that handle.
    streams_since: OnceLock<u64>,
}

/// For whom a handle writes outside a handler's own task.
#[derive(Debug)]
pub enum Origin {
    /// The request whose handler has made this clone. If there is none or it has ended, a write may be any request's.
    Call(Weak<Call>),
    /// No request.
    Background,
}

impl Default for Origin {
    fn default() -> Self {
        Self::Call(Weak::new())
    }
}

impl Clone for Origin {
    fn clone(&self) -> Self {
        let claim = |call: &Arc<Call>| {
            call.has_own_handle.store(true, Ordering::Relaxed);
            Arc::downgrade(call)
        };
        match (CALL.try_with(claim), self) {
            (Ok(call), _) => Self::Call(call),
            (Err(_), Self::Call(call)) => Self::Call(call.clone()),
            (Err(_), Self::Background) => Self::Background,
        }
    }
}

impl Calls {
    /// The detached writes that count for a request to `slot`.
    fn detached_writes(&self, slot: Option<Slot>) -> u64 {
        let detached = self.0.lock();
        let Some(slot) = slot else {
            return detached.all;
        };
        detached.by_slot.get(&slot).copied().unwrap_or(0) + detached.unclaimed
    }

    fn detached_writes_to(&self, slot: Slot) -> u64 {
        self.0.lock().by_slot.get(&slot).copied().unwrap_or(0)
    }

    /// Keeps every request that may have caused a write from being repeated.
    pub fn count_write(&self, slot: Slot, origin: &Origin) {
        let note = |call: &Arc<Call>| call.has_written.store(true, Ordering::Relaxed);
        if CALL.try_with(note).is_ok() {
            return;
        }
        let Origin::Call(call) = origin else {
            return;
        };
        let mut detached = self.0.lock();
        *detached.by_slot.entry(slot).or_default() += 1;
        detached.all += 1;
        match call.upgrade() {
            Some(call) => note(&call),
            None => detached.unclaimed += 1,
        }
    }
}

impl Call {
    /// The request whose handler runs in the current task.
    #[must_use]
    pub fn current() -> Option<Arc<Self>> {
        CALL.try_with(Arc::clone).ok()
    }

    /// Whether a repetition of the request could apply something twice.
    #[must_use]
    pub(crate) fn may_have_written(&self) -> bool {
        self.has_written.load(Ordering::Relaxed)
            || match self.routed.zip(self.streams_since.get()) {
                Some((slot, before)) => self.calls.detached_writes_to(slot) != *before,
                None => self.calls.detached_writes(self.routed) != self.detached_before,
            }
    }

    /// Notes that the handler has returned. A stream can stay open for hours, so some job will write meanwhile.
    fn begin_response(&self) {
        let Some(slot) = self.routed else { return };
        let before = self.calls.detached_writes_to(slot);
        if self.has_own_handle.load(Ordering::Relaxed) && !self.may_have_written() {
            self.streams_since.get_or_init(|| before);
        }
    }

    /// How long the current task may wait for its closure's turn. Half of a call's time stays for the closure. A
    /// background job has no limit, and neither has a call whose refusal would leave it applied in part.
    #[must_use]
    pub fn wait_limit() -> Option<Duration> {
        let call = Self::current()?;
        let left = call.deadline.map_or(DEFAULT_TIMEOUT, Deadline::left);
        (!call.has_written.load(Ordering::Relaxed)).then_some(left / 2)
    }

    /// The slot by which the current call was routed, if `used` is another one and the call has not written. The router
    /// would send every repetition of such a call to this node again.
    #[must_use]
    pub fn routed_elsewhere(used: Slot) -> Option<Slot> {
        let call = Self::current()?;
        call.routed
            .filter(|routed| *routed != used && !call.may_have_written())
    }
}

/// Finds the slot of a routing key.
pub type SlotOfKey = Arc<dyn Fn(&[u8]) -> Option<Slot> + Send + Sync>;

/// Turns `UNAVAILABLE` into an unknown outcome if the call has already written. That code tells routers and
/// applications that they can repeat the whole call.
#[derive(Clone)]
pub struct AtMostOnce<S> {
    /// The user's service.
    pub service: S,
    /// The node's count of writes.
    pub calls: Arc<Calls>,
    /// The node's numbering of slots.
    pub slot_of: SlotOfKey,
}

impl<S: NamedService> NamedService for AtMostOnce<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, B> Service<Request<Body>> for AtMostOnce<S>
where
    S: Service<Request<Body>, Response = Response<B>, Error = Infallible>,
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // The layer has refused a malformed key.
        let key = node::key(request.headers()).unwrap_or_default();
        let routed = key.and_then(|key| (self.slot_of)(&key));
        let call = Arc::new(Call {
            routed,
            deadline: node::answer_by(request.headers()),
            has_written: AtomicBool::new(false),
            calls: Arc::clone(&self.calls),
            detached_before: self.calls.detached_writes(routed),
            has_own_handle: AtomicBool::new(false),
            streams_since: OnceLock::new(),
        });
        let response = CALL.scope(Arc::clone(&call), self.service.call(request));
        Box::pin(async move {
            let mut response = response.await?.map(Body::new);
            call.begin_response();
            let correct = move |status: &mut HeaderMap| {
                let code = status.get(Status::GRPC_STATUS);
                if code.is_some_and(|code| Code::from_bytes(code.as_bytes()) == Code::Unavailable)
                    && call.may_have_written()
                {
                    make_unknown(status);
                }
            };
            if response.headers().contains_key(Status::GRPC_STATUS) {
                correct(response.headers_mut());
                return Ok(response);
            }
            // A stream that fails later has its status in the trailers.
            Ok(response.map(|body| {
                Body::new(body.map_frame(move |mut frame| {
                    frame.trailers_mut().map(&correct);
                    frame
                }))
            }))
        })
    }
}

fn make_unknown(status: &mut HeaderMap) {
    let cause = match status.remove(headers::REFUSED) {
        Some(_) => Some("the slot closed".to_owned()),
        None => Status::from_header_map(status).map(|status| status.message().to_owned()),
    };
    status.remove(headers::EPOCH);
    status.remove(Status::GRPC_STATUS_DETAILS);
    let message = format!(
        "the call may have been applied in part: {}",
        cause.unwrap_or_default()
    );
    // The message is percent-encoded, so it is always a valid header value.
    let _ = Status::unknown(message).add_header(status);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a handler for slot 1 that returns a stream. Returns its call, and its handle if it takes one.
    fn streaming(calls: &Arc<Calls>, takes_handle: bool) -> (Arc<Call>, Option<Origin>) {
        let routed = Some(Slot(1));
        let call = Arc::new(Call {
            routed,
            deadline: None,
            has_written: AtomicBool::new(false),
            calls: Arc::clone(calls),
            detached_before: calls.detached_writes(routed),
            has_own_handle: AtomicBool::new(false),
            streams_since: OnceLock::new(),
        });
        let shared = Origin::default();
        let handle = CALL.sync_scope(Arc::clone(&call), || takes_handle.then(|| shared.clone()));
        call.begin_response();
        (call, handle)
    }

    #[test]
    fn a_stream_counts_only_writes_to_its_slot_or_through_its_handle() {
        for (takes_handle, slot, is_own, counts) in [
            (true, 2, false, false),
            (true, 1, false, true),
            (true, 2, true, true),
            // Its tasks can only be using a shared handle.
            (false, 2, false, true),
        ] {
            let calls = Arc::default();
            let (call, handle) = streaming(&calls, takes_handle);
            let origin = handle.filter(|_| is_own).unwrap_or_default();
            calls.count_write(Slot(slot), &origin);
            assert_eq!(
                call.may_have_written(),
                counts,
                "{takes_handle} {slot} {is_own}"
            );
        }
    }
}
