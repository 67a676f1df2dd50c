//! The gRPC services for operators, watchers and agents.
//!
//! Handlers decode and validate a request, pass on domain values, and encode the result. [`status`]
//! converts their errors to gRPC statuses.

pub(crate) mod admin;
pub(crate) mod agent;
mod availability;
mod changes;
mod conditions;
pub(crate) mod forwarding;
mod layout;
mod lineage;
mod load;
pub(crate) mod publish;
mod repartition;
mod reports;
pub(crate) mod security;
mod show;
pub(crate) mod status;

pub(crate) use availability::AffectedSlots;
pub(crate) use load::RingLoad;
pub(crate) use show::{Progress, adopted, liveness, progress};

use annulus_ring::RingName;

use self::status::ApiError;
use crate::{context::Context, raft};

/// Runs CPU-heavy work on a blocking thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let done = raft::spawn_blocking(work).await;
    done.map_err(|error| ApiError::Stopping(error.to_string()))
}

/// Fails if `ring` is in recovery.
fn check_not_recovering(context: &Context, ring: &RingName) -> Result<(), ApiError> {
    match context
        .node
        .shared()
        .read(|state, _| context.recoveries.reason(state, ring))
    {
        Some(reason) => Err(ApiError::Recovering {
            ring: ring.clone(),
            reason,
        }),
        None => Ok(()),
    }
}
