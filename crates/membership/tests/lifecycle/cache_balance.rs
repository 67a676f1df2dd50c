//! The load balancer on a cache with one replica, whose rounds copy slots.

use std::collections::BTreeMap;

use annulus_membership::{
    Change, DropCounts, Held, PinKind, Rejection, RingCommand, RingState, Spans, WarmUp,
    balance::{Cause, MAX_FAILURES, Measure, Mode},
    loads::{Activity, Sizes, Wait},
    reports::WarmUpLoss,
};
use annulus_ring::{FeatureLevel, NodeId, Replication, Slot, Step};

use super::{
    availability::id,
    balance::{Traffic, set_mode},
    cache_faults::{BY_TIME, cache},
    support::World,
    warm_up,
};

const MEMBERS: [&str; 4] = ["a", "b", "c", "d"];
const MEASURES: [Measure; 3] = [Measure::Requests, Measure::Bytes, Measure::Keys];
/// A slot has one key of this size for each request per second.
const KEY_BYTES: u64 = 1_000;
const STEP_MS: u64 = 250;

fn turn_on(by: Measure) -> RingCommand {
    RingCommand::SetBalance {
        mode: Mode::On,
        every_ms: Some(2_000),
        by: Some(by),
    }
}

/// Four servers, of which a has twice its share by one measure.
struct Fleet {
    world: World,
    traffic: Traffic,
    /// The memory limits, in bytes.
    limits: BTreeMap<NodeId, u64>,
    /// What a node reports in each round that gives it slots.
    losses: BTreeMap<NodeId, WarmUpLoss>,
    reports_sizes: bool,
}

impl Fleet {
    fn new(by: Measure, soak_ms: u64) -> Self {
        let mut world = cache(FeatureLevel::NEWEST, BY_TIME, soak_ms);
        world.ring_command(turn_on(by)).unwrap();
        let traffic = Traffic::hot_at(world.ring_state(), "a");
        Self {
            world,
            traffic,
            limits: BTreeMap::new(),
            losses: BTreeMap::new(),
            reports_sizes: true,
        }
    }

    fn ring(&self) -> &RingState {
        self.world.ring_state()
    }

    fn bytes(&self, node: &NodeId) -> u64 {
        self.traffic.report(self.ring(), node, 0).sample.requests * KEY_BYTES
    }

    fn receives(&self, node: &NodeId) -> bool {
        let round = self
            .ring()
            .transition
            .as_ref()
            .filter(|transition| transition.balances);
        round
            .zip(self.ring().members.get(node))
            .is_some_and(|(round, member)| round.lists(member.handle))
    }

    fn report(&mut self, node: &NodeId) {
        let (ring, now_ms) = (&self.world.state.rings[&self.world.ring], self.world.now_ms);
        let by = ring.balance_measure();
        let mut report = self.traffic.report(ring, node, now_ms);
        let size = |&(slot, load): &(Slot, u64)| {
            let (bytes, keys) = if by == Measure::Keys {
                (1, load)
            } else {
                (load * KEY_BYTES, 1)
            };
            (slot, Held { bytes, keys })
        };
        report.sizes = self.reports_sizes.then(|| Sizes {
            epoch: ring.epoch,
            slots: report.sample.slots.iter().map(size).collect(),
            room_bytes: self.limits.get(node).map(|limit| {
                limit
                    .checked_sub(self.bytes(node))
                    .expect("BALANCE: overfilled")
            }),
            ..Sizes::default()
        });
        report.unknown = by != Measure::Requests;
        self.world.reports.take_load(ring, node, &report, now_ms);
        if self.world.step() == Some(Step::Copying)
            && self.receives(node)
            && let Some(loss) = self.losses.get(node)
        {
            let session = ring.last_transition.into();
            self.world.nodes.get_mut(node).unwrap().warm_up_loss =
                Some(WarmUpLoss { session, ..*loss });
        }
    }

    /// Lets everyone act once, and checks that a round switches only with every entry.
    fn step(&mut self) {
        self.world.now_ms += STEP_MS;
        for node in self.ring().members.keys().cloned().collect::<Vec<_>>() {
            if !self.world.silent.contains(&node) {
                self.report(&node);
            }
        }
        self.world.nodes_act();
        let before = self.world.step();
        self.world.leader_acts();
        if (before, self.world.step()) != (Some(Step::Joint), Some(Step::Switched)) {
            return;
        }
        let session = self.ring().last_transition.into();
        for node in self
            .world
            .nodes
            .values()
            .filter(|node| self.receives(node.id()))
        {
            let is_copied = node
                .staging
                .iter()
                .all(|((of, _), copied)| *of != session || *copied);
            let has_lost = node
                .warm_up_loss
                .is_some_and(|loss| loss.session == session);
            assert!(is_copied && !has_lost, "BALANCE: a round dropped entries");
        }
    }

