//! Records of deleted rings, which keep a recreated name apart from the old ring.

use std::collections::VecDeque;

use annulus_ring::{Generation, RingName};
use serde::{Deserialize, Serialize};

use crate::model::{RingConfig, RingState, State};

const MAX_DELETED: usize = 1_024;

/// The last generation of recently deleted rings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedRings {
    /// Each deleted ring's name and last generation, oldest first.
    recent: VecDeque<(RingName, Generation)>,
    /// The highest generation among the records that were dropped.
    evicted: Generation,
}

impl DeletedRings {
    /// Whether no ring was ever deleted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.recent.is_empty()
    }

    /// The last generation of the deleted ring of this name.
    #[must_use]
    pub fn get(&self, name: &RingName) -> Option<Generation> {
        self.recent
            .iter()
            .find(|(ring, _)| ring == name)
            .map(|(_, generation)| *generation)
    }

    pub(crate) fn insert(&mut self, name: &RingName, generation: Generation) {
        self.recent.retain(|(ring, _)| ring != name);
        self.recent.push_back((name.clone(), generation));
        if self.recent.len() > MAX_DELETED
            && let Some((_, oldest)) = self.recent.pop_front()
        {
            self.evicted = self.evicted.max(oldest);
        }
    }
}

impl State {
    /// Generations of this name up to the returned one belong to deleted rings; 0 if none is known.
    #[must_use]
    pub(crate) fn deleted_generation(&self, name: &RingName) -> Generation {
        let recreated = self.rings.get(name).map(|ring| ring.deleted_generation);
        recreated
            .or_else(|| self.deleted.get(name))
            .unwrap_or_default()
    }

    /// Creates a ring in a generation that no earlier ring of this name has used.
    pub(crate) fn new_ring(&self, name: &RingName, config: RingConfig) -> RingState {
        let deleted_generation = self.deleted.get(name).unwrap_or(self.deleted.evicted);
        let generation = deleted_generation.next().max(self.generation_floor);
        RingState {
            generation,
            deleted_generation,
            moves_single_replicas: self.rules().moves_single_replicas,
            ..RingState::new(config)
        }
    }

    /// Stands in for a ring that only nodes know, until it is recovered. It has no snapshot.
    pub(crate) fn placeholder(&self, name: &RingName) -> RingState {
        let generation = self.deleted_generation(name);
        let config = RingConfig {
            slot_bits: 1,
            ..RingConfig::default()
        };
        RingState {
            generation,
            deleted_generation: generation,
            ..RingState::new(config)
        }
    }
}
