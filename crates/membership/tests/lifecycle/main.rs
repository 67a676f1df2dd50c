//! The life of rings, members and transitions, without I/O: scripted and shuffled.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should fail")]

mod audit;
mod availability;
mod batches;
mod begin_empty;
mod conversion;
mod failover;
mod failures;
mod fleet;
mod layouts;
mod plans;
mod problems;
mod quorums;
mod recovery;
mod scenarios;
mod shuffle;
mod stories;
mod support;
mod window;
