//! What happens when a task, a mover, a member or the control plane fails.

use annulus_membership::SlotTotals;
use annulus_membership::{
    ChangePhase, Rejection, Reports, RingCommand, Wait,
    condition::{Code, conditions},
    external::{CONCURRENT_MOVES, DEFAULT_LEASE_MS, ExternalCommand, Task},
};
use annulus_ring::Availability;
use annulus_test_support::external::{Failure, Run};

use super::{
    operator::{drain, remove},
    suite::{World, config, id, token},
};

/// A ring with rf 1 that n3 is joining, and the first claim of `task`.
fn joining(task: Task) -> (World, Run) {
    let mut world = World::serving(1, 3);
    world.join_new();
    let run = world.reach(task);
    (world, run)
}

fn slot_of(run: &Run) -> u32 {
    run.task.groups[0].slots[0]
}

#[test]
fn a_new_leader_warns_when_an_audited_ring_is_no_longer_audited() {
    let warns_after = |world: &mut World, elapsed_ms| {
        world.lead(elapsed_ms);
        let found = conditions(
            &world.state,
            world.ring(),
            &SlotTotals::new(world.ring()),
            &world.reports,
            world.now_ms,
        );
        found
            .iter()
            .any(|condition| condition.code() == Code::StoreUnverified)
    };
    let mut world = World::serving(1, 2);
    assert!(!warns_after(&mut world, 60_000));
    world.external(ExternalCommand::ExpectAudits).unwrap();
    world.reports = Reports::default();
    assert!(!warns_after(&mut world, 0));
    assert!(warns_after(&mut world, 60_000));
    let (map, now_ms) = (token((world.ring().generation.0, 0)), world.now_ms);
    world
        .reports
        .movers
        .audited(map, [].into(), Vec::new(), now_ms);
    assert!(!warns_after(&mut world, 0));
}

#[test]
fn a_new_leader_reports_a_missing_mover_until_one_calls() {
    let mut world = World::serving(1, 2);
    world.join_new();
    world.reports = Reports::default();
    for is_missing in [true, false] {
        world.lead(0);
        let found = conditions(
            &world.state,
            world.ring(),
            &SlotTotals::new(world.ring()),
            &world.reports,
            world.now_ms,
        );
        assert_eq!(
            found
                .iter()
                .any(|condition| condition.code() == Code::MoverMissing),
            is_missing
        );
        let now_ms = world.now_ms;
        world.reports.movers.heard("mover", now_ms);
    }
}

#[test]
fn a_failed_fence_is_lifted_without_the_target_and_retried_after_a_delay() {
    let (mut world, fence) = joining(Task::Fence);
    world.perform(&fence).unwrap();
    world.set_running(&id("n3"), false);
    world.mark(&id("n3"), Availability::Down).unwrap();
    world.report(&fence, Err(Failure::Unreachable)).unwrap();
    assert_eq!(world.waits(Task::Unfence), [None]);
    world.work(None);
    assert!(world.unavailable().is_empty());

    world.set_running(&id("n3"), true);
    world.mark(&id("n3"), Availability::Up).unwrap();
    assert!(matches!(
        world.waits(Task::CatchUp)[..],
        [Some(Wait::Backoff(_))]
    ));
    world.settle();
}

/// Works for several retry delays, but fails `task` for `slots`. Calls `inspect` after every task.
fn work_except(world: &mut World, task: Task, slots: &[u32], inspect: impl Fn(&World)) {
    for _ in 0..10 {
        world.lead(DEFAULT_LEASE_MS);
        while let Some(offer) = world.offer() {
            let run = world.claim(offer).unwrap();
            if offer.1 == task && slots.contains(&slot_of(&run)) {
                world.report(&run, Err(Failure::Unreachable)).unwrap();
            } else if let Some(activation) = world.complete(&run) {
                world.complete(&activation);
            }
            world.lead(0);
            inspect(world);
        }
    }
}

#[test]
fn moves_that_keep_failing_are_reported_steadily_and_delay_no_other_move() {
    for task in [Task::Copy, Task::CatchUp, Task::Fence] {
        let mut world = World::serving(1, 1);
        let (joiner, _) = world.join_new();
        world.lead(0);
        let blocked: Vec<_> = world
            .ring()
            .external
            .running()
            .map(|(_, slot_move)| slot_move.slots[0].0)
            .collect();
        assert_eq!(blocked.len(), CONCURRENT_MOVES);
        work_except(&mut world, task, &blocked, |_| {});
        assert_eq!(world.ring().owned_count(&joiner), 4, "{task}");
        work_except(&mut world, task, &blocked, |world| {
            let found = conditions(
                &world.state,
                world.ring(),
                &SlotTotals::new(world.ring()),
                &world.reports,
                world.now_ms,
            );
            let failing = found
                .iter()
                .filter(|condition| condition.code() == Code::MoveFailing);
            assert_eq!(
                failing
                    .map(|condition| condition.slot_count)
                    .collect::<Vec<_>>(),
                [4],
                "{task}"
            );
        });
        world.settle();
    }
}

