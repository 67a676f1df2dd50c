//! The bodies of a call, which charge their messages to a [`Budget`].

use std::{
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll, ready},
    time::Duration,
};

use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Status, body::Body, codegen::Bytes};

use super::{Budget, Charge, Connection, Refusal, SMALL_BYTES};

/// A gRPC message begins with a flag and its length.
const HEADER_BYTES: usize = 5;
/// The connection gets a large message in pieces, because it cannot be asked to give one back.
const PIECE_BYTES: usize = 64 << 10;

type Polled = Option<Result<Frame<Bytes>, Status>>;

/// Charges a request's first message as soon as its length is known. A handler that reads further messages sets their
/// pace itself.
pub(super) struct Incoming {
    body: Body,
    header: [u8; HEADER_BYTES],
    received: usize,
    /// Held until the handler returns.
    charge: Weak<Mutex<Charge>>,
    refusal: Refusal,
}

impl Incoming {
    pub fn new(body: Body, charge: &Arc<Mutex<Charge>>, refusal: Refusal) -> Self {
        Self {
            body,
            header: [0; HEADER_BYTES],
            received: 0,
            charge: Arc::downgrade(charge),
            refusal,
        }
    }

    fn admits(&mut self, data: &[u8]) -> bool {
        let missing = &mut self.header[self.received..];
        let count = missing.len().min(data.len());
        missing[..count].copy_from_slice(&data[..count]);
        self.received += count;
        let [_, length @ ..] = self.header;
        let length = u32::from_be_bytes(length) as usize;
        if count == 0 || self.received < HEADER_BYTES || length <= SMALL_BYTES {
            return true;
        }
        let charge = self.charge.upgrade();
        charge.is_none_or(|charge| charge.lock().try_add(length))
    }
}

impl HttpBody for Incoming {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Polled> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && frame.data_ref().is_some_and(|data| !self.admits(data))
        {
            return Poll::Ready(Some(Err((self.refusal)())));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Bytes that stay charged until their last user has dropped them.
struct Charged {
    data: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// The rest of a large message, and when its last piece was taken. `None` once it was evicted.
pub(super) struct Unsent(Mutex<Option<(Bytes, Instant)>>);

impl Unsent {
    pub fn evict_after(&self, stall: Duration) {
        self.0.lock().take_if(|(_, at)| at.elapsed() >= stall);
    }
}

/// Charges a response's messages until the connection has sent them.
pub(super) struct Outgoing {
    body: Body,
    budget: Budget,
    connection: Connection,
    ahead: Option<Polled>,
    unsent: Option<Arc<Unsent>>,
}

impl Outgoing {
    pub fn new(body: Body, budget: Budget, connection: Connection) -> Self {
        Self {
            body,
            budget,
            connection,
            ahead: None,
            unsent: None,
        }
    }

    /// Takes the body's next frame, if it is ready.
    pub fn read_ahead(&mut self, context: &mut Context<'_>) {
        if self.is_end_stream() {
            return;
        }
        let Poll::Ready(mut frame) = Pin::new(&mut self.body).poll_frame(context) else {
            return;
        };
        if let Some(Ok(frame)) = &mut frame
            && let Some(data) = frame.data_mut().filter(|data| data.len() > SMALL_BYTES)
        {
            *data = self.charged(std::mem::take(data));
            if data.len() > PIECE_BYTES {
                let rest = (std::mem::take(data), Instant::now());
                let unsent = Arc::new(Unsent(Mutex::new(Some(rest))));
                self.budget.watch(&unsent);
                self.unsent = Some(unsent);
                return;
            }
        }
        self.ahead = Some(frame);
    }

    fn charged(&self, data: Bytes) -> Bytes {
        let mut charge = self.budget.charge(self.connection);
        charge.set(data.len());
        Bytes::from_owner(Charged {
            data,
            _charge: charge,
        })
    }

    fn next_piece(&mut self, unsent: Arc<Unsent>) -> Result<Bytes, Status> {
        let dropped = || Status::unknown("the node dropped this response, because it was not read");
        let mut guard = unsent.0.lock();
        let (rest, taken_at) = guard.as_mut().ok_or_else(dropped)?;
        // A slice would keep the whole message in memory.
        let piece = Bytes::copy_from_slice(&rest.split_to(PIECE_BYTES.min(rest.len())));
        *taken_at = Instant::now();
        self.unsent = (!rest.is_empty()).then(|| unsent.clone());
        Ok(self.charged(piece))
    }
}

impl HttpBody for Outgoing {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Polled> {
        if self.ahead.is_none() && self.unsent.is_none() {
            if self.body.is_end_stream() {
                return Poll::Ready(None);
            }
            self.read_ahead(context);
        }
        match self.unsent.take() {
            Some(unsent) => Poll::Ready(Some(self.next_piece(unsent).map(Frame::data))),
            None => self.ahead.take().map_or(Poll::Pending, Poll::Ready),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.ahead.is_none() && self.unsent.is_none() && self.body.is_end_stream()
    }
}
