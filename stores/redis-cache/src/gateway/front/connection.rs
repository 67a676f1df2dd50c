//! Moves bytes between a client and its session.

use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
    task::Poll,
    time::Duration,
};

use bytes::{Buf as _, BytesMut};
use tokio::{
    io::{AsyncWrite as _, AsyncWriteExt as _},
    time::timeout,
};
use tokio_util::{io::poll_read_buf, sync::CancellationToken};

use super::session::Session;
use crate::gateway::{budget::FREE_BYTES, tls::Stream};

/// A client that holds more than its free share is disconnected after this time without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Closing a socket with unread input could discard the last replies, so that is read for this long.
const LINGER: Duration = Duration::from_millis(200);
/// Some clients read nothing until they have sent a whole pipeline, so requests are served until the replies
/// take this many times the largest message.
const OUTPUT_MESSAGES: usize = 2;

/// Serves a client until it leaves. After `stop`, it answers only the requests that have arrived.
pub(super) async fn serve(
    mut stream: Box<dyn Stream>,
    mut session: Session,
    stop: CancellationToken,
) -> io::Result<()> {
    let max_output = OUTPUT_MESSAGES * session.shared.context.budget.max_message;
    let (mut output, mut stopped) = (session.lease.sibling(), pin!(stop.cancelled()));
    let (mut has_input, mut may_read, mut is_flushed) = (false, true, true);
    loop {
        // Without room, the client must read before it gets more.
        let may_grow = session.is_authenticated && !output.is_short();
        let has_room = session.output.len() < if may_grow { max_output } else { FREE_BYTES };
        if has_input && has_room {
            has_input = session.advance().await;
            // The buffer keeps its largest size until it is empty.
            output.set(output.bytes().max(session.output.len()));
        }
        may_read &= !session.is_closing;
        if !may_read && !has_input && session.output.is_empty() && is_flushed {
            break;
        }
        let can_advance = has_input && has_room;
        let transfer = poll_fn(|context| {
            let mut has_moved = can_advance;
            while !session.output.is_empty()
                && let Poll::Ready(written) =
                    Pin::new(&mut stream).poll_write(context, &session.output)?
            {
                if written == 0 {
                    return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                }
                session.output.advance(written);
                (has_moved, is_flushed) = (true, false);
            }
            if !is_flushed && session.output.is_empty() {
                is_flushed = Pin::new(&mut stream).poll_flush(context)?.is_ready();
                has_moved |= is_flushed && !may_read;
            }
            if may_read && !has_input {
                if let Poll::Ready(read) =
                    poll_read_buf(Pin::new(&mut stream), context, session.input.space())?
                {
                    session.input.note_read(read);
                    (has_moved, has_input) = (true, true);
                    may_read = read > 0 && !stop.is_cancelled();
                } else if stopped.as_mut().poll(context).is_ready() {
                    (has_moved, may_read) = (true, false);
                }
            }
            match has_moved {
                true => Poll::Ready(io::Result::Ok(())),
                false => Poll::Pending,
            }
        });
        match output.held() > FREE_BYTES {
            true => timeout(STALL_TIMEOUT, transfer).await??,
            false => transfer.await?,
        }
        if session.output.is_empty() {
            if output.bytes() > FREE_BYTES {
                session.output = BytesMut::new();
            }
            output.set(0);
        }
    }
    let linger = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    timeout(LINGER, linger).await?.map(drop)
}
