//! Token, rendezvous and jump rings, and the chains of transitions that convert between layouts.

use std::collections::BTreeSet;

use annulus_membership::{
    Change, ChangeId, ChangePhase, ForcedRemoval, Outcome, PinKind, Rejection, RingCommand,
    RingConfig, Spans, WarmUp,
};
use annulus_ring::{
    Availability, FeatureLevel, Handle, NodeId, Replication, Slot, SlotTable, Step, Weight, Zone,
    strategy::{MAX_TOKEN_COUNT, Node, Strategy},
};

use super::support::World;
use crate::assert_rejected;

const TOKENS: Strategy = Strategy::Tokens { count: 16 };
const RANKED: [Strategy; 2] = [TOKENS, Strategy::Rendezvous];

fn node(at: usize) -> NodeId {
    NodeId::new(format!("n{at}")).unwrap()
}

fn durable(strategy: Strategy) -> RingConfig {
    RingConfig {
        strategy,
        seed: 5,
        ..World::config(4, 3)
    }
}

fn cache(strategy: Strategy, rf: u8) -> RingConfig {
    RingConfig {
        strategy,
        ..World::cache(5, rf, WarmUp::None)
    }
}

/// Registers n0 to n9 in three zones and bootstraps the ring on `initial`.
fn ring(config: RingConfig, initial: impl IntoIterator<Item = usize>) -> World {
    let mut world = World::new(config);
    (0..10).for_each(|at| world.agent(node(at).as_str(), &format!("z{}", at % 3), 100));
    for at in initial {
        world.join(node(at).as_str()).unwrap();
    }
    world.found(&[], true).unwrap();
    settle(&mut world);
    world
}

/// Each slot's owner and replica set, by node ID.
fn named(world: &World, table: &SlotTable) -> Vec<(NodeId, BTreeSet<NodeId>)> {
    let id = |handle: &Handle| {
        world
            .ring_state()
            .by_handle(*handle)
            .unwrap()
            .node_id
            .clone()
    };
    let lists = table.slots().map(|slot| table.list(slot));
    lists
        .map(|list| (id(&list[0]), list.iter().map(id).collect()))
        .collect()
}

fn table(world: &World) -> Vec<(NodeId, BTreeSet<NodeId>)> {
    named(world, &world.ring_state().slots)
}

fn sets(world: &World) -> Vec<BTreeSet<NodeId>> {
    table(world).into_iter().map(|(_, set)| set).collect()
}

/// Runs until the leader has nothing to propose, and checks that the ring has the replica sets that its
/// layout prescribes.
fn settle(world: &mut World) {
    world.run_to_rest();
    world.restart_twin();
    let ring = world.ring_state();
    assert!(ring.changes.values().all(|record| record.phase.ended()));
    let RingConfig {
        strategy,
        seed,
        slot_bits,
        replication,
        ..
    } = ring.config;
    let nodes: Vec<Node> = match strategy {
        Strategy::Slots => return,
        Strategy::Jump => ring
            .buckets
            .iter()
            .map(|id| (&ring.members[id]).into())
            .collect(),
        _ => ring.members.values().map(Node::from).collect(),
    };
    let expected = strategy
        .table(seed, slot_bits, replication.rf, &nodes)
        .unwrap();
    assert_eq!(table(world), named(world, &expected), "{strategy}");
}

fn phase(world: &World, change: ChangeId) -> ChangePhase {
    world.ring_state().changes[&change].phase.clone()
}

fn complete(world: &mut World, change: Change) {
    let id = world.change(change.clone()).unwrap();
    settle(world);
    assert_eq!(phase(world, id), ChangePhase::Done, "{change:?}");
}

#[track_caller]
fn assert_unsupported<T: std::fmt::Debug>(result: Result<T, Rejection>) {
    assert_rejected!(result, UnsupportedByLayout);
}

fn join(at: usize) -> Change {
    Change::Join {
        node: node(at),
        zone: None,
        weight: None,
        accept: true,
    }
}

fn weight(at: usize, weight: u32) -> Change {
    Change::Weight {
        node: node(at),
        weight: Weight::new(weight).unwrap(),
    }
}

fn replace(at: usize, by: usize) -> Change {
    Change::Replace {
        node: node(at),
        by: node(by),
        removal: None,
        accept: false,
    }
}

fn replication(rf: u8) -> Change {
    Change::Replication {
        to: Replication {
            rf,
            w: rf / 2 + 1,
            r: rf / 2 + 1,
        },
        accept: true,
    }
}

fn remove(node: NodeId) -> Change {
    Change::Remove {
        node,
        removal: stopped(),
    }
}

