//! Ordering counters: epochs, generations, incarnations, session IDs and write positions.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! counter {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl $name {
            /// The next value. These counters never come near `u64::MAX`.
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0 + 1)
            }

            /// Whether it is 0; for `skip_serializing_if`.
            #[must_use]
            pub fn is_zero(&self) -> bool {
                self.0 == 0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

counter!(
    /// The number of a ring's published snapshot. It rises by one and is never reused; 0 = none yet.
    Epoch
);
counter!(
    /// Rises when a ring is recovered, or deleted and created again. Snapshots are ordered by
    /// (generation, epoch).
    Generation
);
counter!(
    /// One lifetime of a node's data. It rises each time the node's ID registers with an empty directory.
    Incarnation
);
counter!(
    /// The ID of a transition, a multi-step move of slots within one ring.
    TransitionId
);
counter!(
    /// The ID on a transition's requests between nodes, equal to its [`TransitionId`]. Once the
    /// transition ends or aborts, nodes reject requests with this ID.
    SessionId
);

impl From<TransitionId> for SessionId {
    fn from(id: TransitionId) -> Self {
        Self(id.0)
    }
}

/// A write's place in its slot's order. Used as a record's version and as a replica's watermark.
///
/// Positions are ordered by ownership term (`reign`) first. `seq` restarts at 1 in each term, so
/// distances across terms are meaningless.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Position {
    /// The ownership term: the epoch in which the writing owner took over.
    pub reign: Epoch,
    /// The sequence number, from 1. In a watermark, 0 means only the data from before the term.
    pub seq: u64,
}

impl Position {
    /// A position from an ownership term and a sequence number.
    #[must_use]
    pub fn new(reign: Epoch, seq: u64) -> Self {
        Self { reign, seq }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.reign, self.seq)
    }
}
