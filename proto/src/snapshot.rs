//! Encodes, verifies and decodes snapshots. No other module computes their checksum.
//!
//! The checksum covers the bytes as sent, so a receiver never re-encodes a snapshot to verify it. See
//! `docs/decisions/0002-snapshot-bytes.md`.

use annulus_ring::{
    Checksum, ClusterId, Epoch, Generation, RingName, Slot, SnapshotError, TransitionId,
};
use bytes::Bytes;
use sha2::{Digest, Sha256};

use crate::{MAX_MESSAGE_BYTES, convert::ConvertError, v1};

pub(crate) mod decode;
pub(crate) mod encode;
mod placement;
mod services;

pub use encode::{Previous, encode, encode_after};
pub use placement::placement;
pub use services::services;

/// Slots per slot section and per target section.
pub(crate) const SLOTS_PER_SECTION: usize = 1_024;

/// The suffix of the hash name in a ring with hash tags. Clients that predate hash tags refuse the unknown
/// name instead of misrouting keys.
const HASH_TAGS: &str = "+tags";

/// A domain-separation prefix, which distinguishes this checksum from other uses of SHA-256.
const DOMAIN: &[u8] = b"annulus snapshot\0";

/// An encoded snapshot: its sections and their hashes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encoded {
    /// SHA-256 over the sections. It identifies the snapshot permanently.
    pub checksum: Checksum,
    /// Header, members, slots, target, in this order.
    pub sections: Vec<Bytes>,
    /// SHA-256 of each section, in order.
    pub hashes: Vec<[u8; 32]>,
    /// The `format` of the sections.
    pub format: u32,
    /// The transition running at this epoch. The snapshot store keeps the epoch from which it started.
    pub transition: Option<TransitionId>,
}

impl Encoded {
    /// The snapshot as a wire message. Shares the bytes.
    #[must_use]
    pub fn message(&self) -> v1::SnapshotBytes {
        v1::SnapshotBytes {
            format: self.format,
            checksum: Bytes::copy_from_slice(&self.checksum.0),
            sections: self.sections.clone(),
        }
    }

    /// Payload bytes over all sections.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.sections.iter().map(Bytes::len).sum()
    }
}

impl From<&Encoded> for v1::SnapshotBytes {
    fn from(encoded: &Encoded) -> Self {
        encoded.message()
    }
}

/// The SHA-256 of each section.
pub(crate) fn hash_sections(sections: &[Bytes]) -> Vec<[u8; 32]> {
    let hash = |section: &Bytes| -> [u8; 32] { Sha256::digest(section).into() };
    sections.iter().map(hash).collect()
}

/// SHA-256 over the domain tag, the format, the number of sections, then length and hash of
/// each. Numbers are big-endian: format and count in 4 bytes, lengths in 8.
pub(crate) fn checksum<'a>(
    format: u32,
    sections: impl ExactSizeIterator<Item = (usize, &'a [u8; 32])>,
) -> Checksum {
    let mut hasher = Sha256::new();
    hasher.update(DOMAIN);
    hasher.update(format.to_be_bytes());
    hasher.update((sections.len() as u32).to_be_bytes());
    for (length, hash) in sections {
        hasher.update((length as u64).to_be_bytes());
        hasher.update(hash);
    }
    Checksum(hasher.finalize().into())
}

/// What a receiver expects of the next snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Expect<'a> {
    /// The expected cluster. `None` until the receiver learns it from its first snapshot.
    pub cluster_id: Option<ClusterId>,
    /// The requested ring.
    pub ring: &'a RingName,
    /// The receiver's current snapshot. Only newer ones are accepted.
    pub held: Option<(Generation, Epoch, Checksum)>,
}

