//! How servers and agents describe their binaries to each other.

use annulus_ring::FeatureLevel;

use crate::v1::Build;

impl Build {
    /// The version and feature level of this binary.
    #[must_use]
    pub fn current() -> Self {
        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            max_feature_level: FeatureLevel::NEWEST.0,
        }
    }

    /// The highest level that the binary supports.
    #[must_use]
    pub fn level(&self) -> FeatureLevel {
        FeatureLevel(self.max_feature_level).max(FeatureLevel::FIRST)
    }
}
