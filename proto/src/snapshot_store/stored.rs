//! The snapshot store's form in a Raft snapshot: each section appears once, and epochs refer to sections
//! by index.
//!
//! Hashes and reference counts are recomputed on load, which also detects corruption.

use std::{collections::BTreeMap, fmt};

use annulus_ring::{Checksum, Epoch, Generation, RingName, TransitionId};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::{History, SnapshotStore, StoredSnapshot};
use crate::snapshot::{checksum, hash_sections};

/// Why a serialized snapshot store was rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum LoadError {
    #[error(
        "snapshot store of ring {ring}, epoch {epoch}: refers to section {index}, but only {count} \
     exist"
    )]
    Index {
        ring: RingName,
        epoch: Epoch,
        index: u32,
        count: usize,
    },
    #[error(
        "snapshot store of ring {ring}, epoch {epoch}: checksum is {found}, expected {expected}"
    )]
    Checksum {
        ring: RingName,
        epoch: Epoch,
        found: Checksum,
        expected: Checksum,
    },
}

#[derive(Serialize, Deserialize)]
pub(super) struct StoredSnapshotStore {
    rings: BTreeMap<RingName, StoredHistory>,
}

#[derive(Serialize, Deserialize)]
struct StoredHistory {
    /// In the order of their hashes.
    sections: Vec<Section>,
    epochs: Vec<StoredEpoch>,
}

#[derive(Serialize, Deserialize)]
struct StoredEpoch {
    generation: Generation,
    epoch: Epoch,
    checksum: Section,
    format: u32,
    transition: Option<TransitionId>,
    sections: Vec<u32>,
}

/// Bytes that serialize as hex in human-readable formats, and raw otherwise.
struct Section(Bytes);

impl Serialize for Section {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if to.is_human_readable() {
            to.serialize_str(&hex::encode(&self.0))
        } else {
            to.serialize_bytes(&self.0)
        }
    }
}

impl<'de> Deserialize<'de> for Section {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Visitor;
        impl<'de> de::Visitor<'de> for Visitor {
            type Value = Section;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a section as hex digits or bytes")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Section, E> {
                hex::decode(text)
                    .map(|bytes| Section(bytes.into()))
                    .map_err(E::custom)
            }
            fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Section, E> {
                Ok(Section(Bytes::copy_from_slice(bytes)))
            }
            fn visit_byte_buf<E: de::Error>(self, bytes: Vec<u8>) -> Result<Section, E> {
                Ok(Section(bytes.into()))
            }
            fn visit_seq<A: de::SeqAccess<'de>>(self, mut seq: A) -> Result<Section, A::Error> {
                let mut bytes = Vec::new();
                while let Some(byte) = seq.next_element()? {
                    bytes.push(byte);
                }
                Ok(Section(bytes.into()))
            }
        }
        if from.is_human_readable() {
            from.deserialize_str(Visitor)
        } else {
            from.deserialize_byte_buf(Visitor)
        }
    }
}

impl From<SnapshotStore> for StoredSnapshotStore {
    fn from(snapshot_store: SnapshotStore) -> Self {
        let rings = snapshot_store.rings.into_iter();
        Self {
            rings: rings
                .map(|(ring, history)| (ring, history.into()))
                .collect(),
        }
    }
}

impl From<History> for StoredHistory {
    fn from(history: History) -> Self {
        let index: BTreeMap<_, _> = history.sections.keys().zip(0_u32..).collect();
        let epochs = history.epochs.iter().map(|kept| StoredEpoch {
            generation: kept.generation,
            epoch: kept.epoch,
            checksum: Section(Bytes::copy_from_slice(&kept.checksum.0)),
            format: kept.format,
            transition: kept.transition,
            sections: kept.sections.iter().map(|hash| index[hash]).collect(),
        });
        let epochs = epochs.collect();
        let sections = history.sections.into_values();
        Self {
            sections: sections.map(|counted| Section(counted.bytes)).collect(),
            epochs,
        }
    }
}

impl TryFrom<StoredSnapshotStore> for SnapshotStore {
    type Error = LoadError;
    fn try_from(stored: StoredSnapshotStore) -> Result<Self, LoadError> {
        let mut snapshot_store = Self::default();
        for (ring, history) in stored.rings {
            let history = history.restore(&ring)?;
            snapshot_store.rings.insert(ring, history);
        }
        Ok(snapshot_store)
    }
}

impl StoredHistory {
    fn restore(self, ring: &RingName) -> Result<History, LoadError> {
        let sections: Vec<_> = self.sections.into_iter().map(|section| section.0).collect();
        let hashes = hash_sections(&sections);
        let mut history = History::default();
        for stored in self.epochs {
            let epoch = stored.epoch;
            let wrong = stored
                .sections
                .iter()
                .find(|at| **at as usize >= sections.len());
            if let Some(index) = wrong {
                let (ring, count) = (ring.clone(), sections.len());
                return Err(LoadError::Index {
                    ring,
                    epoch,
                    index: *index,
                    count,
                });
            }
            let at = || stored.sections.iter().map(|at| *at as usize);
            let lengths = at().map(|at| sections[at].len());
            let own: Vec<_> = at().map(|at| hashes[at]).collect();
            let found = checksum(stored.format, lengths.zip(own.iter()));
            if found.0[..] != stored.checksum.0[..] {
                let expected = stored.checksum.0[..]
                    .try_into()
                    .map(Checksum)
                    .unwrap_or_default();
                return Err(LoadError::Checksum {
                    ring: ring.clone(),
                    epoch,
                    found,
                    expected,
                });
            }
            let bytes = at().map(|at| &sections[at]);
            let kept = StoredSnapshot {
                generation: stored.generation,
                epoch,
                checksum: found,
                format: stored.format,
                transition: stored.transition,
                sections: own.into(),
            };
            history.add(kept, bytes);
        }
        Ok(history)
    }
}
