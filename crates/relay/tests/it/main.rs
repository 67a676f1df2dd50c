//! Tests of a relay between a scripted publisher and real clients.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should fail")]

mod large_snapshots;
mod reconnecting_readers;
mod servers;
mod test_publisher;
