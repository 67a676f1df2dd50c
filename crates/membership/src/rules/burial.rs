//! Members that are taken for dead: what may be said of them, and what is lost with them.

use std::collections::BTreeSet;

use annulus_ring::{Availability, Candidate, Handle, Member, MemberState, NodeId, Slot, Step};

use crate::{
    Burial, Change, Rejection, RingState, Spans, decide::checked_reason, expected::Expected, fold,
};

/// The node is a member that does not leave, and what is said of it is true.
pub(crate) fn lies(
    ring: &RingState,
    expected: &Expected,
    node: &NodeId,
    burial: &Burial,
) -> Result<(), Rejection> {
    match ring.members.get(node) {
        Some(member) if expected.members.contains_key(node) => is_true(ring, member, burial),
        Some(_) | None => fold::stands(ring, expected, node),
    }
}

/// A member that a change takes out which waits or runs, and that nobody takes for dead yet: it may
/// die before it is gone.
pub(crate) fn leaver<'a>(
    ring: &'a RingState,
    expected: &Expected,
    node: &NodeId,
) -> Option<&'a Member> {
    let leaves = !expected.members.contains_key(node) && !ring.buried(node);
    let member = ring.members.get(node).filter(|_| leaves);
    member.filter(|_| drained(ring, node).is_none())
}

/// A member that has given everything away and stays for its retained copies alone. All that a drain
/// owes was done at the end of its transition: it serves nothing, and nothing waits for it.
pub(crate) fn drained<'a>(ring: &'a RingState, node: &NodeId) -> Option<&'a Member> {
    let running = ring.transition.as_ref();
    let leaves = running.is_some_and(|transition| transition.draining.contains(node));
    let member = ring.members.get(node)?;
    (member.state == MemberState::Draining && !leaves).then_some(member)
}

/// The member is committed as down. Of one in maintenance nobody can know.
pub(crate) fn is_down(ring: &RingState, member: &Member) -> Result<(), Rejection> {
    let node = member.node_id.clone();
    if member.availability == Availability::Down {
        Ok(())
    } else if ring.maintenance.contains_key(&node) {
        Err(Rejection::InMaintenance { node })
    } else {
        Err(Rejection::NodeUp { node })
    }
}

/// The member is committed as down, and what is said of it is true: the ranges in doubt are among
/// those that the operator quotes.
pub(crate) fn is_true(ring: &RingState, member: &Member, burial: &Burial) -> Result<(), Rejection> {
    let node = &member.node_id;
    is_down(ring, member)?;
    if let Some(word) = &burial.stopped {
        checked_reason(word)?;
    }
    if ring.config.is_cache() {
        // What is gone is a miss.
        return Ok(());
    }
    let doubt = Doubt::about(ring, member);
    let nobody = Spans::of(doubt.nobody);
    if !nobody.slots().all(|slot| burial.empty.contains(slot)) {
        return Err(Rejection::NoSurvivor {
            node: node.clone(),
            slots: nobody,
        });
    }
    if !nobody.is_empty() && living(ring).is_empty() {
        return Err(Rejection::NobodyToBegin { node: node.clone() });
    }
    let ranges = doubt.too_few.len();
    let too_few = Spans::of(doubt.too_few);
    // Fewer than were quoted are well: others came back since, or lists changed.
    if !too_few.slots().all(|slot| burial.gives_up(slot)) {
        return Err(Rejection::MayLose {
            node: node.clone(),
            ranges,
            slots: too_few,
        });
    }
    // Without a word, what is missing is waited for: its safety window runs out.
    let waits = burial.stopped.is_some() || ring.config.safety_window_ms.is_some();
    let mut unfenced = unfenced(ring, member);
    unfenced.extend(unsealed(ring, &too_few));
    // Nobody at all is left to refuse there.
    unfenced.extend(nobody.slots());
    if !waits && !unfenced.is_empty() {
        return Err(Rejection::NotStopped {
            node: node.clone(),
            slots: Spans::of(unfenced),
        });
    }
    Ok(())
}

/// Nothing is quoted as lost wholly of which somebody is up. Asked once, when the change is accepted:
/// later some may have come back, or begun anew.
pub(crate) fn quotes_no_survivor(ring: &RingState, change: &Change) -> Result<(), Rejection> {
    let Some((node, burial)) = change.buries().filter(|_| !ring.config.is_cache()) else {
        return Ok(());
    };
    let member = ring.members.get(node);
    let doubt = member.map(|member| Doubt::about(ring, member));
    let nobody = doubt.unwrap_or_default().nobody;
    let quoted = burial.empty.slots();
    let mut alive = quoted.filter(|slot| nobody.binary_search(slot).is_err());
    // All of what was quoted may be more slots than there are.
    let Some(first) = alive.next() else {
        return Ok(());
    };
    Err(Rejection::Survivors {
        node: node.clone(),
        slot: first,
        nobody: Spans::of(nobody),
    })
}

