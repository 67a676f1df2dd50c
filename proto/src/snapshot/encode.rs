//! Encodes a snapshot into sections. Equal snapshots give equal bytes on every server.

use annulus_ring::{
    List, Member, NodeId, Placement, Slot, SlotChange, SlotTable, Snapshot, Strategy, placement,
};
use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::{Encoded, HASH_TAGS, SLOTS_PER_SECTION, checksum};
use crate::{convert, packing::pack, v1};

/// An earlier snapshot, whose unchanged sections a later one shares.
#[derive(Clone, Copy, Debug)]
pub struct Previous<'a> {
    /// The earlier snapshot.
    pub snapshot: &'a Snapshot,
    /// Its placement.
    pub placement: &'a Placement,
    /// The encoding of both.
    pub encoded: &'a Encoded,
}

/// Encodes and hashes a snapshot with its strategy, tokens, buckets and service addresses.
/// O(members + tokens + slots x rf).
#[must_use]
pub fn encode(snapshot: &Snapshot, placement: &Placement) -> Encoded {
    encode_after(None, snapshot, placement)
}

/// The same result as [`encode`]. Only the sections that differ from those of `previous` are encoded and
/// hashed, and the others are merely compared.
#[must_use]
pub fn encode_after(
    previous: Option<Previous<'_>>,
    snapshot: &Snapshot,
    placement: &Placement,
) -> Encoded {
    let mut encoder = Encoder {
        previous,
        sections: Vec::new(),
        hashes: Vec::new(),
    };
    encoder.push(None, || section(&header(snapshot, placement)));
    encoder.members(&snapshot.members, placement);
    encoder.slots(&snapshot.layout.slots);
    encoder.target(snapshot);
    let Encoder {
        sections, hashes, ..
    } = encoder;
    let lengths = sections.iter().map(Bytes::len);
    Encoded {
        checksum: checksum(snapshot.format, lengths.zip(&hashes)),
        sections,
        hashes,
        format: snapshot.format,
        transition: snapshot.transition.as_ref().map(|transition| transition.id),
    }
}

struct Encoder<'a> {
    previous: Option<Previous<'a>>,
    sections: Vec<Bytes>,
    hashes: Vec<[u8; 32]>,
}

impl Encoder<'_> {
    /// Adds the previous snapshot's section at index `same`, or else a new one.
    fn push(&mut self, same: Option<usize>, encode: impl FnOnce() -> Bytes) {
        if let Some((at, previous)) = same.zip(self.previous) {
            self.sections.push(previous.encoded.sections[at].clone());
            self.hashes.push(previous.encoded.hashes[at]);
        } else {
            let section = encode();
            self.hashes.push(Sha256::digest(&section).into());
            self.sections.push(section);
        }
    }

    fn members(&mut self, members: &[Member], placement: &Placement) {
        let (old_members, old_placement) = match self.previous {
            Some(previous) => (&previous.snapshot.members[..], previous.placement),
            None => (&[][..], placement),
        };
        let is_placed_alike = |node: &NodeId| {
            old_placement.tokens.get(node) == placement.tokens.get(node)
                && old_placement.buckets.get(node) == placement.buckets.get(node)
                && old_placement.services.get(node) == placement.services.get(node)
                && old_placement.received.get(node) == placement.received.get(node)
        };
        let mut old = old_members.iter().zip(1..).peekable();
        for member in members {
            let node = &member.node_id;
            while old.next_if(|(gone, _)| gone.node_id < *node).is_some() {}
            let same = old
                .next_if(|(before, _)| before.node_id == *node)
                .filter(|(before, _)| *before == member && is_placed_alike(node));
            self.push(same.map(|(_, at)| at), || member_section(member, placement));
        }
    }

    fn slots(&mut self, table: &SlotTable) {
        let mut same = vec![None; table.slot_count().div_ceil(SLOTS_PER_SECTION)];
        if let Some(Previous { snapshot, .. }) = self.previous
            && let old = &snapshot.layout.slots
            && (old.bits(), old.rf()) == (table.bits(), table.rf())
        {
            let first = 1 + snapshot.members.len();
            same = (first..first + same.len()).map(Some).collect();
            for change in placement::diff(old, table) {
                same[change.slot.index() / SLOTS_PER_SECTION] = None;
            }
        }
        for (at, same) in same.into_iter().enumerate() {
            self.push(same, || slot_section(table, at * SLOTS_PER_SECTION));
        }
    }

    fn target(&mut self, snapshot: &Snapshot) {
        let Some(transition) = &snapshot.transition else {
            return;
        };
        let rf = target_rf(snapshot);
        let previous = self
            .previous
            .filter(|previous| target_rf(previous.snapshot) == rf);
        let mut old = previous.into_iter().flat_map(|previous| {
            let running = previous.snapshot.transition.iter();
            let chunks = running.flat_map(|running| running.target.chunks(SLOTS_PER_SECTION));
            chunks.zip(first_target_section(previous.snapshot)..)
        });
        for chunk in transition.target.chunks(SLOTS_PER_SECTION) {
            let same = old.next().filter(|(before, _)| *before == chunk);
            self.push(same.map(|(_, at)| at), || {
                section(&target_section(chunk, rf))
            });
        }
    }
}

