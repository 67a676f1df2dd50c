//! A cache of each member's pending per-slot work, computed for all members at once.
//!
//! Every control stream rebuilds its directive whenever any node reports. Without this cache, each
//! rebuild would scan all moving slots and all retained replicas.

use std::collections::BTreeMap;

use annulus_ring::{Epoch, Handle, NodeId, SessionId, Slot, Step};

use crate::model::{RingState, State};

/// The pending work by member, as of the last refresh. Building it is O(moving slots x rf + retained
/// replicas).
#[derive(Clone, Debug, Default)]
pub(crate) struct Assignments {
    cache_key: (Epoch, Vec<RetainedCounts>),
    joint: ByMember,
    verify: ByMember,
    permits: BTreeMap<NodeId, Vec<(SessionId, Vec<Slot>)>>,
}

/// For one group of retained replicas: how many await verification, and how many have a deletion permit.
/// The pair never repeats within an epoch, so it serves as a cache key.
type RetainedCounts = (usize, usize);

/// Slots by member. A vector indexed by handle is fast here, because handles are few and insertions many.
#[derive(Clone, Debug, Default)]
struct ByMember(Vec<Vec<Slot>>);

impl ByMember {
    fn add(&mut self, member: Handle, slot: Slot) {
        let at = usize::from(member.0);
        if self.0.len() <= at {
            self.0.resize_with(at + 1, Vec::new);
        }
        self.0[at].push(slot);
    }

    fn of(&self, member: Handle) -> &[Slot] {
        self.0.get(usize::from(member.0)).map_or(&[], Vec::as_slice)
    }
}

impl Assignments {
    /// Rebuilds the cache if the state has changed.
    pub(crate) fn see(&mut self, state: &State, ring: &RingState) {
        let counts = ring.retained.iter().map(|copies| {
            let to_verify = state
                .is_grace_over(ring, copies)
                .then_some(copies.kept.len());
            (to_verify.unwrap_or(0), copies.permitted.len())
        });
        let cache_key = (ring.epoch, counts.collect());
        if self.cache_key != cache_key {
            *self = Self::of(state, ring, cache_key);
        }
    }

    fn of(state: &State, ring: &RingState, cache_key: (Epoch, Vec<RetainedCounts>)) -> Self {
        let mut assignments = Self {
            cache_key,
            ..Self::default()
        };
        for copies in &ring.retained {
            if !copies.permitted.is_empty() {
                let permitted = copies.permitted.iter().copied().collect();
                let permits = assignments.permits.entry(copies.node.clone()).or_default();
                permits.push((copies.session, permitted));
            }
        }
        assignments.compare(state, ring);
        assignments.join(ring);
        let lists = assignments.verify.0.iter_mut();
        lists.for_each(|slots| slots.sort_unstable());
        assignments
    }

    /// Schedules digest comparisons for the slots that have a retained replica past its grace period.
    fn compare(&mut self, state: &State, ring: &RingState) {
        if !ring.capabilities().verifies_copies {
            return;
        }
        let over = ring
            .retained
            .iter()
            .filter(|copies| state.is_grace_over(ring, copies));
        let all = ring.unproven_since().is_some() && over.clone().next().is_some();
        let mut is_kept = vec![all; ring.slots.slot_count()];
        let kept = over.flat_map(|copies| &copies.kept);
        kept.for_each(|slot| is_kept[slot.index()] = true);
        for slot in ring.slots.slots().filter(|slot| is_kept[slot.index()]) {
            if ring.sets(slot).step.is_none() {
                for member in ring.slots.list(slot).iter().skip(1) {
                    self.verify.add(*member, slot);
                }
            }
        }
    }

    /// Schedules the work of the joint step: incoming replicas catch up to the owner's position, and if
    /// the quorums change, replicas that stay prove that they hold as much.
    fn join(&mut self, ring: &RingState) {
        let Some(transition) = ring.transition_at(Step::Joint) else {
            return;
        };
        let quorums = ring.quorums();
        for slot in transition.target.keys() {
            let sets = ring.sets(*slot);
            for incoming in sets.gainers() {
                self.joint.add(incoming, *slot);
            }
            if sets.stayers_must_prove(quorums) && ring.capabilities().verifies_copies {
                let stays =
                    |handle: &&Handle| sets.owner() != Some(**handle) && sets.old.contains(handle);
                for stayer in sets.new.iter().filter(stays) {
                    self.verify.add(*stayer, *slot);
                }
            }
        }
    }

    /// The epoch for which the cache was built.
    pub(crate) fn epoch(&self) -> Epoch {
        self.cache_key.0
    }

    /// The slots in which this incoming replica must catch up to the owner during the joint step.
    pub(crate) fn joint(&self, member: Handle) -> &[Slot] {
        self.joint.of(member)
    }

    /// The slots whose live replicas the member must compare with their owners', sorted.
    pub(crate) fn verify(&self, member: Handle) -> &[Slot] {
        self.verify.of(member)
    }

    /// The retained replicas that the node may delete, by session.
    pub(crate) fn permits(&self, node: &NodeId) -> &[(SessionId, Vec<Slot>)] {
        self.permits.get(node).map_or(&[], Vec::as_slice)
    }
}
