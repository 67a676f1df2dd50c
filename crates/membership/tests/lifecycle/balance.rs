//! The load balancer on replicated rings: what it moves, when it stands still, and what it leaves alone.

use std::collections::BTreeMap;

use annulus_balance::Sample;
use annulus_membership::{
    Change, PinKind, Rejection, RingCommand, RingConfig, RingState, Spans, WarmUp,
    balance::{MAX_ROUNDS, Mode},
    balancing::Unsupported,
    loads::{Activity, LoadReport, PLAN_HOLD_MS, UNMEASURED_LIMIT_MS, Wait},
};
use annulus_ring::{FeatureLevel, NodeId, Slot, SlotTable, Strategy};

use crate::support::World;

const ROUND_MS: u64 = 2_000;
const STEP_MS: u64 = 250;
const NODES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn id(node: &str) -> NodeId {
    NodeId::new(node).unwrap()
}

pub fn set_mode(mode: Mode) -> RingCommand {
    RingCommand::SetBalance {
        mode,
        every_ms: Some(ROUND_MS),
        by: None,
    }
}

/// Requests per second by slot.
pub struct Traffic(Vec<u64>);

impl Traffic {
    /// The slots that `node` owns now get three times the requests of the others.
    pub fn hot_at(ring: &RingState, node: &str) -> Self {
        let hot = ring.members[&id(node)].handle;
        let rate = |slot| match ring.slots.list(slot)[0] == hot {
            true => 3_000,
            false => 1_000,
        };
        Self(ring.slots.slots().map(rate).collect())
    }

    fn of(&self, ring: &RingState, node: &NodeId) -> Vec<(Slot, u64)> {
        let owns = |slot: &Slot| ring.slots.list(*slot)[0] == ring.members[node].handle;
        let owned = ring.slots.slots().filter(owns);
        owned.map(|slot| (slot, self.0[slot.index()])).collect()
    }

    /// A node's sample of one second.
    pub fn report(&self, ring: &RingState, node: &NodeId, sequence: u64) -> LoadReport {
        let slots = self.of(ring, node);
        let sample = Sample {
            window_ms: 1_000,
            requests: slots.iter().map(|(_, cost)| cost).sum(),
            slots,
            ..Sample::default()
        };
        LoadReport {
            sequence,
            sample,
            ..LoadReport::default()
        }
    }

    /// The highest load of a member, in thousandths of the mean.
    pub fn skew(&self, ring: &RingState) -> u64 {
        let load = |node| self.of(ring, node).iter().map(|(_, cost)| cost).sum();
        let highest: u64 = ring.members.keys().map(load).max().unwrap();
        highest * ring.members.len() as u64 * 1_000 / self.0.iter().sum::<u64>()
    }
}

struct Loaded {
    world: World,
    traffic: Traffic,
    /// Changes a node's sample before it is sent.
    edit: fn(&NodeId, &mut LoadReport),
}

impl Loaded {
    fn new(mode: Mode) -> Self {
        let mut world = World::new(World::config(8, 3));
        for (node, zone) in NODES.iter().zip(["x", "y", "z"].iter().cycle()) {
            world.agent(node, zone, 100);
        }
        world.found(&NODES, true).unwrap();
        world.run_to_rest();
        world.ring_command(set_mode(mode)).unwrap();
        let traffic = Traffic::hot_at(world.ring_state(), "a");
        Self {
            world,
            traffic,
            edit: |_, _| {},
        }
    }

    fn ring(&self) -> &RingState {
        self.world.ring_state()
    }

    fn run(&mut self, rounds: u64) {
        let world = &mut self.world;
        for _ in 0..rounds * ROUND_MS / STEP_MS {
            world.now_ms += STEP_MS;
            world.nodes_act();
            let ring = &world.state.rings[&world.ring];
            for node in ring
                .members
                .keys()
                .filter(|node| !world.suite.silent.contains(*node))
            {
                let mut report = self.traffic.report(ring, node, world.now_ms);
                (self.edit)(node, &mut report);
                world.reports.take_load(ring, node, &report, world.now_ms);
            }
            world.leader_acts();
        }
    }

    fn skew(&self) -> u64 {
        self.traffic.skew(self.ring())
    }

    fn activity(&self) -> &Activity {
        self.world.reports.loads().activity()
    }

    fn owner_counts(&self) -> BTreeMap<&str, usize> {
        let count = |node| self.traffic.of(self.ring(), node).len();
        let members = self.ring().members.keys();
        members.map(|node| (node.as_str(), count(node))).collect()
    }

    fn has_even_counts(&self) -> bool {
        let counts = self.owner_counts();
        counts.values().max().unwrap() - counts.values().min().unwrap() <= 1
    }

