//! The reference data plane: a small, replicated, durable key-value store.
//!
//! It shows how to build a store on the public APIs of `annulus-client` and `annulus-agent`, and is meant
//! to be copied. It never decides ownership itself, serves a request that the agent's guard did not
//! admit, acknowledges a write before it is synced, or deletes a replica that the agent did not name.
//!
//! One put to a slot with replicas a, b and c, and a write quorum of 2:
//!
//! ```text
//!   client         a (owner)                        b                  c
//!     |--- put ----->| check epoch and ownership    |                  |
//!     |              | position (term 7, seq 42)    |                  |
//!     |              | commit, synced               |                  |
//!     |              |--- replicate --------------->| check, commit    |
//!     |              |--- replicate ----------------|----------------->| check, commit
//!     |              |<-- stored -------------------|                  |
//!     |<-- (7, 42) --| two of [a, b, c] hold it     |                  |
//!     |              |<-- stored ----------------------------------------|
//! ```
//!
//! The source has four parts. `server` is a data node's API and its write and read paths. [`store`] holds all
//! replicas of a node, in an ordered [`engine`]. [`client`] routes requests, and has a [`load`] generator that
//! checks consistency and the export files of [`backup`]. `tags` has the [transactions](Tags), which are built from
//! ordinary records.
//!
//! # Limits
//!
//! Keys have 1 to 1,024 bytes, values up to 1 MiB, and batches up to 1,000 writes and 4 MiB ([`limits`]).
//! A node rejects new writes while 16,384 are unacknowledged. Only the keys of a tag have conditional writes
//! and ordered lists.

pub mod client;
pub mod limits;
pub mod refused;
pub mod store;

mod server;
mod tags;
mod wire;

#[cfg(test)]
mod tests;

/// Generated from `proto/kv.proto`.
pub mod pb {
    #![allow(missing_docs, clippy::all, clippy::unwrap_used)]
    include!("generated/annulus.kv.v1.rs");
}

pub use annulus_agent::AgentStatus;
pub use annulus_agent::{CopyLimits, HandOver};
pub use annulus_security::Limits;
pub use client::{
    BatchItem, Error, Found, KvClient, KvClientConfig, TxnRequest, TxnResult, WriteOptions, Written,
};
#[doc(inline)]
pub use client::{backup, load};
pub use server::{
    config::{self, KvConfig},
    metrics,
    serve::{Server, StartError},
};
#[doc(inline)]
pub use store::engine;
pub use tags::{Entry, OwnedTags, Services, Tags, Txn};
