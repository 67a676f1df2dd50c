//! Builds each agent's directive.

use std::collections::BTreeSet;

use annulus_ring::{Epoch, Handle, NodeId, Position, SessionId, Slot};

use crate::{
    model::{BatchId, HandoverBatch, RingState, State, balance::Mode},
    reconcile::steps::{exclusive, failover},
    reports::{Reports, current},
};

/// The leader's complete instructions to one node, except those that follow from the snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Directive {
    /// An epoch that every member had adopted at the leader's last refresh.
    pub everyone_adopted: Epoch,
    /// All running batches that this node takes part in, oldest first.
    pub batches: Vec<BatchOrder>,
    /// A batch up to this ID that `batches` omits is over, or does not involve this node. 0 at a
    /// feature level without concurrent batches.
    pub last_batch: BatchId,
    /// All batches up to this ID have ended.
    pub batches_over: BatchId,
    /// The position that this incoming replica must reach in each slot during the joint step.
    pub joint: Vec<(Slot, Position)>,
    /// The slots whose live replicas the node must compare with their owners'.
    pub verify: Vec<Slot>,
    /// The retained replicas that the node may delete, by session.
    pub permits: Vec<(SessionId, Vec<Slot>)>,
    /// Whether copying is paused. Writes and repairs continue.
    pub paused: bool,
    /// The age at which an owner may collect a tombstone, in ms; `None` if it must collect none.
    pub tombstone_grace_ms: Option<u64>,
    /// The members that a forced removal declares dead.
    pub dead: BTreeSet<Handle>,
    /// See [`crate::NodeReport::ready`].
    pub ready: bool,
    /// See [`crate::NodeReport::may_exit`].
    pub may_exit: bool,
    /// The process of its service for which its terms were renewed, or an empty string. `None` if the ring
    /// renews no terms.
    pub service_instance: Option<String>,
    /// Whether the balancer needs the sizes of its slots.
    pub samples_sizes: bool,
    /// See [`Reports::is_compared`].
    pub is_ring_compared: bool,
}

/// One node's part in a running batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchOrder {
    /// The batch.
    pub batch: HandoverBatch,
    /// For the successor of a handover: each slot's final position, once the owner has sealed.
    pub sealed: Vec<Position>,
    /// For the successor on an exclusive ring: what the owner's service returned when it released the slots.
    pub cursor: Option<String>,
    /// On an exclusive ring: how long the owner's release may wait for requests, in ms. Otherwise 0.
    pub hold_ms: u64,
    /// For the successor of a failover, once enough replicas have fenced the owner: the other nodes
    /// whose tails it must store. Empty if the successor alone is enough.
    pub tails: Option<Vec<NodeId>>,
}

/// What `node` must do besides following its view. O(its own slots + log members) while all members are
/// responsive, but the first call in an epoch rebuilds the cache for all members.
#[must_use]
pub fn directive(
    state: &State,
    ring: &RingState,
    reports: &mut Reports,
    node: &NodeId,
) -> Directive {
    if reports.assignments.epoch() != ring.epoch {
        reports.assignments.see(state, ring);
    }
    reports.batches.index(ring);
    let (reports, assignments) = (&*reports, &reports.assignments);
    let own = ring.handle(node);
    // A cache ring's handovers need no seal, so nodes get no orders for them.
    let sealing = own.filter(|_| ring.capabilities().seals_handovers);
    let ids = sealing.map_or(&[][..], |own| reports.batches.of(own));
    let batches = ids.iter().map(|id| {
        let batch = &ring.batches[id];
        let succeeds = batch.successor == *node;
        let owner = current(ring, reports, &batch.owner).filter(|_| succeeds);
        BatchOrder {
            batch: batch.clone(),
            sealed: owner
                .and_then(|report| report.sealed.get(id))
                .cloned()
                .unwrap_or_default(),
            cursor: exclusive::progress(ring, reports, &batch.owner, batch)
                .filter(|_| succeeds)
                .and_then(|released| released.cursor.clone()),
            hold_ms: match ring.capabilities().switches_by_batch {
                true => reports.pace.hold_ms(batch),
                false => 0,
            },
            tails: batch
                .intent
                .filter(|_| succeeds)
                .and_then(|_| failover::tails(ring, reports, batch)),
        }
    });
    let batches_over = ring
        .batches
        .first()
        .map_or(ring.last_batch, |oldest| BatchId(oldest.id.0 - 1));
    let collects = ring.capabilities().collects_tombstones
        && ring.paused.is_none()
        && ring.held.is_none()
        && ring.repartition.is_none();
    Directive {
        tombstone_grace_ms: collects.then_some(ring.config.grace_ms),
        dead: ring.dead_handles(),
        ready: reports.node(node).is_some_and(|report| report.ready),
        may_exit: reports.node(node).is_some_and(|report| report.may_exit),
        service_instance: ring.capabilities().has_leases.then(|| {
            ring.sidecars
                .instances
                .get(node)
                .cloned()
                .unwrap_or_default()
        }),
        everyone_adopted: reports.everyone_adopted,
        batches: batches.collect(),
        last_batch: ring.last_batch,
        batches_over,
        joint: own.map_or_else(Vec::new, |own| joint(ring, reports, assignments.joint(own))),
        verify: own.map_or(&[][..], |own| assignments.verify(own)).to_vec(),
        permits: assignments.permits(node).to_vec(),
        paused: ring.is_transition_paused(),
        is_ring_compared: reports.is_compared(ring),
        samples_sizes: ring.balances_by_copying() && ring.balance.settings.mode != Mode::Off,
    }
}

/// The position that each slot's owner reported for the joint step, if it is from the current term.
fn joint(ring: &RingState, reports: &Reports, gained: &[Slot]) -> Vec<(Slot, Position)> {
    let Some(transition) = &ring.transition else {
        return Vec::new();
    };
    let session = transition.session();
    let reported = gained.iter().filter_map(|slot| {
        let owner = ring.by_handle(*ring.slots.list(*slot).first()?)?;
        let report = current(ring, reports, &owner.node_id)?;
        let joint = report.slots.get(&(session, *slot))?.joint?;
        (joint.reign == ring.reigns[slot.index()]).then_some((*slot, joint))
    });
    reported.collect()
}
