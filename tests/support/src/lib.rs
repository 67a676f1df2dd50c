//! Helpers that the tests of several crates share.

pub mod layers;
pub mod rings;