/// Ranges of which nobody is up and that an operator gave up wholly. Until they have begun anew no
/// transition can end that touches them. In order; O(slots x rf) where anything was quoted.
pub(crate) fn given_up(ring: &RingState) -> Vec<Slot> {
    let quoted: Vec<&Spans> = ring
        .burials()
        .map(|(_, burial)| &burial.empty)
        .filter(|slots| !slots.is_empty())
        .collect();
    if quoted.is_empty() || ring.config.is_cache() {
        return Vec::new();
    }
    let up = up(ring);
    let is_given_up = |slot: &Slot| {
        let nobody = !ring.slots.list(*slot).iter().any(|one| up.contains(one));
        nobody && quoted.iter().any(|slots| slots.contains(*slot))
    };
    ring.slots.slots().filter(is_given_up).collect()
}

/// Those of them that may begin anew: each of their members is taken for dead, and surely serves
/// nothing any more.
pub(crate) fn extinct(ring: &RingState) -> Vec<Slot> {
    let mut slots = given_up(ring);
    slots.retain(|slot| {
        let list = ring.slots.list(*slot);
        silent(ring, list) == list.len()
    });
    slots
}

/// Who may hold a range that begins anew: members with weight that are up, and stay. Joiners are none:
/// their transition ends before.
pub(crate) fn living(ring: &RingState) -> Vec<Candidate> {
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

/// Ranges of a dead member of which too few others are left to refuse reads of before in its place:
/// n - r + 1 must (story F7). O(slots x rf).
fn unfenced(ring: &RingState, dead: &Member) -> Vec<Slot> {
    let gone: BTreeSet<Handle> = ring
        .burials()
        .filter_map(|(node, _)| Some(ring.members.get(node)?.handle))
        .chain([dead.handle])
        .collect();
    let r = usize::from(ring.replication().r);
    let short = |slot: &Slot| {
        let list = ring.slots.list(*slot);
        let left = list.iter().filter(|handle| !gone.contains(handle)).count();
        let is_short = left + r <= list.len();
        list.contains(&dead.handle) && is_short
    };
    ring.slots.slots().filter(short).collect()
}

/// Ranges in doubt whose owner is down and of which nobody else could take the place: too few are up
/// to refuse the owner's writes, with those that surely acknowledge nothing. O(slots x rf).
fn unsealed(ring: &RingState, doubted: &Spans) -> Vec<Slot> {
    let up = |handle: &Handle| {
        let member = ring.by_handle(*handle);
        member.is_some_and(|member| member.availability == Availability::Up)
    };
    let w = ring.replication().w;
    let open = |slot: &Slot| {
        let list = ring.slots.list(*slot);
        let refuse = list.iter().filter(|handle| up(handle)).count();
        list.first().is_some_and(|owner| !up(owner))
            && refuse + silent(ring, list) < quorum(ring, w, *slot)
    };
    doubted.slots().filter(open).collect()
}

/// How many of a list are taken for dead and surely serve nothing any more.
pub(crate) fn silent(ring: &RingState, list: &[Handle]) -> usize {
    let silenced = |handle: &&Handle| {
        let member = ring.by_handle(**handle);
        member.is_some_and(|member| ring.silenced(&member.node_id))
    };
    list.iter().filter(silenced).count()
}

/// Ranges of a dead member whose acknowledged writes nobody can vouch for: with fewer than n - w + 1
/// other members up, a write may have been acknowledged by those alone that are gone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Doubt {
    /// Some other member is up, but too few.
    pub too_few: Vec<Slot>,
    /// No other member is up.
    pub nobody: Vec<Slot>,
}

impl Doubt {
    /// What is in doubt once `dead` is gone. O(slots x rf).
    #[must_use]
    pub fn about(ring: &RingState, dead: &Member) -> Self {
        let (up, w) = (up(ring), ring.replication().w);
        let mut doubt = Self::default();
        for slot in ring.slots.slots() {
            let list = ring.slots.list(slot);
            // From the switch on, the new owner of a single replica holds every acknowledged write.
            let sets = ring.sets(slot);
            let moved = sets.step == Some(Step::Switched)
                && sets.replaces_all()
                && up.contains(&sets.new[0]);
            if ring.is_past_rollback() && sets.new == [dead.handle] && sets.replaces_all() {
                doubt.nobody.push(slot);
                continue;
            }
            if !list.contains(&dead.handle) || moved {
                continue;
            }
            match list.iter().filter(|handle| up.contains(handle)).count() {
                0 => doubt.nobody.push(slot),
                some if some < quorum(ring, w, slot) => doubt.too_few.push(slot),
                _ => {}
            }
        }
        doubt
    }
}

/// n - w + 1 of a list: nobody can gather w acknowledgements without one of so many, and every
/// acknowledged write is at one of them. The list is O until step 8 and N from there: a set of
/// which every acknowledgement needs w (story F5). `w` is that of [`RingState::replication`], which walks through
/// all members: once for all ranges that are asked about.
pub(crate) fn quorum(ring: &RingState, w: u8, slot: Slot) -> usize {
    if ring.config.is_cache() {
        return 1;
    }
    let listed = ring.slots.list(slot).len();
    (listed + 1).saturating_sub(usize::from(w)).max(1)
}