    fn run(&mut self, ms: u64) {
        (0..ms / STEP_MS).for_each(|_| self.step());
    }

    fn within(&mut self, ms: u64, done: impl Fn(&Self) -> bool) {
        let deadline_ms = self.world.now_ms + ms;
        while !done(self) {
            assert!(
                self.world.now_ms < deadline_ms,
                "BALANCE: still {:?} at {:?}",
                self.activity(),
                self.world.step()
            );
            self.step();
        }
    }

    fn reach(&mut self, step: Step) {
        self.within(40_000, |fleet| fleet.world.step() == Some(step));
    }

    /// Runs until no slot has moved for longer than a moved one stays.
    fn settle(&mut self) {
        let still_ms = if self.ring().balance_measure() == Measure::Requests {
            60_000
        } else {
            12_000
        };
        self.within(600_000, |fleet| {
            let is_still = matches!(
                fleet.activity(),
                Activity::Balanced | Activity::Limited | Activity::Full
            );
            is_still && fleet.world.reports.loads().activity_ms(fleet.world.now_ms) > still_ms
        });
    }

    fn activity(&self) -> &Activity {
        self.world.reports.loads().activity()
    }

    fn failures(&self) -> Vec<(NodeId, Cause)> {
        let rounds = self.ring().balance.rounds.iter();
        rounds.filter_map(|round| round.failure.clone()).collect()
    }
}

fn losses() -> [(WarmUpLoss, Cause); 6] {
    let of = |count: fn(&mut DropCounts)| {
        let mut loss = WarmUpLoss {
            skipped_entries: 1,
            ..WarmUpLoss::default()
        };
        count(&mut loss.dropped);
        loss
    };
    [
        (of(|dropped| dropped.unreadable = 1), Cause::Unreadable),
        (of(|dropped| dropped.full = 1), Cause::Full),
        (of(|dropped| dropped.evicted = 1), Cause::Full),
        (of(|dropped| dropped.too_large = 1), Cause::TooLarge),
        // An agent of 0.3.0 gives no reason.
        (of(|_| ()), Cause::Lost),
        (
            WarmUpLoss {
                purged: true,
                ..WarmUpLoss::default()
            },
            Cause::Lost,
        ),
    ]
}

#[test]
fn a_server_with_foreign_keys_receives_no_slots() {
    let mut fleet = Fleet::new(Measure::Bytes, 0);
    for name in ["b", "c"] {
        fleet.world.reports.set_foreign_keys(&id(name), 900);
    }
    fleet.reach(Step::Copying);
    let receives = ["b", "c", "d"].map(|name| fleet.receives(&id(name)));
    assert_eq!(receives, [false, false, true]);
}

#[test]
fn each_measure_is_evened_out_and_a_join_keeps_the_result() {
    for by in MEASURES {
        let mut fleet = Fleet::new(by, 1_000);
        fleet.settle();
        assert!(fleet.traffic.skew(fleet.ring()) < 1_150, "{by:?}");
        let mut rounds = fleet.ring().balance.rounds.iter();
        assert!(rounds.all(|round| round.moved.len() == round.moves.slot_count()));

        let before = fleet.ring().slots.clone();
        fleet.world.join("x").unwrap();
        fleet.reach(Step::Copying);
        let ring = fleet.ring();
        let target = &ring.transition.as_ref().unwrap().target;
        assert!(
            target
                .values()
                .all(|new| new[0] == ring.members[&id("x")].handle)
        );
        assert_eq!(ring.slots, before);
    }
}

#[test]
fn requests_that_are_reported_in_bursts_move_nothing() {
    let mut fleet = Fleet::new(Measure::Requests, 0);
    for node in MEMBERS.iter().cycle().take(16) {
        fleet.traffic = Traffic::hot_at(fleet.ring(), node);
        fleet.run(2_500);
    }
    assert_eq!(
        (fleet.activity(), fleet.ring().balance.last_round),
        (&Activity::Balanced, 0)
    );
}