/// The number of handles to which the target's replica sets are padded.
fn target_rf(snapshot: &Snapshot) -> usize {
    let new = snapshot.transition.as_ref().and_then(|new| new.replication);
    new.map_or(snapshot.layout.slots.rf(), |new| new.rf).into()
}

/// The index of the section that follows the header, the members and the slots.
pub(crate) fn first_target_section(snapshot: &Snapshot) -> usize {
    let slots = snapshot.layout.slots.slot_count();
    1 + snapshot.members.len() + slots.div_ceil(SLOTS_PER_SECTION)
}

fn section(message: &impl prost::Message) -> Bytes {
    message.encode_to_vec().into()
}

fn member_section(member: &Member, placement: &Placement) -> Bytes {
    let tokens = placement.tokens.get(&member.node_id).into_iter().flatten();
    let received = placement.received.get(&member.node_id);
    section(&v1::MemberSection {
        received_generation: received.map_or(0, |(generation, _)| generation.0),
        received_counter: received.map_or(0, |(_, counter)| *counter),
        tokens: tokens.map(|token| token.0).collect(),
        bucket: placement.buckets.get(&member.node_id).copied(),
        service: placement
            .services
            .get(&member.node_id)
            .map(ToString::to_string)
            .unwrap_or_default(),
        ..member.into()
    })
}

fn header(snapshot: &Snapshot, placement: &Placement) -> v1::SnapshotHeader {
    let (layout, strategy) = (&snapshot.layout, placement.strategy);
    v1::SnapshotHeader {
        format: snapshot.format,
        cluster_id: convert::id128_bytes(snapshot.cluster_id.0),
        ring: snapshot.ring.to_string(),
        generation: snapshot.generation.0,
        epoch: snapshot.epoch.0,
        previous_checksum: convert::checksum_bytes(snapshot.previous_checksum),
        created_at_ms: snapshot.created_at_ms,
        placement_version: layout.placement_version,
        hash: layout.hash.to_string() + if layout.hash_tags() { HASH_TAGS } else { "" },
        seed: layout.seed,
        rf: layout.replication.rf.into(),
        w: layout.replication.w.into(),
        r: layout.replication.r.into(),
        layout: v1::LayoutKind::Slots.into(),
        slot_bits: layout.slots.bits().into(),
        // Members are at most 10,000 and changed slots at most 2^20.
        member_count: snapshot.members.len() as u32,
        transition: snapshot
            .transition
            .as_ref()
            .map(|transition| v1::TransitionHeader {
                id: transition.id.0,
                step: transition.step.number().into(),
                changed_slots: transition.target.len() as u32,
                finished_slots: placement.finished_slots as u32,
                replication: transition.replication.map(|new| v1::ReplicationHeader {
                    rf: new.rf.into(),
                    w: new.w.into(),
                    r: new.r.into(),
                }),
            }),
        signature: Bytes::new(),
        // Servers of every version must compute the same checksum for a slots ring.
        strategy: match strategy {
            Strategy::Slots => String::new(),
            other => other.name().to_owned(),
        },
        token_count: match strategy {
            Strategy::Tokens { count } => count,
            _ => 0,
        },
    }
}

/// Encodes the slot section that starts at `first`, a multiple of [`SLOTS_PER_SECTION`].
pub(crate) fn slot_section(table: &SlotTable, first: usize) -> Bytes {
    let count = SLOTS_PER_SECTION.min(table.slot_count() - first);
    let (first, count) = (first as u32, count as u32);
    let lists = (first..first + count).map(|slot| table.list(Slot(slot)));
    let (bits, handles) = pack(lists, usize::from(table.rf()));
    section(&v1::SlotSection {
        first,
        count,
        bits,
        handles,
    })
}

/// Encodes the sections of a transition's target replica sets.
pub(crate) fn target_sections(target: &[SlotChange], rf: usize) -> impl Iterator<Item = Bytes> {
    let chunks = target.chunks(SLOTS_PER_SECTION);
    chunks.map(move |chunk| section(&target_section(chunk, rf)))
}

fn target_section(changes: &[SlotChange], rf: usize) -> v1::TargetSection {
    let (bits, handles) = pack(changes.iter().map(|change| List::as_slice(&change.to)), rf);
    v1::TargetSection {
        slots: changes.iter().map(|change| change.slot.0).collect(),
        bits,
        handles,
    }
}
