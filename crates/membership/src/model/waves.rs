//! A ring's running handover and failover batches.

use std::{collections::BTreeMap, ops::Deref};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{Wave, WaveId};

/// Batches by ID. No slot is in two of them.
///
/// Stored as `null`, one batch, or an array. Feature level 1 has only the first two forms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Waves(pub(crate) BTreeMap<WaveId, Wave>);

impl Waves {
    /// The oldest batch.
    #[must_use]
    pub fn first(&self) -> Option<&Wave> {
        self.0.values().next()
    }

    /// The batches whose owner takes part, as opposed to failovers.
    pub fn planned(&self) -> impl Iterator<Item = &Wave> {
        self.0.values().filter(|wave| wave.intent.is_none())
    }

    /// The number of slots that planned batches may have sealed.
    #[must_use]
    pub fn sealed_slots(&self) -> usize {
        self.planned().map(|wave| wave.slots.len()).sum()
    }
}

impl Deref for Waves {
    type Target = BTreeMap<WaveId, Wave>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Serialize for Waves {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.len() {
            0 | 1 => self.first().serialize(serializer),
            _ => serializer.collect_seq(self.values()),
        }
    }
}

impl<'de> Deserialize<'de> for Waves {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Stored {
            Many(Vec<Wave>),
            AtMostOne(Option<Wave>),
        }
        let waves = match Stored::deserialize(deserializer)? {
            Stored::Many(waves) => waves,
            Stored::AtMostOne(wave) => Vec::from_iter(wave),
        };
        Ok(Self(
            waves.into_iter().map(|wave| (wave.id, wave)).collect(),
        ))
    }
}