    fn pin_owner(&mut self, node: &str, slots: &[Slot]) {
        let change = Change::Pin {
            node: id(node),
            slots: Spans::of(slots.iter().copied()),
            kind: PinKind::Owner,
        };
        self.world.change(change).unwrap();
    }
}

fn replica_sets(table: &SlotTable) -> Vec<Vec<u16>> {
    let set = |slot| {
        let mut set: Vec<_> = table.list(slot).iter().map(|handle| handle.0).collect();
        set.sort_unstable();
        set
    };
    table.slots().map(set).collect()
}

#[test]
#[ignore = "slow"]
fn the_balancer_evens_out_load_by_handovers_alone_and_then_stops() {
    let mut loaded = Loaded::new(Mode::On);
    let before = loaded.ring().clone();
    assert!(loaded.skew() > 2_000);
    loaded.run(25);
    assert!(loaded.skew() <= 1_100, "{}", loaded.skew());
    let ring = loaded.ring().clone();
    assert_eq!(replica_sets(&ring.slots), replica_sets(&before.slots));
    assert_eq!(ring.last_transition, before.last_transition);
    for slot in ring.slots.slots() {
        let owner = ring.slots.list(slot)[0];
        if owner != before.slots.list(slot)[0] {
            let (_, transfer) = ring.balance.cause(slot, ring.reigns[slot.index()]).unwrap();
            assert_eq!(ring.members[&transfer.to].handle, owner);
        }
    }

    loaded.run(10);
    assert_eq!(loaded.ring().epoch, ring.epoch);
    assert_eq!(loaded.activity(), &Activity::Balanced);
    loaded.world.restart_twin();
}

#[test]
fn suggest_mode_plans_moves_and_commits_nothing() {
    let mut loaded = Loaded::new(Mode::Suggest);
    let before = loaded.ring().clone();
    loaded.run(6);
    assert_eq!(loaded.ring(), &before);
    assert_eq!(loaded.activity(), &Activity::Suggesting);
    let plan = loaded.world.reports.loads().plan().unwrap();
    assert!(plan.after_permille < plan.before_permille);
}

#[test]
#[ignore = "slow"]
fn turning_the_balancer_off_restores_equal_counts() {
    let mut loaded = Loaded::new(Mode::On);
    loaded.run(15);
    assert!(!loaded.has_even_counts());
    loaded.world.ring_command(set_mode(Mode::Off)).unwrap();
    loaded.run(5);
    assert!(loaded.has_even_counts(), "{:?}", loaded.owner_counts());
}

#[test]
#[ignore = "slow"]
fn a_new_leader_keeps_the_owners_and_measures_before_it_moves() {
    let mut loaded = Loaded::new(Mode::On);
    loaded.run(25);
    let balanced = loaded.ring().slots.clone();
    loaded.traffic = Traffic::hot_at(loaded.ring(), "b");
    loaded.world.new_leader();
    loaded.run(2);
    assert_eq!(loaded.activity(), &Activity::Measuring);
    assert_eq!(loaded.ring().slots, balanced);
    loaded.run(30);
    assert!(loaded.skew() <= 1_100, "{}", loaded.skew());
}

#[test]
#[ignore = "slow"]
fn pinned_owners_are_applied_and_kept_without_moving_other_slots_back() {
    let mut loaded = Loaded::new(Mode::On);
    loaded.edit = |_, report| report.unknown = true;
    let ring = loaded.ring().clone();
    let a = ring.members[&id("a")].handle;
    let slots = ring.slots.slots();
    let pinned: Vec<_> = slots
        .filter(|slot| ring.slots.list(*slot)[1..].contains(&a))
        .take(20)
        .collect();
    loaded.pin_owner("a", &pinned);
    loaded.run(10);
    let slots = ring.slots.slots();
    let moved =
        slots.filter(|slot| loaded.ring().slots.list(*slot)[0] != ring.slots.list(*slot)[0]);
    assert_eq!(moved.collect::<Vec<_>>(), pinned);

    loaded.edit = |_, _| {};
    loaded.run(30);
    assert!(loaded.skew() <= 1_100, "{}", loaded.skew());
    assert!(
        pinned
            .iter()
            .all(|slot| loaded.ring().slots.list(*slot)[0] == a)
    );
}

#[test]
#[ignore = "slow"]
fn the_balancer_stands_still_and_says_why() {
    type Cause = fn(&mut Loaded) -> Wait;
    let causes: [Cause; 4] = [
        |loaded| {
            let reason = Some("a look".to_owned());
            loaded
                .world
                .ring_command(RingCommand::Pause { reason })
                .unwrap();
            Wait::Paused
        },
        |loaded| {
            loaded.world.falls_silent(&id("c"));
            Wait::Degraded(id("c"))
        },
        |loaded| {
            loaded.edit = |node, report| report.unknown = *node == id("d");
            Wait::Unmeasured(id("d"))
        },
        |loaded| {
            loaded.world.agent("g", "x", 100);
            loaded.world.join("g").unwrap();
            loaded.world.falls_silent(&id("g"));
            Wait::Change
        },
    ];
    for cause in causes {
        let mut loaded = Loaded::new(Mode::On);
        let wait = cause(&mut loaded);
        loaded.run(10);
        assert_eq!(loaded.ring().balance.last_round, 0, "{wait:?}");
        assert_eq!(loaded.activity(), &Activity::Waiting(wait));
    }
}

