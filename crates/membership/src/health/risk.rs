//! Risks that an operator must confirm before a command is proposed.

use super::{Fault, Purpose};
use std::collections::BTreeSet;

use annulus_ring::{Handle, Member, NodeId, Slot, Step};

use crate::{
    model::{ChangeId, ChangePhase, Rejection, RingState, Spans},
    reports::{Reports, current, gaps},
    rules::removal,
};

/// What a forced removal of `node` puts at risk: the slots that may lose acknowledged writes, and
/// the slots without a live replica. Both are empty for a cache ring. O(slots x rf).
///
/// # Errors
/// The node is not a member, or is not down.
pub fn slots_at_risk(ring: &RingState, node: &NodeId) -> Result<(Spans, Spans), Rejection> {
    let member = ring.member(node)?;
    removal::check_down(ring, member)?;
    if !ring.capabilities().protects_writes {
        return Ok(Default::default());
    }
    let at_risk = removal::AtRisk::about(ring, member);
    Ok((Spans::of(at_risk.too_few), Spans::of(at_risk.nobody)))
}

/// The slots of `dead` that may lose acknowledged writes because running replicas report old or missing
/// data, and no owner can repair them. The state machine counts those replicas as intact, so the leader
/// checks this before it proposes a forced removal. O(slots x rf).
#[must_use]
pub fn at_risk_from_old_replicas(ring: &RingState, reports: &Reports, dead: &Member) -> Vec<Slot> {
    let old: Vec<_> = ring
        .members
        .values()
        .filter_map(|member| {
            let report = current(ring, reports, &member.node_id)?;
            let counts = ring.is_intact(member.handle) && !report.untrusted.is_empty();
            counts.then_some((member.handle, &report.untrusted))
        })
        .collect();
    if old.is_empty() || !ring.capabilities().protects_writes {
        return Vec::new();
    }
    let w = ring.replication().w;
    let is_at_risk = |slot: &Slot| {
        let list = ring.slots.list(*slot);
        let is_old = |handle: &Handle| {
            old.iter()
                .any(|(other, slots)| other == handle && slots.contains(slot))
        };
        // A member in maintenance can be rebuilt without being marked down.
        let is_current =
            |handle: &Handle| *handle != dead.handle && ring.is_intact(*handle) && !is_old(handle);
        list.contains(&dead.handle)
            && list.iter().any(is_old)
            // An owner stores every write before it replicates it.
            && !is_current(&list[0])
            && list.iter().filter(|handle| is_current(handle)).count() < removal::quorum(ring, w, *slot)
    };
    ring.slots.slots().filter(is_at_risk).collect()
}

/// Checks that the directory of `node` can be given up: enough other replicas of each slot are present,
/// and do not report old data. Only a present replica can show that another one is old, and the empty
/// directory would vouch for either. The leader checks this before it proposes a rebuild, and again before
/// it registers the empty directory. O(slots x rf).
///
/// # Errors
/// [`Rejection::CannotRebuild`].
pub fn check_rebuild_sources(
    ring: &RingState,
    reports: &Reports,
    node: &NodeId,
    now_ms: u64,
) -> Result<(), Rejection> {
    let Some(member) = ring
        .members
        .get(node)
        .filter(|_| ring.capabilities().protects_writes)
    else {
        return Ok(());
    };
    let is_present = |other: &&Member| {
        let health = reports.health(ring, other).at(now_ms);
        other.handle != member.handle && health.allows(Purpose::Witnessing)
    };
    let present = ring.members.values().filter(is_present);
    let present: BTreeSet<_> = present.map(|other| other.handle).collect();
    let w = ring.replication().w;
    let lacks_sources = |slot: &Slot| {
        let list = ring.slots.list(*slot);
        let sources = list.iter().filter(|handle| present.contains(handle));
        list.contains(&member.handle) && sources.count() < removal::quorum(ring, w, *slot)
    };
    let mut at_risk = BTreeSet::from_iter(at_risk_from_old_replicas(ring, reports, member));
    at_risk.extend(ring.slots.slots().filter(lacks_sources));
    match at_risk.len() {
        0 => Ok(()),
        slots => Err(Rejection::CannotRebuild {
            node: node.clone(),
            slots,
        }),
    }
}

/// Whether `node` reports that it has lost entries of the replicas that have switched away from it.
pub(crate) fn is_emptied(ring: &RingState, reports: &Reports, node: &NodeId) -> bool {
    let loss = current(ring, reports, node).and_then(|report| report.warm_up_loss);
    let soaking = ring.transition_at(Step::Switched);
    loss.zip(soaking)
        .is_some_and(|(loss, of)| loss.session == of.session() && loss.purged)
}

