//! Helpers that the tests of several crates share.

pub mod cluster_limit;
pub mod external;
pub mod layers;
pub mod ports;
pub mod rings;
pub mod thin_volume;
