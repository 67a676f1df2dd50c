//! The errors of a start, of a handler's access, and of a step.

use std::{fmt, io, iter::successors, net::SocketAddr};

use annulus_client::grpc::node::refusal;
use annulus_mover::{TaskError, Token};
use annulus_ring::{Epoch, Slot, admission::Reason};
use tonic::Status;
use tracing::warn;

use crate::{BoxError, MAX_KEY_BYTES, storage::printable, wire};

/// Why a node did not start, or stopped serving.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The storage failed.
    #[error("cannot load the slot records: {0}")]
    Storage(#[source] BoxError),
    /// The records are damaged, or a later release has written them.
    #[error("cannot read the slot records: {0}")]
    Records(String),
    /// The storage or the certificate belongs to another ring or node.
    #[error("{0}")]
    Identity(String),
    /// The descriptors for reflection are invalid.
    #[error("cannot serve reflection; pass `reflect` an encoded FileDescriptorSet: {0}")]
    Descriptors(#[source] BoxError),
    /// The listener failed.
    #[error("cannot serve: {0}")]
    Listen(#[source] io::Error),
    /// The listener is not on loopback, and would accept plaintext.
    #[error(
        "{0} is not a loopback address, and without TLS anyone who reaches it could read and erase the rows; \
         give the node's client a certificate with TLS mode `require`, or set `Config::insecure` on a trusted \
         network"
    )]
    Insecure(SocketAddr),
}

/// Why [`Shard::read`](crate::Shard::read) or [`Shard::write`](crate::Shard::write) failed. In a handler,
/// return it with `?`, which gives the status that the routers understand.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The node does not serve the keys, so the closure did not run. The caller's router repeats the request.
    #[error(
        "this node does not serve the key now; make the call again, with the key as its routing key \
         (`annulus-key-bin`)"
    )]
    NotServed,
    /// Other closures left no room for this one in time, so it did not run. The caller's router repeats the request.
    /// A background job waits instead.
    #[error("this node is overloaded, so the call did not run; make it again later")]
    Overloaded,
    /// The request was routed by a key of another slot than the keys that its handler has named.
    #[error(
        "the request was routed to slot {routed}, but uses a key of slot {used}, which this node does not \
         serve; route it by that key"
    )]
    WrongRoute {
        /// The slot of the request's routing key.
        routed: Slot,
        /// The slot of the handler's keys.
        used: Slot,
    },
    /// No key was named.
    #[error("an access needs at least one key")]
    NoKeys,
    /// A key has more than [`MAX_KEY_BYTES`].
    #[error("a key has {0} bytes, and the limit is {MAX_KEY_BYTES}")]
    KeyTooLong(usize),
    /// The keys belong to different slots.
    #[error(
        "the keys are in slots {0} and {1}, expected one slot; give them the same {{tag}}, on a ring that \
         was created with hash tags"
    )]
    SeveralSlots(Slot, Slot),
    /// The closure failed or panicked, and may have written. A [`Status`] from it reaches the caller,
    /// except that `UNAVAILABLE` becomes `UNKNOWN` after a write.
    #[error(transparent)]
    Failed(BoxError),
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        match error {
            // The router repeats a sealed request at once, and the layer then holds or forwards it.
            Error::NotServed => refusal(Reason::Sealed, Epoch(0), None, &message),
            Error::Overloaded => refusal(Reason::Unavailable, Epoch(0), None, &message),
            Error::WrongRoute { .. }
            | Error::NoKeys
            | Error::KeyTooLong(_)
            | Error::SeveralSlots(..) => Self::invalid_argument(message),
            Error::Failed(error) => match error.downcast::<Self>() {
                Ok(status) => *status,
                Err(_) => Self::internal(message),
            },
        }
    }
}

/// The result of a step, or of a part of one.
pub(crate) type StepResult<T = ()> = Result<T, TaskError>;

pub(crate) fn fail<T>(message: impl fmt::Display) -> StepResult<T> {
    Err(TaskError::new(message))
}

/// Fails so that the move starts again from its copy.
pub(crate) fn copy_again<T>(message: impl fmt::Display) -> StepResult<T> {
    Err(TaskError {
        copy_again: true,
        ..TaskError::new(message)
    })
}

/// A failure at one row. Viewers can read a task's error, so only the log gets the key.
pub(crate) fn at_row(key: &[u8], problem: String) -> TaskError {
    warn!(key = %printable(key), problem, "cannot move a row");
    TaskError::new(format!("{problem}; this node's log names the key"))
}

/// A failure to read or write rows. Its text may quote one, so only the operating system's part leaves the node.
pub(crate) fn storage_failed(error: BoxError) -> TaskError {
    let error = match error.downcast::<TaskError>() {
        Ok(own) => return *own,
        Err(error) => error,
    };
    warn!(%error, "the storage failed");
    let outermost: &(dyn std::error::Error + 'static) = &*error;
    let code = successors(Some(outermost), |&error| error.source())
        .find_map(|error| error.downcast_ref::<io::Error>()?.raw_os_error());
    TaskError::new(match code.map(io::Error::from_raw_os_error) {
        Some(cause) => format!("the storage failed: {cause}"),
        None => "the storage failed; this node's log has its error".to_owned(),
    })
}

pub(crate) fn save_failed(error: BoxError) -> TaskError {
    TaskError::new(format!("cannot save the slot records: {error}"))
}

/// Names the node from which a failure has come.
pub(crate) fn at_node(node: &str, error: TaskError) -> TaskError {
    TaskError {
        message: format!("{node}: {}", error.message),
        ..error
    }
}

impl From<TaskError> for wire::Failure {
    fn from(error: TaskError) -> Self {
        Self {
            message: error.message,
            copy_again: error.copy_again,
            stored_token: error.stored_token.map(Into::into),
        }
    }
}

impl From<wire::Failure> for TaskError {
    fn from(failure: wire::Failure) -> Self {
        Self {
            message: failure.message,
            copy_again: failure.copy_again,
            stored_token: failure.stored_token.map(Token::from),
        }
    }
}
