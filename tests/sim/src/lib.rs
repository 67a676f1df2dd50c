//! Deterministic simulation of whole clusters in one process.
//!
//! Real servers, data nodes and clients run on simulated hosts. turmoil simulates the network and clock,
//! and this crate simulates the disks. The seed determines the entire run.
//!
//! This is a separate crate because turmoil enables tokio's test clock, which must stay out of the binary
//! that `annulus-tests` runs.

/// Admin helpers. Like the checker, they are included by path, because depending on `annulus-tests` would
/// build the whole CLI.
#[path = "../../src/admin.rs"]
pub mod admin;
pub mod audit;
pub mod availability;
pub mod backup;
pub mod balance;
pub mod canary;
pub mod clock;
pub mod copies;
pub mod damage;
pub mod disk;
pub mod exclusive;
pub mod export;
pub mod extras;
pub mod faults;
pub mod incident;
#[path = "../../src/judge/mod.rs"]
pub mod judge;
#[path = "../../src/layout.rs"]
pub mod layout;
pub mod layouts;
pub mod load;
pub mod logs;
pub mod net;
pub mod operator;
pub mod outage;
pub mod peek;
#[path = "../../src/prober.rs"]
pub mod prober;
pub mod process;
pub mod reads;
pub mod record;
pub mod replicas;
pub mod run;
#[path = "../../src/slots.rs"]
pub mod slots;
pub mod supervisor;
pub mod voters;
pub mod watcher;
pub mod world;
