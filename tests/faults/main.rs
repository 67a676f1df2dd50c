//! Host and network faults on real processes, each in its own namespaces (`annulus_tests::network`). A
//! checked load verifies that no acknowledged write is lost, no deleted key returns and no slot has two
//! owners.
//!
//! Network namespaces need root. Run these tests with `-- --ignored`. The `smoke_` tests must pass on
//! every push.

mod clock;
mod cuts;
mod disk_full;
mod disk_lost;
mod growth;
mod half_open;
mod processes;
mod restarts;
mod scene;
mod slow_link;
mod syncs;

/// The binary under test; cargo builds it for this package's tests.
const BINARY: &str = env!("CARGO_BIN_EXE_annulus-under-test");
