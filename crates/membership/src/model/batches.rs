//! A ring's running handover and failover batches.

use std::{collections::BTreeMap, ops::Deref};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::model::{BatchId, HandoverBatch};

/// Batches by ID. No slot is in two of them.
///
/// Stored as `null`, one batch, or an array. Feature level 1 has only the first two forms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunningBatches(pub(crate) BTreeMap<BatchId, HandoverBatch>);

impl RunningBatches {
    /// The oldest batch.
    #[must_use]
    pub fn first(&self) -> Option<&HandoverBatch> {
        self.0.values().next()
    }

    /// The planned handovers, that is, all batches except failovers.
    pub fn planned(&self) -> impl Iterator<Item = &HandoverBatch> {
        self.0.values().filter(|batch| batch.intent.is_none())
    }

    /// The number of slots that planned batches may have sealed.
    #[must_use]
    pub(crate) fn sealed_slots(&self) -> usize {
        self.planned().map(|batch| batch.slots.len()).sum()
    }
}

impl Deref for RunningBatches {
    type Target = BTreeMap<BatchId, HandoverBatch>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Serialize for RunningBatches {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.len() {
            0 | 1 => self.first().serialize(serializer),
            _ => serializer.collect_seq(self.values()),
        }
    }
}

impl<'de> Deserialize<'de> for RunningBatches {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Stored {
            Many(Vec<HandoverBatch>),
            AtMostOne(Option<HandoverBatch>),
        }
        let batches = match Stored::deserialize(deserializer)? {
            Stored::Many(batches) => batches,
            Stored::AtMostOne(batch) => batch.into_iter().collect(),
        };
        Ok(Self(
            batches.into_iter().map(|batch| (batch.id, batch)).collect(),
        ))
    }
}
