//! Makes a request's body fail unless its caller has ended it. Otherwise a handler would store half an upload as
//! the whole.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use http_body::{Body as HttpBody, Frame, SizeHint};
use tonic::{Code, Status, body::Body};

/// Turns a cancellation, which tonic reads as the end of a stream, into `ABORTED`.
#[must_use]
pub fn fail_on_cancel(body: Body) -> Body {
    Body::new(Upload {
        body,
        needs_end: false,
    })
}

/// As [`fail_on_cancel`], and also for a reset with `NO_ERROR`, which hyper reads as the end. `body` must come
/// straight from the connection, because other layers may hide whether it has ended.
pub(crate) fn require_end(body: Body) -> Body {
    Body::new(Upload {
        body,
        needs_end: true,
    })
}

struct Upload {
    body: Body,
    needs_end: bool,
}

impl HttpBody for Upload {
    type Data = <Body as HttpBody>::Data;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let is_broken = match &frame {
            Some(Ok(_)) => false,
            Some(Err(status)) => status.code() == Code::Cancelled,
            None => self.needs_end && !self.body.is_end_stream(),
        };
        if is_broken {
            let broken = Status::aborted("the caller left before it ended its request");
            return Poll::Ready(Some(Err(broken)));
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
