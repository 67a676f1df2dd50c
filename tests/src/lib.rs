//! The test harness: clusters of real processes, a load generator, and a history checker.
//!
//! The harness observes processes only as an operator could: through the CLI, gRPC, log files and
//! `/proc`. It stops every process that it started, even if a test fails.
//!
//! ```text
//!   LoadedCluster --> Cluster --> Process x n   servers and data nodes: kill, pause, restart
//!                \--> Timeline                  watchers that record every epoch
//!                \--> Load --> Ledger           writers that record every response
//!   probe, prober                               direct reads from one node, without routing
//!   Admin                                       an admin client that records its requests
//!   Cluster --> Network --> Machine x n         namespaces for each process (needs root)
//! ```
//!
//! Tests wait for conditions ([`wait::until`]) and use durations only as timeouts.

pub mod cluster;
pub mod command;
pub mod dial;
pub mod entries;
pub mod files;
pub mod history;
pub mod ledger;
pub mod load;
pub mod loaded_cluster;
pub mod machine;
pub mod network;
pub mod pki;
pub mod probe;
pub mod process;
pub mod proxy;
pub mod records;
pub mod stand_in;
pub mod tellers;
pub mod timeline;
pub mod wait;

pub use annulus_checker::{admin, judge, layout, prober, slots};
pub use annulus_test_support::{cluster_limit, ports};

// The `demo` feature only selects this crate's features.
#[cfg(feature = "demo")]
use regex as _;
