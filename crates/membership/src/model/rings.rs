//! The cluster's rings.

use std::{borrow::Borrow, collections::BTreeMap, ops::Index};

use annulus_ring::RingName;
use serde::{Deserialize, Serialize};

use super::part::Part;
use crate::model::{HashCache, RingState};

/// A map of rings, ordered by name. A copy shares each ring until that ring is borrowed mutably.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Rings(BTreeMap<RingName, Part<RingState>>);

impl Rings {
    /// The number of rings.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no rings.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a ring has this name.
    #[must_use]
    pub fn contains_key<Q: Ord + ?Sized>(&self, name: &Q) -> bool
    where
        RingName: Borrow<Q>,
    {
        self.0.contains_key(name)
    }

    /// The ring with this name.
    #[must_use]
    pub fn get<Q: Ord + ?Sized>(&self, name: &Q) -> Option<&RingState>
    where
        RingName: Borrow<Q>,
    {
        self.0.get(name).map(|ring| &**ring)
    }

    /// The names and rings.
    pub fn iter(&self) -> impl Iterator<Item = (&RingName, &RingState)> {
        self.0.iter().map(|(name, ring)| (name, &**ring))
    }

    /// The names.
    pub fn keys(&self) -> impl Iterator<Item = &RingName> {
        self.0.keys()
    }

    /// The rings.
    pub fn values(&self) -> impl Iterator<Item = &RingState> {
        self.0.values().map(|ring| &**ring)
    }

    /// A map that shares the ring with this name, and has no other.
    pub(crate) fn only(&self, name: &RingName) -> Self {
        let found = self.0.get_key_value(name).into_iter();
        Self(
            found
                .map(|(name, ring)| (name.clone(), ring.clone()))
                .collect(),
        )
    }

    /// Mutable access to a ring. O(ring) if a copy shares it.
    pub fn get_mut(&mut self, name: &RingName) -> Option<&mut RingState> {
        self.0.get_mut(name).map(Part::edit)
    }

    /// Mutable access to every ring. O(all rings) if a copy shares them.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut RingState> {
        self.0.values_mut().map(Part::edit)
    }

    /// Applies `change` to the rings that `wanted` accepts. The others stay shared.
    pub(crate) fn edit_if(
        &mut self,
        wanted: impl Fn(&RingState) -> bool,
        mut change: impl FnMut(&mut RingState),
    ) {
        for part in self.0.values_mut() {
            let ring: &RingState = part;
            if wanted(ring) {
                change(part.edit());
            }
        }
    }

    /// Each ring's name and hash.
    pub(crate) fn hashes(
        &self,
        cache: HashCache,
        hash_ring: impl Fn(&RingState) -> u128,
    ) -> Vec<(&str, u128)> {
        let rings = self.0.iter();
        rings
            .map(|(name, ring)| (name.as_str(), ring.hash(cache, &hash_ring)))
            .collect()
    }

    pub(crate) fn insert(&mut self, name: RingName, ring: RingState) {
        self.0.insert(name, Part::new(ring));
    }

    pub(crate) fn remove(&mut self, name: &RingName) {
        self.0.remove(name);
    }

    /// Removes all rings.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

impl Index<&RingName> for Rings {
    type Output = RingState;

    fn index(&self, name: &RingName) -> &RingState {
        &self.0[name]
    }
}

impl<'a> IntoIterator for &'a Rings {
    type Item = (&'a RingName, &'a RingState);
    type IntoIter = Box<dyn Iterator<Item = Self::Item> + 'a>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(self.iter())
    }
}

impl<const N: usize> From<[(RingName, RingState); N]> for Rings {
    fn from(rings: [(RingName, RingState); N]) -> Self {
        Self(BTreeMap::from(
            rings.map(|(name, ring)| (name, Part::new(ring))),
        ))
    }
}
