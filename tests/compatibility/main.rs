//! Compatibility with the releases: their stored data, binaries and clients.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should fail")]

mod commands;
mod external;
mod fixture;
mod level_eight;
mod level_four;
mod level_three;
mod level_two;
mod redis;
mod stored;
mod upgrade;

const BINARY: &str = env!("CARGO_BIN_EXE_annulus_under_test");
