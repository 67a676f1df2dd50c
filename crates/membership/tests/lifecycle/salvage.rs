//! A cache with one replica that loses both a source and a new owner during a soak.

use std::collections::BTreeSet;

use annulus_membership::SlotTotals;
use annulus_membership::{
    Change, ChangeId, ChangePhase, Evidence, ForcedRemoval, PinKind, Rejection, RingCommand,
    RingConfig, Spans, WarmUp, reports::WarmUpLoss,
};
use annulus_ring::{Availability, FeatureLevel, NodeId, Slot, Step, Strategy};

use super::{
    availability::{id, is_up, run},
    support::{NEWEST, World},
};

fn soaking(level: u32, strategy: Strategy, changes: &str) -> World {
    let config = RingConfig {
        soak_ms: 120_000,
        strategy,
        ..World::cache(6, 1, WarmUp::Time { time_ms: 1_000 })
    };
    let mut world = World::at_level(FeatureLevel(level), config);
    for node in ["a", "b", "c", "d", "x", "y", "z"] {
        world.agent(node, "z", 100);
    }
    world.found(&["a", "b", "c", "d"], true).unwrap();
    world.run_to_rest();
    for change in changes.split(", ") {
        let accepted = match change.split(' ').collect::<Vec<_>>()[..] {
            ["join", node] => world.join(node),
            ["drain", node] => world.drain(node),
            ["pin", node] => {
                let accepted = pin(&mut world, node);
                world.run_to_rest();
                accepted
            }
            ["replace", node, by] => world.change(Change::Replace {
                node: id(node),
                by: id(by),
                removal: None,
                accept: false,
            }),
            _ => panic!("{change}"),
        };
        accepted.unwrap();
    }
    world.run_until("the soak", |world| world.step() == Some(Step::Switched));
    world
}

fn pin(world: &mut World, node: &str) -> Result<ChangeId, Rejection> {
    let (node, kind) = (id(node), PinKind::Owner);
    let owned = (0..64)
        .map(Slot)
        .filter(|slot| *owner(world, *slot) == node);
    let slots = Spans::of(owned.take(2));
    world.change(Change::Pin { node, slots, kind })
}

/// Each moving slot with its source and its new owner.
fn moves(world: &World) -> Vec<(Slot, NodeId, NodeId)> {
    let ring = world.ring_state();
    let name = |handle| ring.by_handle(handle).unwrap().node_id.clone();
    let target = ring.transition.as_ref().unwrap().target.iter();
    target
        .map(|(slot, new)| (*slot, name(ring.slots.list(*slot)[0]), name(new[0])))
        .collect()
}

fn owner(world: &World, slot: Slot) -> &NodeId {
    let ring = world.ring_state();
    &ring
        .by_handle(ring.sets(slot).owner().unwrap())
        .unwrap()
        .node_id
}

fn empty(world: &mut World, node: &NodeId) {
    let session = world.ring_state().last_transition.into();
    world.nodes.get_mut(node).unwrap().warm_up_loss = Some(WarmUpLoss {
        session,
        purged: true,
        skipped_entries: 0,
        ..WarmUpLoss::default()
    });
}

fn revive(world: &mut World) {
    for node in std::mem::take(&mut world.silent) {
        world.link(&node).unwrap();
    }
}

/// Fails both nodes and checks each slot's owner. Returns whether the leader salvaged the transition.
fn fail(world: &mut World, source: &NodeId, source_dies: bool, victim: &NodeId) -> bool {
    let moves = moves(world);
    match source_dies {
        true => world.falls_silent(source),
        false => empty(world, source),
    }
    world.falls_silent(victim);
    let commands = run(world, 13_000, |_, _| ());
    for (slot, from, to) in &moves {
        let owner = owner(world, *slot);
        match (world.silent.contains(from), world.silent.contains(to)) {
            (false, true) => assert_eq!(owner, from, "AVAILABLE"),
            (is_dead, false) if is_dead || from == source => assert_eq!(owner, to, "CONTAINED"),
            _ => {}
        }
    }
    commands
        .iter()
        .any(|command| matches!(command, RingCommand::Salvage { .. }))
}

