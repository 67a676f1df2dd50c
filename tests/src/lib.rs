//! The test harness: clusters of real processes, a load generator, and a history checker.
//!
//! The harness observes processes only as an operator could: through the CLI, gRPC, log files and
//! `/proc`. It stops every process that it started, even if a test fails.
//!
//! ```text
//!   a test --> Cluster --> Process x n     servers and data nodes: kill, pause, start again
//!         \--> Timeline                    every epoch as clients saw it, and what each means
//!         \--> Load --> Ledger             writers, readers, and the judge of every answer
//!         \--> probe, prober               one node asked directly, past all routing
//!         \--> Admin                       an operator, whose requests and lists are judged too
//!   Cluster --> Network --> Machine x n    where each process has a machine of its own (root)
//! ```
//!
//! Tests wait for conditions ([`wait::until`]) and use durations only as timeouts.

pub mod admin;
pub mod cluster;
pub mod command;
pub mod dial;
pub mod entries;
pub mod files;
pub mod history;
pub mod judge;
pub mod layout;
pub mod ledger;
pub mod liar;
pub mod load;
pub mod machine;
pub mod network;
pub mod pki;
pub mod ports;
pub mod probe;
pub mod prober;
pub mod process;
pub mod proxy;
pub mod slots;
pub mod stand_in;
pub mod timeline;
pub mod wait;
