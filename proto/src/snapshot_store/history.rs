//! Reads the history of a slot or transition from the stored epochs, decoding only the sections needed.

use std::collections::BTreeMap;

use annulus_ring::{Epoch, Generation, Handle, NodeId, RingName, Slot, TransitionId};
use prost::Message;

use super::{History, SectionHash, SnapshotStore, StoredSnapshot};
use crate::{packing, snapshot::SLOTS_PER_SECTION, v1};

/// A slot's replica set, starting at a given epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptList {
    /// The generation of `epoch`.
    pub generation: Generation,
    /// The first stored epoch with this replica set.
    pub epoch: Epoch,
    /// When that epoch was created, as Unix time in ms. For display only.
    pub created_at_ms: u64,
    /// The replicas, owner first.
    pub nodes: Vec<NodeId>,
    /// The transition that ran at this epoch.
    pub transition: Option<TransitionId>,
    /// The transition that ran at the previous stored epoch.
    pub transition_before: Option<TransitionId>,
}

impl SnapshotStore {
    /// A slot's successive replica sets, starting at the oldest stored epoch. They come from the slot
    /// table, so a transition's target appears only when it ends. Empty for an unknown ring. Costs
    /// O(stored epochs), plus unpacking one slot section for each epoch that changed it.
    #[must_use]
    pub fn lists(&self, ring: &RingName, slot: Slot) -> Vec<KeptList> {
        let Some(history) = self.rings.get(ring) else {
            return Vec::new();
        };
        let mut reader = Reader {
            history,
            slot,
            lists: BTreeMap::new(),
        };
        let mut lists: Vec<KeptList> = Vec::new();
        let mut last: Option<(Vec<Handle>, Generation)> = None;
        let mut transition_before = None;
        for kept in &history.epochs {
            // Skip an epoch that cannot be decoded, because no watcher could have accepted it.
            let Some((header, handles)) = reader.list(kept) else {
                continue;
            };
            let found = (handles, kept.generation);
            if last.as_ref() != Some(&found)
                && let Some(nodes) = reader.names(kept, &header, &found.0)
            {
                lists.push(KeptList {
                    generation: kept.generation,
                    epoch: kept.epoch,
                    created_at_ms: header.created_at_ms,
                    nodes,
                    transition: kept.transition,
                    transition_before,
                });
            }
            last = Some(found);
            transition_before = kept.transition;
        }
        lists
    }

    /// A transition's first stored epoch and the epoch that ended it. `None` if not stored or not ended.
    #[must_use]
    pub fn transition(&self, ring: &RingName, id: TransitionId) -> (Option<Epoch>, Option<Epoch>) {
        let Some(history) = self.rings.get(ring) else {
            return (None, None);
        };
        let runs = |kept: &StoredSnapshot| kept.transition == Some(id);
        let mut epochs = history.epochs.iter().skip_while(|kept| !runs(kept));
        let first = epochs.next().map(|kept| kept.epoch);
        let end = epochs.find(|kept| !runs(kept)).map(|kept| kept.epoch);
        (first, end)
    }
}

/// Reads one slot from many epochs, and unpacks each distinct section only once.
struct Reader<'a> {
    history: &'a History,
    slot: Slot,
    lists: BTreeMap<SectionHash, Option<Vec<Handle>>>,
}

impl Reader<'_> {
    fn section<M: Message + Default>(&self, hash: &SectionHash) -> Option<M> {
        M::decode(self.history.sections.get(hash)?.bytes.clone()).ok()
    }

    fn list(&mut self, kept: &StoredSnapshot) -> Option<(v1::SnapshotHeader, Vec<Handle>)> {
        let header: v1::SnapshotHeader = self.section(kept.sections.first()?)?;
        let chunk = self.slot.index() / SLOTS_PER_SECTION;
        // The slot sections follow the header and the members.
        let hash = kept
            .sections
            .get(1 + header.member_count as usize + chunk)?;
        if let Some(known) = self.lists.get(hash) {
            return Some((header, known.clone()?));
        }
        let list = self.unpack(hash, header.rf as usize);
        self.lists.insert(*hash, list.clone());
        Some((header, list?))
    }

    fn unpack(&self, hash: &SectionHash, rf: usize) -> Option<Vec<Handle>> {
        let section: v1::SlotSection = self.section(hash)?;
        let place = self.slot.0.checked_sub(section.first)?;
        if place >= section.count {
            return None;
        }
        let (mut at, mut found) = (0, None);
        let count = section.count as usize;
        packing::unpack(&section.handles, section.bits, rf, count, |list| {
            if at == place {
                found = Some(list.to_vec());
            }
            at += 1;
        })
        .ok()?;
        found
    }

    fn names(
        &self,
        kept: &StoredSnapshot,
        header: &v1::SnapshotHeader,
        handles: &[Handle],
    ) -> Option<Vec<NodeId>> {
        let members: BTreeMap<u32, String> = kept
            .sections
            .iter()
            .skip(1)
            .take(header.member_count as usize)
            .filter_map(|hash| self.section::<v1::MemberSection>(hash))
            .map(|member| (member.handle, member.node_id))
            .collect();
        handles
            .iter()
            .map(|handle| NodeId::new(members.get(&handle.0.into())?.as_str()).ok())
            .collect()
    }
}
