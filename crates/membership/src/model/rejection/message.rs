//! Builds the text of rejections whose message is not a plain template.

use annulus_ring::{AssignError, ReplicationError};

use super::Rejection;

pub(super) fn last_heard(silent_ms: Option<u64>) -> String {
    match silent_ms {
        Some(ms) => format!("last heartbeat {} s ago", ms / 1000),
        None => "no heartbeat received by this leader".to_owned(),
    }
}

impl From<ReplicationError> for Rejection {
    fn from(error: ReplicationError) -> Self {
        Self::Replication(match error {
            ReplicationError::NoMajority { .. } => format!("without a safety window, {error}"),
            ReplicationError::OutOfRange { .. } | ReplicationError::ReadMissesWrite { .. } => {
                error.to_string()
            }
        })
    }
}

impl From<AssignError> for Rejection {
    fn from(error: AssignError) -> Self {
        Self::Assign(error.to_string())
    }
}
