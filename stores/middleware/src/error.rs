//! The errors of hooks and exports that have their own HTTP status.

use http::StatusCode;

/// A failed hook or transfer. `annulus status` shows its text.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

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

/// Reports the root cause, because the outer errors of hyper and tonic say little.
pub fn explain(context: &str, mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    format!("{context}: {error}")
}
