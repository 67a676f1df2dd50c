//! The digest by which two nodes compare a page of rows.

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

/// A sum of row hashes, so that the source can leave rows out after it has read them.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Digest(u128);

pub(super) fn row_hash(key: &[u8], value: &[u8]) -> u128 {
    xxh3_128_with_seed(value, xxh3_64(key))
}

impl Digest {
    pub(super) fn add(&mut self, row_hash: u128) {
        self.0 = self.0.wrapping_add(row_hash);
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.add(other.0);
    }

    pub(super) fn bytes(&self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_be_bytes())
    }
}
