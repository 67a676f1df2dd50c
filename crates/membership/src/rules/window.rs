//! The safety window: how long a member may serve without the control plane, and so when a member that
//! was declared dead has certainly stopped.
//!
//! A member counts from when it *sent* its last heartbeat that a Raft majority confirmed. The leader
//! counts from when it first sees the change that declares the member dead, because no heartbeat of that
//! incarnation is confirmed afterward. A new leader therefore waits a whole window again.

use annulus_ring::{Replication, ReplicationError};

use super::modes::Operation;
use crate::model::{Rejection, RingConfig, SAFETY_WINDOW_MS};

/// Checks that a safety window is within bounds and is set only on a durable or exclusive ring.
pub(crate) fn check(config: &RingConfig) -> Result<(), Rejection> {
    let Some(found_ms) = config.safety_window_ms else {
        return Ok(());
    };
    config.require(Operation::SafetyWindow)?;
    if !SAFETY_WINDOW_MS.contains(&found_ms) {
        return Err(Rejection::SafetyWindow { found_ms });
    }
    Ok(())
}

/// Checks a ring's quorums. A write quorum below a majority lets two owners both reach w, so it needs a
/// safety window to fence the old owner, or the operator's acceptance.
pub(crate) fn quorums(
    window_ms: Option<u64>,
    replication: Replication,
    accept: bool,
) -> Result<(), Rejection> {
    match replication.check() {
        Err(error @ ReplicationError::OutOfRange { .. }) => Err(error.into()),
        Err(ReplicationError::NoMajority { .. }) if window_ms.is_some() => Ok(()),
        Err(error) if !accept => Err(error.into()),
        Ok(()) | Err(_) => Ok(()),
    }
}
