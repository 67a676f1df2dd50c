//! Decodes a snapshot from sections whose checksum is already verified.

use annulus_ring::{
    Checksum, ClusterId, Epoch, Generation, Handle, HashName, Incarnation, Layout, List, Member,
    MemberState, NodeId, Replication, Slot, SlotChange, SlotTable, Snapshot, Step, Transition,
    TransitionId,
    node::MAX_MEMBERS,
    slots::{MAX_RF, SLOT_BITS},
    snapshot::FORMAT,
};
use prost::Message;

use super::{DecodeError, HASH_TAGS, SLOTS_PER_SECTION};
use crate::{
    convert::{self, ConvertError},
    packing, v1,
};

/// Checks that this build can read the format.
pub(super) fn format(found: u32) -> Result<(), DecodeError> {
    if found == FORMAT {
        Ok(())
    } else {
        Err(DecodeError::Format {
            found,
            expected: FORMAT,
        })
    }
}

/// The error for a section that is inconsistent with the others.
pub(super) fn shape(section: usize, what: &'static str) -> DecodeError {
    DecodeError::Shape { section, what }
}

/// Adds the section index to a field's error.
pub(super) fn field<T>(section: usize, value: Result<T, ConvertError>) -> Result<T, DecodeError> {
    value.map_err(|source| DecodeError::Field { section, source })
}

/// Decodes the section at index `at`.
pub(super) fn section<M: Message + Default>(
    message: &v1::SnapshotBytes,
    at: usize,
) -> Result<M, DecodeError> {
    let Some(bytes) = message.sections.get(at) else {
        return Err(shape(at, "missing"));
    };
    M::decode(bytes.clone()).map_err(|source| DecodeError::Section {
        section: at,
        source,
    })
}

/// The checksum of the previous epoch, according to the header.
pub(super) fn previous_checksum(header: &v1::SnapshotHeader) -> Result<Checksum, DecodeError> {
    field(
        0,
        convert::checksum("previous_checksum", &header.previous_checksum),
    )
}

/// What the caller already has from applying a delta, so that it need not be decoded or checked again.
pub(crate) struct Known<'a> {
    /// The valid snapshot to which the delta was applied.
    pub base: &'a Snapshot,
    /// For each member section, the base's member if the section is unchanged.
    pub members: &'a [Option<&'a Member>],
    /// The slots whose replica sets may differ from the base's, in order.
    pub changed: &'a [Slot],
    pub slots: SlotTable,
    /// The target of the running transition. Empty if there is none.
    pub target: Vec<SlotChange>,
}

/// Decodes the sections that follow an already verified header.
pub(super) fn decode(
    message: &v1::SnapshotBytes,
    header: v1::SnapshotHeader,
    known: Option<Known<'_>>,
) -> Result<Snapshot, DecodeError> {
    let epoch = Epoch(header.epoch);
    let layout = empty_layout(&header, epoch)?;
    let mut reader = Reader {
        message,
        next: 1,
        rf: layout.replication.rf.into(),
    };

    let unchanged = known.as_ref().map_or(&[][..], |known| known.members);
    let (members, unknown_state_members) = reader.members(&header, unchanged)?;
    let (slots, target) = match known {
        Some(known) => {
            reader.next += known.slots.slot_count().div_ceil(SLOTS_PER_SECTION);
            reader.next += known.target.len().div_ceil(SLOTS_PER_SECTION);
            (known.slots, Some(known.target))
        }
        None => (reader.slots(layout.slots)?, None),
    };
    let transition = match &header.transition {
        Some(transition) => Some(reader.transition(transition, slots.slot_count(), target)?),
        None => None,
    };
    if reader.next != message.sections.len() {
        return Err(shape(reader.next, "unexpected extra section"));
    }

    let snapshot = Snapshot {
        format: header.format,
        cluster_id: ClusterId(field(0, convert::id128("cluster_id", &header.cluster_id))?),
        ring: field(0, convert::ring_name("ring", &header.ring))?,
        generation: Generation(header.generation),
        epoch,
        previous_checksum: previous_checksum(&header)?,
        created_at_ms: header.created_at_ms,
        layout: Layout { slots, ..layout }.with_hash_tags(header.hash.ends_with(HASH_TAGS)),
        members,
        transition,
    };
    for unknown in unknown_state_members {
        unknown.must_not_serve(&snapshot)?;
    }
    Ok(snapshot)
}

