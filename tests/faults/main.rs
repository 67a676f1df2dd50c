//! Real processes, each on a machine of its own (`annulus_tests::network`), under every fault that a
//! machine can have, and under a load that is judged: nothing acknowledged is lost, nothing deleted
//! comes back, no range has two owners.
//!
//! Needs root, for network namespaces; run them with `-- --ignored`. `smoke_`
//! is what a push must survive; a case of the design's list has its number in front.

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
