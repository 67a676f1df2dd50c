//! Which plans the state keeps, and whether a plan's predictions match the result.

use annulus_membership::{
    Change, ForcedRemoval, Lack, PinKind, PlanId, Rejection, RingCommand, Spans,
    plan::{Base, MAX_PLAN_CHANGES, MAX_PLANS, outlook},
    why_kept,
};
use annulus_ring::{Availability, NodeId, Replication, Slot, Weight, Zone};

use super::support::World;

/// A ring bootstrapped on six nodes in three zones. Node x is registered but has not joined.
fn world() -> World {
    let mut world = World::new(World::config(4, 3));
    for (at, id) in ["a", "b", "c", "d", "e", "f"].into_iter().enumerate() {
        world.agent(id, ["z1", "z2", "z3"][at % 3], 100);
    }
    world.found(&["a", "b", "c", "d", "e", "f"], false).unwrap();
    world.agent("x", "z1", 100);
    world.run_to_rest();
    world
}

fn weight(id: &str, weight: u32) -> Change {
    Change::Weight {
        node: NodeId::new(id).unwrap(),
        weight: Weight::new(weight).unwrap(),
    }
}

#[test]
fn the_oldest_plans_are_evicted_at_the_limit() {
    let mut world = world();
    let made = MAX_PLANS as u32 + 3;
    for heavier in 1..=made {
        world.plan(&[weight("a", 100 + heavier)]).unwrap();
    }
    let kept: Vec<PlanId> = world.ring_state().plans.keys().copied().collect();
    let expected: Vec<PlanId> = (4..=u64::from(made)).map(PlanId).collect();
    assert_eq!(kept, expected);
    let first = PlanId(1);
    assert_eq!(
        world.commit(first),
        Err(Rejection::UnknownPlan { plan: first })
    );
    world.restart_twin();
}

#[test]
fn a_plan_of_too_many_changes_is_refused() {
    let mut world = world();
    let many = vec![weight("a", 50); MAX_PLAN_CHANGES + 1];
    let limit = MAX_PLAN_CHANGES;
    let found = limit + 1;
    assert_eq!(
        world.plan(&many),
        Err(Rejection::TooManyPlanned { found, limit })
    );
}

#[test]
fn a_committed_plan_has_the_result_that_it_predicted() {
    let mut world = world();
    let join = Change::Join {
        node: NodeId::new("x").unwrap(),
        zone: None,
        weight: None,
        accept: true,
    };
    let plan = world.plan(&[join, weight("b", 50)]).unwrap();
    let planned = world.ring_state().plans[&plan].clone();
    let response = world.describe_plan(plan, Some(1_000));
    world.commit(plan).unwrap();
    world.run_until("the end", |world| world.ring_state().transition.is_none());
    let ring = world.ring_state();
    for change in &planned.target {
        assert_eq!(ring.slots.list(change.slot), change.to.as_slice());
    }
    for holder in &planned.holders {
        let member = &ring.members[&holder.node];
        let found = (member.handle, member.weight, &member.zone);
        assert_eq!(
            found,
            (holder.handle, holder.weight, &holder.zone),
            "{response}"
        );
    }
}

/// Every change that can be requested can also be planned. Some need other changes to run first.
#[test]
fn every_kind_of_change_can_be_planned() {
    let id = |node: &str| NodeId::new(node).unwrap();
    let zone = |zone: &str| Zone::new(zone).unwrap();
    let replication = |rf, w, r| Change::Replication {
        to: Replication { rf, w, r },
        accept: false,
    };
    let pin = Change::Pin {
        node: id("d"),
        slots: Spans::of([Slot(3)]),
        kind: PinKind::Owner,
    };
    let kinds = [
        Change::Zone {
            node: id("d"),
            zone: zone("z2"),
            accept: false,
        },
        Change::DrainZone {
            zone: zone("z3"),
            accept: true,
        },
        Change::Replace {
            node: id("a"),
            by: id("x"),
            removal: None,
            accept: false,
        },
        pin,
        replication(5, 3, 3),
        replication(2, 2, 1),
    ];
    for change in kinds {
        let mut world = world();
        let plan = world.plan(std::slice::from_ref(&change)).unwrap();
        let response = world.describe_plan(plan, Some(1_000));
        let ring = world.ring_state();
        let outlook = outlook(&Base::of(ring), &ring.plans[&plan], ring, None, None);
        assert_eq!(outlook.spread.short_after, 0, "{change:?}: {response}");
        world.commit(plan).unwrap();
        world.run_until("the end", |world| world.ring_state().transition.is_none());
        for holder in &world.ring_state().plans[&plan].holders {
            let member = &world.ring_state().members[&holder.node];
            assert_eq!((member.weight, &member.zone), (holder.weight, &holder.zone));
        }
        world.restart_twin();
    }
}

#[test]
fn a_forced_removal_can_be_planned() {
    let mut world = world();
    let dead = NodeId::new("a").unwrap();
    let remove = Change::Remove {
        node: dead.clone(),
        removal: ForcedRemoval::default(),
    };
    let alive = world.plan(std::slice::from_ref(&remove));
    assert!(alive.is_err(), "{alive:?}: nobody is dead yet");
    let incarnation = world.ring_state().members[&dead].incarnation;
    let down = RingCommand::Availability {
        node: dead.clone(),
        incarnation,
        availability: Availability::Down,
        others: Vec::new(),
    };
    world.ring_command(down).unwrap();
    let plan = world.plan(&[remove]).unwrap();
    world.commit(plan).unwrap();
    let refused = world.link(&dead);
    assert!(refused.is_err(), "its agent is refused from the commit on");
}

/// A deletion permit is granted exactly when the explanation lists no unmet condition.
#[test]
#[ignore = "slow"]
fn the_reasons_for_retaining_a_replica_agree_with_its_deletion_permit() {
    let mut world = world();
    world.join("x").unwrap();
    world.run_until("the end", |world| world.ring_state().transition.is_none());
    let mut next_after_update = false;
    for _ in 0..400 {
        let ring = world.ring_state();
        let response = why_kept(&world.state, ring, &world.reports, None, None);
        let next_step: u32 = response
            .iter()
            .flat_map(|kept| &kept.waits)
            .filter(|(lack, _)| *lack == Lack::NextStep)
            .map(|(_, ranges)| ranges)
            .sum();
        let permits = world.invariants.permits;
        world.leader_acts();
        if world.invariants.permits > permits {
            assert!(
                next_step > 0,
                "a permit that was not foretold: {response:?}"
            );
            next_after_update = true;
        }
        let ids: Vec<NodeId> = world.nodes.keys().cloned().collect();
        ids.iter().for_each(|id| world.node_acts(id));
        world.now_ms += 100;
    }
    assert!(next_after_update && world.ring_state().retained.is_empty());
    let none = why_kept(&world.state, world.ring_state(), &world.reports, None, None);
    assert_eq!(none, []);
}
