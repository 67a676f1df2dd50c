//! What others may ask of a server: operators, watchers, data nodes.
//!
//! Protobuf types stop here. A call is decoded and checked, handed on as domain values, and its
//! answer or refusal encoded; [`status`] is the only place that makes a gRPC status.

pub(crate) mod admin;
pub(crate) mod agent;
mod changes;
mod hints;
mod layout;
mod lineage;
pub(crate) mod pass_on;
mod reports;
mod show;
pub(crate) mod status;

pub(crate) use show::{adopted, kind, progress};

use self::status::ApiError;
use crate::raft;

/// Runs what takes the processor for a while.
async fn computed<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let done = raft::spawn_blocking(work).await;
    done.map_err(|error| ApiError::Stopping(error.to_string()))
}
