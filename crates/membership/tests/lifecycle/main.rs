//! Scripted and randomized tests of the lifecycle of rings, members and transitions, without I/O.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should fail")]
#![allow(
    clippy::disallowed_methods,
    reason = "the test harness uses files, the environment and threads"
)]

mod audit;
mod auto_removals;
mod availability;
mod balance;
mod batches;
mod begin_empty;
mod cache_balance;
mod cache_copies;
mod cache_drops;
mod cache_faults;
mod comparison;
mod contained;
mod conversion;
mod exclusive;
mod expiry;
mod failover;
mod fleet;
mod forced_removals;
mod foreign_keys;
mod layers;
mod layouts;
mod modes;
mod plans;
mod problems;
mod quorums;
mod recovery;
mod refill;
mod restarts;
mod salvage;
mod scenarios;
mod shuffle;
mod space;
mod store_maps;
mod support;
mod warm_up;
mod window;
#[path = "../world/mod.rs"]
mod world;
