//! Rules for forced removals: when a member may be declared dead, and which data that puts at risk.

use std::collections::BTreeSet;

use annulus_ring::{Availability, Candidate, Handle, Member, MemberState, NodeId, Slot, Step};

use crate::{
    model::{Change, ForcedRemoval, Rejection, RingState, Spans},
    rules::{expected::Expected, fold, preflight::checked_reason},
};

/// Checks that the node is a member that is not already leaving, and that its forced removal is valid.
pub(crate) fn check_staying_member(
    ring: &RingState,
    expected: &Expected,
    node: &NodeId,
    removal: &ForcedRemoval,
) -> Result<(), Rejection> {
    match ring.members.get(node) {
        Some(member) if expected.members.contains_key(node) => check_removal(ring, member, removal),
        Some(_) | None => fold::check_active(ring, expected, node),
    }
}

/// The member, if a pending change removes it and it has not been declared dead. Such a member can still
/// die before it has left.
pub(crate) fn leaver<'a>(
    ring: &'a RingState,
    expected: &Expected,
    node: &NodeId,
) -> Option<&'a Member> {
    let leaves = !expected.members.contains_key(node) && !ring.is_force_removed(node);
    let member = ring.members.get(node).filter(|_| leaves);
    member.filter(|_| drained(ring, node).is_none())
}

/// The member, if its drain has finished and it stays only to delete its retained replicas. It serves no
/// slots, and no transition waits for it.
pub(crate) fn drained<'a>(ring: &'a RingState, node: &NodeId) -> Option<&'a Member> {
    let running = ring.transition.as_ref();
    let leaves = running.is_some_and(|transition| transition.draining.contains(node));
    let member = ring.members.get(node)?;
    (member.state == MemberState::Draining && !leaves).then_some(member)
}

/// Checks that the member is marked down. Missed heartbeats during maintenance do not count.
pub(crate) fn check_down(ring: &RingState, member: &Member) -> Result<(), Rejection> {
    let node = member.node_id.clone();
    if member.availability == Availability::Down {
        Ok(())
    } else if ring.maintenance.contains_key(&node) {
        Err(Rejection::InMaintenance { node })
    } else {
        Err(Rejection::NodeUp { node })
    }
}

/// Checks that the member is marked down, and that the operator has confirmed every risk of removing it.
pub(crate) fn check_removal(
    ring: &RingState,
    member: &Member,
    removal: &ForcedRemoval,
) -> Result<(), Rejection> {
    if ring.capabilities().has_movers {
        return super::external::check_removal(ring, member, removal);
    }
    let node = &member.node_id;
    check_down(ring, member)?;
    if let Some(confirmation) = &removal.stopped {
        checked_reason(confirmation)?;
    }
    if !ring.capabilities().protects_writes {
        // A lost cache entry only causes a miss.
        return Ok(());
    }
    let at_risk = AtRisk::about(ring, member);
    let nobody = Spans::of(at_risk.nobody);
    if !nobody.slots().all(|slot| removal.empty.contains(slot)) {
        return Err(Rejection::NoSurvivor {
            node: node.clone(),
            slots: nobody,
        });
    }
    if !nobody.is_empty() && live_candidates(ring).is_empty() {
        return Err(Rejection::NobodyToBegin { node: node.clone() });
    }
    let ranges = at_risk.too_few.len();
    let too_few = Spans::of(at_risk.too_few);
    // The operator may have confirmed more slots than are at risk now: replicas can return or move.
    if !too_few.slots().all(|slot| removal.gives_up(slot)) {
        return Err(Rejection::MayLose {
            node: node.clone(),
            ranges,
            slots: too_few,
        });
    }
    // Without confirmation that the process is stopped, the removal can wait out a safety window.
    let waits = removal.stopped.is_some() || ring.config.safety_window_ms.is_some();
    let mut unfenced = unfenced(ring, member);
    unfenced.extend(unsealed(ring, &too_few));
    // These slots have no live replica that could fence the member.
    unfenced.extend(nobody.slots());
    if !waits && !unfenced.is_empty() {
        return Err(Rejection::NotStopped {
            node: node.clone(),
            slots: Spans::of(unfenced),
        });
    }
    Ok(())
}