#[test]
#[ignore = "slow"]
fn a_working_owner_keeps_the_slots_that_their_source_has_lost_and_the_changes_still_end() {
    for strategy in [Strategy::Slots, Strategy::Rendezvous, Strategy::Jump] {
        for (changes, members) in [
            ("drain d", "abc"),
            ("drain d, drain c", "ab"),
            ("join x, join y", "abcdxy"),
            ("replace a x, replace b y", "cdxy"),
            ("replace a x, replace b y, replace c z", "dxyz"),
            ("replace a x, join y", "bcdxy"),
        ] {
            let moves = moves(&soaking(NEWEST, strategy, changes));
            let sources: BTreeSet<_> = moves.iter().map(|moved| &moved.1).collect();
            let victims: BTreeSet<_> = moves.iter().map(|moved| &moved.2).collect();
            let mut salvages = 0;
            for (source, dies) in sources
                .iter()
                .flat_map(|source| [(source, false), (source, true)])
            {
                for victim in victims.iter().filter(|victim| *victim != source) {
                    println!("{strategy:?}, {changes}: {source} (dies: {dies}) and {victim}");
                    let mut world = soaking(NEWEST, strategy, changes);
                    if !fail(&mut world, source, dies, victim) {
                        continue;
                    }
                    salvages += 1;
                    revive(&mut world);
                    world.run_to_rest();
                    world.restart_twin();
                    let ring = world.ring_state();
                    for record in ring.changes.values() {
                        assert_eq!(record.phase, ChangePhase::Done, "{record:?}");
                    }
                    assert_eq!(
                        ring.members.keys().map(NodeId::as_str).collect::<String>(),
                        members
                    );
                    assert!(ring.members.keys().all(|node| world.owns(node)));
                }
            }
            assert!(salvages > 0, "{strategy:?}, {changes}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_salvaged_change_ends_when_the_dead_nodes_are_removed() {
    for (changes, dies) in [("drain d", false), ("drain d, drain c", true)] {
        let mut world = soaking(NEWEST, Strategy::Slots, changes);
        assert!(fail(&mut world, &id("d"), dies, &id("a")));
        for node in world.silent.clone() {
            let removal = ForcedRemoval::default();
            world.change(Change::Remove { node, removal }).unwrap();
        }
        world.run_to_rest();
        let members = &world.ring_state().members;
        assert!(!members.contains_key(&id("a")) && !members.contains_key(&id("d")));
    }
}

#[test]
fn everything_rolls_back_if_the_sources_are_intact() {
    let mut world = soaking(NEWEST, Strategy::Slots, "drain d");
    world.falls_silent(&id("a"));
    world.run_until("the end", |world| world.step() != Some(Step::Switched));
    assert_eq!(world.step(), Some(Step::FlippingBack));
    assert!(!world.ring_state().down_epochs.is_empty());
}

#[test]
fn a_salvage_needs_the_acknowledgements_and_owners_that_are_down() {
    let mut world = soaking(NEWEST, Strategy::Slots, "drain d");
    let transition = world.ring_state().last_transition;
    let mut salvage = |failed| {
        let evidence = Evidence::default();
        world.ring_command(RingCommand::Salvage {
            transition,
            failed,
            evidence,
        })
    };
    assert!(matches!(
        salvage(vec![id("a")]),
        Err(Rejection::NodeUp { .. })
    ));
    assert!(matches!(salvage(vec![]), Err(Rejection::Evidence { .. })));

    let before = world.nodes[&id("d")].adopted;
    empty(&mut world, &id("d"));
    world.falls_silent(&id("a"));
    run(&mut world, 20_000, |node, report| {
        if node == "d" {
            report.adopted = before;
        }
    });
    assert_eq!(world.step(), Some(Step::Switched));
    run(&mut world, 250, |_, _| ());
    assert_eq!(world.step(), None);
}

#[test]
fn a_node_that_is_needed_at_once_is_marked_up_only_after_it_has_seen_itself_down() {
    let mut world = soaking(NEWEST, Strategy::Slots, "drain d");
    world.nodes_act();
    let before = world.ring_state().epoch;
    world.falls_silent(&id("d"));
    run(&mut world, 13_000, |_, _| ());
    assert_eq!(world.ring_state().down_epochs[&id("d")], before.next());
    world.falls_silent(&id("a"));
    run(&mut world, 13_000, |_, _| ());
    world.silent.remove(&id("d"));
    world.link(&id("d")).unwrap();
    run(&mut world, 2_000, |node, report| {
        if node == "d" {
            report.adopted = before;
        }
    });
    assert!(!is_up(&world, "d"));
    run(&mut world, 500, |_, _| ());
    assert!(is_up(&world, "d"));
    assert!(!world.ring_state().down_epochs.contains_key(&id("d")));
}

#[test]
fn pins_follow_a_salvaged_replacement_and_new_ones_are_accepted() {
    let mut world = soaking(NEWEST, Strategy::Slots, "pin a, replace a x, replace b y");
    let pinned = world.ring_state().pins.of(&id("a"));
    assert!(fail(&mut world, &id("a"), false, &id("y")));
    assert_eq!(world.ring_state().pins.of(&id("x")), pinned);
    pin(&mut world, "c").unwrap();
}

#[test]
fn a_failed_owner_must_later_delete_the_slots_that_returned() {
    let mut world = soaking(NEWEST, Strategy::Slots, "drain d");
    let returned = moves(&world).into_iter().filter(|moved| moved.2 == id("a"));
    assert!(fail(&mut world, &id("d"), false, &id("a")));
    let mut retained = world.ring_state().retained.iter();
    let copies = retained.find(|copies| copies.node == id("a")).unwrap();
    assert_eq!(copies.kept, returned.map(|moved| moved.0).collect());
}

#[test]
fn status_neither_counts_a_dead_source_nor_asks_twice_for_a_removal() {
    let mut world = soaking(NEWEST, Strategy::Slots, "drain d, drain c");
    let after_ms = Some(5_000);
    world
        .ring_command(RingCommand::AutoRemove { after_ms })
        .unwrap();
    world.falls_silent(&id("c"));
    world.falls_silent(&id("d"));
    run(&mut world, 13_000, |_, _| ());
    let warnings = world
        .ring_state()
        .warnings(&SlotTotals::new(world.ring_state()))
        .concat();
    assert!(!warnings.contains("down"), "{warnings}");
    let is_suspended = |world: &World| {
        let waits = annulus_membership::waiting_for(
            &world.state,
            world.ring_state(),
            &world.reports,
            world.now_ms,
        );
        format!("{waits:?}").contains("suspended")
    };
    for node in world.silent.clone() {
        assert!(is_suspended(&world));
        let removal = ForcedRemoval::default();
        world.change(Change::Remove { node, removal }).unwrap();
    }
    assert!(!is_suspended(&world));
}

#[test]
fn a_node_whose_marking_commits_late_is_marked_up_only_after_it_has_seen_itself_down() {
    let mut world = soaking(NEWEST, Strategy::Slots, "join x");
    world.falls_silent(&id("d"));
    run(&mut world, 13_000, |_, _| ());
    revive(&mut world);
    run(&mut world, 40_000, |_, _| ());
    assert!(is_up(&world, "d"));

    // A proposal that has timed out can still commit, after the leader has changed its mind.
    let before = world.ring_state().epoch;
    let late = RingCommand::Availability {
        node: id("d"),
        incarnation: world.nodes[&id("d")].incarnation,
        availability: Availability::Down,
        others: Vec::new(),
    };
    world.ring_command(late).unwrap();
    run(&mut world, 2_000, |node, report| {
        if node == "d" {
            report.adopted = before;
        }
    });
    assert!(!is_up(&world, "d"));
    run(&mut world, 70_000, |_, _| ());
    assert!(is_up(&world, "d"));
}
