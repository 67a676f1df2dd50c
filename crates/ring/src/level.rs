//! Feature levels: which rules and formats a cluster has agreed to use.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A set of state-machine rules, log entry kinds and stored fields.
///
/// A cluster commits its level in the Raft log and never lowers it. A binary reads the data of every
/// level from [`Self::FIRST`] to [`Self::NEWEST`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The level of version 0.1.0, and of any data that names no level.
    pub const FIRST: Self = Self(1);
    /// The lowest level at which a cluster runs. A leader raises a lower one before it does anything else.
    pub const FLOOR: Self = Self(7);
    /// The highest level that this build supports.
    pub const NEWEST: Self = Self(9);

    /// The first release that supports this level.
    #[must_use]
    pub fn first_release(self) -> &'static str {
        const RELEASES: [&str; FeatureLevel::NEWEST.0 as usize] = [
            "0.1.0", "0.1.1", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0",
        ];
        let known = RELEASES.get(self.0.saturating_sub(1) as usize);
        known.unwrap_or(&"unknown")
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
