//! Describes and classifies gRPC failures, whose cause tonic hides behind "transport error".

use std::{error::Error, io};

use tonic::{Code, ConnectError, Status, transport};

/// Formats `status`, adding its innermost cause unless the message already contains it.
#[must_use]
pub fn status(status: &Status) -> String {
    let mut text = match status.code() {
        Code::Unavailable | Code::Unknown | Code::Internal => String::new(),
        code => format!("{code:?}: "),
    };
    text.push_str(status.message());
    let mut cause = status.source();
    let mut innermost = None;
    while let Some(error) = cause {
        innermost = Some(error.to_string());
        cause = error.source();
    }
    if let Some(innermost) = innermost.filter(|innermost| !text.contains(innermost)) {
        text.push_str(": ");
        text.push_str(&innermost);
    }
    if text.is_empty() {
        format!("{:?}", status.code())
    } else {
        text
    }
}

/// Whether the request certainly did not reach the peer's service: no connection was established, the connection
/// closed before the request left, or the peer excluded it with `GOAWAY`.
///
/// `REFUSED_STREAM` proves nothing, because HAProxy also sends it when its server fails during a request.
#[must_use]
pub fn never_sent(error: &(dyn Error + 'static)) -> bool {
    let mut cause = Some(error);
    let mut under_transport = false;
    while let Some(error) = cause {
        // A connect timeout appears directly under the transport error, not as a `ConnectError`. A
        // timeout on an established connection differs: hyper wraps it first.
        let timed_out = error
            .downcast_ref::<io::Error>()
            .is_some_and(|error| error.kind() == io::ErrorKind::TimedOut);
        if error.is::<ConnectError>() || (under_transport && timed_out) || is_excluded(error) {
            return true;
        }
        under_transport = error.is::<transport::Error>();
        cause = error.source();
    }
    false
}

fn is_excluded(error: &(dyn Error + 'static)) -> bool {
    if let Some(error) = error.downcast_ref::<hyper::Error>() {
        // hyper cancels only the requests that are still in its queue.
        return error.is_canceled();
    }
    // h2 reports the peer's GOAWAY only to streams above the last one that the peer has accepted.
    error
        .downcast_ref::<h2::Error>()
        .is_some_and(|error| error.is_remote() && error.is_go_away())
}

/// Whether the peer refused the caller's identity. It did not run the request.
#[must_use]
pub fn is_denied(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unauthenticated | Code::PermissionDenied
    )
}

/// Whether tonic created the status from a connection failure. A server's status has no source.
pub(crate) fn is_transport(status: &Status) -> bool {
    status.source().is_some()
}

/// Whether the peer does not speak HTTP/2, and so has read no request. This matches the error text of h2, which has
/// no error kind for it. If the text changes, the outcome merely counts as unknown.
pub(crate) fn is_no_http2(status: &Status) -> bool {
    self::status(status).contains("frame with invalid size")
}

/// Whether the response was not gRPC, as from a web server, or from a proxy whose server has failed.
pub(crate) fn is_no_grpc(status: &Status) -> bool {
    self::status(status).contains("invalid compression flag")
}
