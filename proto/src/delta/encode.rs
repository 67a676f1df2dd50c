//! The sender's side: computes the delta for a watcher that has the base snapshot.

use annulus_ring::{SlotChange, SlotTable, Snapshot, placement};
use bytes::Bytes;
use prost::Message as _;

use super::{Held, pairs};
use crate::v1;

/// The delta from `base` to `new`. Returns `None` if the full snapshot must be sent instead: the cluster,
/// ring, generation, format, hash, seed, slot count or rf differs, or the delta exceeds half the
/// snapshot's size.
///
/// Both snapshots must have been encoded or verified by this crate, because sections are identified by
/// index. O(members + slots x rf).
#[must_use]
pub fn between(base: Held<'_>, new: Held<'_>) -> Option<v1::Delta> {
    let (from, to) = (base.snapshot, new.snapshot);
    let shape = |snapshot: &Snapshot| {
        let slots = &snapshot.layout.slots;
        let of = (snapshot.cluster_id, snapshot.generation, snapshot.format);
        let hash = (snapshot.layout.hash, snapshot.layout.seed);
        (of, hash, slots.bits(), slots.rf())
    };
    if shape(from) != shape(to) || from.ring != to.ring || base.bytes.format != new.bytes.format {
        return None;
    }
    let rf = usize::from(to.layout.slots.rf());
    let (settled, changed) = changed(from, to);
    let target = to
        .transition
        .as_ref()
        .map(|transition| &transition.target)
        .filter(|target| {
            // If rf differs, resend even an equal target, because its packing changes.
            let before = from.transition.as_ref();
            before.is_none_or(|before| {
                before.target != **target || from.quorums().new.rf != to.quorums().new.rf
            })
        });
    let delta = v1::Delta {
        base: Some(v1::EpochRef {
            generation: from.generation.0,
            epoch: from.epoch.0,
            checksum: base.bytes.checksum.clone(),
        }),
        checksum: new.bytes.checksum.clone(),
        format: new.bytes.format,
        header: new.bytes.sections.first()?.clone(),
        members: members(base, new)?,
        removed: removed(from, to),
        settled,
        slots: (!changed.is_empty()).then(|| pairs::pack(&changed, rf)),
        target: target.map(|target| pairs::pack(target, to.quorums().new.rf.into())),
    };
    let full: usize = new.bytes.sections.iter().map(Bytes::len).sum();
    (delta.encoded_len() <= full / 2).then_some(delta)
}

/// The changed slots, relative to either the base's table or that table with its transition's target
/// applied, whichever gives fewer. The flag is true for the latter.
fn changed(from: &Snapshot, to: &Snapshot) -> (bool, Vec<SlotChange>) {
    let changed = placement::diff(&from.layout.slots, &to.layout.slots);
    match &from.transition {
        // A target with a different rf cannot be applied to the base's table.
        Some(transition)
            if from.quorums().new.rf == to.layout.slots.rf()
                && misses_fewer(&transition.target, &to.layout.slots, changed.len()) =>
        {
            let mut settled = from.layout.slots.clone();
            placement::apply(&mut settled, &transition.target);
            let rest = placement::diff(&settled, &to.layout.slots);
            if rest.len() < changed.len() {
                (true, rest)
            } else {
                (false, changed)
            }
        }
        Some(_) | None => (false, changed),
    }
}

/// Whether `table` differs from `target` in fewer than `limit` slots.
fn misses_fewer(target: &[SlotChange], table: &SlotTable, limit: usize) -> bool {
    let missed = target
        .iter()
        .filter(|change| table.list(change.slot) != change.to.as_slice());
    missed.take(limit).count() < limit
}

/// The sections of new or changed members. `None` if either snapshot lacks its member sections.
fn members(base: Held<'_>, new: Held<'_>) -> Option<Vec<Bytes>> {
    let before = base.bytes.sections.get(1..=base.snapshot.members.len())?;
    let after = new.bytes.sections.get(1..=new.snapshot.members.len())?;
    let mut old = base.snapshot.members.iter().zip(before).peekable();
    let mut changed = Vec::new();
    for (member, section) in new.snapshot.members.iter().zip(after) {
        while old
            .next_if(|(other, _)| other.node_id < member.node_id)
            .is_some()
        {}
        if old.next_if(|(_, before)| *before == section).is_none() {
            changed.push(section.clone());
        }
    }
    Some(changed)
}

fn removed(from: &Snapshot, to: &Snapshot) -> Vec<String> {
    let mut staying = to.members.iter().map(|member| &member.node_id).peekable();
    let gone = from.members.iter().filter(|member| {
        while staying.next_if(|node| **node < member.node_id).is_some() {}
        staying.next_if_eq(&&member.node_id).is_none()
    });
    gone.map(|member| member.node_id.to_string()).collect()
}
