//! Durable counters, sharded with `annulus-shard`.
//!
//! [`node`] is the service, [`ops`] changes the ring, and [`subscriber`] follows it and calls the service.
//! `cargo run -p annulus-counter --example demo` runs them together.

mod file;
pub mod node;
pub mod ops;
pub mod stop;
pub mod subscriber;

/// Generated from `counter.proto`.
pub mod api {
    #![allow(missing_docs, clippy::all, clippy::unwrap_used)]
    include!("generated/counter.rs");
}
