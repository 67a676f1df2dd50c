//! Proposes deletion permits for retained replicas, and records completed deletions.

use std::collections::BTreeSet;

use annulus_ring::{Epoch, NodeId, SessionId, Slot};

use super::{current, proven::equal_live};
use crate::{
    model::{CopySet, RetainedCopies, RingCommand, RingState, SlotEvidence, State},
    reports::Reports,
};

/// A permit is proposed once this many retained replicas are verified, or all of them.
const PERMIT_BATCH: usize = 256;
/// The most slots in one permit. Each adds evidence to the log entry, up to 1 KiB with seven replicas.
const MAX_PERMIT_SLOTS: usize = 1_024;
/// A smaller permit is proposed once this long has passed since the last one, in ms.
const PERMIT_INTERVAL_MS: u64 = 5_000;

/// The command that records permitted replicas which their node no longer reports holding.
pub(super) fn released(ring: &RingState, reports: &Reports) -> Option<RingCommand> {
    let permitted = |copies: &&RetainedCopies| !copies.permitted.is_empty();
    ring.retained.iter().filter(permitted).find_map(|copies| {
        let report = current(ring, reports, &copies.node)?;
        let kept = report.retained.as_ref()?;
        if report.adopted < copies.since_epoch || report.incarnation != copies.incarnation {
            return None;
        }
        let still = kept.get(&copies.session).into_iter().flatten();
        let still: BTreeSet<Slot> = still.copied().collect();
        let slots: Vec<Slot> = copies.permitted.difference(&still).copied().collect();
        (!slots.is_empty()).then(|| RingCommand::Released {
            copies: copy_set(copies, slots),
        })
    })
}

fn copy_set(copies: &RetainedCopies, slots: Vec<Slot>) -> CopySet {
    CopySet {
        node: copies.node.clone(),
        incarnation: copies.incarnation,
        session: copies.session,
        slots,
    }
}

/// A permit for retained replicas whose grace period is over and whose slot's read set is verified.
pub(super) fn permit(
    state: &State,
    ring: &RingState,
    reports: &mut Reports,
    now_ms: u64,
) -> Option<RingCommand> {
    if ring.held.is_some() || !cutover_is_proven(ring, reports) {
        return None;
    }
    for copies in &ring.retained {
        if copies.kept.is_empty() || !state.is_grace_over(ring, copies) {
            continue;
        }
        if !ring.capabilities().verifies_copies {
            return Some(RingCommand::Permit {
                copies: copy_set(copies, copies.kept.iter().copied().collect()),
                evidence: Vec::new(),
            });
        }
        let since = copies
            .since_epoch
            .max(ring.unproven_since().unwrap_or_default());
        let proofs: Vec<SlotEvidence> = copies
            .kept
            .iter()
            .filter_map(|slot| verified(ring, reports, *slot, since))
            .take(MAX_PERMIT_SLOTS)
            .collect();
        let enough = proofs.len() == copies.kept.len() || proofs.len() >= PERMIT_BATCH;
        let waited = now_ms.saturating_sub(reports.last_permit_ms) > PERMIT_INTERVAL_MS;
        if proofs.is_empty() || !(enough || waited) {
            continue;
        }
        reports.last_permit_ms = now_ms;
        let slots = proofs.iter().map(|proof| proof.slot).collect();
        return Some(RingCommand::Permit {
            copies: copy_set(copies, slots),
            evidence: proofs,
        });
    }
    None
}

/// Whether every slot was verified at some time since the last cutover.
fn cutover_is_proven(ring: &RingState, reports: &mut Reports) -> bool {
    let Some(since) = ring.unproven_since() else {
        return true;
    };
    let (of, next) = reports.proven_until;
    let first = if of == since { next } else { 0 };
    let mut slots = (first..ring.slots.slot_count() as u32).map(Slot);
    let unproven = slots.find(|slot| verified(ring, reports, *slot, since).is_none());
    reports.proven_until = (since, unproven.map_or(u32::MAX, |slot| slot.0));
    unproven.is_none()
}

/// Whether a member's replica has not matched the owner's digest since epoch `since`. False for the
/// owner.
pub(crate) fn differs(
    ring: &RingState,
    reports: &Reports,
    slot: Slot,
    node: &NodeId,
    since: Epoch,
) -> bool {
    let equal = || {
        let owner = ring.by_handle(*ring.slots.list(slot).first()?)?;
        if owner.node_id == *node {
            return Some(true);
        }
        let report = current(ring, reports, node)?;
        let of_owner = current(ring, reports, &owner.node_id)?;
        let cut = equal_live(of_owner, report, node, slot, since)?;
        Some(cut.reign == ring.reigns[slot.index()])
    };
    equal() != Some(true)
}

/// Evidence that every replica of `slot` has matched the owner's digest since epoch `since`.
fn verified(ring: &RingState, reports: &Reports, slot: Slot, since: Epoch) -> Option<SlotEvidence> {
    let list = ring.slots.list(slot);
    if ring.sets(slot).step.is_some() || list.is_empty() {
        return None;
    }
    let mut members = Vec::new();
    for handle in list {
        let member = ring.by_handle(*handle)?;
        let report = current(ring, reports, &member.node_id)?;
        if !report.linked || report.adopted < since {
            return None;
        }
        if differs(ring, reports, slot, &member.node_id, since) {
            return None;
        }
        members.push(report.evidence(&member.node_id, SessionId(0)));
    }
    members.sort_by(|a, b| a.node.cmp(&b.node));
    Some(SlotEvidence { slot, members })
}
