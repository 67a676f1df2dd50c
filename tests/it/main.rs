//! Tests of real processes, mostly on loopback, grouped by topic like the manual.

mod aging;
mod cli;
mod failures;
mod guides;
mod ledger;
mod lifecycle;
mod monitoring;
mod nodes;
mod own_service;
mod rings;
mod runbooks;
mod security;
mod servers;

/// The binary under test; cargo builds it for this package's tests.
const BINARY: &str = env!("CARGO_BIN_EXE_annulus_under_test");
