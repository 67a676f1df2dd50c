//! The load balancer on exclusive rings, where its moves are transitions.

use annulus_membership::{
    Change, ChangePhase, PinKind, RingCommand, RingState, Spans, balance::Mode, plan_command,
};
use annulus_ring::{SlotTable, Step};

use super::{Ring, id};
use crate::balance::{Traffic, set_mode};

impl Ring {
    /// A ring whose balancer is on, and traffic that overloads node a.
    fn loaded() -> (Self, Traffic) {
        let mut ring = Self::new();
        ring.propose(set_mode(Mode::On)).unwrap();
        let traffic = Traffic::hot_at(ring.get(), "a");
        (ring, traffic)
    }

    fn round_under(&mut self, traffic: &Traffic) {
        let ring = &self.state.rings[&self.ring];
        for node in ring.members.keys() {
            let report = traffic.report(ring, node, self.now_ms);
            self.reports.take_load(ring, node, &report, self.now_ms);
        }
        self.round();
    }

    fn until_under(&mut self, traffic: &Traffic, done: impl Fn(&RingState) -> bool) {
        for _ in 0..2_000 {
            if done(self.get()) {
                return;
            }
            self.round_under(traffic);
        }
        panic!("not reached: {:?}", self.reports.loads().activity());
    }

    fn balanced() -> Self {
        let (mut ring, traffic) = Self::loaded();
        ring.until_under(&traffic, |ring| {
            traffic.skew(ring) <= 1_100 && ring.transition.is_none()
        });
        ring
    }

    /// The names of the old and the new owner of each slot that has moved since `before`.
    fn moves_since(&self, before: &RingState) -> Vec<(String, String)> {
        let owner = |ring: &RingState, slot| {
            let member = ring.by_handle(ring.slots.list(slot)[0]).unwrap();
            member.node_id.to_string()
        };
        let owners = before
            .slots
            .slots()
            .map(|slot| (owner(before, slot), owner(self.get(), slot)));
        owners.filter(|(old, new)| old != new).collect()
    }
}

fn join_d() -> Change {
    Change::Join {
        node: id("d"),
        zone: None,
        weight: None,
        accept: true,
    }
}

#[test]
fn a_join_moves_slots_only_to_the_new_node() {
    let mut ring = Ring::balanced();
    let before = ring.get().clone();
    ring.change(join_d());
    ring.until_idle();
    let moves = ring.moves_since(&before);
    assert!((15..=17).contains(&moves.len()), "{moves:?}");
    assert!(moves.iter().all(|(_, new)| new == "d"), "{moves:?}");
}

#[test]
fn a_drain_or_a_death_moves_only_the_slots_of_that_node() {
    for is_dead in [false, true] {
        let mut ring = Ring::balanced();
        let before = ring.get().clone();
        match is_dead {
            true => ring.dies("b"),
            false => ring.change(Change::Drain { node: id("b") }),
        };
        ring.until_idle();
        let moves = ring.moves_since(&before);
        assert!(
            !moves.is_empty() && moves.iter().all(|(old, _)| old == "b"),
            "{moves:?}"
        );
    }
}

#[test]
fn an_operators_change_or_mode_ends_a_balancing_transition_at_any_step() {
    let steps = [
        Step::Prepared,
        Step::Copying,
        Step::CatchingUp,
        Step::Joint,
        Step::Switched,
    ];
    for (step, turns_off) in steps
        .into_iter()
        .flat_map(|step| [(step, false), (step, true)])
    {
        let (mut ring, traffic) = Ring::loaded();
        ring.until_under(&traffic, |ring| {
            let running = ring.transition.as_ref();
            running.is_some_and(|transition| transition.balances && transition.step == step)
        });
        let table: SlotTable = ring.get().slots.clone();
        let change = (!turns_off).then(|| ring.change(join_d()));
        if turns_off {
            ring.propose(set_mode(Mode::Off)).unwrap();
        }
        ring.round();
        assert_eq!(ring.get().transition, None, "{step}");
        assert_eq!(ring.get().slots, table, "{step}");
        ring.until_idle();
        assert!(change.is_none_or(|change| ring.phase(change) == ChangePhase::Done));
    }
}

#[test]
fn a_round_ends_if_its_owner_keeps_failing_to_release() {
    let (mut ring, traffic) = Ring::loaded();
    ring.releases = false;
    ring.until_under(&traffic, |ring| ring.balance.last_round == 2);
    assert_eq!(ring.get().last_batch.0, 3);
    assert_eq!(ring.get().balance.moved, 0);
}

#[test]
fn a_plan_that_the_balancer_outdates_stops_it_long_enough_to_plan_again() {
    let (mut ring, traffic) = Ring::loaded();
    ring.until_under(&traffic, |ring| ring.transition.is_some());
    let store = |ring: &mut Ring| {
        let command = plan_command(&ring.ring, ring.get(), &[join_d()]).unwrap();
        ring.propose(command).unwrap();
        ring.get().last_plan
    };
    let plan = store(&mut ring);
    ring.propose(RingCommand::DropPlan { plan }).unwrap();
    for _ in 0..50 {
        ring.round_under(&traffic);
        assert_eq!(ring.get().transition, None);
    }
    let plan = store(&mut ring);
    ring.propose(RingCommand::CommitPlan { plan }).unwrap();
}

#[test]
fn a_pin_moves_only_the_pinned_slots() {
    let mut ring = Ring::balanced();
    let before = ring.get().clone();
    let b = before.members[&id("b")].handle;
    let of_b = before
        .slots
        .slots()
        .filter(|slot| before.slots.list(*slot) == [b]);
    ring.change(Change::Pin {
        node: id("c"),
        slots: Spans::of(of_b.take(5)),
        kind: PinKind::Owner,
    });
    ring.until_idle();
    assert_eq!(
        ring.moves_since(&before),
        vec![("b".to_owned(), "c".to_owned()); 5]
    );
}
