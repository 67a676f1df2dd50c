//! A seeded, replayable model of one ring. It generates random changes, crashes, restarts, wiped disks,
//! late, duplicate and lost reports, new and deposed leaders, forged commands, and clients with stale
//! epochs. Every invariant is checked after each entry.
//!
//! `cargo x model --steps 1000000 --seed 1` does a long run and prints its coverage. A violation is
//! shrunk to a short scenario. Save that in `found/` to make it a regression test.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should fail")]
#![allow(
    clippy::disallowed_methods,
    reason = "the test harness uses files, the environment and threads"
)]

mod balance;
mod client;
mod coverage;
mod data_plane;
mod episode;
mod exclusive;
mod external;
mod golden;
mod intake;
mod invariants;
mod level_two;
mod moves;
mod node;
mod outage;
mod run;
mod scripted;
mod self_test;
mod shrink;
mod suite;
mod variants;
mod verb;
#[path = "../world/mod.rs"]
mod world;
