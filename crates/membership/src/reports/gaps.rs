//! The keys that some serving replicas of a cache have and others lack: which replicas a refill should close such a
//! *gap* in, and what stopping a member would lose.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Handle, Member, NodeId, Slot};

use super::{Reports, current};
use crate::model::{RingState, Spans};

/// A refill scans its source, and an agent that is stopping has time for about this many keys.
const MAX_KEYS_OF_STOPPING_AGENT: u64 = 100_000;

/// The slots in which a node's keys differ from those of the other replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gaps {
    /// It lacks keys, and asks for a refill.
    pub wanted: BTreeSet<Slot>,
    /// The other replicas lack keys, and it asks for their refill.
    pub offered: BTreeSet<Slot>,
    /// The last copy to it did not finish, or it could not store some keys.
    pub skipped: BTreeSet<Slot>,
    /// It has keys that it could not send.
    pub unsent: BTreeSet<Slot>,
    /// It has dropped writes since the last copy began.
    pub dropped: BTreeSet<Slot>,
    /// Whether it has evicted keys, which may be of any slot.
    pub has_evicted: bool,
    /// The size in bytes at which it evicts keys, if known.
    pub memory_limit: Option<u64>,
}

impl Gaps {
    fn is_empty(&self) -> bool {
        let slots = [
            &self.wanted,
            &self.offered,
            &self.skipped,
            &self.unsent,
            &self.dropped,
        ];
        !self.has_evicted && slots.iter().all(|slots| slots.is_empty())
    }

    fn lacks(&self, slot: Slot) -> bool {
        [&self.wanted, &self.skipped, &self.dropped]
            .iter()
            .any(|slots| slots.contains(&slot))
    }

    fn has_surplus(&self, slot: Slot) -> bool {
        self.offered.contains(&slot) || self.unsent.contains(&slot)
    }

    /// Whether this replica may lack keys of `holder` in `slot` that no refill will bring.
    pub(crate) fn lacks_for_good(&self, holder: &Self, slot: Slot) -> bool {
        holder.unsent.contains(&slot) || self.skipped.contains(&slot) || self.has_evicted
    }

    /// The same, unless `holder` has the same fault. Neither is then the better owner, as in a full cache.
    pub(crate) fn is_worse_than(&self, holder: &Self, slot: Slot) -> bool {
        holder.unsent.contains(&slot)
            || (self.skipped.contains(&slot) && !holder.skipped.contains(&slot))
            || self.evicts_more_than(holder)
    }

    /// Whether this replica has evicted keys that `holder` would keep. With as much memory, it evicts only what the
    /// cache would evict anyway.
    fn evicts_more_than(&self, holder: &Self) -> bool {
        let is_smaller = match (self.memory_limit, holder.memory_limit) {
            (Some(own), Some(other)) => own < other,
            _ => !holder.has_evicted,
        };
        self.has_evicted && is_smaller
    }
}

/// The last reported gaps of `member`, on a ring that refills its replicas.
pub(crate) fn of<'a>(ring: &RingState, reports: &'a Reports, member: Handle) -> Option<&'a Gaps> {
    let member = ring.by_handle(member).filter(|_| ring.refills_replicas())?;
    Some(&current(ring, reports, &member.node_id)?.gaps)
}

/// Whether `next` has dropped a write to `slot` since its last copy began, and the owner can still supply the key.
pub(crate) fn misses_writes(ring: &RingState, reports: &Reports, slot: Slot, next: Handle) -> bool {
    of(ring, reports, next).is_some_and(|gaps| gaps.dropped.contains(&slot))
        && matches!(&readers(ring, slot)[..], [owner, peers @ ..]
            if ring.sets(slot).owner() == Some(*owner) && peers.contains(&next))
}

/// Whether `member` has dropped writes to `slot` again after each of the refills that the leader tries.
pub(crate) fn keeps_dropping(
    ring: &RingState,
    reports: &Reports,
    slot: Slot,
    member: Handle,
) -> bool {
    reports.aborts_for_drops
        && reports.repairs.has_given_up(member, slot)
        && of(ring, reports, member).is_some_and(|gaps| gaps.dropped.contains(&slot))
}

/// Whether the agent of `member` would exit before a refill ends.
pub(crate) fn lacks_time(ring: &RingState, reports: &Reports, member: &Member) -> bool {
    let keys = reports.stored_keys.get(&member.node_id);
    current(ring, reports, &member.node_id).is_some_and(|report| report.stopping_ms.is_some())
        && keys.is_none_or(|keys| *keys > MAX_KEYS_OF_STOPPING_AGENT)
}

/// Whether the operator has not accepted that `owner` loses keys when it hands over.
fn keeps_keys(ring: &RingState, owner: &Member) -> bool {
    ring.maintenance
        .get(&owner.node_id)
        .is_none_or(|maintenance| maintenance.by_node || maintenance.keeps_keys)
}

