//! The gRPC services for operators, movers, watchers and agents.
//!
//! Handlers decode and validate a request, pass on domain values, and encode the result. [`status`]
//! converts their errors to gRPC statuses, and [`json`] offers the unary calls to HTTP clients.

pub(crate) mod admin;
pub(crate) mod agent;
mod availability;
pub(crate) mod balance;
mod changes;
pub(crate) mod cluster_id;
mod conditions;
pub(crate) mod forwarding;
pub(crate) mod json;
mod layout;
mod lineage;
mod list_limits;
mod load;
pub(crate) mod long_lists;
mod move_task;
mod moves;
pub(crate) mod publish;
mod repartition;
mod reports;
pub(crate) mod security;
mod show;
pub(crate) mod status;
mod unary;

pub(crate) use availability::AffectedSlots;
pub(crate) use list_limits::ListLimits;
pub(crate) use load::RingLoad;
pub(crate) use show::{
    Progress, adopted, liveness, progress, retained_copies, ring as ring_status, shortfall,
};

use annulus_membership::RingState;
use annulus_ring::{RingName, Slot};
use tokio::sync::Semaphore;

use self::status::ApiError;
use crate::{context::Context, raft};

/// Runs a request's CPU-heavy work on a blocking thread. Only a few run at once, so that a burst of requests
/// leaves threads for applying entries and writing snapshots.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    static LIMIT: Semaphore = Semaphore::const_new(8);
    let done = raft::run_limited(&LIMIT, work).await;
    done.map_err(|error| ApiError::Stopping(error.to_string()))
}

/// Checks that `ring` has the slot that a request's `field` names.
fn known_slot(ring: &RingState, field: &'static str, slot: u32) -> Result<Slot, ApiError> {
    let limit = ring.slots.slot_count();
    if (slot as usize) < limit {
        return Ok(Slot(slot));
    }
    let reason = format!("found {slot}, but the ring has {limit} slots, numbered from 0");
    Err(ApiError::field(field, reason))
}

/// A count as a protobuf field, saturating at `u32::MAX`.
fn count(value: usize) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

/// Fails if `ring` is in recovery.
fn check_not_recovering(context: &Context, ring: &RingName) -> Result<(), ApiError> {
    match context.read_state(|state| context.recoveries.reason(state, ring)) {
        Some(reason) => Err(ApiError::Recovering {
            ring: ring.clone(),
            reason,
        }),
        None => Ok(()),
    }
}
