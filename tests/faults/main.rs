//! Host and network faults on real processes, each in its own namespaces (`annulus_tests::network`). A
//! checked load verifies that no acknowledged write is lost, no deleted key returns and no slot has two
//! owners. Power cuts and conversions are tested on a lone node.
//!
//! Network namespaces need root. `cargo x slow processes` runs these tests. The `smoke_` tests must pass on
//! every push.

mod clock;
mod conversion;
mod disk_damage;
mod disk_full;
mod failed_sync;
mod growth;
mod half_open;
mod kill_and_freeze;
mod ledger;
mod lone_node;
mod own_data;
mod partitions;
mod power_cut;
mod restarts;
mod setup;
mod slow_link;

/// The binary under test; cargo builds it for this package's tests.
const BINARY: &str = env!("CARGO_BIN_EXE_annulus_under_test");