/// Whether a planned handover of `slot` to `next` must not happen before a refill has brought its dropped writes.
pub(crate) fn holds_handover(
    ring: &RingState,
    reports: &Reports,
    slot: Slot,
    next: Handle,
) -> bool {
    let owner = || ring.by_handle(ring.sets(slot).owner()?);
    reports.aborts_for_drops
        && misses_writes(ring, reports, slot, next)
        && owner().is_some_and(|owner| keeps_keys(ring, owner))
}

/// Whether the owner of `slot` must keep it, because a handover to `next` would lose keys without consent, and no
/// refill will change that.
pub(crate) fn bars_handover(ring: &RingState, reports: &Reports, slot: Slot, next: Handle) -> bool {
    let owner = ring.sets(slot).owner();
    let Some(owner) = owner.and_then(|owner| ring.by_handle(owner)) else {
        return false;
    };
    let is_worse = of(ring, reports, next)
        .zip(of(ring, reports, owner.handle))
        .is_some_and(|(next, owner)| next.is_worse_than(owner, slot));
    let gets_no_refill =
        || keeps_dropping(ring, reports, slot, next) || lacks_time(ring, reports, owner);
    (is_worse && keeps_keys(ring, owner))
        || (holds_handover(ring, reports, slot, next) && gets_no_refill())
}

/// The replicas that serve `slot`, owner first.
fn readers(ring: &RingState, slot: Slot) -> Vec<Handle> {
    let serves = |handle: &Handle| ring.is_up(*handle) && !ring.awaits_refill(*handle, slot);
    let listed = ring.sets(slot).read_set().iter();
    listed.copied().filter(serves).collect()
}

/// Why a replica lacks keys, least serious first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Gap {
    /// It has dropped writes or evicted keys. A healthy cache may do so all the time.
    Routine,
    /// A copy is due, or has left keys out.
    Uncopied,
}

/// Slots by member and kind of gap. No list is empty.
type ByMember = BTreeMap<(Handle, Gap), Vec<Slot>>;

/// The gaps of the members that are up. Empty on a ring that refills no replicas.
pub(crate) struct RingGaps<'a> {
    ring: &'a RingState,
    reports: &'a Reports,
    members: BTreeMap<Handle, &'a Gaps>,
}

impl<'a> RingGaps<'a> {
    pub(crate) fn new(ring: &'a RingState, reports: &'a Reports) -> Self {
        let members = ring
            .members
            .values()
            .filter(|member| ring.refills_replicas() && ring.is_up(member.handle))
            .filter_map(|member| {
                Some((
                    member.handle,
                    &current(ring, reports, &member.node_id)?.gaps,
                ))
            })
            .filter(|(_, gaps)| !gaps.is_empty())
            .collect();
        Self {
            ring,
            reports,
            members,
        }
    }

    /// The slots for which some member asks for a refill.
    pub(crate) fn requested(&self) -> BTreeSet<Slot> {
        let all = self
            .members
            .values()
            .flat_map(|gaps| gaps.wanted.union(&gaps.offered));
        // A report may be from before a recovery.
        let known = all.filter(|slot| slot.index() < self.ring.slots.slot_count());
        known.copied().collect()
    }

    /// The replicas that serve `slot`, owner first.
    pub(crate) fn readers(&self, slot: Slot) -> Vec<Handle> {
        readers(self.ring, slot)
    }

    fn has(&self, member: Handle, test: impl Fn(&Gaps) -> bool) -> bool {
        self.members.get(&member).is_some_and(|gaps| test(gaps))
    }

    /// The replicas that have dropped writes.
    pub(crate) fn dropped(&self) -> impl Iterator<Item = (Handle, Slot)> {
        let members = self.members.iter();
        members.flat_map(|(member, gaps)| gaps.dropped.iter().map(|slot| (*member, *slot)))
    }

    /// Whether `member` has dropped a write to `slot` since its last copy began.
    pub(crate) fn has_dropped(&self, member: Handle, slot: Slot) -> bool {
        self.has(member, |gaps| gaps.dropped.contains(&slot))
    }

    /// The replicas of `slot` that the next refill should copy to. At least one reader remains as the source.
    pub(crate) fn targets(&self, slot: Slot) -> Vec<Handle> {
        let mut readers = self.readers(slot);
        let offers = |handle: &Handle| self.has(*handle, |gaps| gaps.offered.contains(&slot));
        if let Some(source) = readers.iter().position(offers) {
            readers.remove(source);
            return readers;
        }
        let Some((owner, peers)) = readers.split_first().filter(|(_, peers)| !peers.is_empty())
        else {
            return Vec::new();
        };
        let wants = |handle: &Handle| self.has(*handle, |gaps| gaps.wanted.contains(&slot));
        let is_whole = |handle: &Handle| !self.has(*handle, |gaps| gaps.lacks(slot));
        // An owner's refill gives the slot to a peer, so that peer must have all of the owner's keys.
        let may_yield = !self.has(*owner, |gaps| gaps.has_surplus(slot));
        let mut targets: Vec<_> = peers.iter().copied().filter(wants).collect();
        let mut sources = peers.iter().filter(|handle| !wants(handle));
        if wants(owner) && may_yield && targets.len() < peers.len() && sources.all(is_whole) {
            targets.push(*owner);
        }
        targets
    }

