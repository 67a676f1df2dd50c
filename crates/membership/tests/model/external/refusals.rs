//! The commands that an external ring refuses, and those that only it accepts.

use annulus_membership::{
    Change, ForcedRemoval, RequestId, RingCommand, RingConfig,
    external::{DEFAULT_LEASE_MS, ExternalCommand, MAX_TASK_TEXT, MoveId, Task, TaskResult},
    plan_command,
};
use annulus_ring::{Availability, FeatureLevel, RingKind, Slot, Strategy};

use super::{
    operator::{STOPPED, declare},
    suite::{External, SLOTS, World, config, id, token},
};
use crate::assert_rejected;

fn create(config: RingConfig) -> RingCommand {
    RingCommand::Create {
        config,
        accept: false,
    }
}

#[test]
fn level_4_refuses_external_rings_and_their_commands() {
    let mut world = World::cluster(External::default(), FeatureLevel(4));
    for command in [
        create(config(1)),
        RingCommand::External(declare("n0", "n0:1", "z0")),
    ] {
        let message = world.propose(command).unwrap_err().to_string();
        assert!(message.contains("level 5"), "{message}");
    }
}

#[test]
fn tokens_and_maintenance_need_level_6() {
    let mut world = World::cluster(External::default(), FeatureLevel(5));
    let strategy = Strategy::Tokens { count: 8 };
    assert_rejected!(
        world.propose(create(RingConfig {
            strategy,
            ..config(3)
        })),
        NotForExternal
    );
    world.propose(create(config(3))).unwrap();
    assert_rejected!(world.maintain(&id("n0"), true), NotForExternal);
}

#[test]
fn a_ring_with_agents_refuses_external_commands_and_serializes_as_before() {
    let mut world = World::declared(
        RingConfig {
            external: false,
            ..config(1)
        },
        0,
    );
    assert_rejected!(world.external(declare("n0", "n0:1", "z0")), NotExternal);
    assert!(
        !serde_json::to_string(&world.state)
            .unwrap()
            .contains("external")
    );
}

#[test]
fn settings_that_need_agents_are_refused() {
    let mut world = World::cluster(External::default(), FeatureLevel::NEWEST);
    let edits: [fn(&mut RingConfig); 5] = [
        |config| config.kind = RingKind::Cache,
        |config| config.exclusive = true,
        |config| config.strategy = Strategy::Jump,
        |config| config.safety_window_ms = Some(60_000),
        |config| config.soak_ms = 1,
    ];
    for edit in edits {
        let mut config = config(1);
        edit(&mut config);
        assert_rejected!(world.propose(create(config)), NotForExternal);
    }
}

#[test]
fn operations_that_need_agents_are_refused() {
    let mut world = World::serving(1, 3);
    for command in [
        RingCommand::Settle,
        RingCommand::SetTimes {
            soak_ms: Some(1),
            grace_ms: None,
        },
        RingCommand::Convert {
            hash: None,
            layout: None,
            double: true,
        },
        RingCommand::AutoRemove {
            after_ms: Some(3_600_000),
        },
        RingCommand::Maintain {
            node: id("n0"),
            for_ms: Some(60_000),
            accept: true,
        },
        RingCommand::Rebuild {
            node: id("n0"),
            stopped: None,
        },
        RingCommand::SetSelfService { allowed: true },
        RingCommand::HandOvers(Vec::new()),
    ] {
        assert_rejected!(world.propose(command), NotForExternal);
    }
    let to = config(3).replication;
    for change in [
        Change::Replication { to, accept: true },
        Change::Layout { to: Strategy::Jump },
    ] {
        assert_rejected!(world.change(change.clone()), NotForExternal);
        assert!(plan_command(&world.ring, world.ring(), &[change]).is_err());
    }
}

#[test]
fn an_address_has_one_node_and_changes_only_with_a_confirmation() {
    let mut world = World::serving(1, 2);
    let set_address = |old: &str, new: &str, stopped: &str| ExternalCommand::SetAddress {
        node: id("n0"),
        old: old.parse().unwrap(),
        new: new.parse().unwrap(),
        stopped: stopped.to_owned(),
    };
    world.external(declare("n0", "n0.z0:1", "z0")).unwrap();
    let mut propose = |command| world.external(command);
    assert_rejected!(propose(declare("n0", "other:1", "z0")), AddressDiffers);
    assert_rejected!(propose(declare("n0", "n0.z0:1", "z1")), AlreadyDeclared);
    assert_rejected!(propose(declare("n9", "n0.z0:1", "z0")), EndpointTaken);
    assert_rejected!(
        propose(set_address("n0.z0:1", "n1.z1:1", STOPPED)),
        EndpointTaken
    );
    assert_rejected!(
        propose(set_address("wrong:1", "other:1", STOPPED)),
        AddressDiffers
    );
    assert_rejected!(
        propose(set_address("n0.z0:1", "other:1", "")),
        StopUnconfirmed
    );
}

#[test]
fn a_forced_removal_needs_a_confirmed_stop() {
    let mut world = World::serving(1, 3);
    let (node, _) = world.join_new();
    world.lead(0);
    let removal = ForcedRemoval::default();
    assert_rejected!(
        world.change(Change::Remove { node, removal }),
        StopUnconfirmed
    );
}

#[test]
fn only_a_live_replica_becomes_the_owner_and_only_in_the_expected_term() {
    let mut world = World::serving(3, 6);
    let (set, expected_term) = (world.replicas(0), world.ring().epoch);
    let outsider = world
        .survivors()
        .into_iter()
        .find(|node| !set.contains(node))
        .unwrap();
    assert_rejected!(world.set_owner(&outsider, 0), NotReplica);
    assert_rejected!(world.set_owner(&set[1], SLOTS), NotReplica);
    world.set_owner(&set[1], 0).unwrap();
    let late = ExternalCommand::SetOwner {
        node: set[2].clone(),
        slots: vec![Slot(0)],
        expected_term,
    };
    assert_rejected!(world.external(late), StaleTerm);
    world.mark(&set[2], Availability::Down).unwrap();
    assert_rejected!(world.set_owner(&set[2], 0), NodeDown);
}

#[test]
fn invalid_and_repeated_task_requests_are_refused() {
    let mut world = World::serving(1, 1);
    world.join_new();
    let open = (0..2).filter_map(|_| world.leader_acts()).last().unwrap();
    assert_rejected!(world.propose(open), StaleTarget);
    let (id, task) = world.offer().unwrap();
    assert_rejected!(world.claim((MoveId(99), task)), UnknownMove);
    assert_rejected!(world.claim((id, Task::Fence)), TaskUnavailable);
    for (mover, lease_ms) in [("", DEFAULT_LEASE_MS), ("mover", 1), ("mover", u64::MAX)] {
        let (mover, request) = (mover.to_owned(), RequestId(1));
        let claim = ExternalCommand::Claim {
            id,
            task,
            mover,
            lease_ms,
            request,
        };
        assert_rejected!(world.external(claim), BadTask);
    }
    let token = token(world.claim((id, task)).unwrap().task.token);
    assert_rejected!(world.claim((id, task)), TaskUnavailable);
    let finish = |bytes| ExternalCommand::Finish {
        token,
        result: TaskResult::Done {
            cursor: Some("x".repeat(bytes)),
        },
    };
    assert_rejected!(world.external(finish(MAX_TASK_TEXT + 1)), BadTask);
    world.external(finish(MAX_TASK_TEXT)).unwrap();
    assert_rejected!(world.external(finish(0)), StaleToken);
    assert_eq!(world.ring().external.moves[&id].cursor.len(), MAX_TASK_TEXT);
}