/// Why a snapshot was rejected. The receiver keeps its current snapshot, counts the error by
/// [`DecodeError::kind`], logs it and retries with backoff.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The snapshot is empty or exceeds the size limit.
    #[error("snapshot has {found} bytes in {sections} sections, expected 1 to {limit} bytes")]
    Length {
        /// Bytes found over all sections.
        found: usize,
        /// Sections found.
        sections: usize,
        /// The size limit in bytes.
        limit: usize,
    },
    /// The bytes do not match their checksum.
    #[error("snapshot checksum mismatch: sections hash to {found}, expected {expected}")]
    Checksum {
        /// The checksum of the received bytes.
        found: Checksum,
        /// The checksum that the message carries, or zeroes if it is not 32 bytes long.
        expected: Checksum,
    },
    /// The format is newer than this build supports.
    #[error(
        "snapshot format {found} needs a newer version of Annulus, this one reads format {expected}; upgrade this program"
    )]
    Format {
        /// The snapshot's format.
        found: u32,
        /// The format that this build reads.
        expected: u32,
    },
    /// The snapshot belongs to another cluster.
    #[error("snapshot belongs to cluster {found}, expected {expected}; check the endpoints")]
    Cluster {
        /// The snapshot's cluster.
        found: ClusterId,
        /// The receiver's cluster.
        expected: ClusterId,
    },
    /// The snapshot belongs to another ring.
    #[error("snapshot belongs to ring {found}, expected {expected}")]
    Ring {
        /// The snapshot's ring.
        found: String,
        /// The requested ring.
        expected: RingName,
    },
    /// The receiver already has this snapshot or a newer one.
    #[error("snapshot epoch {found_generation}/{found} is not newer than {held_generation}/{held}")]
    NotNewer {
        /// The received generation.
        found_generation: Generation,
        /// The received epoch.
        found: Epoch,
        /// The receiver's current generation.
        held_generation: Generation,
        /// The receiver's current epoch.
        held: Epoch,
    },
    /// One epoch has two checksums, which violates the invariant EPOCH-UNIQUE.
    #[error(
        "FORK: snapshot epoch {generation}/{epoch} has checksum {found}, but the local copy of that \
     epoch has {held}"
    )]
    Fork {
        /// The generation of both snapshots.
        generation: Generation,
        /// The epoch of both snapshots.
        epoch: Epoch,
        /// The received snapshot's checksum.
        found: Checksum,
        /// The current snapshot's checksum.
        held: Checksum,
    },
    /// The next epoch names a predecessor other than the current snapshot, which violates EPOCH-CHAIN.
    #[error(
        "snapshot epoch {generation}/{epoch} names predecessor {found}, but the current \
         snapshot has checksum {held}"
    )]
    Predecessor {
        /// The received generation.
        generation: Generation,
        /// The received epoch.
        epoch: Epoch,
        /// The received snapshot's `previous_checksum`.
        found: Checksum,
        /// The current snapshot's checksum.
        held: Checksum,
    },
    /// This build does not know the ring's hash algorithm.
    #[error("snapshot epoch {epoch}: {source}; upgrade this program")]
    UnknownHash {
        /// The snapshot's epoch.
        epoch: Epoch,
        /// The error, which names the algorithm.
        source: annulus_ring::hash::UnknownHash,
    },
    /// This build does not know the snapshot's layout kind.
    #[error("snapshot epoch {epoch}: unknown layout {found}; upgrade this program")]
    UnknownLayout {
        /// The snapshot's epoch.
        epoch: Epoch,
        /// The wire value of the layout kind.
        found: i32,
    },
    /// The layout strategy is unknown. Only [`placement`] returns this; routing still works.
    #[error("snapshot epoch {epoch}: unknown layout strategy {found:?}; upgrade this program")]
    UnknownStrategy {
        /// The snapshot's epoch.
        epoch: Epoch,
        /// The strategy's name.
        found: String,
    },
    /// A read set includes a member whose state this build does not know, and so counts as not serving.
    #[error(
        "snapshot epoch {epoch}: slot {slot} is read from {node}, which has unknown state \
         {found}; upgrade this program"
    )]
    UnknownState {
        /// The snapshot's epoch.
        epoch: Epoch,
        /// A slot whose read set names the member.
        slot: Slot,
        /// The member.
        node: annulus_ring::NodeId,
        /// The wire value of the state.
        found: i32,
    },
    /// A section is not a valid protobuf message of the expected type.
    #[error("snapshot section {section}: {source}")]
    Section {
        /// The section's index, from 0.
        section: usize,
        /// The protobuf decoding error.
        source: prost::DecodeError,
    },
    /// A field has an invalid value.
    #[error("snapshot section {section}: {source}")]
    Field {
        /// The section's index, from 0.
        section: usize,
        /// The field and what is wrong with it.
        source: ConvertError,
    },
    /// The sections are inconsistent with each other.
    #[error("snapshot section {section}: {what}")]
    Shape {
        /// The section's index, from 0.
        section: usize,
        /// A description of the inconsistency.
        what: &'static str,
    },
    /// The decoded snapshot fails [`annulus_ring::Snapshot::check`].
    #[error("snapshot epoch {epoch}: {source}")]
    Sense {
        /// The snapshot's epoch.
        epoch: Epoch,
        /// The check that failed.
        source: SnapshotError,
    },
}

