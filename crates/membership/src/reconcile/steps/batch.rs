//! Planned handovers. A round starts batches for many pairs of owner and successor at once.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Handle, Slot};

use super::current;
use crate::{
    health::{Fault, Purpose, fleet::Fleet},
    model::{HandOver, HandoverBatch, MAX_HANDOVER_SLOTS, MAX_SEALED, RingState},
    reports::Reports,
};

/// The most slots that one round of handovers seals. The rest of [`MAX_SEALED`] is room for slow batches
/// of earlier rounds.
const ROUND_SLOTS: usize = MAX_SEALED / 2;
/// A batch this old no longer delays the next round of handovers, in ms.
const STRAGGLER_MS: u64 = 500;

/// The commit of a batch whose successor holds everything that its owner sealed.
pub(super) fn commit(
    ring: &RingState,
    batch: &HandoverBatch,
    reports: &Reports,
) -> Option<HandOver> {
    let mut positions = Vec::new();
    if ring.capabilities().seals_handovers {
        let confirmed = current(ring, reports, &batch.successor)?
            .confirmed
            .get(&batch.id)?;
        let sealed = current(ring, reports, &batch.owner)?.sealed.get(&batch.id);
        positions.clone_from(sealed.filter(|sealed| *sealed == confirmed)?);
    }
    Some(HandOver::Commit {
        batch: batch.id,
        sealed: positions.clone(),
        confirmed: positions,
        owner_incarnation: ring.members.get(&batch.owner)?.incarnation,
        successor_incarnation: ring.members.get(&batch.successor)?.incarnation,
    })
}

/// Whether the next round of handovers may start. This check is cheap, unlike computing the handovers.
pub(super) fn should_start_round(ring: &RingState, reports: &Reports, now_ms: u64) -> bool {
    ring.batches
        .values()
        .all(|batch| reports.batches.age_ms(batch.id, now_ms) >= STRAGGLER_MS)
}

/// The batches of the next round, out of the proposed (slot, successor) pairs in slot order.
pub(super) fn round(
    ring: &RingState,
    reports: &Reports,
    handovers: impl IntoIterator<Item = (Slot, Handle)>,
    now_ms: u64,
) -> Vec<HandOver> {
    let fleet = Fleet::of(ring, reports, now_ms);
    let is_trusted = |handle, slot| {
        fleet
            .get(handle)
            .is_none_or(|replica| replica.is_trusted(slot))
    };
    let mut by_pair: BTreeMap<(Handle, Handle), Vec<Slot>> = BTreeMap::new();
    for (slot, successor) in handovers {
        if let Some(owner) = ring.slots.list(slot).first()
            && !reports.batches.contains(slot)
            && !ring.awaits_refill(successor, slot)
            && is_trusted(*owner, slot)
            && is_trusted(successor, slot)
            && (fleet.reaches_quorum(slot, ring.sets(slot), successor) || !fleet.is_writable(slot))
        {
            by_pair.entry((*owner, successor)).or_default().push(slot);
        }
    }
    let running: BTreeSet<_> = ring
        .batches
        .planned()
        .map(|batch| (&batch.owner, &batch.successor))
        .collect();
    let pairs = by_pair.iter().filter_map(|((owner, successor), slots)| {
        // An owner that is down does not seal, even if it is connected: its slots fail over.
        let owner = fleet
            .get(*owner)
            .filter(|replica| replica.allows(Purpose::Sealing))?;
        let purpose = match owner.has(Fault::Stopping) {
            true => Purpose::Relieving,
            false => Purpose::Succeeding,
        };
        let successor = fleet
            .get(*successor)
            .filter(|replica| replica.allows(purpose))?;
        let (owner, successor) = (owner.member, successor.member);
        let pair = (&owner.node_id, &successor.node_id);
        let waits = running.contains(&pair) || reports.batches.is_deferred(pair.0, pair.1);
        (!waits).then(|| {
            slots
                .chunks(MAX_HANDOVER_SLOTS)
                .enumerate()
                .map(move |(turn, slots)| (turn, pair, slots))
        })
    });
    // Interleave the pairs of owner and successor, so that one slow pair cannot take all of the round's
    // slots.
    let mut batches: Vec<_> = pairs.flatten().collect();
    batches.sort_by_key(|(turn, ..)| *turn);
    let mut room = match ring.capabilities().switch_changes_owner {
        true => usize::MAX,
        false => ROUND_SLOTS.min(MAX_SEALED.saturating_sub(ring.batches.sealed_slots())),
    };
    let steps = batches
        .into_iter()
        .map_while(|(_, (owner, successor), slots)| {
            let slots = slots[..slots.len().min(room)].to_vec();
            room -= slots.len();
            (!slots.is_empty()).then(|| HandOver::Begin {
                owner: owner.clone(),
                successor: successor.clone(),
                slots,
            })
        });
    steps.collect()
}