/// Builds the layout that the header describes, with empty replica sets.
fn empty_layout(header: &v1::SnapshotHeader, epoch: Epoch) -> Result<Layout, DecodeError> {
    match v1::LayoutKind::try_from(header.layout) {
        Ok(v1::LayoutKind::Slots) => {}
        Ok(v1::LayoutKind::Unspecified | v1::LayoutKind::Tokens) | Err(_) => {
            return Err(DecodeError::UnknownLayout {
                epoch,
                found: header.layout,
            });
        }
    }
    let hash: HashName = header
        .hash
        .strip_suffix(HASH_TAGS)
        .unwrap_or(&header.hash)
        .parse()
        .map_err(|source| DecodeError::UnknownHash { epoch, source })?;
    let replication = replication(header.rf, header.w, header.r)?;
    let bits = small("slot_bits", header.slot_bits, "1 to 20", *SLOT_BITS.end())?;
    Ok(Layout {
        placement_version: header.placement_version,
        hash,
        seed: header.seed,
        replication,
        slots: SlotTable::empty(bits, replication.rf),
    })
}

/// A member in a state that this build does not know.
struct UnknownStateMember {
    handle: Handle,
    node: NodeId,
    state: i32,
}

impl UnknownStateMember {
    /// Rejects the snapshot if a read set includes this member. It counts as not serving, and a client
    /// must never decide by itself to route around a replica.
    fn must_not_serve(self, snapshot: &Snapshot) -> Result<(), DecodeError> {
        let reads = |slot: &Slot| snapshot.sets(*slot).read_set().contains(&self.handle);
        match snapshot.layout.slots.slots().find(reads) {
            None => Ok(()),
            Some(slot) => {
                let (epoch, node, found) = (snapshot.epoch, self.node, self.state);
                Err(DecodeError::UnknownState {
                    epoch,
                    slot,
                    node,
                    found,
                })
            }
        }
    }
}

/// Reads the sections in order.
struct Reader<'a> {
    message: &'a v1::SnapshotBytes,
    next: usize,
    rf: usize,
}

impl Reader<'_> {
    fn take<M: Message + Default>(&mut self) -> Result<(usize, M), DecodeError> {
        let at = self.next;
        self.next += 1;
        Ok((at, section(self.message, at)?))
    }

    fn members(
        &mut self,
        header: &v1::SnapshotHeader,
        unchanged: &[Option<&Member>],
    ) -> Result<(Vec<Member>, Vec<UnknownStateMember>), DecodeError> {
        let count = header.member_count as usize;
        if count > MAX_MEMBERS || count >= self.message.sections.len() {
            return Err(shape(0, "more members than sections"));
        }
        let (mut members, mut unknown_state_members) = (Vec::with_capacity(count), Vec::new());
        for index in 0..count {
            // `Joining` may stand for an unknown state, which must be checked against each new table.
            if let Some(Some(member)) = unchanged.get(index)
                && member.state != MemberState::Joining
            {
                members.push((*member).clone());
                self.next += 1;
                continue;
            }
            let (at, found) = self.take::<MemberSection>()?;
            let (member, known) = member(at, &found)?;
            if !known {
                let (handle, node) = (member.handle, member.node_id.clone());
                unknown_state_members.push(UnknownStateMember {
                    handle,
                    node,
                    state: found.state,
                });
            }
            members.push(member);
        }
        Ok((members, unknown_state_members))
    }

    fn slots(&mut self, mut table: SlotTable) -> Result<SlotTable, DecodeError> {
        let mut first = 0;
        while first < table.slot_count() {
            let (at, found) = self.take::<v1::SlotSection>()?;
            let count = SLOTS_PER_SECTION.min(table.slot_count() - first);
            if (found.first as usize, found.count as usize) != (first, count) {
                return Err(shape(at, "unexpected slot range"));
            }
            let mut slot = Slot(found.first);
            lists(at, &found.handles, (found.bits, self.rf), count, |list| {
                table.set(slot, &list);
                slot.0 += 1;
            })?;
            first += count;
        }
        Ok(table)
    }

    fn transition(
        &mut self,
        header: &v1::TransitionHeader,
        slot_count: usize,
        known: Option<Vec<SlotChange>>,
    ) -> Result<Transition, DecodeError> {
        let step = u8::try_from(header.step).ok().and_then(Step::from_number);
        let wrong = ConvertError::Value {
            field: "transition.step",
            found: header.step.into(),
            expected: "1 to 7, or 9",
        };
        let step = field(0, step.ok_or(wrong))?;
        let replication = match &header.replication {
            Some(new) => Some(replication(new.rf, new.w, new.r)?),
            None => None,
        };
        let changed = header.changed_slots as usize;
        if changed > slot_count {
            return Err(shape(0, "more changed slots than slots"));
        }
        let rf = replication.map_or(self.rf, |new| new.rf.into());
        let target = match known {
            Some(target) if target.len() == changed => target,
            Some(_) => return Err(shape(0, "number of changed slots differs from the header")),
            None => self.target(changed, rf)?,
        };
        Ok(Transition {
            id: TransitionId(header.id),
            step,
            target,
            replication,
        })
    }

    /// Reads the new replica sets of a transition's `changed` slots.
    fn target(&mut self, changed: usize, rf: usize) -> Result<Vec<SlotChange>, DecodeError> {
        let mut target = Vec::with_capacity(changed);
        while target.len() < changed {
            let (at, found) = self.take::<v1::TargetSection>()?;
            let count = SLOTS_PER_SECTION.min(changed - target.len());
            if found.slots.len() != count {
                return Err(shape(at, "unexpected number of changed slots"));
            }
            let mut slots = found.slots.iter();
            lists(at, &found.handles, (found.bits, rf), count, |to| {
                target.extend(slots.next().map(|slot| SlotChange {
                    slot: Slot(*slot),
                    to,
                }));
            })?;
        }
        Ok(target)
    }
}

