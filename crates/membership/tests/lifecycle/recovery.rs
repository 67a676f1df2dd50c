//! Recovery, ring deletion and forgotten nodes. `tests/model` restores at every transition step.

use annulus_membership::{
    BatchId, Birth, Command, Entry, HandshakeAction, Hello, Outcome, Rejection, Reports,
    RingCommand, State, WarmUp, handshake, next_step,
    recovery::{Assessment, Entries, HeldView, NodeState, Standing, ViewId, assess},
};
use annulus_ring::{
    Checksum, Epoch, FeatureLevel, Generation, Incarnation, NodeId, RingName, SessionId, Step,
};

use crate::assert_rejected;
use crate::support::World;

const NOW_MS: u64 = 1_800_000_000_000;

fn id(node: &str) -> NodeId {
    NodeId::new(node).unwrap()
}

fn name() -> RingName {
    RingName::new("test").unwrap()
}

fn cluster() -> World {
    let mut world = World::new(World::config(4, 3));
    let nodes = ["a", "b", "c", "d"];
    nodes.iter().for_each(|node| world.agent(node, node, 100));
    world.found(&nodes, true).unwrap();
    world.run_to_rest();
    world.nodes_act();
    world
}

/// A backup, and the cluster after `e` has joined and `a` has been drained.
fn outdated_backup() -> (State, World) {
    let mut world = cluster();
    let backup = world.state.clone();
    world.agent("e", "e", 100);
    world.join("e").unwrap();
    world.run_to_rest();
    world.drain("a").unwrap();
    world.run_to_rest();
    (backup, world)
}

fn report(world: &World, node: &str) -> NodeState {
    let (ring, node) = (world.ring_state(), &world.nodes[&id(node)]);
    NodeState {
        hello: Hello {
            registration: node.registration.clone(),
            incarnation: node.incarnation,
            empty: node.is_empty(),
        },
        view_id: ViewId {
            generation: ring.generation,
            epoch: ring.epoch,
            checksum: Some(ring.checksum),
        },
        published: None,
        last_batch: ring.last_batch,
        last_session: SessionId(0),
    }
}

fn view(world: &World) -> HeldView {
    let ring = world.ring_state();
    HeldView {
        snapshot: world.state.snapshot(&name()).unwrap(),
        reigns: ring.reigns.clone(),
        last_changes: ring.last_changes.clone(),
        begun_empty: ring.begun_empty.clone(),
        manifest: ring.manifest(),
        services: ring.services(),
    }
}

fn assessed(state: &State, world: &World, nodes: &str) -> Assessment {
    let nodes: Vec<_> = nodes
        .split_whitespace()
        .map(|node| report(world, node))
        .collect();
    assess(state, &name(), &nodes, Some(&view(world))).unwrap()
}

fn standing(state: &State, node: &NodeState) -> Standing {
    state.standing(&name(), &node.hello, node.view_id, node.published)
}

fn apply(state: &mut State, command: RingCommand) -> Result<(), Rejection> {
    apply_to(state, name(), command)
}

fn apply_to(state: &mut State, ring: RingName, command: RingCommand) -> Result<(), Rejection> {
    let entry = Entry {
        wall_ms: 0,
        request_id: None,
        command: Command::Ring { ring, command },
    };
    let bytes = serde_json::to_vec(&entry).unwrap();
    assert!(bytes.len() < 8 << 20);
    match state
        .apply(&serde_json::from_slice(&bytes).unwrap())
        .outcome
    {
        Outcome::Applied(_) => Ok(()),
        Outcome::Rejected(rejection) => Err(rejection),
    }
}

/// Recovers the ring from what `nodes` hold, with all others confirmed as absent.
fn adopt(mut state: State, world: &World, nodes: &str) -> State {
    let assessment = assessed(&state, world, nodes);
    let absent = assessment.absent.clone();
    for command in assessment.adopt(&absent, NOW_MS).unwrap() {
        apply(&mut state, command).unwrap();
    }
    state
}

fn create() -> RingCommand {
    RingCommand::Create {
        config: World::config(1, 3),
        accept: true,
    }
}

fn freeze() -> RingCommand {
    RingCommand::BeginRecovery {
        reason: "b is ahead".to_owned(),
        generation: Generation(1),
    }
}

