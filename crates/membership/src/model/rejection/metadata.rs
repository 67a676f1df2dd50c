//! The parts of a rejection that a caller needs to choose its next step.

use annulus_ring::{Replication, ReplicationError, slots::MAX_RF};

use super::{LayoutFault, Rejection};
use crate::model::Spans;

/// The `setting` in the [`Rejection::NotDurable`] that rejects a repartition of a cache ring.
pub(crate) const REPARTITION: &str = "a repartition";

/// Stable codes that tell apart errors with the same reason; see [`Rejection::cause`].
pub mod cause {
    /// `Replication`: w is not a majority of rf.
    pub const NO_MAJORITY: &str = "no_majority";
    /// `Replication`: w + r does not exceed rf.
    pub const READ_MISSES_WRITE: &str = "read_misses_write";
    /// `UnsupportedByLayout`: the jump layout needs a cache ring with one replica.
    pub const JUMP_REPLICAS: &str = "jump_replicas";
    /// `UnsupportedByLayout`: the jump layout can remove only its last node.
    pub const JUMP_MIDDLE: &str = "jump_middle";
    /// `NotDurable`: a cache ring cannot be repartitioned.
    pub const REPARTITION: &str = "repartition";
    /// `ServerNotReady`: the server did not respond, and may still be starting.
    pub const SERVER_UNAVAILABLE: &str = "server_unavailable";
}

impl Rejection {
    /// The variant's name: stable, for scripts and for `Refused.name` on the wire.
    #[must_use]
    pub fn name(&self) -> String {
        // The `Debug` output of an enum starts with the variant's name.
        let debug = format!("{self:?}");
        debug
            .split([' ', '(', '{'])
            .next()
            .unwrap_or_default()
            .to_owned()
    }

    /// The slots that a forced removal must confirm.
    #[must_use]
    pub fn slots_to_confirm(&self) -> Option<&Spans> {
        match self {
            Self::MayLose { slots, .. }
            | Self::NoSurvivor { slots, .. }
            | Self::Survivors { nobody: slots, .. } => {
                Some(slots).filter(|slots| !slots.is_empty())
            }
            _ => None,
        }
    }

    /// A code from [`mod@cause`], if this variant covers several errors that have different remedies.
    #[must_use]
    pub fn cause(&self) -> Option<&'static str> {
        match self {
            Self::Replication(_) => match self.replication_error()? {
                ReplicationError::NoMajority { .. } => Some(cause::NO_MAJORITY),
                ReplicationError::ReadMissesWrite { .. } => Some(cause::READ_MISSES_WRITE),
                ReplicationError::OutOfRange { .. } => None,
            },
            Self::UnsupportedByLayout { reason } => match reason {
                LayoutFault::JumpReplicas => Some(cause::JUMP_REPLICAS),
                LayoutFault::JumpMiddle { .. } => Some(cause::JUMP_MIDDLE),
                _ => None,
            },
            Self::NotDurable { setting } if setting == REPARTITION => Some(cause::REPARTITION),
            _ => None,
        }
    }

    /// Recovers the typed error. Only its message is stored, so this searches for settings that produce
    /// that message.
    fn replication_error(&self) -> Option<ReplicationError> {
        let quorums =
            |rf| (1..=rf).flat_map(move |w| (1..=rf).map(move |r| Replication { rf, w, r }));
        (1..=MAX_RF)
            .flat_map(quorums)
            .filter_map(|replication| replication.check().err())
            .find(|error| Self::from(error.clone()) == *self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_broken_quorum_rule_has_its_own_cause() {
        for (rf, w, r, expected) in [
            (4, 2, 3, Some(cause::NO_MAJORITY)),
            (7, 4, 1, Some(cause::READ_MISSES_WRITE)),
            (3, 4, 1, None),
        ] {
            let error = Replication { rf, w, r }.check().unwrap_err();
            assert_eq!(Rejection::from(error).cause(), expected);
        }
    }
}
