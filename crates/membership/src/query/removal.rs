//! What an operator should know about a forced removal, beyond whether the state machine accepts it.

use annulus_ring::NodeId;

use crate::{
    model::{Change, ForcedRemoval, Rejection, RingState, Spans},
    rules::{
        fold,
        removal::{AtRisk, drained},
    },
};

/// What the checks that a forced removal skips would have found, one sentence each. `change` must not have been
/// applied yet. O(slots x rf).
#[must_use]
pub fn skipped_checks(ring: &RingState, change: &Change) -> Vec<String> {
    let mut findings = Vec::new();
    let dead = change.forced_removal().map(|(node, _)| node);
    let dead = dead.filter(|node| !ring.is_force_removed(node) && drained(ring, node).is_none());
    let Some(member) = dead.and_then(|node| ring.members.get(node)) else {
        return findings;
    };
    let node = &member.node_id;
    if ring.capabilities().has_movers {
        if !ring.is_down(node) {
            findings.push(format!(
                "{node} was not marked down; the removal relies on your confirmation that it is stopped"
            ));
        }
        let AtRisk { too_few, nobody } = AtRisk::without(ring, member);
        for (slots, lack) in [
            (
                too_few,
                "too few replicas marked up to prove that no acknowledged write is lost",
            ),
            (
                nobody,
                "no replica marked up, so their repair waits for one",
            ),
        ] {
            if let count @ 1.. = slots.len() {
                let slots = Spans::of(slots);
                findings.push(format!(
                    "{count} slot(s) of {node} have {lack} (slots {slots})"
                ));
            }
        }
    }
    if matches!(change, Change::Remove { .. }) {
        let mut after = fold::after_queue(ring);
        after.members.remove(node);
        let (bits, rf) = (ring.config.slot_bits, after.replication.rf);
        if let Err(rejection) = after.pins.check(bits, rf, &after.members) {
            findings.push(format!(
                "the removal goes ahead despite the pins: {rejection}"
            ));
        }
    }
    findings
}

/// The join and the forced removal that replace the dead `node` with `by`, which is in another zone. Each accepts a
/// risk only if it would otherwise be rejected.
#[must_use]
pub fn join_and_remove(
    ring: &RingState,
    node: &NodeId,
    by: &NodeId,
    removal: &ForcedRemoval,
) -> [Change; 2] {
    let join = |accept| Change::Join {
        node: by.clone(),
        zone: None,
        weight: None,
        accept,
    };
    let remove = |accepts_zone_loss| Change::Remove {
        node: node.clone(),
        removal: ForcedRemoval {
            accepts_zone_loss,
            ..removal.clone()
        },
    };
    let mut expected = fold::after_queue(ring);
    let joined = fold::preflight(ring, &expected, &join(false));
    if let Some(joiner) = ring.registered(by) {
        let placement = (joiner.zone.clone(), joiner.weight);
        expected.members.insert(by.clone(), placement);
    }
    let removed = fold::preflight(ring, &expected, &remove(false));
    [
        join(matches!(joined, Err(Rejection::CarriesAll { .. }))),
        remove(matches!(removed, Err(Rejection::EmptiesZone { .. }))),
    ]
}
