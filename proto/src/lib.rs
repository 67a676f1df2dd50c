//! The wire format: protobuf messages, and the encoding and checksum of snapshots.
//!
//! This crate validates incoming messages once, as it converts them to domain types, so other crates can
//! rely on those values. It does no I/O, and its only state is the snapshot store.
//!
//! ```text
//!   ring::Snapshot --snapshot::encode--> sections + checksum --snapshot store--> watchers
//!   watcher: length, checksum, format, cluster, ring, newer  THEN decode  THEN check
//! ```
//!
//! A ring of three nodes and two slots is five sections: a header, members `a`, `b` and `c`,
//! and one chunk of slots with four handles of two bits in one byte. Two epochs that differ in
//! one member's endpoint share all sections but the header and that member's.
//!
//! See [`snapshot`] (encode, verify, decode), [`delta`] (changes between two snapshots), [`snapshot_store`]
//! (recent epochs) and [`convert`] (smaller messages).

pub mod control_stream;
pub mod convert;
pub mod delta;
#[cfg(feature = "grpc")]
pub mod grpc;
pub mod risk;
pub mod snapshot;
pub mod snapshot_store;

mod packing;
mod version;

/// Generated from `annulus/v1/*.proto`.
pub mod v1 {
    #![allow(missing_docs, clippy::all, clippy::unwrap_used)]
    include!("generated/annulus.v1.rs");
}

/// The largest message that either end sends or decodes, in bytes. Both ends set it, because tonic's
/// default is 4 MiB and applies only to the receiver.
///
/// The largest valid snapshot (2^20 slots, rf 7, every slot changing, 10,000 members) is about 38 MB, and
/// a node's view adds two numbers per slot.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// The largest backup, in bytes. It is twice the state that one server can send to another.
pub const MAX_BACKUP_BYTES: u64 = 2 << 30;

/// The most earlier epochs that a view lists, and so the furthest that a node can catch up from its peers.
pub const MAX_ANCESTORS: usize = 256;

/// The longest time that `ClaimTask` waits for a task, in ms.
pub const MAX_CLAIM_WAIT_MS: u64 = 4_000;
