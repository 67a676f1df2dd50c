//! What others may ask of a server: operators, watchers, data nodes.
//!
//! Protobuf types stop here. A call is decoded and checked, handed on as domain values, and its
//! answer or refusal encoded; [`status`] is the only place that makes a gRPC status.

pub(crate) mod admin;
pub(crate) mod agent;
mod availability;
mod changes;
mod conditions;
mod hints;
mod layout;
mod lineage;
mod load;
pub(crate) mod pass_on;
mod repartition;
mod reports;
mod show;
pub(crate) mod status;

pub(crate) use availability::AffectedSlots;
pub(crate) use load::RingLoad;
pub(crate) use show::{Progress, adopted, kind, liveness, progress};

use self::status::ApiError;
use crate::raft;

/// Runs what takes the processor for a while.
async fn computed<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let done = raft::spawn_blocking(work).await;
    done.map_err(|error| ApiError::Stopping(error.to_string()))
}