#[test]
fn a_restored_ring_rejects_changes_until_it_is_recovered() {
    let mut world = cluster();
    world.drain("a").unwrap();
    let mut state = world.state.clone().restored(NOW_MS);
    let next = |state: &State| next_step(state, &name(), &mut Reports::default(), 0);
    assert_eq!(next(&state), None);
    assert_rejected!(apply(&mut state, next(&world.state).unwrap()), Recovering);
}

#[test]
fn ring_recovery_continues_from_the_layout_that_the_nodes_hold() {
    let (backup, world) = outdated_backup();
    let state = backup.restored(NOW_MS);
    assert_eq!(
        assessed(&state, &world, "b").differences()[..2],
        ["a was removed", "e was added"]
    );
    let state = adopt(state, &world, "a b c d e");
    let (ring, lost) = (&state.rings[&name()], world.ring_state());
    assert_eq!(
        (&ring.slots, &ring.reigns, &ring.members),
        (&lost.slots, &lost.reigns, &lost.members)
    );
    assert!(ring.generation.0 > NOW_MS && ring.epoch > lost.epoch);
    assert!(ring.last_batch > lost.last_batch && ring.last_transition > lost.last_transition);
    assert!(ring.recovery.is_none() && ring.paused.is_some() && ring.held.is_some());
    assert!(matches!(
        handshake(ring, &report(&world, "a").hello),
        HandshakeAction::Refuse(Rejection::RemovedIncarnation { .. })
    ));
    assert!(matches!(
        handshake(ring, &report(&world, "e").hello),
        HandshakeAction::Welcome { discard: false, .. }
    ));
}

#[test]
fn the_recovery_report_lists_a_node_that_was_drained_after_the_backup() {
    let mut world = cluster();
    let state = world.state.clone().restored(NOW_MS);
    world.drain("a").unwrap();
    world.run_until("grace", |world| !world.ring_state().retained.is_empty());
    assert_eq!(
        assessed(&state, &world, "b").differences()[0],
        "a was active and is now draining"
    );
}

#[test]
fn a_second_restore_is_newer_even_if_the_clock_went_back() {
    let (backup, mut world) = outdated_backup();
    let sleeper = report(&world, "e");
    world.state = adopt(backup.clone().restored(2 * NOW_MS), &world, "b c d");
    let state = adopt(backup.restored(1), &world, "b c d");
    let (first, second) = (world.ring_state(), &state.rings[&name()]);
    assert!(second.generation > first.generation && second.epoch > first.epoch);
    assert!(second.incarnation_floor > first.incarnation_floor);
    assert_eq!(standing(&state, &sleeper), Standing::Known);
}

#[test]
fn ring_recovery_needs_absent_members_confirmed_and_renews_no_lease_while_any_is_absent() {
    let (backup, world) = outdated_backup();
    let state = backup.restored(NOW_MS);
    let partial = assessed(&state, &world, "b c");
    assert!(partial.slots_at_risk > 0 && !partial.may_renew(&id("b"), Incarnation(1)));
    assert_eq!(
        partial.clone().adopt(&[id("d")], NOW_MS),
        Err(Rejection::NodesAbsent {
            nodes: vec![id("d"), id("e")]
        })
    );
    assert_eq!(
        partial.adopt(&[id("x")], NOW_MS),
        Err(Rejection::UnknownNode { node: id("x") })
    );
    assert_eq!(assessed(&state, &world, "b c d").slots_at_risk, 0);
    let complete = assessed(&state, &world, "a b c d e");
    assert!(
        complete.may_renew(&id("b"), Incarnation(1))
            && !complete.may_renew(&id("a"), Incarnation(1))
    );
}

#[test]
fn a_member_absent_from_ring_recovery_can_return_unless_wiped_or_ahead_of_the_ring() {
    let (backup, world) = outdated_backup();
    let state = adopt(backup.restored(NOW_MS), &world, "b c d");
    let (ring, mut node) = (&state.rings[&name()], report(&world, "e"));
    assert_eq!(standing(&state, &node), Standing::Known);
    assert!(matches!(
        handshake(ring, &node.hello),
        HandshakeAction::Welcome { discard: false, .. }
    ));
    node.view_id.epoch = node.view_id.epoch.next();
    assert!(matches!(
        standing(&state, &node),
        Standing::Refused(Rejection::AbandonedHistory { .. })
    ));
    node.hello.registration.birth = Birth(9_999);
    (node.hello.incarnation, node.hello.empty) = (Incarnation(0), true);
    assert!(matches!(
        handshake(ring, &node.hello),
        HandshakeAction::Refuse(Rejection::EmptiedDirectory { .. })
    ));
}