#[test]
#[ignore = "slow"]
fn the_healthy_members_are_balanced_while_one_stays_dead() {
    for mode in [Mode::On, Mode::Suggest] {
        let mut loaded = Loaded::new(mode);
        loaded.world.falls_silent(&id("c"));
        loaded.run(50);
        if mode == Mode::Suggest {
            assert_eq!(loaded.activity(), &Activity::Suggesting);
            continue;
        }
        // Five members carry the load of six.
        assert!(loaded.skew() <= 1_100 * 6 / 5, "{}", loaded.skew());
        assert_eq!(loaded.owner_counts()["c"], 0);
    }
}

#[test]
#[ignore = "slow"]
fn a_stuck_join_lets_a_returned_member_be_refilled_and_keeps_the_balancers_work() {
    let mut loaded = Loaded::new(Mode::On);
    loaded.run(25);
    loaded.world.agent("g", "x", 100);
    loaded.world.join("g").unwrap();
    loaded.world.falls_silent(&id("g"));
    loaded.run(5);
    let before = loaded.ring().slots.clone();
    loaded.run(25);
    assert_eq!(loaded.ring().slots, before);

    loaded.world.falls_silent(&id("c"));
    loaded.run(10);
    assert_eq!(loaded.owner_counts()["c"], 0);
    loaded.world.silent.remove(&id("c"));
    loaded.world.link(&id("c")).unwrap();
    loaded.run(25);
    assert_eq!(loaded.activity(), &Activity::Waiting(Wait::Change));
    assert!(
        loaded.owner_counts()["c"] >= 30,
        "{:?}",
        loaded.owner_counts()
    );
}

#[test]
#[ignore = "slow"]
fn a_stored_plan_stays_valid_for_a_while_and_then_stops_holding_the_balancer() {
    let mut loaded = Loaded::new(Mode::On);
    loaded.world.agent("g", "x", 100);
    let join = Change::Join {
        node: id("g"),
        zone: None,
        weight: None,
        accept: true,
    };
    let plan = loaded.world.plan(&[join]).unwrap();
    loaded.run(10);
    assert_eq!(loaded.activity(), &Activity::Waiting(Wait::Plan(plan)));
    loaded.world.clone().commit(plan).unwrap();

    loaded.world.now_ms += PLAN_HOLD_MS;
    loaded.run(3);
    let moved = loaded.ring().balance.moved;
    assert!(moved > 0);
    loaded.world.new_leader();
    loaded.run(4);
    assert!(loaded.ring().balance.moved > moved);
}

#[test]
#[ignore = "slow"]
fn a_join_and_a_drain_keep_the_balance_and_the_new_node_gets_its_share() {
    let mut loaded = Loaded::new(Mode::On);
    loaded.run(25);
    loaded.world.agent("g", "x", 100);
    loaded.world.join("g").unwrap();
    for _ in 0..25 {
        loaded.run(1);
        // Balancing by count would take the skew back above 2.
        assert!(loaded.skew() < 1_600, "{}", loaded.skew());
    }
    assert!(loaded.skew() <= 1_100, "{}", loaded.skew());
    assert!(loaded.owner_counts()["g"] > 0);

    loaded.world.drain("b").unwrap();
    loaded.run(25);
    assert!(!loaded.ring().members.contains_key(&id("b")));
    assert!(loaded.skew() <= 1_100, "{}", loaded.skew());
}

#[test]
#[ignore = "slow"]
fn a_node_that_failed_regains_ownership_on_an_idle_ring() {
    let mut loaded = Loaded::new(Mode::On);
    loaded.traffic.0.fill(0);
    loaded.world.falls_silent(&id("c"));
    loaded.run(10);
    assert_eq!(loaded.owner_counts()["c"], 0);
    loaded.world.silent.clear();
    loaded.world.link(&id("c")).unwrap();
    loaded.run(40);
    assert!(
        loaded.owner_counts()["c"] >= 38,
        "{:?}",
        loaded.owner_counts()
    );
}

#[test]
#[ignore = "slow"]
fn a_member_in_maintenance_hands_over_its_slots_and_receives_none() {
    let mut loaded = Loaded::new(Mode::On);
    let maintain = RingCommand::Maintain {
        node: id("c"),
        for_ms: Some(3_600_000),
        accept: true,
    };
    loaded.world.ring_command(maintain).unwrap();
    loaded.run(20);
    assert!(loaded.ring().balance.moved > 0);
    assert_eq!(loaded.owner_counts()["c"], 0);
}

