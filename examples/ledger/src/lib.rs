//! A ledger for many tenants, with three replicas and failover from `annulus-node`.
//!
//! [`node`] is the service, and [`client`] calls it. `cargo run -p annulus-ledger --example failover` runs them on a
//! cluster, and kills an owner during a join.

pub mod client;
pub mod node;

/// Generated from `ledger.proto`.
pub mod api {
    #![allow(missing_docs, clippy::all, clippy::unwrap_used)]
    include!("generated/ledger.rs");
}