fn stopped() -> ForcedRemoval {
    ForcedRemoval {
        stopped: Some("ops".to_owned()),
        ..ForcedRemoval::default()
    }
}

fn kill(world: &mut World, node: &NodeId) {
    world.falls_silent(node);
    world.run_until("down", |world| {
        world.ring_state().members[node].availability == Availability::Down
    });
}

fn revive(world: &mut World, node: &NodeId) {
    world.silent.remove(node);
    world.link(node).unwrap();
}

/// Clones of the world at every step of a change, and between its transitions.
fn stages(mut world: World, change: ChangeId) -> Vec<World> {
    let mut stages = Vec::new();
    while !phase(&world, change).ended() {
        let step = world.step();
        stages.push(world.clone());
        world.run_until("the next step", |world| world.step() != step);
    }
    stages
}

#[test]
#[ignore = "slow"]
fn after_every_change_the_replica_sets_match_what_the_layout_computes() {
    let zone = Zone::new("z3").unwrap();
    for config in RANKED
        .into_iter()
        .flat_map(|strategy| [durable(strategy), cache(strategy, 2)])
    {
        let mut world = ring(config, 0..7);
        for change in [
            join(7),
            weight(1, 300),
            weight(4, 0),
            replace(2, 8),
            Change::Drain { node: node(0) },
            Change::Zone {
                node: node(3),
                zone: zone.clone(),
                accept: true,
            },
            replication(4),
            replication(2),
            Change::DrainZone {
                zone: zone.clone(),
                accept: true,
            },
        ] {
            complete(&mut world, change);
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_planned_join_moves_replicas_only_to_the_new_node_and_can_be_aborted() {
    for strategy in RANKED {
        let mut world = ring(durable(strategy), 0..6);
        let before = table(&world);
        let plan = world.plan(&[join(6)]).unwrap();
        let change = world.commit(plan).unwrap()[0];
        for mut world in stages(world.clone(), change) {
            world.ring_command(RingCommand::Abort { change }).unwrap();
            settle(&mut world);
            assert_eq!(table(&world), before);
        }
        settle(&mut world);
        assert_ne!(table(&world), before);
        for (is, (_, was)) in sets(&world).iter().zip(&before) {
            assert!(is.difference(was).all(|new| *new == node(6)));
        }
    }
}

#[test]
#[ignore = "slow"]
fn ownership_returns_after_a_failover_and_after_maintenance() {
    for strategy in RANKED {
        let mut world = ring(durable(strategy), 0..6);
        let before = table(&world);
        let owner = &before[0].0;
        kill(&mut world, owner);
        world.run_until("failover", |world| !world.owns(owner));
        revive(&mut world, owner);
        settle(&mut world);
        assert_eq!(table(&world), before);

        let maintain = |for_ms| RingCommand::Maintain {
            node: owner.clone(),
            for_ms,
            accept: false,
        };
        world.ring_command(maintain(Some(600_000))).unwrap();
        world.run_to_rest();
        assert!(!world.owns(owner));
        world.ring_command(maintain(None)).unwrap();
        settle(&mut world);
        assert_eq!(table(&world), before);

        kill(&mut world, owner);
        complete(&mut world, remove(owner.clone()));
    }
}

#[test]
#[ignore = "slow"]
fn after_doubling_the_slot_count_replicas_move_to_where_the_layout_places_them() {
    for config in [
        durable(TOKENS),
        durable(Strategy::Rendezvous),
        cache(Strategy::Jump, 1),
    ] {
        let bits = config.slot_bits + 1;
        let mut world = ring(config, 0..9);
        world
            .ring_command(RingCommand::Convert {
                hash: None,
                layout: None,
                double: true,
            })
            .unwrap();
        world.run_until("doubled", |world| world.ring_state().slots.bits() == bits);
        let doubled = table(&world);
        settle(&mut world);
        assert_ne!(table(&world), doubled);
    }
}

#[test]
#[ignore = "slow"]
fn the_table_does_not_depend_on_join_order() {
    for strategy in RANKED {
        let mut grown = ring(durable(strategy), 3..6);
        for at in [6, 1, 0, 2] {
            complete(&mut grown, join(at));
        }
        assert_eq!(table(&grown), table(&ring(durable(strategy), 0..7)));
    }
}

#[test]
fn a_jump_ring_numbers_nodes_in_join_order_and_can_remove_only_the_last() {
    let mut world = ring(cache(Strategy::Jump, 1), [4, 0, 2]);
    world.change(join(7)).unwrap();
    complete(&mut world, join(1));
    assert_eq!(world.ring_state().buckets, [4, 0, 2, 7, 1].map(node));
    world.agent("heavy", "z0", 200);
    assert_unsupported(world.join("heavy"));
    assert_unsupported(world.drain("n0"));
    assert_unsupported(world.change(weight(0, 200)));
    assert_unsupported(world.change(replication(2)));
    complete(&mut world, replace(0, 3));
    complete(&mut world, Change::Drain { node: node(1) });
    assert_eq!(world.ring_state().buckets, [4, 3, 2, 7].map(node));
}

#[test]
fn changes_that_a_layout_does_not_support_are_rejected() {
    let mut world = ring(durable(Strategy::Slots), 0..6);
    assert_unsupported(world.create("other", cache(Strategy::Jump, 2)));
    let tokens = |count| Strategy::Tokens { count };
    for to in [Strategy::Jump, tokens(0), tokens(MAX_TOKEN_COUNT + 1)] {
        assert_unsupported(world.create("other", durable(to)));
        assert_unsupported(world.change(Change::Layout { to }));
    }
    let same = world.change(Change::Layout {
        to: Strategy::Slots,
    });
    assert_eq!(same, Err(Rejection::SameCoordinates));

    let mut heavy = world.clone();
    heavy
        .change(Change::Layout {
            to: tokens(MAX_TOKEN_COUNT),
        })
        .unwrap();
    assert_rejected!(heavy.change(weight(0, 10_000)), TooManyTokens);

    let pin = Change::Pin {
        node: node(0),
        slots: Spans::of([Slot(0)]),
        kind: PinKind::Member,
    };
    complete(&mut world, pin.clone());
    for to in RANKED {
        assert_unsupported(world.change(Change::Layout { to }));
        assert_unsupported(ring(durable(to), 0..3).change(pin.clone()));
    }
}

#[test]
fn feature_level_1_rejects_non_default_layouts() {
    let mut world = World::at_level(FeatureLevel::FIRST, durable(Strategy::Slots));
    let change = Change::Layout { to: TOKENS };
    let base_layout_epoch = world.ring_state().layout_epoch;
    for result in [
        world.create("other", durable(TOKENS)),
        world.change(change.clone()).map(drop),
        world.ring_command(RingCommand::Realign {
            base_layout_epoch,
            target: Vec::new(),
        }),
        world.ring_command(RingCommand::StorePlan {
            changes: vec![change],
            base_layout_epoch,
            assigner_version: 1,
            target: Vec::new(),
        }),
    ] {
        assert_rejected!(result, FeatureLevelTooLow);
    }
}

#[test]
#[ignore = "slow"]
fn every_layout_converts_to_every_other() {
    let all = [
        Strategy::Slots,
        TOKENS,
        Strategy::Tokens { count: 1 },
        Strategy::Rendezvous,
        Strategy::Jump,
    ];
    for (config, layouts) in [(durable(TOKENS), &all[..4]), (cache(TOKENS, 1), &all[..])] {
        for &strategy in layouts {
            let start = ring(
                RingConfig {
                    strategy,
                    ..config.clone()
                },
                0..6,
            );
            for &to in layouts.iter().filter(|to| **to != strategy) {
                let mut world = start.clone();
                complete(&mut world, Change::Layout { to });
                assert_eq!(world.ring_state().placement().strategy, to);
            }
        }
    }
}

#[test]
fn each_transition_of_a_chain_replaces_one_replica_per_slot() {
    let mut world = ring(durable(Strategy::Slots), 0..9);
    let change = world.change(Change::Layout { to: TOKENS }).unwrap();
    let mut left = Vec::new();
    for world in stages(world, change)
        .iter()
        .filter(|world| world.step() == Some(Step::Prepared))
    {
        let ring = world.ring_state();
        let link = ring.transition.as_ref().unwrap();
        left.push(link.afterwards.transitions_left);
        for slot in link.target.keys() {
            assert_eq!(ring.sets(*slot).gainers().count(), 1, "slot {slot}");
        }
    }
    assert_eq!(left, [2, 1, 0]);
}

/// The stages that differ for an abort or a failure: idle, before the switch and after it.
fn main_stages(world: World, change: ChangeId) -> Vec<World> {
    let mut stages = stages(world, change);
    stages.retain(|world| matches!(world.step(), None | Some(Step::Copying | Step::Switched)));
    assert_eq!(stages.len(), 9, "expected a chain of three transitions");
    stages
}

#[test]
#[ignore = "slow"]
fn an_abort_at_any_point_in_a_chain_restores_the_layout_and_the_replica_sets() {
    for from in [Strategy::Slots, Strategy::Rendezvous] {
        let mut world = ring(durable(from), 0..9);
        let before = sets(&world);
        let change = world.change(Change::Layout { to: TOKENS }).unwrap();
        for mut world in main_stages(world, change) {
            let is_chained = world.ring_state().chain.is_some();
            let Outcome::Applied(applied) = world.request(RingCommand::Abort { change }) else {
                panic!("the abort was refused at {:?}", world.step());
            };
            settle(&mut world);
            assert_eq!(phase(&world, change), ChangePhase::Aborted);
            let undo = applied.change.map(|undo| phase(&world, undo));
            assert_eq!(undo, is_chained.then_some(ChangePhase::Done));
            assert_eq!(world.ring_state().config.strategy, from);
            assert_eq!(sets(&world), before);
        }
    }
}

#[test]
#[ignore = "slow"]
fn aborting_one_of_two_layout_changes_leaves_the_other() {
    let mut world = ring(durable(Strategy::Slots), 0..9);
    let [first, second] =
        [Strategy::Rendezvous, TOKENS].map(|to| world.change(Change::Layout { to }).unwrap());
    world.run_until("a chain", |world| world.ring_state().chain.is_some());
    for (aborted, expected) in [
        (&[first][..], TOKENS),
        (&[second], Strategy::Rendezvous),
        (&[second, first], Strategy::Slots),
    ] {
        let mut world = world.clone();
        for &change in aborted {
            world.ring_command(RingCommand::Abort { change }).unwrap();
        }
        settle(&mut world);
        assert_eq!(world.ring_state().config.strategy, expected);
    }
}

#[test]
#[ignore = "slow"]
fn lowering_the_replication_factor_to_one_waits_for_a_running_layout_change() {
    let mut world = ring(durable(Strategy::Slots), 0..9);
    world.change(Change::Layout { to: TOKENS }).unwrap();
    complete(&mut world, replication(1));
    assert_eq!(world.ring_state().config.strategy, TOKENS);
}

#[test]
#[ignore = "slow"]
fn a_dead_node_can_be_removed_or_replaced_in_a_cache_ring_with_one_replica() {
    for strategy in [Strategy::Slots, TOKENS, Strategy::Jump] {
        let mut world = ring(cache(strategy, 1), 0..4);
        kill(&mut world, &node(3));
        complete(&mut world, remove(node(3)));
        kill(&mut world, &node(1));
        complete(
            &mut world,
            Change::Replace {
                node: node(1),
                by: node(4),
                removal: Some(stopped()),
                accept: false,
            },
        );
    }
}

#[test]
#[ignore = "slow"]
fn a_chain_ends_after_a_failed_node_returns_or_is_removed() {
    let mut world = ring(durable(Strategy::Slots), 0..9);
    let change = world.change(Change::Layout { to: TOKENS }).unwrap();
    for (at, mut removed) in main_stages(world, change).into_iter().enumerate() {
        kill(&mut removed, &node(at));
        removed.new_leader();
        let mut returned = removed.clone();
        revive(&mut returned, &node(at));
        removed.change(remove(node(at))).unwrap();
        for (mut world, members) in [(returned, 9), (removed, 8)] {
            settle(&mut world);
            assert_eq!(phase(&world, change), ChangePhase::Done);
            assert_eq!(world.ring_state().members.len(), members);
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_layout_change_on_a_large_ring_moves_one_replica_per_slot_and_keeps_zone_spread() {
    // The per-entry checks visit every slot, so the ring is enlarged after the registrations.
    let mut world = World::new(durable(Strategy::Slots));
    let ids: Vec<NodeId> = (0..120).map(node).collect();
    for (at, id) in ids.iter().enumerate() {
        world.agent(id.as_str(), &format!("z{}", at % 3), 100);
    }
    world.edit_ring(|ring| {
        ring.config.slot_bits = 14;
        ring.slots = SlotTable::empty(14, 3);
        ring.reigns.resize(1 << 14, ring.reigns[0]);
        ring.last_changes.clone_from(&ring.reigns);
    });
    world
        .found(&ids.iter().map(NodeId::as_str).collect::<Vec<_>>(), false)
        .unwrap();
    world
        .change(Change::Layout {
            to: Strategy::Tokens { count: 256 },
        })
        .unwrap();
    world.leader_acts();
    let ring = world.ring_state();
    let link = ring.transition.as_ref().unwrap();
    assert_eq!(link.afterwards.transitions_left, 2);
    for (slot, new) in &link.target {
        assert_eq!(ring.sets(*slot).gainers().count(), 1);
        let zones = new
            .iter()
            .map(|handle| &ring.by_handle(*handle).unwrap().zone);
        assert_eq!(zones.collect::<BTreeSet<_>>().len(), 3);
    }
}
