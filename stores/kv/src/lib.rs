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
//! Suggested reading order:
//!
//! 1. `write` (the owner's write path), `lane` (the order of a slot's writes) and `recover`
//!    (unacknowledged writes after a restart).
//! 2. `peers` and `replica` (sending and receiving replicated writes).
//! 3. `read` and `service` (the gRPC API and forwarding).
//! 4. [`store`] (all replicas of a node) and [`engine`] (the ordered map below it).
//! 5. [`client`] and [`load`] (a load generator that checks consistency).
//! 6. `export` (reading whole slots) and [`backup`] (export files).
//!
//! # Limits
//!
//! Keys have 1 to 1,024 bytes, values up to 1 MiB, and batches up to 1,000 writes and 4 MiB ([`limits`]).
//! A node rejects new writes while 16,384 are unacknowledged. The store has no range queries, conditional
//! writes or expiry.

pub mod backup;
pub mod client;
pub mod config;
pub mod engine;
pub mod limits;
pub mod load;
pub mod metrics;
pub mod refused;
pub mod store;

mod backpressure;
mod export;
mod file_system;
mod full_peers;
mod lane;
mod node;
mod peers;
mod read;
mod recover;
mod replica;
mod serve;
mod service;
mod wire;
mod write;

#[cfg(test)]
mod tests;

/// Generated from `proto/kv.proto`.
pub mod pb {
    #![allow(missing_docs, clippy::all, clippy::unwrap_used)]
    tonic::include_proto!("annulus.kv.v1");
}

use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

pub use annulus_agent::AgentStatus;
pub use annulus_agent::{CopyLimits, HandOver};
pub use annulus_security::Limits;
pub use client::{BatchItem, Error, Found, KvClient, KvClientConfig, WriteOptions, Written};
pub use config::KvConfig;
pub use serve::{Server, StartError};

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn read_lock<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

fn write_lock<T>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(PoisonError::into_inner)
}