#[test]
fn copies_that_all_failed_start_again_four_at_a_time() {
    let mut world = World::serving(1, 1);
    let replacement = world.replacement(&id("n0"), false);
    world.change(replacement).unwrap();
    let all: Vec<_> = world.slots().collect();
    work_except(&mut world, Task::Copy, &all, |_| {});
    assert_eq!(world.ring().external.running().count(), 12);
    world.lead(DEFAULT_LEASE_MS);
    for _ in 0..CONCURRENT_MOVES {
        world.claim(world.offer().unwrap()).unwrap();
    }
    assert_eq!(world.offer(), None);
    world.settle();
}

#[test]
fn an_expired_task_is_reissued_and_its_late_mover_is_refused() {
    for task in [
        Task::Copy,
        Task::CatchUp,
        Task::Fence,
        Task::Activate,
        Task::Delete,
    ] {
        let (mut world, late) = joining(task);
        world.lead(DEFAULT_LEASE_MS);
        let next = world.reach(task);
        assert!(
            matches!(
                world.report(&late, Ok(())),
                Err(Rejection::StaleToken { .. })
            ),
            "{task}"
        );
        world.complete(&next);
        world.settle();
        let store = world.nodes.clone();
        assert!(world.perform(&late).is_err(), "{task}");
        assert_eq!(world.nodes, store, "{task}");
    }
}

#[test]
fn a_renewal_or_a_new_leader_starts_the_lease_again() {
    let (mut world, copy) = joining(Task::Copy);
    world.lead(DEFAULT_LEASE_MS - 1);
    let ring = &world.state.rings[&world.ring];
    assert!(
        world
            .reports
            .movers
            .renew(ring, token(copy.task.token), world.now_ms)
    );
    world.lead(DEFAULT_LEASE_MS - 1);
    world.reports = Reports::default();
    world.lead(DEFAULT_LEASE_MS - 1);
    assert!(world.waits(Task::Copy).contains(&Some(Wait::Claimed)));
    world.lead(1);
    assert!(!world.waits(Task::Copy).contains(&Some(Wait::Claimed)));
}

#[test]
fn without_a_mover_only_the_fenced_slots_stay_unavailable() {
    let (mut world, fence) = joining(Task::Fence);
    world.perform(&fence).unwrap();
    world.work(None);
    let epoch = world.ring().epoch;
    for _ in 0..5 {
        world.lead(3_600_000);
        assert_eq!(world.unavailable(), [slot_of(&fence)]);
    }
    assert!(matches!(
        world.waits(Task::Fence)[..],
        [Some(Wait::Fenced(_))]
    ));
    assert_eq!(world.ring().epoch, epoch);
    world.settle();
}

#[test]
fn a_damaged_copy_is_replaced() {
    for task in [Task::CatchUp, Task::Fence] {
        let (mut world, run) = joining(task);
        world
            .nodes
            .record("n3", slot_of(&run))
            .rows
            .insert("damage".to_owned(), 0);
        assert_eq!(world.perform(&run), Err(Failure::CopyAgain));
        world.report(&run, Err(Failure::CopyAgain)).unwrap();
        world.settle();
    }
}

#[test]
fn a_standby_of_either_member_restarts_the_move_at_its_copy() {
    for is_source in [true, false] {
        let (mut world, fence) = joining(Task::Fence);
        world.perform(&fence).unwrap();
        let node = if is_source {
            &fence.task.source
        } else {
            &fence.task.target
        };
        world.promote_standby(&id(node.as_ref().unwrap())).unwrap();
        world.nodes.record("n3", slot_of(&fence)).rows.clear();
        assert!(world.report(&fence, Ok(())).is_err());
        assert_eq!(world.waits(Task::Cancel), [None]);
        world.settle();
        assert_eq!(world.replicas(slot_of(&fence)), [id("n3")]);
    }
}

#[test]
fn a_dead_joiner_gets_no_slot_and_its_tasks_are_waived() {
    let (mut world, fence) = joining(Task::Fence);
    world.perform(&fence).unwrap();
    world.lose(&id("n3"));
    let removal = world.change(remove(&id("n3"))).unwrap();
    assert!(world.report(&fence, Ok(())).is_err());
    assert!(matches!(
        world.mark(&id("n3"), Availability::Up),
        Err(Rejection::TakenForDead { .. })
    ));
    world.settle();
    assert_eq!(world.ring().changes[&removal].phase, ChangePhase::Done);
    assert_eq!(world.ring().members.len(), 3);
}

