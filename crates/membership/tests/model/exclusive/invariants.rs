//! The guarantees of an exclusive ring.

use std::collections::{BTreeMap, BTreeSet};

use annulus_membership::{RingCommand, RingState, State, waiting_for};
use annulus_ring::{Epoch, NodeId, Slot, SlotTable, Step};

use super::{node::Faults, suite::World};

/// What has happened, as an observer outside the system sees it.
#[derive(Default)]
pub struct History {
    /// Each slot's last acknowledged count and term.
    acknowledged: BTreeMap<Slot, (u64, Epoch)>,
    /// The slots whose holder has restarted or was removed since their last increment.
    pub at_risk: BTreeSet<Slot>,
    /// The instance that acknowledged each slot's last increment.
    acknowledged_by: BTreeMap<Slot, u64>,
    /// Unknown after a recovery.
    pub before_transition: Option<SlotTable>,
}

/// Whether the running transition has given a slot to another owner.
pub fn has_switched(ring: &RingState) -> bool {
    let mut origins = ring
        .transition
        .iter()
        .flat_map(|transition| &transition.origin);
    origins.any(|(slot, origin)| ring.slots.list(*slot)[0] != *origin)
}

fn owner(ring: &RingState, slot: Slot) -> &NodeId {
    match ring.slots.list(slot) {
        [only] => {
            &ring
                .by_handle(*only)
                .expect("ONE-OWNER: the owner is no member")
                .node_id
        }
        list => panic!("ONE-OWNER: slot {slot} has the replicas {list:?}"),
    }
}

pub fn one_service_per_slot(world: &World) {
    let mut served = 0_u64;
    for node in &world.nodes {
        let services = node.predecessors.iter().chain([&node.service]);
        for (slot, _) in services.flat_map(|service| service.serving(world.now_ms)) {
            let bit = 1_u64 << slot.0;
            assert!(
                served & bit == 0,
                "ONE-OWNER: {} also serves slot {slot}",
                node.id()
            );
            served |= bit;
        }
    }
}

/// Has a node's service acknowledge an increment, and checks it against the earlier ones.
pub fn increment(world: &mut World, at: usize, slot: Slot, term: Epoch) {
    let id = world.nodes[at].id();
    assert_eq!(
        *owner(world.ring(), slot),
        id,
        "ONE-OWNER: the table's owner of slot {slot}"
    );
    let count = world.nodes[at].service.counts.entry(slot).or_default();
    *count += 1;
    let count = *count;
    let last = world.history.acknowledged.insert(slot, (count, term));
    let (last_count, last_term) = last.unwrap_or_default();
    assert!(
        term >= last_term,
        "ONE-OWNER: {id} serves slot {slot} in an earlier term"
    );
    let instance = world.nodes[at].service.session.instance;
    let last_instance = world.history.acknowledged_by.insert(slot, instance);
    assert!(
        term > last_term || last_instance == Some(instance) || world.state.feature_level.0 < 4,
        "FENCING-TOKEN: two processes of {id} have served slot {slot} in term {term}"
    );
    let is_excused = world.history.at_risk.remove(&slot);
    let is_lost = count != last_count + 1;
    assert!(
        !is_lost || is_excused,
        "NO-LOST-WRITE: {id} counts {count} after {last_count} in slot {slot}"
    );
    world.count(if is_lost { "excused loss" } else { "increment" });
}

/// `before` is the ring as of the epoch before `command`.
pub fn after_entry(world: &mut World, before: &RingState, command: &RingCommand) {
    let ring = &world.state.rings[&world.ring];
    world.state.snapshot(&world.ring).unwrap().check().unwrap();
    let renewed = match command {
        RingCommand::RenewTerms { node, .. } => Some(node),
        _ => None,
    };
    terms_rise(before, ring, renewed);
    abort_restores_the_table(&mut world.suite.history, before, ring, command);
    if let RingCommand::Reassign { lists, .. } = command {
        world
            .history
            .at_risk
            .extend(lists.iter().map(|change| change.slot));
    }
    if matches!(
        command,
        RingCommand::Reassign { .. } | RingCommand::Abort { .. }
    ) {
        survives_serialization(&world.state);
    }
}

fn terms_rise(before: &RingState, ring: &RingState, renewed: Option<&NodeId>) {
    for slot in ring.slots.slots() {
        let has_moved = owner(before, slot) != owner(ring, slot);
        let expected = if has_moved || renewed == Some(owner(ring, slot)) {
            ring.epoch
        } else {
            before.reigns[slot.index()]
        };
        assert_eq!(
            ring.reigns[slot.index()],
            expected,
            "ONE-OWNER: the term of slot {slot}"
        );
        assert!(
            !has_moved || ring.epoch > before.epoch,
            "slot {slot} moved without an epoch"
        );
    }
}

fn abort_restores_the_table(
    history: &mut History,
    before: &RingState,
    ring: &RingState,
    command: &RingCommand,
) {
    let keeps_moves = matches!(
        command,
        RingCommand::Reassign { .. }
            | RingCommand::Advance {
                from_step: Step::Switched,
                ..
            }
    ) || (matches!(command, RingCommand::Requeue { .. }) && has_switched(before));
    match (&before.transition, &ring.transition) {
        (None, Some(_)) => history.before_transition = Some(before.slots.clone()),
        // The balancer's transition ends where it stands.
        (Some(ended), None)
            if !keeps_moves && !ended.balances && history.before_transition.is_some() =>
        {
            assert_eq!(
                history.before_transition.as_ref(),
                Some(&ring.slots),
                "ABORT-CLEAN"
            );
        }
        _ => {}
    }
}

fn survives_serialization(state: &State) {
    let back: State = serde_json::from_slice(&serde_json::to_vec(state).unwrap()).unwrap();
    assert!(back == *state, "the serialized state lost something");
}

/// Ends all faults, and checks that every change then ends and every slot is served.
pub fn comes_to_rest(world: &mut World) {
    world.is_healed = true;
    world.note("end of faults", &());
    world
        .nodes
        .iter_mut()
        .for_each(|node| node.faults = Faults::default());
    world.traffic.fault = None;
    // A new leader forgets the hold-downs that flapping has lengthened.
    world.change_leader();
    let _ = world.propose(RingCommand::Pause { reason: None });
    for _ in 0..2_000 {
        world.round();
        let ring = world.ring();
        let serving = world
            .nodes
            .iter()
            .flat_map(|node| node.service.serving(world.now_ms));
        let is_idle = ring.transition.is_none() && ring.chain.is_none();
        let has_ended = ring.changes.values().all(|record| record.phase.ended());
        if serving.count() == ring.slots.slot_count() && is_idle && has_ended {
            return;
        }
        withdraw_a_removal_without_heirs(world);
    }
    let waits = waiting_for(&world.state, world.ring(), &world.reports, world.now_ms);
    panic!("no rest; waiting for {waits:?} in {:?}", world.ring());
}

/// If every member with a weight is declared dead, only an operator can help.
fn withdraw_a_removal_without_heirs(world: &mut World) {
    let ring = world.ring();
    let mut members = ring.members.values();
    if members.any(|member| member.weight.get() > 0 && !ring.is_force_removed(&member.node_id)) {
        return;
    }
    let expired = ring
        .changes
        .iter()
        .filter(|(_, record)| record.ran_out && record.removal().is_some());
    for change in expired.map(|(id, _)| *id).collect::<Vec<_>>() {
        let _ = world.propose(RingCommand::Abort { change });
    }
}