/// Checks that an empty directory can replace the member's: the other replicas hold every acknowledged
/// write, and can fence the old process unless it is `stopped`.
pub(crate) fn check_rebuild(
    ring: &RingState,
    member: &Member,
    stopped: bool,
) -> Result<(), Rejection> {
    let node = member.node_id.clone();
    if ring.is_force_removed(&node) {
        return Err(Rejection::TakenForDead { node });
    }
    if drained(ring, &node).is_some() {
        return Err(Rejection::NothingToRebuild { node });
    }
    if !ring.capabilities().protects_writes {
        return Ok(());
    }
    let AtRisk { too_few, nobody } = AtRisk::without(ring, member);
    // A transition from or to one replica could end, or roll back, onto the empty directory alone.
    let moving = ring
        .transition
        .iter()
        .flat_map(|transition| transition.target.keys());
    let single = moving.copied().filter(|slot| {
        let sets = ring.sets(*slot);
        let is_listed = sets.old.contains(&member.handle) || sets.new.contains(&member.handle);
        is_listed && sets.old.len().min(sets.new.len()) == 1
    });
    if let slots @ 1.. = single
        .chain(too_few)
        .chain(nobody)
        .collect::<BTreeSet<_>>()
        .len()
    {
        return Err(Rejection::CannotRebuild { node, slots });
    }
    match Spans::of(unfenced(ring, member)) {
        slots if stopped || slots.is_empty() => Ok(()),
        slots => Err(Rejection::NotStopped { node, slots }),
    }
}

/// Checks that the operator abandons only slots without a live replica. This runs only when the change is
/// accepted, because replicas may return or slots may be recreated later.
pub(crate) fn check_given_up_slots(ring: &RingState, change: &Change) -> Result<(), Rejection> {
    let Some((node, removal)) = change
        .forced_removal()
        .filter(|_| ring.capabilities().protects_writes)
    else {
        return Ok(());
    };
    let member = ring.members.get(node);
    let at_risk = member.map(|member| AtRisk::about(ring, member));
    let nobody = at_risk.unwrap_or_default().nobody;
    let quoted = removal.empty.slots();
    let mut alive = quoted.filter(|slot| nobody.binary_search(slot).is_err());
    // Stop at the first mismatch, because the given intervals may be far larger than the ring.
    let Some(first) = alive.next() else {
        return Ok(());
    };
    Err(Rejection::Survivors {
        node: node.clone(),
        slot: first,
        nobody: Spans::of(nobody),
    })
}

/// The slots without a live replica whose data an operator gave up, in order. No transition that moves
/// them can end until they are recreated. O(slots x rf) if any slots were given up.
pub(crate) fn given_up(ring: &RingState) -> Vec<Slot> {
    let quoted: Vec<&Spans> = ring
        .forced_removals()
        .map(|(_, removal)| &removal.empty)
        .filter(|slots| !slots.is_empty())
        .collect();
    if quoted.is_empty() || !ring.capabilities().protects_writes {
        return Vec::new();
    }
    let up = up(ring);
    let is_given_up = |slot: &Slot| {
        let nobody = !ring
            .slots
            .list(*slot)
            .iter()
            .any(|handle| up.contains(handle));
        nobody && quoted.iter().any(|slots| slots.contains(*slot))
    };
    ring.slots.slots().filter(is_given_up).collect()
}

/// The abandoned slots that may be recreated empty: all their replicas were declared dead and have
/// certainly stopped serving.
pub(crate) fn recreatable(ring: &RingState) -> Vec<Slot> {
    let mut slots = given_up(ring);
    slots.retain(|slot| {
        let list = ring.slots.list(*slot);
        stopped_count(ring, list) == list.len()
    });
    slots
}

/// The members that may hold a recreated slot: those that are active, up and have a nonzero weight.
/// Joining nodes do not count, because slots are recreated only between transitions.
pub(crate) fn live_candidates(ring: &RingState) -> Vec<Candidate> {
    let stays = |member: &&Member| {
        member.state == MemberState::Active
            && member.availability == Availability::Up
            && member.weight.get() > 0
    };
    let members = ring.members.values().filter(stays);
    members.map(Candidate::from).collect()
}

fn up(ring: &RingState) -> BTreeSet<Handle> {
    let members = ring.members.values();
    members
        .filter(|member| member.availability == Availability::Up)
        .map(|member| member.handle)
        .collect()
}

/// The slots in which too few replicas remain to fence a dead member's reads. Of n replicas, n - r + 1
/// must remain, so that every read quorum includes one. O(slots x rf).
fn unfenced(ring: &RingState, dead: &Member) -> Vec<Slot> {
    let mut gone = ring.dead_handles();
    gone.insert(dead.handle);
    let r = usize::from(ring.replication().r);
    let short = |slot: &Slot| {
        let list = ring.slots.list(*slot);
        let left = list.iter().filter(|handle| !gone.contains(handle)).count();
        let is_short = left + r <= list.len();
        list.contains(&dead.handle) && is_short
    };
    ring.slots.slots().filter(short).collect()
}