    /// What `member` lacks of the keys that `holder` has in `slot`.
    fn gap(&self, member: Handle, holder: Handle, slot: Slot) -> Option<Gap> {
        let is_due =
            |gaps: &Gaps| gaps.wanted.contains(&slot) && self.targets(slot).contains(&member);
        if self.has(holder, |gaps| gaps.has_surplus(slot))
            || self.has(member, |gaps| gaps.skipped.contains(&slot) || is_due(gaps))
        {
            return Some(Gap::Uncopied);
        }
        self.has(member, |gaps| gaps.lacks(slot) || gaps.has_evicted)
            .then_some(Gap::Routine)
    }

    /// The most that `member` lacks of any peer's keys in `slot`. Of several successors, the lowest is the best.
    pub(crate) fn worst(&self, member: Handle, slot: Slot) -> Option<Gap> {
        if self.members.is_empty() {
            return None;
        }
        let peers = self
            .readers(slot)
            .into_iter()
            .filter(|handle| *handle != member);
        peers.filter_map(|peer| self.gap(member, peer, slot)).max()
    }

    /// The replicas that lack more keys than another successor of their owner.
    pub(crate) fn worse_successors(&self) -> BTreeMap<NodeId, Spans> {
        let mut found: BTreeMap<Handle, BTreeSet<Slot>> = BTreeMap::new();
        for ((member, gap), slots) in self.lacking() {
            for slot in slots {
                let owner = self.ring.sets(slot).owner();
                let is_better =
                    |handle| Some(handle) != owner && self.worst(handle, slot) < Some(gap);
                if Some(member) != owner && self.readers(slot).into_iter().any(is_better) {
                    found.entry(member).or_default().insert(slot);
                }
            }
        }
        let named = found.into_iter().filter_map(|(member, slots)| {
            Some((
                self.ring.by_handle(member)?.node_id.clone(),
                Spans::of(slots),
            ))
        });
        named.collect()
    }

    /// Whether a copy to this replica is due or has left keys out.
    fn is_uncopied(&self, member: Handle, slot: Slot) -> bool {
        self.worst(member, slot) == Some(Gap::Uncopied)
    }

    /// Whether another replica of `slot` than `member` has evicted keys that `member` would keep.
    pub(crate) fn has_evicting_peer(&self, member: Handle, slot: Slot) -> bool {
        let unreported = Gaps::default();
        let holder = of(self.ring, self.reports, member).unwrap_or(&unreported);
        let mut readers = self.readers(slot).into_iter();
        readers.any(|peer| peer != member && self.has(peer, |gaps| gaps.evicts_more_than(holder)))
    }

    /// The slots in which the owner has keys that were not copied to some replica, or in which a replica has evicted
    /// keys and the owner has not. A full cache evicts everywhere, and its ownership must still be evened out.
    pub(crate) fn uncopied_from_owner(&self) -> BTreeSet<Slot> {
        let lacking = self.lacking().into_iter();
        let has_keys = |gap: Gap, slot: Slot| {
            self.ring.sets(slot).owner().is_some_and(|owner| match gap {
                Gap::Uncopied => !self.is_uncopied(owner, slot),
                Gap::Routine => {
                    self.worst(owner, slot).is_none() && self.has_evicting_peer(owner, slot)
                }
            })
        };
        lacking
            .flat_map(|((_, gap), slots)| {
                slots.into_iter().filter(move |slot| has_keys(gap, *slot))
            })
            .collect()
    }

    /// For each member, the slots that can lose keys if it is emptied. One peer's gap is enough, because any peer
    /// may become the owner, and the source of the refill.
    pub(crate) fn at_risk(&self) -> ByMember {
        self.by_member(|member, peer, slot| self.gap(peer, member, slot))
    }

    /// For each member, the slots in which it lacks keys that a peer may have.
    pub(crate) fn lacking(&self) -> ByMember {
        self.by_member(|member, peer, slot| self.gap(member, peer, slot))
    }

    /// The worst `gap` between each replica and its peers. O(slots x rf x rf) if any member has a gap.
    fn by_member(&self, gap: impl Fn(Handle, Handle, Slot) -> Option<Gap>) -> ByMember {
        let mut found = ByMember::new();
        if self.members.is_empty() {
            return found;
        }
        for slot in self.ring.slots.slots() {
            let readers = self.readers(slot);
            for member in &readers {
                let peers = readers.iter().filter(|handle| *handle != member);
                if let Some(worst) = peers.filter_map(|peer| gap(*member, *peer, slot)).max() {
                    found.entry((*member, worst)).or_default().push(slot);
                }
            }
        }
        found
    }
}
