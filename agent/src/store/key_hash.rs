//! The function that places a ring's keys.

use annulus_ring::{HashName, Layout, hash::hash_tag};

/// How a ring hashes keys. A key's slot is the top bits of its hash, so a store that orders its rows by
/// this hash can split a slot without moving them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyHash {
    /// The hash algorithm.
    pub name: HashName,
    /// Its seed.
    pub seed: u64,
    /// Whether only a key's hash tag is hashed.
    pub tags: bool,
}

impl KeyHash {
    /// The hash that `layout` uses.
    #[must_use]
    pub fn of(layout: &Layout) -> Self {
        Self {
            name: layout.hash,
            seed: layout.seed,
            tags: layout.hash_tags(),
        }
    }

    /// Hashes a key.
    #[must_use]
    pub fn hash(&self, key: &[u8]) -> u64 {
        let hashed = if self.tags { hash_tag(key) } else { key };
        self.name.hash(self.seed, hashed)
    }
}
