//! Durable counters, sharded with `annulus-shard`.
//!
//! [`node`] is the whole service, [`ops`] changes the ring, and [`subscriber`] follows it and calls the service.
//! `cargo run -p annulus-counter --example demo` runs them together.

pub mod node;
pub mod ops;
pub mod subscriber;

/// Generated from `counter.proto`.
pub mod api {
    #![allow(missing_docs, clippy::all, clippy::unwrap_used)]
    include!("generated/counter.rs");
}

/// After a failed write, as on a full disk, redb refuses all others until it is reopened. A node that went on would
/// look healthy, so it exits, and its supervisor starts it again.
fn exit_after(error: annulus_shard::BoxError) -> Result<(), annulus_shard::BoxError> {
    eprintln!("exiting, because a write to the database failed: {error}");
    std::process::exit(1)
}
