//! The epochs that were decoded lately, so that a page or a delta needs no decoding of its own.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    ops::Range,
    sync::Arc,
};

use annulus_proto::{snapshot, v1};
use annulus_ring::{Handle, RingName, Slot, Snapshot};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::OnceCell;

use super::decode_stored;
use crate::api::{count, run_blocking, status::ApiError};

const MAX_EPOCHS: usize = 64;
/// The encoded size of all epochs but the one that was used last. Decoded, they take a few times as much.
const MAX_BYTES: usize = 8 << 20;

/// `None` inside if the bytes are invalid.
type Shared = Arc<OnceCell<Option<Arc<DecodedEpoch>>>>;

/// In the order of their last use, the latest first.
#[derive(Default)]
pub(crate) struct DecodedEpochs(Mutex<VecDeque<Entry>>);

struct Entry {
    checksum: Bytes,
    size: usize,
    epoch: Shared,
}

pub(super) struct DecodedEpoch {
    /// A response without slots, and without the members' tokens.
    outline: v1::DecodedSnapshot,
    tokens: Vec<Vec<u64>>,
    pub(super) snapshot: Snapshot,
    targets: BTreeMap<Slot, Vec<Handle>>,
}

impl DecodedEpochs {
    /// Concurrent callers share one decoding. `None` if `bytes` are invalid.
    pub(super) async fn get(
        &self,
        ring: RingName,
        bytes: v1::SnapshotBytes,
    ) -> Result<Option<Arc<DecodedEpoch>>, ApiError> {
        let epoch: Shared = self.entry(&bytes);
        let decode = || run_blocking(move || DecodedEpoch::new(&ring, &bytes).map(Arc::new));
        epoch.get_or_try_init(decode).await.cloned()
    }

    fn entry(&self, bytes: &v1::SnapshotBytes) -> Shared {
        let mut entries = self.0.lock();
        let found = entries
            .iter()
            .position(|entry| entry.checksum == bytes.checksum);
        let entry = found.and_then(|at| entries.remove(at));
        let entry = entry.unwrap_or_else(|| Entry {
            checksum: Bytes::copy_from_slice(&bytes.checksum),
            size: bytes.sections.iter().map(Bytes::len).sum(),
            epoch: Shared::default(),
        });
        entries.truncate(MAX_EPOCHS - 1);
        let mut size: usize = 0;
        entries.retain(|older| {
            size += older.size;
            size <= MAX_BYTES
        });
        let epoch = Arc::clone(&entry.epoch);
        entries.push_front(entry);
        epoch
    }
}

impl fmt::Debug for DecodedEpochs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DecodedEpochs").finish_non_exhaustive()
    }
}

impl DecodedEpoch {
    /// Verifies and decodes `bytes`, in O(members + slots).
    fn new(ring: &RingName, bytes: &v1::SnapshotBytes) -> Option<Self> {
        let snapshot = decode_stored(ring, bytes)?;
        let placement = snapshot::placement(bytes).ok()?;
        let mut sections = bytes.sections.iter().cloned();
        let header = v1::SnapshotHeader::decode(sections.next()?).ok()?;
        let mut members: Vec<v1::MemberSection> = sections
            .take(snapshot.members.len())
            .map(|section| v1::MemberSection::decode(section).ok())
            .collect::<Option<_>>()?;
        let tokens = members
            .iter_mut()
            .map(|member| std::mem::take(&mut member.tokens))
            .collect();
        let targets = placement
            .waiting(&snapshot)
            .map(|change| (change.slot, change.to.to_vec()))
            .collect();
        let step = snapshot
            .transition
            .as_ref()
            .map(|transition| transition.step.as_str());
        let outline = v1::DecodedSnapshot {
            cluster_id: snapshot.cluster_id.to_string(),
            ring: header.ring,
            generation: header.generation,
            epoch: header.epoch,
            checksum: hex::encode(&bytes.checksum),
            previous_checksum: snapshot.previous_checksum.to_string(),
            created_at_ms: header.created_at_ms,
            hash: header.hash,
            seed: header.seed,
            layout: placement.strategy.name().to_owned(),
            rf: header.rf,
            w: header.w,
            r: header.r,
            slot_count: count(snapshot.layout.slots.slot_count()),
            step: step.unwrap_or_default().to_owned(),
            members,
            ..v1::DecodedSnapshot::default()
        };
        Some(Self {
            outline,
            tokens,
            snapshot,
            targets,
        })
    }

    /// The response for the slots of `page` that exist. Only the first page has the members' tokens.
    pub(super) fn page(&self, page: Range<u32>) -> v1::DecodedSnapshot {
        let mut response = self.outline.clone();
        if page.start == 0 {
            for (member, tokens) in response.members.iter_mut().zip(&self.tokens) {
                member.tokens.clone_from(tokens);
            }
        }
        let page = page.start..page.end.min(response.slot_count);
        response.next_slot =
            (!page.is_empty() && page.end < response.slot_count).then_some(page.end);
        response.slots = self.slots(page);
        response
    }

    fn slots(&self, page: Range<u32>) -> Vec<v1::decoded_snapshot::Slot> {
        let members: BTreeMap<_, _> = self
            .snapshot
            .members
            .iter()
            .map(|member| (member.handle, member))
            .collect();
        let names = |handles: &[Handle]| {
            let known = handles.iter().filter_map(|handle| members.get(handle));
            known.map(|member| member.node_id.to_string()).collect()
        };
        page.map(Slot)
            .map(|slot| {
                let sets = self.snapshot.sets(slot);
                v1::decoded_snapshot::Slot {
                    slot: Some(slot.0),
                    read_set: names(sets.read_set()),
                    write_set: names(&sets.write_set()),
                    target: names(self.targets.get(&slot).map_or(&[], Vec::as_slice)),
                }
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_epoch_is_shared_until_the_count_or_the_size_of_later_ones_displaces_it() {
        let bytes = |number: usize, size| v1::SnapshotBytes {
            checksum: number.to_string().into(),
            sections: vec![vec![0; size].into()],
            ..Default::default()
        };
        for (later, size, is_kept) in [
            (MAX_EPOCHS - 1, 1, true),
            (MAX_EPOCHS, 1, false),
            (1, 2 * MAX_BYTES, true),
            (2, MAX_BYTES, false),
        ] {
            let epochs = DecodedEpochs::default();
            let first = epochs.entry(&bytes(0, 1));
            for number in 1..=later {
                epochs.entry(&bytes(number, size));
            }
            let again = epochs.entry(&bytes(0, 1));
            assert_eq!(Arc::ptr_eq(&first, &again), is_kept, "{later} of {size}");
        }
    }
}