impl DecodeError {
    /// A short name of the error, for metrics and logs.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Length { .. } => "length",
            Self::Checksum { .. } => "checksum",
            Self::Format { .. } => "format",
            Self::Cluster { .. } => "cluster",
            Self::Ring { .. } => "ring",
            Self::NotNewer { .. } => "not_newer",
            Self::Fork { .. } => "fork",
            Self::Predecessor { .. } => "predecessor",
            Self::UnknownHash { .. } => "unknown_hash",
            Self::UnknownLayout { .. } => "unknown_layout",
            Self::UnknownStrategy { .. } => "unknown_strategy",
            Self::UnknownState { .. } => "unknown_state",
            Self::Section { .. } | Self::Field { .. } | Self::Shape { .. } => "malformed",
            Self::Sense { .. } => "sense",
        }
    }
}

/// Verifies and decodes a received snapshot. Costs one SHA-256 over the bytes and O(slots x rf).
///
/// Checks, in order: length, checksum, format, cluster, ring, that the epoch is newer, and its
/// predecessor. Then decodes the rest and runs [`annulus_ring::Snapshot::check`]. No section is parsed
/// until the checksum matches.
///
/// # Errors
/// The first check that fails, as [`DecodeError`].
pub fn verify_and_decode(
    message: &v1::SnapshotBytes,
    expect: Expect<'_>,
) -> Result<annulus_ring::Snapshot, DecodeError> {
    verify_and_decode_after(message, expect, None)
}

/// Like [`verify_and_decode`], but neither decodes nor checks again what `known` provides.
pub(crate) fn verify_and_decode_after(
    message: &v1::SnapshotBytes,
    expect: Expect<'_>,
    known: Option<decode::Known<'_>>,
) -> Result<annulus_ring::Snapshot, DecodeError> {
    let header = verify(message, expect)?;
    let changes = known.as_ref().map(|known| (known.base, known.changed));
    let snapshot = decode::decode(message, header, known)?;
    let checked = match changes {
        Some((base, changed)) => snapshot.check_after(base, changed),
        None => snapshot.check(),
    };
    checked.map_err(|source| DecodeError::Sense {
        epoch: snapshot.epoch,
        source,
    })?;
    Ok(snapshot)
}

/// Runs the checks that need no decoded section other than the header.
fn verify(
    message: &v1::SnapshotBytes,
    expect: Expect<'_>,
) -> Result<v1::SnapshotHeader, DecodeError> {
    let found = message.sections.iter().map(Bytes::len).sum();
    let sections = message.sections.len();
    if sections == 0 || found == 0 || found > MAX_MESSAGE_BYTES {
        return Err(DecodeError::Length {
            found,
            sections,
            limit: MAX_MESSAGE_BYTES,
        });
    }

    let hashes = hash_sections(&message.sections);
    let lengths = message.sections.iter().map(Bytes::len);
    let found = checksum(message.format, lengths.zip(&hashes));
    if found.0[..] != message.checksum[..] {
        let expected = message.checksum[..]
            .try_into()
            .map(Checksum)
            .unwrap_or_default();
        return Err(DecodeError::Checksum { found, expected });
    }

    decode::format(message.format)?;
    let header = decode::section::<v1::SnapshotHeader>(message, 0)?;
    decode::format(header.format)?;
    let cluster_id = decode::field(
        0,
        crate::convert::cluster_id("cluster_id", &header.cluster_id),
    )?;
    if let Some(expected) = expect.cluster_id.filter(|expected| *expected != cluster_id) {
        return Err(DecodeError::Cluster {
            found: cluster_id,
            expected,
        });
    }
    if header.ring != expect.ring.as_str() {
        let expected = expect.ring.clone();
        return Err(DecodeError::Ring {
            found: header.ring,
            expected,
        });
    }
    if let Some(held) = expect.held {
        newer(&header, found, held)?;
    }
    Ok(header)
}

/// Checks that the snapshot is newer than the current one, and names it as predecessor if the epochs are
/// consecutive.
fn newer(
    header: &v1::SnapshotHeader,
    checksum: Checksum,
    (held_generation, held, held_checksum): (Generation, Epoch, Checksum),
) -> Result<(), DecodeError> {
    let (generation, epoch) = (Generation(header.generation), Epoch(header.epoch));
    if (generation, epoch) == (held_generation, held) && checksum != held_checksum {
        let (found, held) = (checksum, held_checksum);
        return Err(DecodeError::Fork {
            generation,
            epoch,
            found,
            held,
        });
    }
    if (generation, epoch) <= (held_generation, held) {
        let (found_generation, found) = (generation, epoch);
        return Err(DecodeError::NotNewer {
            found_generation,
            found,
            held_generation,
            held,
        });
    }
    if generation == held_generation && epoch == held.next() {
        let previous = decode::previous_checksum(header)?;
        if previous != held_checksum {
            let (found, held) = (previous, held_checksum);
            return Err(DecodeError::Predecessor {
                generation,
                epoch,
                found,
                held,
            });
        }
    }
    Ok(())
}