#[test]
fn a_round_that_would_drop_an_entry_is_aborted_and_not_repeated_forever() {
    for (loss, cause) in losses() {
        let mut fleet = Fleet::new(Measure::Bytes, 0);
        fleet.losses.insert(id("b"), loss);
        fleet.settle();
        let attempts = if cause == Cause::Unreadable {
            1
        } else {
            MAX_FAILURES
        };
        assert_eq!(fleet.failures(), vec![(id("b"), cause); attempts.into()]);
        assert!(fleet.ring().balance.moved > 0, "the others are balanced");

        let before = fleet.bytes(&id("b"));
        fleet.losses.clear();
        fleet.world.new_leader();
        fleet.settle();
        assert_eq!(fleet.bytes(&id("b")), before);
        fleet.world.ring_command(set_mode(Mode::On)).unwrap();
        fleet.within(40_000, |fleet| fleet.bytes(&id("b")) > before);
    }
}

#[test]
fn neither_the_time_limit_nor_the_hit_ratio_cuts_a_rounds_copy_short() {
    let mut fleet = Fleet::new(Measure::Requests, 0);
    let by_hits = WarmUp::HitRatio {
        hit_ratio_permille: 500,
        limit_ms: 5_000,
    };
    warm_up::set(&mut fleet.world, by_hits).unwrap();
    for (name, node) in &mut fleet.world.nodes {
        (node.slow, node.hits) = (*name == id("b"), Some(1_000));
    }
    fleet.within(40_000, |fleet| fleet.failures() == [(id("b"), Cause::Slow)]);
}

#[test]
fn a_receiver_gets_only_what_fits_and_full_servers_get_nothing() {
    for by in [Measure::Requests, Measure::Bytes] {
        let mut fleet = Fleet::new(by, 0);
        fleet.limits = MEMBERS
            .map(|node| (id(node), fleet.bytes(&id(node))))
            .into();
        fleet.settle();
        assert_eq!(
            (fleet.activity(), fleet.ring().balance.last_round),
            (&Activity::Full, 0)
        );

        *fleet.limits.get_mut(&id("b")).unwrap() += 7_000 * KEY_BYTES;
        fleet.run(40_000);
        assert_eq!(
            (fleet.activity(), fleet.ring().balance.moved),
            (&Activity::Limited, 1)
        );
    }
}

#[test]
fn a_receiver_that_fills_up_during_the_copy_aborts_the_round() {
    let mut fleet = Fleet::new(Measure::Bytes, 0);
    fleet.reach(Step::Copying);
    fleet.limits.insert(id("b"), fleet.bytes(&id("b")));
    fleet.step();
    assert_eq!(fleet.failures(), [(id("b"), Cause::Full)]);
}

#[test]
fn a_switched_round_soaks_and_rolls_back_if_a_new_owner_fails() {
    for cause in [Cause::Unhealthy, Cause::Unreadable] {
        let mut fleet = Fleet::new(Measure::Requests, 600_000);
        fleet.reach(Step::Switched);
        fleet.run(10_000);
        let session = fleet.ring().last_transition.into();
        if cause == Cause::Unhealthy {
            fleet.world.falls_silent(&id("b"));
        } else {
            fleet.world.nodes.get_mut(&id("b")).unwrap().warm_up_loss = Some(WarmUpLoss {
                session,
                ..losses()[0].0
            });
        }
        fleet.reach(Step::FlippingBack);
        fleet.run(1_000);
        assert_eq!(
            (fleet.failures(), fleet.ring().balance.moved),
            (vec![(id("b"), cause)], 0)
        );
    }
}

#[test]
fn a_drop_after_the_switch_is_recorded() {
    let mut fleet = Fleet::new(Measure::Requests, 0);
    fleet.reach(Step::Switched);
    let session = fleet.ring().last_transition.into();
    fleet.world.nodes.get_mut(&id("b")).unwrap().warm_up_loss = Some(WarmUpLoss {
        session,
        ..losses()[1].0
    });
    fleet.within(5_000, |fleet| {
        fleet.ring().balance.rounds[0].dropped_keys == Some(1)
    });
}

#[test]
fn every_slot_has_a_live_owner_within_20_s_of_a_death_in_a_round() {
    for step in [Step::Prepared, Step::Copying, Step::Joint, Step::Switched] {
        // A source, a receiver, and a full server that takes no part.
        for victim in ["a", "b", "d"].map(id) {
            let mut fleet = Fleet::new(Measure::Requests, 600_000);
            fleet
                .world
                .ring_command(RingCommand::AutoRemove {
                    after_ms: Some(5_000),
                })
                .unwrap();
            fleet.limits.insert(id("d"), fleet.bytes(&id("d")));
            fleet.reach(step);
            fleet.limits.clear();
            fleet.world.falls_silent(&victim);
            fleet.within(20_000, |fleet| !fleet.ring().members.contains_key(&victim));
        }
    }
}

