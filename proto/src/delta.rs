//! Deltas: the changes between two snapshots of one ring, small enough to send for every epoch.
//!
//! ```text
//!   base   header | a | b | c | slots 0.. | slots 1024.. | target
//!   delta  header'      b'       (17, [b x a]) (1030, [c x b])        <- only changed slots
//!   new    header'| a | b'| c | slots 0..'| slots 1024..'|
//! ```
//!
//! A delta is not trusted. The receiver hashes the resulting sections like any snapshot. Unless they
//! match the sender's byte for byte, it rejects the delta and requests the full snapshot. A delta
//! therefore cannot be applied partially, to the wrong base, or by a receiver that encodes differently.
//!
//! When one node joins 120 others on 2^14 slots, the delta is about 1.8 KB and the full snapshot 50 KB.

use annulus_ring::{Checksum, Epoch, Generation, Snapshot};

use crate::{
    snapshot::{DecodeError, Expect},
    v1,
};

mod apply;
mod encode;
mod pairs;

pub use encode::between;

/// A snapshot in both encoded and decoded form.
#[derive(Clone, Copy, Debug)]
pub struct Held<'a> {
    /// The encoded form. The caller must have encoded or verified it.
    pub bytes: &'a v1::SnapshotBytes,
    /// The decoded form of `bytes`.
    pub snapshot: &'a Snapshot,
}

/// Why a delta was rejected. The receiver keeps its current snapshot and requests a full one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DeltaError {
    /// The delta's base is not the receiver's current snapshot.
    #[error(
        "delta is based on epoch {found_generation}/{found} ({found_checksum}), but the current \
         snapshot is {held_generation}/{held} ({held_checksum})"
    )]
    Base {
        /// The generation of the delta's base.
        found_generation: Generation,
        /// The epoch of the delta's base.
        found: Epoch,
        /// The checksum of the delta's base, or zeroes if it is not 32 bytes long.
        found_checksum: Checksum,
        /// The receiver's current generation.
        held_generation: Generation,
        /// The receiver's current epoch.
        held: Epoch,
        /// The current snapshot's checksum, or zeroes if it has none.
        held_checksum: Checksum,
    },
    /// The delta is malformed or inconsistent with its base.
    #[error("delta: {what}")]
    Shape {
        /// A description of the inconsistency.
        what: &'static str,
    },
    /// The resulting snapshot fails verification.
    #[error("delta: {0}")]
    Leads(#[from] DecodeError),
}

impl DeltaError {
    /// A short name of the error, for metrics, logs and test vectors. For [`Self::Leads`], it is
    /// [`DecodeError::kind`].
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Base { .. } => "base",
            Self::Shape { .. } => "malformed",
            Self::Leads(refused) => refused.kind(),
        }
    }
}

/// Applies a delta to `held`, then verifies and decodes the result like any snapshot.
///
/// Only changed members and slots are decoded and checked, unless a member has left. The tables are copied,
/// and all sections are hashed. `expect` is as for [`crate::snapshot::verify_and_decode`].
///
/// # Errors
/// [`DeltaError`], in which case no part of the delta is used.
pub fn apply(
    held: Held<'_>,
    delta: &v1::Delta,
    expect: Expect<'_>,
) -> Result<(v1::SnapshotBytes, Snapshot), DeltaError> {
    apply::apply(held, delta, expect)
}