#[test]
fn a_drained_member_that_dies_is_removed_without_its_deletions() {
    let mut world = World::serving(1, 3);
    world.change(drain(&id("n0"))).unwrap();
    world.work(None);
    world.lose(&id("n0"));
    world.pass_time();
    assert_eq!(world.ring().members.len(), 3);
    world.change(remove(&id("n0"))).unwrap();
    world.settle();
    assert_eq!(world.ring().members.len(), 2);
}

#[test]
fn a_dead_replica_is_removed_in_any_task_once_its_slots_have_new_owners() {
    for task in [
        Task::Copy,
        Task::CatchUp,
        Task::Fence,
        Task::Activate,
        Task::Delete,
    ] {
        let (mut world, dead) = (World::serving(3, 6), id("n1"));
        let (joiner, join) = world.join_new();
        world.reach(task);
        world.lose(&dead);
        world.mark(&dead, Availability::Down).unwrap();
        assert!(matches!(
            world.change(remove(&dead)),
            Err(Rejection::StillOwner { .. })
        ));
        assert!(world.elect_successors(&dead));
        world.report_owners();
        world.change(remove(&dead)).unwrap();
        world.settle();
        assert_eq!(world.ring().changes[&join].phase, ChangePhase::Done);
        assert!(world.ring().owned_count(&joiner) > 0 && !world.ring().members.contains_key(&dead));
    }
}

#[test]
fn an_election_ends_the_claim_of_a_fence_or_an_activation() {
    for (task, next) in [
        (Task::Fence, Task::Cancel),
        (Task::Activate, Task::Activate),
    ] {
        let mut world = World::serving(3, 6);
        world.join_new();
        let run = world.reach(task);
        world.perform(&run).unwrap();
        let follower = world.replicas(slot_of(&run)).remove(1);
        assert!(world.nodes.elect(slot_of(&run), follower.as_str()));
        world.report_owners();
        assert!(world.report(&run, Ok(())).is_err());
        assert_eq!(world.waits(next), [None]);
        world.settle();
    }
}

#[test]
fn no_copy_is_deleted_while_a_replica_of_its_slot_is_down() {
    let mut world = World::serving(3, 3);
    world.join_new();
    world.work(None);
    let retained = world.ring().retained.clone();
    world.mark(&id("n1"), Availability::Down).unwrap();
    world.pass_time();
    assert_eq!(world.waits(Task::Delete), [Some(Wait::Down(id("n1")))]);
    assert_eq!(world.ring().retained, retained);
}

#[test]
fn a_wrong_map_moves_and_erases_nothing() {
    let mut world = World::declared(config(1), 3);
    world.bootstrap();
    let slot = world
        .slots()
        .find(|slot| world.replicas(*slot) != [id("n0")])
        .unwrap();
    world
        .nodes
        .record("n0", slot)
        .rows
        .insert("old".to_owned(), 1);
    world.join_new();
    world.pass_time();
    assert_eq!(world.waits(Task::Copy), [Some(Wait::Unactivated(id("n0")))]);
    assert_eq!(world.nodes.record("n0", slot).rows.len(), 1);
}

#[test]
fn a_wrong_address_erases_nothing_and_can_be_forgotten() {
    let mut world = World::serving(1, 3);
    let (node, join) = world.join_new();
    world.nodes.node("n3").identity = Some("other".to_owned());
    let (table, store) = (world.ring().slots.clone(), world.nodes.node("n3").clone());
    world.pass_time();
    world.abort(join).unwrap();
    world.pass_time();
    world.propose(RingCommand::Forget { node }).unwrap();
    world.settle();
    assert_eq!(world.ring().slots, table);
    assert_eq!(*world.nodes.node("n3"), store);
}

#[test]
fn a_restore_from_an_old_backup_recovers_the_true_map() {
    for task in [Task::Copy, Task::Fence, Task::Activate, Task::Delete] {
        let mut world = World::serving(1, 3);
        let backup = world.state.clone();
        world.join_new();
        world.settle();
        world.change(drain(&id("n0"))).unwrap();
        let late = world.reach(task);
        world.perform(&late).unwrap();
        let map: Vec<_> = world.slots().map(|slot| world.replicas(slot)).collect();

        world.restore(&backup);
        assert!(world.ring().is_behind(token(late.task.token)));
        assert!(matches!(
            world.report(&late, Ok(())),
            Err(Rejection::Recovering { .. })
        ));
        let surveys: Vec<_> = world
            .survivors()
            .iter()
            .map(|node| world.survey(node))
            .collect();
        assert!(world.perform(&late).is_err(), "{task}");
        world.adopt(&surveys);
        assert!(
            world.slots().map(|slot| world.replicas(slot)).eq(map),
            "{task}"
        );
        world.work(None);
        assert!(world.unavailable().is_empty(), "{task}");
        world.pause(false).and(world.hold(false)).unwrap();
        world.settle();
    }
}