#[test]
fn pinned_slots_and_those_of_a_node_in_maintenance_stay() {
    for pins in [true, false] {
        let mut fleet = Fleet::new(Measure::Requests, 0);
        let node = id("a");
        let owned = fleet.traffic.report(fleet.ring(), &node, 0).sample;
        fleet.reach(Step::Copying);
        if pins {
            let slots = Spans::of(owned.slots.iter().map(|(slot, _)| *slot));
            fleet
                .world
                .change(Change::Pin {
                    node,
                    slots,
                    kind: PinKind::Member,
                })
                .unwrap();
        } else {
            fleet
                .world
                .ring_command(RingCommand::Maintain {
                    node,
                    for_ms: Some(600_000),
                    accept: true,
                })
                .unwrap();
        }
        fleet.settle();
        assert_eq!(
            (fleet.ring().balance.moved, fleet.failures()),
            (0, Vec::new())
        );
    }
}

#[test]
fn copying_needs_level_5_and_sizes_need_one_replica_and_reports() {
    let mut released = cache(FeatureLevel(4), BY_TIME, 0);
    let refused = released.ring_command(set_mode(Mode::On));
    assert!(matches!(refused, Err(Rejection::CannotBalance { .. })));
    let refused = released.ring_command(turn_on(Measure::Requests));
    assert!(matches!(refused, Err(Rejection::FeatureLevelTooLow { .. })));

    let mut fleet = Fleet::new(Measure::Bytes, 0);
    fleet.reports_sizes = false;
    fleet.run(10_000);
    assert_eq!(
        *fleet.activity(),
        Activity::Waiting(Wait::Unmeasured(id("a")))
    );

    let to = Replication { rf: 2, w: 2, r: 1 };
    fleet
        .world
        .change(Change::Replication { to, accept: true })
        .unwrap();
    fleet.settle();
    assert_eq!(fleet.ring().balance_measure(), Measure::Requests);
    let refused = fleet.world.ring_command(turn_on(Measure::Keys));
    assert!(matches!(refused, Err(Rejection::CannotBalance { .. })));
}

/// Disturbs rounds at random steps. The world checks every entry, and [`Fleet::step`] every switch.
fn episode(seed: u64) {
    println!("seed {seed}");
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut fleet = Fleet::new(MEASURES[rng.usize(..3)], rng.u64(..2) * 20_000);
    for _ in 0..4 {
        fleet.traffic = Traffic::hot_at(fleet.ring(), MEMBERS[rng.usize(..4)]);
        for _ in 0..120 {
            if fleet.world.step().is_none() {
                fleet.step();
            }
        }
        for _ in 0..3 {
            fleet.run(rng.u64(..6) * STEP_MS);
            let (world, node) = (&mut fleet.world, id(MEMBERS[rng.usize(..4)]));
            match rng.u8(..11) {
                0 | 1 => world.falls_silent(&node),
                2 | 3 => fleet.losses.extend([(node, losses()[rng.usize(..6)].0)]),
                4 => world.new_leader(),
                5 => drop(world.join("x")),
                6 => drop(world.drain("x")),
                7 => drop(world.ring_command(RingCommand::Pause {
                    reason: Some("test".into()),
                })),
                8 => drop(world.ring_command(set_mode(Mode::Off))),
                9 => world.nodes.get_mut(&node).unwrap().slow = true,
                _ => world.restart_twin(),
            }
        }
        fleet.run(rng.u64(..15_000));
        fleet.losses.clear();
        let world = &mut fleet.world;
        world.nodes.values_mut().for_each(|node| node.slow = false);
        for node in std::mem::take(&mut world.silent) {
            world.link(&node).unwrap();
        }
        drop(world.ring_command(RingCommand::Pause { reason: None }));
        world
            .ring_command(turn_on(MEASURES[rng.usize(..3)]))
            .unwrap();
    }
    // This outlasts the longest hold-down of a node that has failed repeatedly.
    fleet.run(130_000);
    fleet.world.ring_command(set_mode(Mode::On)).unwrap();
    fleet.run(5_000);
    fleet.settle();
    assert!(fleet.ring().balance.last_round > 0 && fleet.traffic.skew(fleet.ring()) < 1_200);
}

#[test]
#[ignore = "slow"]
fn disturbed_rounds_drop_nothing_and_end_in_balance() {
    (0..3).for_each(episode);
}

#[test]
#[ignore = "slow"]
fn disturbed_rounds_drop_nothing_and_end_in_balance_in_many_episodes() {
    (3..100).for_each(episode);
}
