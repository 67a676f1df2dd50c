//! Sends appends to one follower without waiting for its responses.
//!
//! The first append is a unary call. It moves the connection to the follower's Raft thread, and its response
//! says whether the follower accepts a stream. If so, the later appends share one. Heartbeats and probes are
//! single appends, so they never open a stream.

use std::{collections::VecDeque, future::Future, pin::Pin, time::Duration};

use annulus_proto::v1;
use futures::{
    Stream, StreamExt as _,
    channel::mpsc,
    stream::{self, BoxStream, Peekable},
};
use openraft::errors::{NetworkError, RPCError};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use prost::Message as _;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::types::TypeConfig;
use super::wire::{self, AppendRange};

/// The most appends that await a response. Further entries wait in the log, and then share one append.
const WINDOW: usize = 8;
/// No append is sent while this many bytes await a response.
const WINDOW_BYTES: usize = 1 << 20;

type Append = AppendEntriesRequest<TypeConfig>;
type RpcError = RPCError<TypeConfig>;
pub(super) type Requests = mpsc::UnboundedReceiver<v1::AppendRequest>;
pub(super) type Responses = BoxStream<'static, Result<v1::AppendResponse, Status>>;

/// The connection to one follower.
pub(super) trait Transport: Send {
    /// Sends one append in a unary call.
    fn unary(
        &mut self,
        append: v1::AppendRequest,
    ) -> impl Future<Output = Result<v1::AppendResponse, RpcError>> + Send;

    /// Opens a stream, which sends `requests` once the result is polled.
    fn open(&mut self, requests: Requests) -> Result<Responses, RpcError>;

    /// Whether the address or the metadata of the last opened stream has changed.
    fn is_outdated(&self) -> bool;

    /// The first index that may be sent. openraft purges no entry that it is still sending.
    fn floor(&self) -> u64;

    /// The time that the follower has for an append of this size.
    fn timeout(&self, bytes: usize) -> Duration;

    /// Reports and converts the result of a streamed append. `None` stands for a timeout.
    fn conclude(
        &self,
        started: Instant,
        timeout: Duration,
        result: Option<Result<v1::AppendResponse, Status>>,
    ) -> Result<v1::AppendResponse, RpcError>;
}

/// Sends `appends` and yields their results in order. Ends after the first that is not fully acknowledged.
pub(super) fn send<'a>(
    transport: &'a mut impl Transport,
    appends: BoxStream<'static, Append>,
) -> impl Stream<Item = Result<AppendResult<TypeConfig>, RpcError>> + Send + 'a {
    let pipeline = Pipeline {
        transport,
        appends: appends.peekable(),
        stream: None,
        accepts_stream: false,
    };
    stream::unfold(Some(pipeline), |pipeline| async move {
        let mut pipeline = pipeline?;
        let (range, response) = match pipeline.next_response().await.transpose()? {
            Ok(answered) => answered,
            Err(error) => return Some((Err(error), None)),
        };
        let result = wire::append_response_in(response, range).map_err(malformed);
        let goes_on = matches!(&result, Ok(result) if range.is_acknowledged_by(result));
        Some((result, goes_on.then_some(pipeline)))
    })
}

pub(super) fn malformed(error: impl std::error::Error + 'static) -> RpcError {
    RPCError::Network(NetworkError::new(&error))
}

struct Pipeline<'a, T> {
    transport: &'a mut T,
    appends: Peekable<BoxStream<'static, Append>>,
    stream: Option<OpenStream>,
    /// Set by a unary response, and good for one stream: the follower may restart as another version.
    accepts_stream: bool,
}

struct OpenStream {
    requests: mpsc::UnboundedSender<v1::AppendRequest>,
    responses: Responses,
    /// The range and size of each append that awaits its response, oldest first.
    unanswered: VecDeque<(AppendRange, usize)>,
    /// When the oldest unanswered append got its turn.
    waiting_since: Instant,
    /// The stream takes no more appends, and closes after the last response.
    is_closing: bool,
}

impl OpenStream {
    fn has_room(&self) -> bool {
        let bytes: usize = self.unanswered.iter().map(|(_, bytes)| bytes).sum();
        !self.is_closing && self.unanswered.len() < WINDOW && bytes < WINDOW_BYTES
    }

    fn send(&mut self, range: AppendRange, append: v1::AppendRequest) {
        if self.unanswered.is_empty() {
            self.waiting_since = Instant::now();
        }
        self.unanswered.push_back((range, append.encoded_len()));
        // If the call has ended, `responses` gives the reason.
        drop(self.requests.unbounded_send(append));
    }
}

type Answered = (AppendRange, v1::AppendResponse);

impl<T: Transport> Pipeline<'_, T> {
    /// Sends appends until a response arrives. `None` once all appends are answered.
    async fn next_response(&mut self) -> Result<Option<Answered>, RpcError> {
        loop {
            if let Some(answered) = self.receive().await? {
                return Ok(Some(answered));
            }
            let Some(append) = self.appends.next().await else {
                return Ok(None);
            };
            if append
                .entries
                .first()
                .is_some_and(|entry| entry.log_id.index < self.transport.floor())
            {
                return Err(RPCError::Network(NetworkError::from_string(
                    "the follower needs entries that are being purged",
                )));
            }
            let range = AppendRange::of(&append);
            let append = wire::append_out(append).map_err(malformed)?;
            if std::mem::take(&mut self.accepts_stream) {
                let (requests, receiver) = mpsc::unbounded();
                self.stream = Some(OpenStream {
                    requests,
                    responses: self.transport.open(receiver)?,
                    unanswered: VecDeque::new(),
                    waiting_since: Instant::now(),
                    is_closing: false,
                });
            }
            let Some(stream) = &mut self.stream else {
                let response = self.transport.unary(append).await?;
                self.accepts_stream = response.accepts_stream;
                return Ok(Some((range, response)));
            };
            stream.send(range, append);
        }
    }

    /// Waits for the stream's next response. `None` if no stream is open, or if it can take the next append.
    async fn receive(&mut self) -> Result<Option<Answered>, RpcError> {
        loop {
            self.stream
                .take_if(|stream| stream.is_closing && stream.unanswered.is_empty());
            let Some(stream) = &mut self.stream else {
                return Ok(None);
            };
            let oldest = stream.unanswered.front().map(|(_, bytes)| *bytes);
            let timeout = self.transport.timeout(oldest.unwrap_or(0));
            let has_room = stream.has_room();
            let appends = Pin::new(&mut self.appends);
            let result = tokio::select! {
                biased;
                response = stream.responses.next() => Some(response.unwrap_or_else(|| {
                    Err(Status::unavailable("the server ended the stream of appends"))
                })),
                next = appends.peek(), if has_room => {
                    if next.is_some() && !self.transport.is_outdated() {
                        return Ok(None);
                    }
                    stream.is_closing = true;
                    continue;
                }
                () = sleep_until(stream.waiting_since + timeout), if oldest.is_some() => None,
            };
            let Some((range, _)) = stream.unanswered.pop_front() else {
                // An idle stream has ended, which loses nothing.
                stream.is_closing = true;
                continue;
            };
            let started = std::mem::replace(&mut stream.waiting_since, Instant::now());
            let response = self.transport.conclude(started, timeout, result)?;
            return Ok(Some((range, response)));
        }
    }
}

#[cfg(test)]
mod tests;
