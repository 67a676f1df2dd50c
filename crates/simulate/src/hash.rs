//! The hash functions that rings support, plus a weak one for comparison.

use std::fmt;

use annulus_ring::{HashName, hash::fnv1a_64};

use crate::{InputError, error::setting};

/// A hash function for keys and tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hash {
    /// A hash that rings support.
    Named(HashName),
    /// 64-bit FNV-1a without a finalizer (Fowler, Noll, Vo; draft-eastlake-fnv). Rings do not support it,
    /// because a key's last bytes barely affect the top bits.
    Fnv1a,
}

impl Hash {
    /// Hashes `key`. For FNV-1a, a nonzero seed is prepended to the key as eight bytes.
    #[must_use]
    #[inline]
    pub fn hash(self, seed: u64, key: &[u8]) -> u64 {
        match self {
            Self::Named(name) => name.hash(seed, key),
            Self::Fnv1a if seed == 0 => fnv1a_64(key),
            Self::Fnv1a => fnv1a_64(&[&seed.to_le_bytes(), key].concat()),
        }
    }

    /// Returns all hashes, with the supported ones first.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let named = HashName::ALL.into_iter().map(Self::Named);
        named.chain([Self::Fnv1a]).collect()
    }

    /// Returns the hash's display name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Named(name) => name.as_str(),
            Self::Fnv1a => "fnv1a (bare)",
        }
    }

    /// Parses a hash name.
    ///
    /// # Errors
    /// [`InputError::Setting`], listing the known names.
    pub fn parse(text: &str) -> Result<Self, InputError> {
        if text == "fnv1a" {
            return Ok(Self::Fnv1a);
        }
        text.parse().map(Self::Named).map_err(|_| {
            let known: Vec<_> = Self::all()
                .into_iter()
                .map(|hash| hash.as_str().trim_end_matches(" (bare)"))
                .collect();
            setting("--hash", format!("{text:?}"), known.join(", "))
        })
    }
}

impl fmt::Display for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_hash_name_parses_back_to_its_hash() {
        for hash in Hash::all() {
            let name = hash.as_str().trim_end_matches(" (bare)");
            assert_eq!(Hash::parse(name).expect("known"), hash);
        }
        let error = Hash::parse("md4").expect_err("unknown").to_string();
        assert!(
            error.starts_with("--hash is \"md4\", expected xxh3-64, "),
            "{error}"
        );
    }

    #[test]
    fn fnv1a_matches_the_reference_vector_and_depends_on_the_seed() {
        // From the reference vectors of draft-eastlake-fnv.
        assert_eq!(Hash::Fnv1a.hash(0, b"foobar"), 0x8594_4171_f739_67e8);
        assert_ne!(
            Hash::Fnv1a.hash(1, b"foobar"),
            Hash::Fnv1a.hash(0, b"foobar")
        );
    }
}
