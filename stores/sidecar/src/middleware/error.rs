//! The errors of hooks and exports that have their own HTTP status.

use http::StatusCode;

use crate::Error;

#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
struct Rejection {
    status: StatusCode,
    reason: String,
}

/// An error that is sent with `status`.
pub(super) fn rejection(status: StatusCode, reason: impl Into<String>) -> Error {
    let reason = reason.into();
    Box::new(Rejection { status, reason })
}

/// The call is malformed.
pub(super) fn invalid(reason: impl Into<String>) -> Error {
    rejection(StatusCode::BAD_REQUEST, reason)
}

/// The call does not fit the service's state.
pub(super) fn conflict(reason: impl Into<String>) -> Error {
    rejection(StatusCode::CONFLICT, reason)
}

pub(super) fn status_of(error: &Error) -> StatusCode {
    let rejection = error.downcast_ref::<Rejection>();
    rejection.map_or(StatusCode::INTERNAL_SERVER_ERROR, |found| found.status)
}
