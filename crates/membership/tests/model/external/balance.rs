//! Balancing by bytes, from the sizes that movers report.

use annulus_membership::{
    Change, PinKind, Rejection, RingCommand, RingConfig, Spans,
    balance::{Measure, Mode},
    external::Task,
    loads::{Activity, Wait},
    reports::StoreSize,
};
use annulus_ring::{NodeId, Slot};

use super::suite::{World, config, id};

const MIB: u64 = 1 << 20;
const ROUND_MS: u64 = 2_000;
const ROOMY: Option<u64> = Some(1 << 40);

impl World {
    pub fn set_balance(&mut self, mode: Mode) -> Result<(), Rejection> {
        self.propose(RingCommand::SetBalance {
            mode,
            every_ms: Some(ROUND_MS),
            by: Some(Measure::Bytes),
        })
    }

    /// Reports for every member, by the current map.
    pub fn report_sizes(&mut self, bytes: &[u64], room_bytes: Option<u64>) {
        let ring = &self.state.rings[&self.ring];
        let slots = ring.slots.slots().zip(bytes.iter().copied()).collect();
        let size = StoreSize {
            epoch: ring.epoch,
            slots,
            room_bytes,
        };
        for node in ring.members.keys() {
            self.reports
                .movers
                .sizes
                .take(ring, node, &size, self.now_ms);
        }
    }

    fn run_rounds(&mut self, rounds: usize, bytes: &[u64], room_bytes: Option<u64>) {
        for _ in 0..rounds {
            self.report_sizes(bytes, room_bytes);
            self.lead(ROUND_MS);
            self.work(None);
        }
    }

    fn skew_percent(&self, bytes: &[u64]) -> u64 {
        let held = |node: &NodeId| {
            self.slots()
                .filter(|slot| self.replicas(*slot)[0] == *node)
                .map(|slot| bytes[slot as usize])
                .sum()
        };
        let most: Option<u64> = self.ring().members.keys().map(held).max();
        most.unwrap() * 400 / bytes.iter().sum::<u64>()
    }

    fn activity(&self) -> Activity {
        self.reports.loads().activity().clone()
    }
}

/// Four members whose balancer is on, and sizes by which n0 has 1.5 times its share.
fn skewed() -> (World, Vec<u64>) {
    let mut world = World::declared(
        RingConfig {
            slot_bits: 6,
            ..config(1)
        },
        4,
    );
    world.bootstrap();
    world.settle();
    let size = |slot| {
        if world.replicas(slot) == [id("n0")] {
            90 * MIB
        } else {
            50 * MIB
        }
    };
    let bytes: Vec<_> = world.slots().map(size).collect();
    world.set_balance(Mode::On).unwrap();
    (world, bytes)
}

#[test]
fn a_skewed_ring_evens_out_in_bounded_rounds_and_then_rests() {
    let (mut world, bytes) = skewed();
    assert_eq!(world.skew_percent(&bytes), 150);
    world.run_rounds(30, &bytes, ROOMY);
    assert!(world.skew_percent(&bytes) < 115);
    let balance = world.ring().balance.clone();
    for round in &balance.rounds {
        let moved: u64 = round.moved.keys().map(|slot| bytes[slot.index()]).sum();
        assert!(
            (1..=bytes.iter().sum::<u64>() / 10).contains(&moved),
            "BALANCE: {moved}"
        );
    }
    world.run_rounds(30, &bytes, ROOMY);
    assert_eq!(
        (&world.ring().balance, world.activity()),
        (&balance, Activity::Balanced)
    );
    world.settle();
}

#[test]
fn nothing_moves_without_a_capacity_or_without_room() {
    let (mut world, bytes) = skewed();
    world.run_rounds(10, &bytes, None);
    assert_eq!(
        world.activity(),
        Activity::Waiting(Wait::NoCapacity(id("n0")))
    );
    world.run_rounds(10, &bytes, Some(170 * MIB));
    assert_eq!(
        (world.ring().balance.last_round, world.activity()),
        (0, Activity::Limited),
        "BALANCE"
    );
}

#[test]
fn nothing_moves_on_sizes_that_are_old_or_predate_the_last_round() {
    let (mut world, bytes) = skewed();
    world.report_sizes(&bytes, ROOMY);
    for _ in 0..5 {
        world.lead(20_000);
    }
    assert_eq!(
        world.activity(),
        Activity::Waiting(Wait::Unmeasured(id("n0")))
    );
    assert_eq!(world.ring().balance.last_round, 0, "BALANCE");
    world.run_rounds(1, &bytes, ROOMY);
    for _ in 0..6 {
        world.lead(ROUND_MS);
    }
    assert_eq!(world.ring().balance.last_round, 1, "BALANCE");
}

#[test]
fn pinned_slots_stay() {
    let (mut world, bytes) = skewed();
    let heavy: Vec<_> = world
        .slots()
        .filter(|slot| world.replicas(*slot) == [id("n0")])
        .take(13)
        .collect();
    let slots = Spans::of(heavy.iter().copied().map(Slot));
    world
        .change(Change::Pin {
            node: id("n0"),
            slots,
            kind: PinKind::Member,
        })
        .unwrap();
    world.run_rounds(30, &bytes, ROOMY);
    assert!(heavy.iter().all(|slot| world.replicas(*slot) == [id("n0")]));
    assert_eq!(
        (world.ring().owned_count(&id("n0")), world.activity()),
        (13, Activity::Limited)
    );
}

#[test]
fn a_round_that_is_turned_off_stops_where_it_stands() {
    let (mut world, bytes) = skewed();
    for _ in 0..4 {
        world.report_sizes(&bytes, ROOMY);
        world.lead(ROUND_MS);
    }
    let activation = world.reach(Task::Activate);
    world.complete(&activation);
    let table = world.ring().slots.clone();
    world.set_balance(Mode::Off).unwrap();
    world.settle();
    assert_eq!(world.ring().slots, table);
}