fn cannot_read(ring: &RingState, reports: &Reports, node: &NodeId) -> bool {
    let loss = current(ring, reports, node).and_then(|report| report.warm_up_loss);
    loss.is_some_and(|loss| loss.rollback_dropped.unreadable > 0)
}

/// Counts the switched slots that a rollback would make `member` own again, without some of their keys.
fn incomplete_returns(ring: &RingState, reports: &Reports, member: Handle) -> usize {
    let soaking = ring.transition_at(Step::Switched);
    let Some((transition, own)) = soaking.zip(gaps::of(ring, reports, member)) else {
        return 0;
    };
    let returns = transition.target.iter().filter(|(slot, new)| {
        let owner = new.first().filter(|owner| **owner != member);
        let owner = owner.and_then(|owner| gaps::of(ring, reports, *owner));
        ring.slots.list(**slot).first() == Some(&member)
            && owner.is_some_and(|owner| {
                own.dropped.contains(*slot) || own.is_worse_than(owner, **slot)
            })
    });
    returns.count()
}

/// Checks that aborting `change` gives no replicas back to a node that is down or unresponsive, and no slots
/// of a cache to a node that lacks their entries.
///
/// After the switch, every outgoing replica counts. Before it, only a node that was alive when it
/// began to leave counts, so an abort remains the way out of a join that has lost its source.
/// The leader checks this before it proposes the abort, so it applies at every feature level.
///
/// # Errors
/// [`Rejection::RestoresDeadNode`] or [`Rejection::RestoresEmptiedNode`].
pub fn check_abort(
    ring: &RingState,
    change: ChangeId,
    reports: &Reports,
    now_ms: u64,
) -> Result<(), Rejection> {
    check_abort_without(ring, change, reports, &BTreeSet::new(), now_ms)
}

/// Like [`check_abort`], but does not count on the `unchecked` members, whose reports may be outdated.
///
/// # Errors
/// As for [`check_abort`].
pub fn check_abort_without(
    ring: &RingState,
    change: ChangeId,
    reports: &Reports,
    unchecked: &BTreeSet<NodeId>,
    now_ms: u64,
) -> Result<(), Rejection> {
    if ring.capabilities().has_movers {
        return super::external_abort::check(ring, change);
    }
    let (Some(record), Some(transition)) = (ring.changes.get(&change), &ring.transition) else {
        return Ok(());
    };
    if !matches!(record.phase, ChangePhase::Running(_)) || transition.step == Step::FlippingBack {
        return Ok(());
    }
    let is_switched = transition.step == Step::Switched;
    // Only a node's report shows whether it has been emptied, and a new leader has none at first.
    let needs_report = is_switched
        && ring.capabilities().may_drop_entries
        && (ring.replication().rf == 1 || ring.refills_replicas());
    for member in ring.members.values() {
        let node = &member.node_id;
        let health = reports.health(ring, member).at(now_ms);
        let dead =
            !health.allows(Purpose::Restoring) || needs_report && health.has(Fault::Unreported);
        let leaves = transition.draining.contains(node) || record.change.vacates() == Some(node);
        if dead && ring.capabilities().switches_by_batch {
            // The switched slots cannot move back to it, so the rollback would wait.
            let switched = ring.switched_slots();
            let ranges = switched
                .filter(|(_, origin)| *origin == member.handle)
                .count();
            if ranges > 0 {
                let node = node.clone();
                return Err(Rejection::RestoresDeadNode {
                    node,
                    change,
                    ranges,
                });
            }
        }
        if let ranges @ 1.. = incomplete_returns(ring, reports, member.handle) {
            return Err(Rejection::RestoresEmptiedNode {
                cannot_read: cannot_read(ring, reports, node),
                node: node.clone(),
                change,
                ranges,
            });
        }
        let dead = dead || unchecked.contains(node);
        let is_emptied = is_emptied(ring, reports, node);
        if !(is_emptied || dead && (is_switched || leaves && !ring.is_force_removed(node))) {
            continue;
        }
        let ranges = transition
            .target
            .iter()
            .filter(|(slot, new)| {
                ring.slots.list(**slot).contains(&member.handle) && !new.contains(&member.handle)
            })
            .count();
        if ranges > 0 {
            let node = node.clone();
            return Err(match is_emptied {
                true => Rejection::RestoresEmptiedNode {
                    cannot_read: cannot_read(ring, reports, &node),
                    node,
                    change,
                    ranges,
                },
                false => Rejection::RestoresDeadNode {
                    node,
                    change,
                    ranges,
                },
            });
        }
    }
    Ok(())
}