/// Unpacks `count` replica sets, and adds the section index to any error.
fn lists(
    section: usize,
    handles: &[u8],
    (bits, rf): (u32, usize),
    count: usize,
    take: impl FnMut(List),
) -> Result<(), DecodeError> {
    packing::unpack(handles, bits, rf, count, take)
        .map_err(|damage| shape(section, damage.as_str()))
}

/// Checks the bounds of rf, w and r before any allocation depends on them.
fn replication(rf: u32, w: u32, r: u32) -> Result<Replication, DecodeError> {
    Ok(Replication {
        rf: small("rf", rf, "1 to 7", MAX_RF)?,
        w: small("w", w, "1 to 7", MAX_RF)?,
        r: small("r", r, "1 to 7", MAX_RF)?,
    })
}

fn small(
    field: &'static str,
    found: u32,
    expected: &'static str,
    limit: u8,
) -> Result<u8, DecodeError> {
    let value = u8::try_from(found)
        .ok()
        .filter(|value| (1..=limit).contains(value));
    let wrong = ConvertError::Value {
        field,
        found: found.into(),
        expected,
    };
    self::field(0, value.ok_or(wrong))
}

/// The fields of [`v1::MemberSection`] that routing needs. Decoding skips the tokens in O(1).
#[derive(Message)]
struct MemberSection {
    #[prost(string, tag = "1")]
    node_id: String,
    #[prost(uint64, tag = "2")]
    incarnation: u64,
    #[prost(uint32, tag = "3")]
    handle: u32,
    #[prost(string, tag = "4")]
    zone: String,
    #[prost(uint32, tag = "5")]
    weight: u32,
    #[prost(string, tag = "6")]
    endpoint: String,
    #[prost(int32, tag = "7")]
    state: i32,
    #[prost(int32, tag = "8")]
    availability: i32,
}

/// Converts a member, and returns whether this build knows its state.
fn member(at: usize, found: &MemberSection) -> Result<(Member, bool), DecodeError> {
    let state = field(at, convert::member_state("state", found.state))?;
    let handle = u16::try_from(found.handle)
        .map(Handle)
        .map_err(|_| ConvertError::Value {
            field: "handle",
            found: found.handle.into(),
            expected: "0 to 65534",
        });
    let member = Member {
        node_id: field(at, convert::node_id("node_id", &found.node_id))?,
        incarnation: Incarnation(found.incarnation),
        handle: field(at, handle)?,
        zone: field(at, convert::zone("zone", &found.zone))?,
        weight: field(at, convert::weight("weight", found.weight))?,
        endpoint: field(at, convert::endpoint("endpoint", &found.endpoint))?,
        // An unknown state becomes `Joining`, in which a member serves and receives nothing.
        state: state.unwrap_or(MemberState::Joining),
        availability: field(
            at,
            convert::availability("availability", found.availability),
        )?,
    };
    Ok((member, state.is_some()))
}