#[test]
fn recovery_prefers_the_nodes_layout_when_servers_reissued_the_same_epoch() {
    let (mut state, world) = outdated_backup();
    let ring = state.rings.get_mut(&name()).unwrap();
    (ring.epoch, ring.previous_checksum) = (world.ring_state().epoch.next(), Checksum([9; 32]));
    assert_eq!(standing(&state, &report(&world, "b")), Standing::Ahead);
    apply(&mut state, freeze()).unwrap();
    assert_eq!(
        adopt(state, &world, "b c d e").rings[&name()].slots,
        world.ring_state().slots
    );
}

#[test]
fn a_ring_created_after_the_backup_is_recovered() {
    let world = cluster();
    for is_created_again in [false, true] {
        let mut state = world.state.clone().restored(NOW_MS);
        state.rings.clear();
        if is_created_again {
            apply(&mut state, create()).unwrap();
        }
        assert_eq!(standing(&state, &report(&world, "b")), Standing::Ahead);
        apply(&mut state, freeze()).unwrap();
        assert_eq!(state.snapshot(&name()).is_some(), is_created_again);
        assert_eq!(
            adopt(state, &world, "a b c d").rings[&name()].config,
            world.ring_state().config
        );
    }
}

#[test]
fn ring_recovery_rejects_a_corrupt_report_from_a_node() {
    let (state, world) = outdated_backup();
    let damages: [fn(&mut HeldView); 5] = [
        |view| view.manifest.truncate(20),
        |view| view.reigns.truncate(1),
        |view| view.reigns[0] = Epoch(u64::MAX),
        |view| view.snapshot.members.truncate(3),
        |view| view.snapshot.epoch = Epoch(1),
    ];
    let mut nodes = ["b", "c", "d", "e"].map(|node| report(&world, node));
    for damage in damages {
        let mut view = view(&world);
        damage(&mut view);
        assert_rejected!(assess(&state, &name(), &nodes, Some(&view)), CannotAdopt);
    }
    nodes[0].last_batch = BatchId(u64::MAX);
    let assessment = assess(&state, &name(), &nodes, Some(&view(&world))).unwrap();
    assert_rejected!(assessment.adopt(&[], NOW_MS), CannotAdopt);
}

#[test]
#[ignore = "slow"]
fn recovery_of_a_large_ring_rejects_log_entries_out_of_order_or_from_another_attempt() {
    let mut state = World::new(World::config(17, 4)).state.restored(NOW_MS);
    let assessment = assess(&state, &name(), &[], None).unwrap();
    let parts = |now_ms| {
        <[_; 2]>::try_from(assessment.clone().adopt(&[], now_ms).unwrap())
            .ok()
            .unwrap()
    };
    let ([first, last], [_, other_last]) = (parts(NOW_MS), parts(NOW_MS + 5));
    assert_rejected!(apply(&mut state, last.clone()), CannotAdopt);
    apply(&mut state, first).unwrap();
    assert_rejected!(apply(&mut state, other_last), CannotAdopt);
    apply(&mut state, last.clone()).unwrap();
    assert_rejected!(apply(&mut state, last), NotRecovering);
}

#[test]
fn a_failover_does_not_change_the_ring_metadata_that_nodes_store_for_recovery() {
    let mut world = cluster();
    let manifest = world.ring_state().manifest();
    world.falls_silent(&id("a"));
    world.run_until("failover", |world| !world.owns(&id("a")));
    assert_eq!(world.ring_state().manifest(), manifest);
}

#[test]
#[ignore = "slow"]
fn a_recreated_ring_refuses_the_nodes_of_the_deleted_one() {
    let world = cluster();
    let refused = Standing::Refused(Rejection::RingDeleted { ring: name() });
    // Enough later deletions evict the record.
    for later in [0, 1_024] {
        let mut state = world.state.clone();
        assert_rejected!(
            apply(&mut state, RingCommand::Delete { force: false }),
            RingHasMembers
        );
        apply(&mut state, RingCommand::Delete { force: true }).unwrap();
        assert_eq!(standing(&state, &report(&world, "a")), refused);
        assert_rejected!(apply(&mut state, freeze()), RingDeleted);
        for at in 0..later {
            for command in [create(), RingCommand::Delete { force: false }] {
                apply_to(
                    &mut state,
                    RingName::new(format!("r{at}")).unwrap(),
                    command,
                )
                .unwrap();
            }
        }
        assert_eq!(state.deleted.get(&name()).is_some(), later == 0);
        apply(&mut state, create()).unwrap();
        assert_eq!(state.rings[&name()].generation, Generation(2));
        assert_eq!(standing(&state, &report(&world, "a")), refused);
    }
}

