//! Slots that lost every replica: which nodes may restart them empty, and on what evidence.

use annulus_membership::SlotTotals;
use annulus_membership::{
    Change, EvidenceFault, ForcedRemoval, NodeEvidence, PinKind, Rejection, RingCommand, RingState,
    Spans, TargetFault, next_step, removal::AtRisk,
};
use annulus_ring::{Epoch, Incarnation, NodeId, Slot, SlotChange};

use super::support::World;

const DEAD: [&str; 3] = ["a", "b", "c"];

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// Advances the clock, and lets the surviving nodes act and report.
fn advance(world: &mut World, ms: u64) {
    world.now_ms += ms;
    for node in ["d", "e", "f"] {
        world.node_acts(&id(node));
    }
}

/// A world in which the operator gave up the slots that only dead nodes held, and the leader's proposal
/// to restart those slots empty.
fn about_to_begin() -> (World, Vec<SlotChange>, Vec<NodeEvidence>) {
    let mut world = World::new(World::config(3, 3));
    let zones = ["z1", "z2", "z3", "z1", "z2", "z3"];
    let nodes = ["a", "b", "c", "d", "e", "f"];
    for (node, zone) in nodes.into_iter().zip(zones) {
        world.agent(node, zone, 100);
    }
    world.found(&nodes, false).unwrap();
    world.run_to_rest();
    for _ in 0..12 {
        advance(&mut world, 1_000);
        world.leader_acts();
    }
    for node in DEAD {
        let ring = world.ring_state();
        let doubt = AtRisk::about(ring, &ring.members[&id(node)]);
        let removal = ForcedRemoval {
            lost: Spans::of(doubt.too_few),
            empty: Spans::of(doubt.nobody),
            stopped: Some("seen".to_owned()),
            accepts_zone_loss: false,
        };
        let node = id(node);
        world.change(Change::Remove { node, removal }).unwrap();
    }
    for _ in 0..100 {
        let mut reports = world.reports.clone();
        let next = next_step(&world.state, &world.ring, &mut reports, world.now_ms);
        if let Some(RingCommand::BeginEmpty {
            lists, evidence, ..
        }) = next
        {
            return (world, lists, evidence);
        }
        world.leader_acts();
        advance(&mut world, 100);
    }
    panic!("nothing begins anew");
}

#[test]
fn an_abandoned_slot_is_recreated_only_on_live_members_that_no_longer_use_their_old_data() {
    let (mut world, lists, evidence) = about_to_begin();
    assert!(!lists.is_empty());
    let layout = world.ring_state().layout_epoch;
    let mut begin = |lists: &[SlotChange], evidence: &[NodeEvidence]| {
        world.ring_command(RingCommand::BeginEmpty {
            base_layout_epoch: layout,
            lists: lists.to_vec(),
            evidence: evidence.to_vec(),
        })
    };

    let mut late = evidence.clone();
    late[0].acked_epoch = Epoch(1);
    let refused = begin(&lists, &late);
    let is_late = |reason: &EvidenceFault| matches!(reason, EvidenceFault::Epoch { .. });
    assert!(matches!(refused, Err(Rejection::Evidence { reason }) if is_late(&reason)));
    let refused = begin(&lists, &evidence[1..]);
    assert!(matches!(refused, Err(Rejection::Evidence { reason }) if is_late(&reason)));
    let mut other = evidence.clone();
    other[0].incarnation = Incarnation(7);
    let reason = EvidenceFault::Incarnation(other[0].node.clone());
    assert_eq!(begin(&lists, &other), Err(Rejection::Evidence { reason }));

    let altered = |to: &dyn Fn(&mut SlotChange)| {
        let mut altered = lists.clone();
        to(&mut altered[0]);
        altered
    };
    // Handles are assigned in order of node ID, so 0 is node a.
    let dead = altered(&|change| change.to[1] = annulus_ring::Handle(0));
    let short = altered(&|change| change.to.truncate(2));
    for (lists, expected_reason) in [
        (dead, TargetFault::NotEligible(0)),
        (
            short,
            TargetFault::Length {
                found: 2,
                expected: 3,
            },
        ),
    ] {
        let slot = lists[0].slot;
        let reason = expected_reason;
        assert_eq!(
            begin(&lists, &evidence),
            Err(Rejection::BadTarget { slot, reason })
        );
    }
    let elsewhere = altered(&|change| change.slot.0 ^= 1);
    assert_eq!(begin(&elsewhere, &evidence), Err(Rejection::StaleTarget));

    assert_eq!(begin(&lists, &evidence), Ok(()));
    assert_eq!(
        begin(&lists, &evidence),
        Err(Rejection::StaleTarget),
        "once"
    );
}

/// A pin can stay unsatisfied if it conflicts with keeping the only replica of its slot.
#[test]
fn an_unsatisfied_pin_causes_a_warning() {
    let mut world = World::new(World::config(3, 1));
    for (node, zone) in [("a", "z1"), ("b", "z2")] {
        world.agent(node, zone, 100);
    }
    world.found(&["a", "b"], false).unwrap();
    world.run_to_rest();
    let mut ring = world.ring_state().clone();
    let response = |ring: &RingState| {
        let warnings = ring.warnings(&SlotTotals::new(ring));
        let of_pins = warnings.iter().filter(|text| text.contains("pinned to a"));
        of_pins.cloned().collect::<Vec<_>>()
    };
    let a = ring.members[&id("a")].handle;
    let of_a = |slot: &Slot| ring.slots.list(*slot).contains(&a);
    let (kept, others): (Vec<Slot>, Vec<Slot>) = ring.slots.slots().partition(of_a);
    ring.pins.add(&id("a"), &Spans::of(kept), PinKind::Member);
    assert_eq!(response(&ring), [""; 0]);
    let count = others.len();
    ring.pins.add(&id("a"), &Spans::of(others), PinKind::Member);
    let response = response(&ring);
    assert!(
        response.len() == 1 && response[0].starts_with(&format!("{count} slot(s)")),
        "{response:?}"
    );
}

/// A slot restarted empty while `a` was down. An operator puts `a` in maintenance, and it returns. The
/// short replica set must be refilled at once, because maintenance can last for days.
#[test]
fn a_node_that_returns_in_maintenance_refills_short_replica_sets() {
    let mut world = World::new(World::config(3, 3));
    let nodes = [("a", "z1"), ("b", "z2"), ("c", "z3")];
    for (node, zone) in nodes {
        world.agent(node, zone, 100);
    }
    world.found(&["a", "b", "c"], false).unwrap();
    world.run_to_rest();
    let a = id("a");
    world.falls_silent(&a);
    world.run_until("others own its ranges", |world| !world.owns(&a));
    let slot = Slot(0);
    world.edit_ring(|ring| {
        let [b, c] = ["b", "c"].map(|node| ring.members[&id(node)].handle);
        ring.slots.set(slot, &[b, c]);
    });
    for _ in 0..20 {
        world.leader_acts();
        world.nodes_act();
        world.now_ms += 500;
    }
    let maintain = RingCommand::Maintain {
        node: a.clone(),
        for_ms: Some(86_400_000),
        accept: true,
    };
    world.ring_command(maintain).unwrap();
    world.silent.remove(&a);
    world.link(&a).unwrap();
    world.run_until("the list is whole", |world| {
        world.ring_state().slots.list(slot).len() == 3
    });
    assert!(world.ring_state().maintenance.contains_key(&a));
}
