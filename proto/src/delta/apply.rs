//! The receiver's side: rebuilds a snapshot's sections from a delta, and has the result verified.

use annulus_ring::{
    Checksum, Epoch, Generation, Member, Slot, SlotChange, SlotTable, Snapshot, placement,
    slots::{MAX_RF, SLOT_BITS},
};
use bytes::Bytes;
use prost::Message as _;

use super::{DeltaError, Held, pairs};
use crate::{
    snapshot::{
        Expect, SLOTS_PER_SECTION,
        decode::Known,
        encode::{first_target_section, slot_section, target_sections},
        verify_and_decode_after,
    },
    v1,
};

fn shape<T>(what: &'static str) -> Result<T, DeltaError> {
    Err(DeltaError::Shape { what })
}

/// Rebuilds and verifies the full snapshot. Unchanged sections come from the base, so they match what the base
/// has decoded.
pub(super) fn apply(
    held: Held<'_>,
    delta: &v1::Delta,
    expect: Expect<'_>,
) -> Result<(v1::SnapshotBytes, Snapshot), DeltaError> {
    starts_from(held, delta)?;
    let (base, slots) = (held.snapshot, &held.snapshot.layout.slots);
    if delta.format != held.bytes.format {
        return shape("format differs from the base snapshot's");
    }
    let header =
        v1::SnapshotHeader::decode(delta.header.clone()).or_else(|_| shape("malformed header"))?;
    debug_assert!(SLOT_BITS.contains(&slots.bits()), "the base was checked");
    if (header.slot_bits, header.rf) != (slots.bits().into(), slots.rf().into()) {
        return shape("k or rf differs from the base snapshot's");
    }

    let mut sections = vec![delta.header.clone()];
    let (member_sections, members): (Vec<_>, Vec<_>) = members(held, delta)?.into_iter().unzip();
    sections.extend(member_sections);
    let (table, changed) = slot_table(held, delta)?;
    sections.extend(slot_sections(held, &table, &changed)?);
    let target = match (&header.transition, &delta.target) {
        (Some(transition), _) => {
            let (target, target_sections) = target(held, delta, transition)?;
            sections.extend(target_sections);
            target
        }
        (None, Some(_)) => return shape("target has no transition"),
        (None, None) => Vec::new(),
    };
    let bytes = v1::SnapshotBytes {
        format: delta.format,
        checksum: delta.checksum.clone(),
        sections,
    };
    let known = Known {
        base,
        members: &members,
        changed: &changed,
        slots: table,
        target,
    };
    let snapshot = verify_and_decode_after(&bytes, expect, Some(known))?;
    Ok((bytes, snapshot))
}

/// The delta's target or else the base's, with its sections.
fn target(
    held: Held<'_>,
    delta: &v1::Delta,
    header: &v1::TransitionHeader,
) -> Result<(Vec<SlotChange>, Vec<Bytes>), DeltaError> {
    let (base, slots) = (held.snapshot, &held.snapshot.layout.slots);
    let rf = match &header.replication {
        Some(new) => usize::try_from(new.rf).unwrap_or(usize::MAX),
        None => slots.rf().into(),
    };
    if !(1..=usize::from(MAX_RF)).contains(&rf) {
        return shape("rf is out of range");
    }
    match (&delta.target, &base.transition) {
        (Some(pairs), _) => {
            let target = pairs::unpack(pairs, rf, slots.slot_count())?;
            let sections = target_sections(&target, rf).collect();
            Ok((target, sections))
        }
        (None, Some(transition)) if usize::from(base.quorums().new.rf) == rf => {
            match held.bytes.sections.get(first_target_section(base)..) {
                Some(sections) => Ok((transition.target.clone(), sections.to_vec())),
                None => shape("base snapshot has no target sections"),
            }
        }
        (None, Some(_)) => {
            shape("rf differs from the base snapshot's, but the replica sets are missing")
        }
        (None, None) => shape("transition has no target"),
    }
}

