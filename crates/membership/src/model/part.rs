//! A part of the state that copies of the state share until one of them changes it.

use std::{fmt, ops::Deref, sync::Arc};

use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::model::HashCache;

/// A copy-on-write value with a cached hash. It compares, prints and serializes as the value alone.
#[derive(Clone)]
pub(crate) struct Part<T>(Arc<Inner<T>>);

struct Inner<T> {
    value: T,
    hash: Mutex<Option<u128>>,
}

impl<T> Inner<T> {
    fn new(value: T) -> Self {
        Self {
            value,
            hash: Mutex::default(),
        }
    }
}

impl<T: Clone> Clone for Inner<T> {
    fn clone(&self) -> Self {
        Self::new(self.value.clone())
    }
}

impl<T> Part<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(Arc::new(Inner::new(value)))
    }

    /// The only way to change the value. Copies it first if another state shares it, and drops its hash.
    pub(crate) fn edit(&mut self) -> &mut T
    where
        T: Clone,
    {
        let inner = Arc::make_mut(&mut self.0);
        inner.hash = Mutex::default();
        &mut inner.value
    }

    /// The hash of the value, which every state that shares it can then reuse.
    pub(crate) fn hash(&self, cache: HashCache, compute: impl FnOnce(&T) -> u128) -> u128 {
        let mut cached = self.0.hash.lock();
        if cache == HashCache::Refresh {
            *cached = None;
        }
        *cached.get_or_insert_with(|| compute(&self.0.value))
    }
}

impl<T> Deref for Part<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl<T: Eq> PartialEq for Part<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.0.value == other.0.value
    }
}

impl<T: Eq> Eq for Part<T> {}

impl<T: fmt::Debug> fmt::Debug for Part<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0.value, f)
    }
}

impl<T: Serialize> Serialize for Part<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.0.value.serialize(to)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Part<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        T::deserialize(from).map(Self::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::HashCache::{Refresh, Reuse};

    #[test]
    fn a_refresh_finds_damage_behind_a_cached_hash_and_corrects_every_copy() {
        let part = Part::new(1_u128);
        let copy = part.clone();
        let (intact, damaged) = (|value: &u128| *value, |value: &u128| *value ^ 2);
        assert_eq!(copy.hash(Reuse, intact), 1);
        assert_eq!(part.hash(Reuse, damaged), 1);
        assert_eq!(copy.hash(Refresh, damaged), 3);
        assert_eq!(part.hash(Reuse, intact), 3);
    }
}
