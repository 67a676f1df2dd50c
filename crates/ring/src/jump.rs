//! The `jump` layout: jump consistent hashing over numbered buckets, with no table.
//!
//! A key starts in bucket 0 and jumps upward by distances that a small generator derives from the key.
//! Growing from n to n + 1 buckets moves 1/(n+1) of the keys, all into the new bucket. Only the last
//! bucket can be removed, and there are no weights or zones, so it suits caches with numbered shards.
//!
//! (Lamping, Veach: A Fast, Minimal Memory, Consistent Hash Algorithm, 2014. This module reproduces the
//! paper's double-precision rounding with integers, so every key gets the same bucket.)

use crate::{Handle, HashName, rounding::Rounded};

/// Multiplier of the paper's generator.
const STEP: u64 = 2_862_933_555_777_941_757;

/// The bucket of a hash, from 0. `None` if `buckets` is 0. O(log buckets) jumps.
#[must_use]
pub fn bucket(hash: u64, buckets: u32) -> Option<u32> {
    let last = u64::from(buckets.checked_sub(1)?);
    let (mut state, mut at) = (hash, 0);
    loop {
        state = state.wrapping_mul(STEP).wrapping_add(1);
        let drawn = (state >> 33) + 1;
        // The paper's formula: (at + 1) * (double(2^31) / double(drawn)), truncated to an integer.
        let stretch = Rounded::<53>::of(1 << 31).over(Rounded::of(drawn));
        let next = Rounded::of(at + 1).times(stretch).floor();
        if next > last {
            return u32::try_from(at).ok();
        }
        at = next;
    }
}

/// Jump consistent hashing over an ordered list of nodes, one per bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Jump {
    hash: HashName,
    seed: u64,
    buckets: Vec<Handle>,
}

/// Why a bucket cannot be added or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JumpError {
    /// Only the last bucket can be removed.
    #[error(
        "cannot remove handle {handle} from bucket {bucket}: jump hashing can remove only the last \
         bucket, {last}, without moving other keys"
    )]
    NotLast {
        /// The node to remove.
        handle: u16,
        /// That node's bucket.
        bucket: u32,
        /// The last bucket.
        last: u32,
    },
    /// No bucket has this handle.
    #[error("handle {handle} has no bucket")]
    Unknown {
        /// The unknown handle.
        handle: u16,
    },
    /// The handle already has a bucket, or is the reserved [`Handle::NONE`].
    #[error("handle {handle} already has a bucket or is reserved")]
    Handle {
        /// The rejected handle.
        handle: u16,
    },
}

impl Jump {
    /// A layout without buckets.
    #[must_use]
    pub fn new(hash: HashName, seed: u64) -> Self {
        Self {
            hash,
            seed,
            buckets: Vec::new(),
        }
    }

    /// Adds a bucket after the last.
    ///
    /// # Errors
    /// [`JumpError::Handle`].
    pub fn push(&mut self, handle: Handle) -> Result<(), JumpError> {
        if handle == Handle::NONE || self.buckets.contains(&handle) {
            return Err(JumpError::Handle { handle: handle.0 });
        }
        self.buckets.push(handle);
        Ok(())
    }

    /// Removes the node's bucket, which must be the last.
    ///
    /// # Errors
    /// [`JumpError::NotLast`] or [`JumpError::Unknown`]. The layout is then unchanged.
    pub fn remove(&mut self, handle: Handle) -> Result<(), JumpError> {
        let Some(bucket) = self.buckets.iter().position(|other| *other == handle) else {
            return Err(JumpError::Unknown { handle: handle.0 });
        };
        let last = self.buckets.len() - 1;
        if bucket != last {
            return Err(JumpError::NotLast {
                handle: handle.0,
                // Handles are unique and have 16 bits.
                bucket: bucket as u32,
                last: last as u32,
            });
        }
        self.buckets.pop();
        Ok(())
    }

    /// The node of each bucket, in bucket order.
    #[must_use]
    pub fn buckets(&self) -> &[Handle] {
        &self.buckets
    }

    /// The owner of `key`; `None` without buckets. O(log buckets).
    #[must_use]
    pub fn owner(&self, key: &[u8]) -> Option<Handle> {
        self.owner_of_hash(self.hash.hash(self.seed, key))
    }

    /// Like [`Jump::owner`], for a key's hash.
    #[must_use]
    pub fn owner_of_hash(&self, hash: u64) -> Option<Handle> {
        let buckets = u32::try_from(self.buckets.len()).ok()?;
        let bucket = bucket(hash, buckets)?;
        self.buckets.get(bucket as usize).copied()
    }
}
