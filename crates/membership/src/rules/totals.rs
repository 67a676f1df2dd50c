//! The figures of a ring that take a walk over its slots, and change only with its epoch.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use annulus_ring::{
    Availability, Checksum, Epoch, Generation, Handle, NodeId, Replication, Slot, place::Shortfall,
};
use parking_lot::Mutex;

use crate::model::{RingState, Spans};

/// Computes each figure when it is first needed, and then keeps it. Every method takes the ring, which must be one
/// that [`Self::describes`] accepts.
#[derive(Debug)]
pub struct SlotTotals {
    version: Version,
    shortfall: OnceLock<Shortfall>,
    shares: OnceLock<BTreeMap<NodeId, (u32, u32)>>,
    degraded: OnceLock<u32>,
    unwritable: OnceLock<u32>,
    moves_left: OnceLock<u32>,
    without_quorum: OnceLock<Spans>,
    owned: Mutex<BTreeMap<Handle, Arc<OwnedSlots>>>,
    served: Mutex<BTreeMap<Handle, Spans>>,
    stored: Mutex<Option<StoredBytes>>,
}

/// Identifies the published snapshot. The configured replication is separate, because a snapshot may have lower quorums.
type Version = (Generation, Epoch, Checksum, Replication);

fn version(ring: &RingState) -> Version {
    (
        ring.generation,
        ring.epoch,
        ring.checksum,
        ring.config.replication,
    )
}

/// The slots whose old replica set begins with one member.
#[derive(Debug)]
pub struct OwnedSlots {
    /// All of them.
    pub spans: Spans,
    /// How many of them are not in [`SlotTotals::without_quorum`].
    pub with_quorum: usize,
}

#[derive(Debug)]
struct StoredBytes {
    /// The estimates that were summed. A report that changes any of them replaces the allocation.
    slot_bytes: Arc<Vec<u64>>,
    by_node: BTreeMap<NodeId, u64>,
}

impl SlotTotals {
    /// The totals of the ring's current epoch. O(1).
    #[must_use]
    pub fn new(ring: &RingState) -> Self {
        Self {
            version: version(ring),
            shortfall: OnceLock::new(),
            shares: OnceLock::new(),
            degraded: OnceLock::new(),
            unwritable: OnceLock::new(),
            moves_left: OnceLock::new(),
            without_quorum: OnceLock::new(),
            owned: Mutex::default(),
            served: Mutex::default(),
            stored: Mutex::default(),
        }
    }

    /// Whether these totals still hold for a later state of the same ring.
    #[must_use]
    pub fn describes(&self, ring: &RingState) -> bool {
        self.version == version(ring)
    }

    /// See [`RingState::shortfall`].
    #[must_use]
    pub fn shortfall(&self, ring: &RingState) -> Shortfall {
        *self.shortfall.get_or_init(|| ring.shortfall())
    }

    /// See [`RingState::shares`].
    #[must_use]
    pub fn shares(&self, ring: &RingState) -> &BTreeMap<NodeId, (u32, u32)> {
        self.shares.get_or_init(|| ring.shares())
    }

    /// How many slots have a member that is marked down in their read set.
    #[must_use]
    pub fn degraded(&self, ring: &RingState) -> u32 {
        *self.degraded.get_or_init(|| {
            if !has_down_member(ring) {
                return 0;
            }
            let is_up = ring.marked_up();
            count(ring, |slot| !ring.sets(slot).read_set().iter().all(&is_up))
        })
    }

    /// How many more times the slots of an external ring must switch to reach the running transition's target. A slot
    /// switches once for each member that it gains, and at least once.
    #[must_use]
    pub fn moves_left(&self, ring: &RingState) -> u32 {
        *self.moves_left.get_or_init(|| {
            let target = ring.transition.iter().flat_map(|running| &running.target);
            let switches = target.map(|(slot, goal)| {
                let current = ring.slots.list(*slot);
                let incoming = goal.iter().filter(|member| !current.contains(member));
                incoming.count().max(1) as u32
            });
            switches.sum()
        })
    }

    /// How many slots of a ring with agents lack an owner or a write quorum that is marked up.
    #[must_use]
    pub fn unwritable(&self, ring: &RingState) -> u32 {
        *self.unwritable.get_or_init(|| {
            let (is_up, quorums) = (ring.marked_up(), ring.quorums());
            let live = |set: &[Handle]| set.iter().filter(|replica| is_up(replica)).count();
            count(ring, |slot| {
                let sets = ring.sets(slot);
                let groups = sets.groups(quorums);
                !sets.owner().is_some_and(|owner| is_up(&owner))
                    || groups.iter().any(|group| live(group.list) < group.need)
            })
        })
    }

    /// See [`RingState::slots_without_quorum`].
    #[must_use]
    pub fn without_quorum(&self, ring: &RingState) -> &Spans {
        self.without_quorum
            .get_or_init(|| match has_down_member(ring) {
                true => Spans::of(ring.slots_without_quorum()),
                false => Spans::default(),
            })
    }

    /// The slots that a member of an external ring owns.
    #[must_use]
    pub fn owned(&self, ring: &RingState, owner: Handle) -> Arc<OwnedSlots> {
        let without_quorum = self.without_quorum(ring);
        let mut owned = self.owned.lock();
        Arc::clone(owned.entry(owner).or_insert_with(|| {
            let spans = Spans::of(ring.owned_by(owner));
            let with_quorum = spans.slots().filter(|slot| !without_quorum.contains(*slot));
            let with_quorum = with_quorum.count();
            Arc::new(OwnedSlots { spans, with_quorum })
        }))
    }

    /// The slots that a member owns at the running transition's step.
    pub(crate) fn served(&self, ring: &RingState, owner: Handle) -> Spans {
        let owns = |slot: &Slot| ring.sets(*slot).owner() == Some(owner);
        let mut served = self.served.lock();
        let spans = served.entry(owner);
        spans
            .or_insert_with(|| Spans::of(ring.slots.slots().filter(owns)))
            .clone()
    }

    /// The sum of `slot_bytes` over each member's replicas. Omits members without a replica.
    pub(crate) fn stored_bytes(
        &self,
        ring: &RingState,
        slot_bytes: &Arc<Vec<u64>>,
    ) -> BTreeMap<NodeId, u64> {
        let mut stored = self.stored.lock();
        stored.take_if(|known| !Arc::ptr_eq(&known.slot_bytes, slot_bytes));
        let stored = stored.get_or_insert_with(|| StoredBytes {
            slot_bytes: Arc::clone(slot_bytes),
            by_node: sum_by_node(ring, slot_bytes),
        });
        stored.by_node.clone()
    }
}

fn has_down_member(ring: &RingState) -> bool {
    let mut members = ring.members.values();
    members.any(|member| member.availability == Availability::Down)
}

fn count(ring: &RingState, is_counted: impl Fn(Slot) -> bool) -> u32 {
    let slots = ring.slots.slots();
    slots.map(|slot| u32::from(is_counted(slot))).sum()
}

fn sum_by_node(ring: &RingState, slot_bytes: &[u64]) -> BTreeMap<NodeId, u64> {
    let mut sums = vec![None::<u64>; ring.handle_limit()];
    for (slot, bytes) in ring.slots.slots().zip(slot_bytes) {
        for replica in ring.slots.list(slot) {
            if let Some(sum) = sums.get_mut(replica.index()) {
                *sum = Some(sum.unwrap_or(0).saturating_add(*bytes));
            }
        }
    }
    let members = ring.members.values();
    members
        .filter_map(|member| Some((member.node_id.clone(), sums[member.handle.index()]?)))
        .collect()
}
