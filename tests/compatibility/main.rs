//! Compatibility with the last release: its stored data, its binary and its clients.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should fail")]

mod fixture;
mod stored;
mod upgrade;

const BINARY: &str = env!("CARGO_BIN_EXE_annulus-under-test");