#[test]
fn a_node_that_registers_again_after_being_forgotten_gets_a_new_incarnation() {
    let (_, mut world) = outdated_backup();
    world.agent("f", "f", 100);
    world.join("f").unwrap();
    let mut forget = |node| world.ring_command(RingCommand::Forget { node: id(node) });
    assert_rejected!(forget("b"), StillMember);
    assert_rejected!(forget("f"), StillMember);
    forget("a").unwrap();
    assert_rejected!(forget("a"), UnknownNode);
    world.link(&id("a")).unwrap();
    assert_eq!(world.nodes[&id("a")].incarnation, Incarnation(2));
}

#[test]
fn changed_soak_and_grace_periods_apply_to_a_drain_in_progress() {
    let mut world = cluster();
    let times = |soak_ms, grace_ms| RingCommand::SetTimes { soak_ms, grace_ms };
    assert_rejected!(world.ring_command(times(None, Some(u64::MAX))), TimeTooLong);
    world
        .ring_command(times(Some(1 << 40), Some(1 << 40)))
        .unwrap();
    world.drain("a").unwrap();
    world.run_until("soak", |world| world.step() == Some(Step::Switched));
    world.ring_command(times(Some(0), None)).unwrap();
    world.run_until("grace", |world| world.step().is_none());
    assert_eq!(world.ring_state().config.grace_ms, 1 << 40);
    world.ring_command(times(None, Some(0))).unwrap();
    world.run_to_rest();
}

#[test]
fn retired_server_ids_survive_a_restore() {
    let mut world = cluster();
    world.apply(None, Command::RetireServer { id: 3 });
    assert_eq!(world.state.restored(NOW_MS).retired_servers, [3].into());
}

#[test]
fn service_addresses_and_hash_tags_need_feature_level_2_and_survive_ring_recovery() {
    let mut config = World::config(4, 1);
    config.hash_tags = true;
    let set_service = RingCommand::SetService {
        node: id("a"),
        incarnation: annulus_ring::Incarnation(1),
        service: annulus_ring::Endpoint::new("a:6379").ok(),
    };
    let mut old = World::at_level(FeatureLevel::FIRST, World::config(4, 1));
    for refused in [
        old.create("tagged", config.clone()),
        old.ring_command(set_service.clone()),
    ] {
        assert_rejected!(refused, FeatureLevelTooLow);
    }
    let mut second = World::at_level(FeatureLevel(2), config.clone());
    second.agent("a", "a", 100);
    second.ring_command(set_service.clone()).unwrap();

    let mut world = World::new(config);
    world.agent("a", "a", 100);
    world.found(&["a"], true).unwrap();
    let (backup, epoch) = (world.state.clone(), world.ring_state().epoch);
    for _ in 0..2 {
        world.ring_command(set_service.clone()).unwrap();
        assert_eq!(world.ring_state().epoch, epoch.next());
    }
    let state = adopt(backup.restored(NOW_MS), &world, "a");
    let ring = &state.rings[&name()];
    assert_eq!(ring.services()[&id("a")].as_str(), "a:6379");
    assert_eq!(ring.slots, world.ring_state().slots);
    assert!(state.snapshot(&name()).unwrap().layout.hash_tags());
}

/// A cache of `a` and `b`. `c` is only registered.
fn cache(level: u32, service: Option<&str>) -> World {
    let config = World::cache(4, 1, WarmUp::Time { time_ms: 5_000 });
    let mut world = World::at_level(FeatureLevel(level), config);
    for node in ["a", "b", "c"] {
        world.agent(node, "z", 100);
    }
    world.found(&["a", "b"], true).unwrap();
    let publish = RingCommand::SetService {
        node: id("a"),
        incarnation: world.nodes[&id("a")].incarnation,
        service: service.map(|address| address.parse().unwrap()),
    };
    world.ring_command(publish).unwrap();
    world.run_to_rest();
    world
}