#[test]
#[ignore = "slow"]
fn counts_are_balanced_again_once_a_store_reports_that_its_state_cannot_move() {
    let mut loaded = Loaded::new(Mode::On);
    loaded.run(15);
    loaded.edit = |node, report| report.immovable = *node == id("e");
    loaded.run(5);
    let reason = Unsupported::Immovable(id("e"));
    assert_eq!(loaded.activity(), &Activity::Unsupported(reason));
    assert!(loaded.has_even_counts(), "{:?}", loaded.owner_counts());
}

#[test]
#[ignore = "slow"]
fn a_ring_with_one_hot_slot_is_not_called_balanced() {
    let mut loaded = Loaded::new(Mode::On);
    loaded.traffic.0[0] = 1_000_000;
    loaded.run(30);
    assert_eq!(loaded.activity(), &Activity::Limited);
}

#[test]
fn a_store_whose_state_cannot_move_is_known_from_before_the_bootstrap() {
    let mut world = World::new(World::cache(6, 2, WarmUp::None));
    world.agent("a", "x", 100);
    world.agent("b", "y", 100);
    let report = LoadReport {
        immovable: true,
        ..LoadReport::default()
    };
    let ring = world.ring_state().clone();
    world.reports.take_load(&ring, &id("a"), &report, 0);
    world.found(&["a", "b"], true).unwrap();
    let reason = world.reports.loads().unsupported(world.ring_state());
    assert_eq!(reason, Some(Unsupported::Immovable(id("a"))));
}

#[test]
fn a_member_that_starts_to_report_is_not_taken_for_idle() {
    let mut loaded = Loaded::new(Mode::On);
    loaded.traffic.0.fill(1_000);
    loaded.edit = |node, report| report.unknown = *node == id("d");
    loaded.run(5);
    loaded.edit = |_, _| {};
    loaded.run(5);
    assert_eq!(loaded.activity(), &Activity::Balanced);
    assert_eq!(loaded.ring().balance.last_round, 0);
}

#[test]
#[ignore = "slow"]
fn counts_are_balanced_again_while_a_member_stays_unmeasured() {
    let mut loaded = Loaded::new(Mode::On);
    loaded.run(15);
    loaded.edit = |node, report| report.sequence *= u64::from(*node != id("d"));
    loaded.run(10);
    assert!(!loaded.has_even_counts());
    loaded.world.now_ms += UNMEASURED_LIMIT_MS;
    loaded.run(5);
    let reason = Unsupported::Unmeasured(id("d"));
    assert_eq!(loaded.activity(), &Activity::Unsupported(reason));
    assert!(loaded.has_even_counts(), "{:?}", loaded.owner_counts());

    loaded.edit = |_, _| {};
    loaded.run(25);
    assert!(loaded.skew() <= 1_100, "{}", loaded.skew());
}

#[test]
#[ignore = "long(sim)"]
fn the_record_of_rounds_is_bounded() {
    let mut loaded = Loaded::new(Mode::On);
    for node in NODES.iter().cycle().take(36) {
        loaded.traffic = Traffic::hot_at(loaded.ring(), node);
        loaded.run(8);
    }
    let balance = &loaded.ring().balance;
    assert!(balance.last_round > MAX_ROUNDS as u64);
    assert_eq!(balance.rounds.len(), MAX_ROUNDS);
}

#[test]
fn unsupported_rings_and_round_lengths_are_refused() {
    let by_hash = RingConfig {
        strategy: Strategy::Rendezvous,
        ..World::config(6, 3)
    };
    for config in [
        by_hash,
        World::config(6, 1),
        World::cache(6, 1, WarmUp::None),
    ] {
        let mut world = World::new(config);
        for mode in [Mode::Suggest, Mode::On] {
            let refused = world.ring_command(set_mode(mode));
            assert!(matches!(refused, Err(Rejection::CannotBalance { .. })));
        }
        world.ring_command(set_mode(Mode::Off)).unwrap();
    }
    let mut world = World::new(World::config(6, 3));
    for found_ms in [0, 1_999, 3_600_001] {
        let (mode, every_ms) = (Mode::On, Some(found_ms));
        assert_eq!(
            world.ring_command(RingCommand::SetBalance {
                mode,
                every_ms,
                by: None
            }),
            Err(Rejection::BadRoundLength { found_ms })
        );
    }
    let mut released = World::at_level(FeatureLevel(2), World::config(6, 3));
    let refused = released.ring_command(set_mode(Mode::On));
    assert!(matches!(refused, Err(Rejection::FeatureLevelTooLow { .. })));
}
