//! An external ring's moves. Thousands may await their deletion or first activation, while only a few run.

use std::{
    collections::{BTreeMap, btree_map},
    fmt,
    ops::{Deref, DerefMut},
    sync::OnceLock,
};

use serde::{Deserialize, Serialize};

use super::{Move, MoveId};

/// A map of moves by ID. It compares, prints and serializes as the map alone.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MoveTable {
    by_id: BTreeMap<MoveId, Move>,
    /// Built on first use, and dropped whenever the map is borrowed mutably.
    #[serde(skip)]
    index: OnceLock<Index>,
}

#[derive(Clone, Default)]
struct Index {
    active: Vec<MoveId>,
    first_activations: Vec<MoveId>,
}

impl MoveTable {
    /// The moves that are running, are claimed or have failed, in order.
    pub(crate) fn active(&self) -> impl Iterator<Item = (&MoveId, &Move)> + Clone {
        self.index().active.iter().map(|id| (id, &self.by_id[id]))
    }

    /// The pending first activations, in order.
    pub(crate) fn first_activations(&self) -> impl Iterator<Item = &Move> {
        let ids = self.index().first_activations.iter();
        ids.map(|id| &self.by_id[id])
    }

    fn index(&self) -> &Index {
        self.index.get_or_init(|| {
            let mut index = Index::default();
            for (&id, pending) in &self.by_id {
                if pending.is_running() || pending.claim.is_some() || pending.failure.is_some() {
                    index.active.push(id);
                }
                if pending.is_first_activation() {
                    index.first_activations.push(id);
                }
            }
            index
        })
    }
}

impl Deref for MoveTable {
    type Target = BTreeMap<MoveId, Move>;

    fn deref(&self) -> &Self::Target {
        &self.by_id
    }
}

impl DerefMut for MoveTable {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.index.take();
        &mut self.by_id
    }
}

impl<'a> IntoIterator for &'a MoveTable {
    type Item = (&'a MoveId, &'a Move);
    type IntoIter = btree_map::Iter<'a, MoveId, Move>;

    fn into_iter(self) -> Self::IntoIter {
        self.by_id.iter()
    }
}

impl PartialEq for MoveTable {
    fn eq(&self, other: &Self) -> bool {
        self.by_id == other.by_id
    }
}

impl Eq for MoveTable {}

impl fmt::Debug for MoveTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.by_id.fmt(f)
    }
}