/// An old log can recover a ring from the nodes' newer settings, after the restore of an older backup.
#[test]
fn a_recovery_keeps_only_the_balancer_settings_that_its_level_has() {
    use annulus_membership::balance::{Measure, Mode};

    let mut world = cache(FeatureLevel::NEWEST.0, None);
    let by = Some(Measure::Keys);
    let turn_on = RingCommand::SetBalance {
        mode: Mode::On,
        every_ms: None,
        by,
    };
    world.ring_command(turn_on).unwrap();
    for (level, expected) in [
        (2, (Mode::Off, None)),
        (3, (Mode::On, None)),
        (4, (Mode::On, None)),
        (5, (Mode::On, by)),
    ] {
        let mut state = world.state.clone().restored(NOW_MS);
        state.feature_level = FeatureLevel(level);
        let assessment =
            assess(&state, &name(), &[report(&world, "a")], Some(&view(&world))).unwrap();
        for command in assessment.adopt(&[id("b")], NOW_MS).unwrap() {
            apply(&mut state, command).unwrap();
        }
        let settings = &state.rings[&name()].balance.settings;
        assert_eq!((settings.mode, settings.by), expected, "level {level}");
    }
}

#[test]
fn a_recovery_keeps_redis_entries_only_at_rest_and_if_all_members_hold_its_layout() {
    type Edit = fn(&mut Vec<NodeState>);
    let cases: [(u32, bool, Edit, &str); 5] = [
        (5, false, |_| (), "keep their entries"),
        (5, true, |_| (), "is running"),
        (5, false, |nodes| nodes.truncate(1), "b is absent"),
        (
            5,
            false,
            |nodes| nodes[1].view_id.checksum = None,
            "b does not hold",
        ),
        (
            5,
            false,
            |nodes| nodes[1].view_id = ViewId::default(),
            "b does not hold",
        ),
    ];
    for (level, moves, edit, expected) in cases {
        let mut world = cache(level, Some("redis:6379"));
        let mut state = world.state.clone().restored(NOW_MS);
        if moves {
            world.join("c").unwrap();
            world.run_until("the transition", |world| world.step().is_some());
        }
        let mut nodes = Vec::from(["a", "b", "c"].map(|node| report(&world, node)));
        edit(&mut nodes);
        let assessment = assess(&state, &name(), &nodes, Some(&view(&world))).unwrap();
        let entries = assessment.entries.clone().unwrap();
        assert!(entries.to_string().contains(expected), "{entries}");
        for command in assessment.adopt(&[id("b")], NOW_MS).unwrap() {
            apply(&mut state, command).unwrap();
        }
        let kept = state.rings[&name()].kept_generation;
        assert_eq!(kept.is_zero(), entries != Entries::Kept, "{expected}");
    }
}

#[test]
fn the_recovery_preview_warns_of_no_purge_on_a_ring_without_redis() {
    for (world, expected) in [(cache(5, None), Some(Entries::Kept)), (cluster(), None)] {
        let state = world.state.clone().restored(NOW_MS);
        assert_eq!(assessed(&state, &world, "a").entries, expected);
    }
}

#[test]
fn the_recovery_preview_says_that_an_embedded_cache_loses_its_replicated_slots() {
    let mut world = cache(5, None);
    let state = world.state.clone().restored(NOW_MS);
    world.join("c").unwrap();
    world.run_until("the transition", |world| world.step().is_some());
    let nodes = ["a", "b", "c"].map(|node| report(&world, node));
    let assessment = assess(&state, &name(), &nodes, Some(&view(&world))).unwrap();
    let entries = assessment.entries.unwrap();
    assert!(matches!(entries, Entries::PurgedIfEmbedded(_)), "{entries}");
}

#[test]
fn entries_stay_valid_through_several_recoveries_but_not_past_one_that_purged() {
    let mut world = cache(5, Some("redis:6379"));
    let (backup, first) = (world.state.clone(), world.ring_state().generation);
    let mut recover = |nodes| {
        world.state = adopt(backup.clone().restored(NOW_MS), &world, nodes);
        (
            world.ring_state().kept_generation,
            world.ring_state().generation,
        )
    };
    assert_eq!([recover("a b").0, recover("a b").0], [first; 2]);
    let (kept, purged) = recover("a");
    assert_eq!([kept, recover("a b").0], [Generation(0), purged]);
}
