//! Work that only the Raft leader does: admitting agents, reconciling rings and confirming leadership.
//!
//! None of its state is persistent. A new leader rebuilds it from the log and from agents' reports.

mod audit;
pub(crate) mod confirm;
mod ping;
pub(crate) mod reconcile;
pub(crate) mod registration;

/// A timer that fires this late shows that this server was stalled.
pub(crate) const STALL_THRESHOLD: std::time::Duration = std::time::Duration::from_secs(1);
