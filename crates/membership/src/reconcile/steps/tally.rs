//! Keeps the [`Tally`] of a durable ring's transition current.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, LazyLock},
};

use annulus_ring::{NodeId, Slot, Step};

use super::{
    current,
    proven::{Gap, Missing, prove},
};
use crate::{
    model::{RingState, TransitionState},
    reports::{
        NodeReport, Reports,
        tally::{Basis, Tally},
    },
    rules::evidence::{self, Proof, ranges_of},
};

/// Test builds check the tally of a ring up to this size, and keep the cost of larger ones measurable.
const MAX_RECOUNTED_SLOTS: usize = 256;

/// `None` if the step's barrier can change within an epoch, as with a cache's warm-up or a dead member's window.
fn basis(ring: &RingState, transition: &TransitionState, reports: &Reports) -> Option<Basis> {
    let is_fixed = ring.capabilities().verifies_copies
        && !ring.capabilities().has_movers
        && !matches!(transition.step, Step::Switched | Step::FlippingBack);
    let has_report = |node: &NodeId| current(ring, reports, node).is_some();
    is_fixed.then(|| Basis {
        step: (ring.epoch, transition.id, transition.step),
        has_report: ring.members.keys().map(has_report).collect(),
    })
}

/// Whether a slot that `gainer` receives from `owner` has its proof.
fn prover<'a>(
    ring: &'a RingState,
    transition: &'a TransitionState,
    reports: &'a Reports,
    proof: Proof,
    (gainer, owner): (&'a NodeId, &NodeId),
) -> impl Fn(Slot) -> bool + use<'a> {
    static NO_REPORT: LazyLock<NodeReport> = LazyLock::new(NodeReport::default);
    let report = |node| current(ring, reports, node).unwrap_or(&NO_REPORT);
    let (to, from) = (report(gainer), report(owner));
    move |slot| prove(ring, transition, slot, proof, from, to, gainer).is_some()
}

/// O(moving slots x rf).
fn count(ring: &RingState, transition: &TransitionState, reports: &Reports, basis: Basis) -> Tally {
    let barrier = evidence::barrier(ring, transition);
    let mut unproven: BTreeMap<NodeId, BTreeMap<NodeId, BTreeSet<Slot>>> = BTreeMap::new();
    for (gainer, sources) in &barrier.copies {
        for (owner, slots) in sources {
            let is_proven = prover(ring, transition, reports, barrier.proof, (gainer, owner));
            let slots = slots.iter().copied().filter(|slot| !is_proven(*slot));
            let by_owner = unproven.entry(gainer.clone()).or_default();
            by_owner.insert(owner.clone(), slots.collect());
        }
    }
    Tally {
        basis,
        barrier: Arc::new(barrier),
        unproven,
        reported: BTreeSet::new(),
    }
}

/// Brings the leader's tally up to date. O(members + reported slots x rf), except once per epoch.
pub(crate) fn refresh(ring: &RingState, reports: &mut Reports) {
    let known = reports.tally.take();
    let Some(transition) = &ring.transition else {
        return;
    };
    let Some(basis) = basis(ring, transition, reports) else {
        return;
    };
    let Some(mut tally) = known.filter(|tally| tally.basis == basis) else {
        reports.tally = Some(count(ring, transition, reports, basis));
        return;
    };
    let name = |handle| ring.by_handle(handle).map(|member| &member.node_id);
    let reported = std::mem::take(&mut tally.reported).into_iter();
    for slot in reported.filter(|slot| transition.target.contains_key(slot)) {
        let sets = ring.sets(slot);
        let Some(owner) = sets.old.first().copied().and_then(name) else {
            continue;
        };
        for gainer in sets.new.iter().copied().filter_map(name) {
            let needed = tally.barrier.copies.get(gainer);
            let needed = needed.and_then(|sources| sources.get(owner));
            let unproven = tally.unproven.get_mut(gainer);
            if let Some(unproven) = unproven.and_then(|sources| sources.get_mut(owner))
                && needed.is_some_and(|slots| slots.binary_search(&slot).is_ok())
            {
                let proof = tally.barrier.proof;
                if prover(ring, transition, reports, proof, (gainer, owner))(slot) {
                    unproven.remove(&slot);
                } else {
                    unproven.insert(slot);
                }
            }
        }
    }
    reports.tally = Some(tally);
}

/// The leader's tally if it is up to date, or else a new one.
pub(super) fn of<'a>(
    ring: &RingState,
    transition: &TransitionState,
    reports: &'a Reports,
) -> Option<Cow<'a, Tally>> {
    let basis = basis(ring, transition, reports)?;
    match &reports.tally {
        Some(tally) if tally.basis == basis && tally.reported.is_empty() => {
            if cfg!(debug_assertions) && ring.slots.slot_count() <= MAX_RECOUNTED_SLOTS {
                let exact = count(ring, transition, reports, basis);
                assert_eq!(tally.barrier, exact.barrier, "the barrier is outdated");
                assert_eq!(tally.unproven, exact.unproven, "the tally missed a change");
            }
            Some(Cow::Borrowed(tally))
        }
        _ => Some(Cow::Owned(count(ring, transition, reports, basis))),
    }
}

pub(super) fn gaps(tally: &Tally) -> impl Iterator<Item = Gap> {
    tally.unproven.iter().filter_map(|(gainer, sources)| {
        let missing: usize = sources.values().map(BTreeSet::len).sum();
        let lacking = sources.iter().filter(|(_, slots)| !slots.is_empty());
        (missing > 0).then(|| Gap {
            node: gainer.clone(),
            what: Missing::Ranges(missing, tally.barrier.proof),
            from: lacking.map(|(owner, _)| owner.clone()).collect(),
        })
    })
}

/// How many replicas of a durable ring have the proof that the current step needs, and how many need it. O(members)
/// on the leader. `None` after the switch, and on other rings.
#[must_use]
pub fn proven_replicas(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
) -> Option<(u32, u32)> {
    let tally = of(ring, transition, reports)?;
    let needed: u32 = tally.barrier.copies.values().map(ranges_of).sum();
    let unproven = tally.unproven.values().flat_map(BTreeMap::values);
    let missing: usize = unproven.map(BTreeSet::len).sum();
    Some((needed - u32::try_from(missing).ok()?, needed))
}
