//! Whole clusters in one process, from a seed.
//!
//! The product's own servers, data nodes and clients run on simulated hosts: their network and
//! clock are turmoil's, their disks ours. Everything that happens follows from the seed.
//!
//! A crate of its own, because turmoil has tokio built with a clock for tests, which the binary that
//! `annulus-tests` runs must not have.

/// Observers and the judge, which every layer of tests has. Taken in as they are: by way of
/// `annulus-tests` the whole command line would be built first.
#[path = "../../src/admin.rs"]
pub mod admin;
pub mod audit;
pub mod availability;
pub mod backup;
pub mod canary;
pub mod clock;
pub mod copies;
pub mod disk;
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
pub mod record;
pub mod run;
#[path = "../../src/slots.rs"]
pub mod slots;
pub mod voters;
pub mod watcher;
pub mod world;