/// The at-risk slots whose owner is down and cannot be fenced: the live replicas and the certainly
/// stopped ones together are too few to block its write quorum. O(slots x rf).
fn unsealed(ring: &RingState, at_risk: &Spans) -> Vec<Slot> {
    let w = ring.replication().w;
    let open = |slot: &Slot| {
        let list = ring.slots.list(*slot);
        let refuse = list
            .iter()
            .filter(|handle| ring.is_intact(**handle))
            .count();
        list.first().is_some_and(|owner| !ring.is_intact(*owner))
            && refuse + stopped_count(ring, list) < quorum(ring, w, *slot)
    };
    at_risk.slots().filter(open).collect()
}

/// Whether a dead owner's slot, whose possible loss was accepted, cannot fail over until `dead` is known to have
/// stopped. Its removal needed no such confirmation if the owner was still up then.
pub(crate) fn blocks_failover(ring: &RingState, dead: &Member) -> bool {
    let owners = ring.dead_handles();
    let blocks = |slot: &Slot| {
        let list = ring.slots.list(*slot);
        owners.contains(&list[0]) && list.contains(&dead.handle)
    };
    // The operator's intervals may be far larger than the ring.
    let is_accepted = |slot: &Slot| {
        ring.forced_removals()
            .any(|(_, removal)| removal.gives_up(*slot))
    };
    let slots = ring.slots.slots().filter(blocks).filter(is_accepted);
    ring.capabilities().protects_writes
        && !ring.is_known_stopped(&dead.node_id)
        && !unsealed(ring, &Spans::of(slots)).is_empty()
}

/// Counts the replicas in `list` that were declared dead and have certainly stopped serving.
pub(crate) fn stopped_count(ring: &RingState, list: &[Handle]) -> usize {
    let is_known_stopped = |handle: &&Handle| {
        let member = ring.by_handle(**handle);
        member.is_some_and(|member| ring.is_known_stopped(&member.node_id))
    };
    list.iter().filter(is_known_stopped).count()
}

/// The slots of a dead member that may have lost acknowledged writes. With fewer than n - w + 1 of n
/// replicas up, a write may exist only on replicas that are down.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AtRisk {
    /// The slots that have live replicas, but too few.
    pub too_few: Vec<Slot>,
    /// The slots that have no live replica.
    pub nobody: Vec<Slot>,
}

impl AtRisk {
    /// Finds the slots that removing `dead` puts at risk. O(slots x rf).
    #[must_use]
    pub fn about(ring: &RingState, dead: &Member) -> Self {
        Self::among(ring, dead, &up(ring))
    }

    /// Like [`Self::about`], for a member that may still be marked up.
    pub(crate) fn without(ring: &RingState, member: &Member) -> Self {
        let mut others = up(ring);
        others.remove(&member.handle);
        Self::among(ring, member, &others)
    }

    fn among(ring: &RingState, dead: &Member, up: &BTreeSet<Handle>) -> Self {
        let w = ring.replication().w;
        let mut at_risk = Self::default();
        for slot in ring.slots.slots() {
            let list = ring.slots.list(slot);
            // From the switch on, the new owner of a single replica holds every acknowledged write.
            let sets = ring.sets(slot);
            let moved = sets.step == Some(Step::Switched)
                && sets.replaces_all()
                && up.contains(&sets.new[0]);
            if ring.is_past_rollback() && sets.new == [dead.handle] && sets.replaces_all() {
                at_risk.nobody.push(slot);
                continue;
            }
            if !list.contains(&dead.handle) || moved {
                continue;
            }
            let live = list.iter().filter(|handle| up.contains(handle));
            if live.clone().next().is_none() {
                at_risk.nobody.push(slot);
            } else if live.filter(|handle| ring.is_intact(**handle)).count() < quorum(ring, w, slot)
            {
                at_risk.too_few.push(slot);
            }
        }
        at_risk
    }
}

/// The fencing quorum of a slot with n replicas: n - w + 1. Any set of that size overlaps every write
/// quorum, so it holds every acknowledged write and can block new ones. It counts the old replica set
/// until a transition ends, because every write needs w of that set. The caller passes `w` from
/// [`RingState::replication`], which scans the members and should be called once for all slots.
pub(crate) fn quorum(ring: &RingState, w: u8, slot: Slot) -> usize {
    if !ring.capabilities().writes_to_quorum {
        return 1;
    }
    let listed = ring.slots.list(slot).len();
    (listed + 1).saturating_sub(usize::from(w)).max(1)
}