/// Checks that the delta's base is the current snapshot.
fn starts_from(held: Held<'_>, delta: &v1::Delta) -> Result<(), DeltaError> {
    let checksum = |bytes: &[u8]| bytes.try_into().map(Checksum).unwrap_or_default();
    let base = delta.base.clone().unwrap_or_default();
    let found = (
        Generation(base.generation),
        Epoch(base.epoch),
        &base.checksum,
    );
    let (generation, epoch) = (held.snapshot.generation, held.snapshot.epoch);
    if found == (generation, epoch, &held.bytes.checksum) {
        return Ok(());
    }
    Err(DeltaError::Base {
        found_generation: found.0,
        found: found.1,
        found_checksum: checksum(&base.checksum),
        held_generation: generation,
        held: epoch,
        held_checksum: checksum(&held.bytes.checksum),
    })
}

/// Merges the delta's new, changed and removed members into the base's member sections, by node ID.
/// An unchanged section comes with its decoded member.
fn members<'a>(
    held: Held<'a>,
    delta: &v1::Delta,
) -> Result<Vec<(Bytes, Option<&'a Member>)>, DeltaError> {
    let old = &held.snapshot.members;
    let Some(before) = held.bytes.sections.get(1..=old.len()) else {
        return shape("base snapshot has no member sections");
    };
    let mut new = Vec::with_capacity(delta.members.len());
    for section in &delta.members {
        match v1::MemberSection::decode(section.clone()) {
            Ok(member) => new.push((member.node_id, section)),
            Err(_) => return shape("malformed member"),
        }
    }
    if !new.is_sorted_by(|a, b| a.0 < b.0) || !delta.removed.is_sorted_by(|a, b| a < b) {
        return shape("members out of order or listed twice");
    }
    let mut merged = Vec::with_capacity(old.len() + new.len());
    let (mut new, mut removed) = (new.into_iter().peekable(), delta.removed.iter().peekable());
    for (member, section) in old.iter().zip(before) {
        let id = member.node_id.as_str();
        while let Some((_, section)) = new.next_if(|(other, _)| other.as_str() < id) {
            merged.push((section.clone(), None));
        }
        if removed.next_if(|gone| gone.as_str() == id).is_some() {
            continue;
        }
        match new.next_if(|(other, _)| other == id) {
            Some((_, section)) => merged.push((section.clone(), None)),
            None => merged.push((section.clone(), Some(member))),
        }
    }
    merged.extend(new.map(|(_, section)| (section.clone(), None)));
    if removed.next().is_some() {
        return shape("removes a member that is not in the base snapshot");
    }
    Ok(merged)
}

/// The new table, and the slots that the delta has written in it, in order.
fn slot_table(held: Held<'_>, delta: &v1::Delta) -> Result<(SlotTable, Vec<Slot>), DeltaError> {
    let slots = &held.snapshot.layout.slots;
    let (rf, count) = (usize::from(slots.rf()), slots.slot_count());
    let mut changes = match (delta.settled, &held.snapshot.transition) {
        (true, Some(transition)) if held.snapshot.quorums().new.rf == slots.rf() => {
            transition.target.clone()
        }
        (true, Some(_)) => return shape("settles a target with a different rf"),
        (true, None) => return shape("settles a target that is not in the base snapshot"),
        (false, _) => Vec::new(),
    };
    if let Some(pairs) = &delta.slots {
        changes.extend(pairs::unpack(pairs, rf, count)?);
    }
    let mut table = slots.clone();
    placement::apply(&mut table, &changes);
    let mut changed: Vec<Slot> = changes.iter().map(|change| change.slot).collect();
    changed.sort();
    Ok((table, changed))
}

/// The base's slot sections, with those that contain `changed` slots encoded again.
fn slot_sections(
    held: Held<'_>,
    table: &SlotTable,
    changed: &[Slot],
) -> Result<Vec<Bytes>, DeltaError> {
    let range = 1 + held.snapshot.members.len()..first_target_section(held.snapshot);
    let Some(before) = held.bytes.sections.get(range) else {
        return shape("base snapshot has no slot sections");
    };
    let mut sections = before.to_vec();
    let section_of = |slot: &Slot| slot.index() / SLOTS_PER_SECTION;
    for slots in changed.chunk_by(|slot, next| section_of(slot) == section_of(next)) {
        let at = section_of(&slots[0]);
        sections[at] = slot_section(table, at * SLOTS_PER_SECTION);
    }
    Ok(sections)
}
