//! Work that only the Raft leader does: admitting agents, reconciling rings and confirming leadership.
//!
//! Nothing here is persistent. A new leader rebuilds it from the log and from agents' reports.

pub(crate) mod confirm;
pub(crate) mod drive;
pub(crate) mod greeting;

/// A timer that fires this late shows that this server was stalled.
pub(crate) const STALL: std::time::Duration = std::time::Duration::from_secs(1);
