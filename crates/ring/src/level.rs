//! Feature levels: which rules and formats a cluster has agreed to use.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A set of state-machine rules, log entry kinds and stored fields.
///
/// A cluster commits its level in the Raft log and never lowers it. A binary supports every
/// level from [`Self::FIRST`] to [`Self::NEWEST`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The level of version 0.1.0, and of any data that names no level.
    pub const FIRST: Self = Self(1);
    /// The highest level that this build supports.
    pub const NEWEST: Self = Self(8);

    /// Reads a protobuf field, which version 0.1.0 leaves at 0.
    #[must_use]
    pub fn from_wire(level: u32) -> Self {
        Self(level).max(Self::FIRST)
    }

    /// Whether this is [`Self::FIRST`].
    #[must_use]
    pub fn is_first(&self) -> bool {
        *self == Self::FIRST
    }

    /// Checks that this build can read data of this level.
    ///
    /// # Errors
    /// The level is above [`Self::NEWEST`].
    pub fn supported(self) -> Result<(), UnsupportedLevel> {
        if self > Self::NEWEST {
            return Err(UnsupportedLevel(self));
        }
        Ok(())
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A level that only a newer build supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it needs feature level {0}, and this version supports up to {newest}", newest = FeatureLevel::NEWEST)]
pub struct UnsupportedLevel(pub FeatureLevel);
