//! A recovery lists the slots whose stores have gone back to a time before their last activation.

use annulus_membership::{
    Command, Entry, Rejection, Spans,
    audit::{Action, Verdict},
    external::{ExternalCommand, Task, Token},
    recovery::external::{Survey, rebuild},
};
use annulus_ring::{FeatureLevel, Generation, NodeId, Slot};
use fastrand::Rng;

use super::{
    operator::{drain, join},
    suite::{World, config, id, token},
};

/// A copy of the world in recovery, and the surveys of its stores. They also stand in for the stores' backups.
fn surveyed(world: &World) -> (World, Vec<Survey>) {
    let mut world = world.clone();
    let (reason, generation) = ("test".to_owned(), Generation(0));
    world
        .external(ExternalCommand::Recover { reason, generation })
        .unwrap();
    let nodes = world.survivors();
    let surveys = nodes.iter().map(|node| world.survey(node)).collect();
    (world, surveys)
}

fn back_up(world: &World) -> Vec<Survey> {
    surveyed(world).1
}

/// The slots that a recovery lists once the stores in `restored` have those records again.
fn lost(world: &World, restored: &[Survey], absent: &[NodeId]) -> Result<Spans, Rejection> {
    let (world, mut surveys) = surveyed(world);
    surveys.retain(|survey| !absent.contains(&survey.node));
    for survey in &mut surveys {
        if let Some(backup) = restored.iter().find(|backup| backup.node == survey.node) {
            survey.records.clone_from(&backup.records);
        }
    }
    Ok(rebuild(&world.state, &world.ring, &surveys, absent)?.lost)
}

fn slots_of(world: &World, node: &NodeId) -> Spans {
    let held = world
        .slots()
        .filter(|slot| world.replicas(*slot).contains(node));
    let slots = Spans::of(held.map(Slot));
    assert!(!slots.is_empty());
    slots
}

/// All attempts at a generation's first activations tell the stores the same. They precede its first fence.
fn earliest_equal(world: &World, activation: Token) -> Token {
    let start = Token {
        counter: 0,
        ..activation
    };
    let mut claims = world.claims.iter();
    let has_fence =
        claims.any(|(claim, task)| *task == Task::Fence && (start..activation).contains(claim));
    if has_fence { activation } else { start }
}

/// The backups of an episode's stores. They have their own random numbers, and change nothing in the episode.
pub struct StoreBackups {
    random: Rng,
    saved: Vec<Vec<Survey>>,
}

impl StoreBackups {
    pub fn new(seed: u64) -> Self {
        Self {
            random: Rng::with_seed(!seed),
            saved: Vec::new(),
        }
    }

    /// Restores some stores and loses others in a copy of the world, and checks the recovery's preview.
    pub fn rehearse_recovery(&mut self, world: &mut World) {
        self.saved.push(back_up(world));
        let mut restored = self.random.choice(&self.saved).unwrap().clone();
        restored.retain(|_| self.random.u8(..4) > 0);
        let mut absent = world.survivors();
        absent.retain(|_| self.random.u8(..3) == 0);
        absent.extend(world.lost.iter().cloned());
        // The surveys may now contradict each other.
        let Ok(lost) = lost(world, &restored, &absent) else {
            return;
        };
        let backup_of = |node: &NodeId| restored.iter().find(|backup| backup.node == *node);
        for slot in world.slots() {
            let current = |node: &str| {
                world.nodes.nodes[node].slots[slot as usize]
                    .activation
                    .map(token)
            };
            let mut survivors = world.survivors();
            survivors.retain(|node| !absent.contains(node));
            let surviving = survivors.iter().map(|node| match backup_of(node) {
                Some(backup) => backup.records[slot as usize].activation,
                None => current(node.as_str()),
            });
            let replicas = world.nodes.replicas(slot).iter();
            let needed = replicas.map(|node| current(node)).min().flatten();
            let is_behind =
                surviving.max().flatten() < needed.map(|last| earliest_equal(world, last));
            let mut moves = world.ring().external.moves.values();
            let is_pending = moves
                .any(|pending| pending.task == Task::Activate && pending.overlaps(&[Slot(slot)]));
            let owner = world.nodes.serving(slot).next().map(id);
            let is_intact = world.ring().config.replication.rf == 1
                && owner
                    .is_some_and(|owner| !absent.contains(&owner) && backup_of(&owner).is_none());
            let is_listed = lost.contains(Slot(slot));
            assert!(
                !(is_intact && is_listed),
                "AVAILABLE: slot {slot} is intact, but listed as lost"
            );
            if is_behind && !is_pending {
                assert!(
                    is_listed,
                    "NO-LOST-WRITE: the loss of slot {slot} is not listed"
                );
                world.note("restored stores miss an activation");
            }
        }
    }
}

#[test]
fn the_slots_of_a_lost_joiner_are_listed_although_a_restored_store_serves_them() {
    for level in [FeatureLevel(7), FeatureLevel::NEWEST] {
        let mut world = World::declared_at(level, config(1), 1);
        world.bootstrap();
        world.settle();
        let backup = back_up(&world);
        let (joiner, _) = world.join_new();
        world.settle();
        assert_eq!(
            world.ring().external.activations.is_empty(),
            level == FeatureLevel(7)
        );
        let level = FeatureLevel::NEWEST;
        world.apply(None, Command::RaiseLevel { level });
        let (expected, absent) = (slots_of(&world, &joiner), [joiner]);
        assert_eq!(
            lost(&world, &backup, &absent).unwrap(),
            expected,
            "NO-LOST-WRITE"
        );
        assert!(lost(&world, &backup, &[]).unwrap().is_empty());

        let mut by_hand = backup;
        for record in &mut by_hand[0].records {
            record.activation = None;
        }
        assert_eq!(
            lost(&world, &by_hand, &absent).unwrap(),
            expected,
            "NO-LOST-WRITE"
        );
    }
}

#[test]
fn slots_that_left_and_returned_are_lost_with_a_backup_from_before() {
    let mut world = World::serving(1, 1);
    let backup = back_up(&world);
    let (joiner, _) = world.join_new();
    world.settle();
    let moved = slots_of(&world, &joiner);
    world.change(drain(&joiner)).unwrap();
    world.settle();
    assert_eq!(
        lost(&world, &backup, &[joiner]).unwrap(),
        moved,
        "NO-LOST-WRITE"
    );
}

#[test]
fn slots_that_left_and_returned_are_lost_while_first_activations_are_pending() {
    let mut world = World::serving(1, 1);
    let backup = back_up(&world);
    let (joiner, _) = world.join_new();
    world.settle();
    let moved = slots_of(&world, &joiner);
    world.change(drain(&joiner)).unwrap();
    world.settle();
    let (mut world, surveys) = surveyed(&world);
    world.adopt(&surveys);
    assert!(!world.is_activated());
    assert!(lost(&world, &[], &[]).unwrap().is_empty());
    assert_eq!(
        lost(&world, &backup, &[joiner]).unwrap(),
        moved,
        "NO-LOST-WRITE"
    );
}

#[test]
fn a_recovery_that_began_on_a_slow_clock_needs_a_generation() {
    let mut world = World::serving(1, 1);
    let published_ms = world.now_ms + 3_600_000;
    let ring = world.ring.clone();
    world.prepare(|state| state.rings.get_mut(&ring).unwrap().published_at_ms = published_ms);
    let refusal = lost(&world, &[], &[]).expect_err("FENCING-TOKEN");
    let hint = format!("generation {published_ms}");
    assert!(refusal.to_string().contains(&hint), "{refusal}");

    let (reason, generation) = ("test".to_owned(), Generation(published_ms));
    world
        .external(ExternalCommand::Recover { reason, generation })
        .unwrap();
    assert!(lost(&world, &[], &[]).unwrap().is_empty());
}

#[test]
fn epochs_on_a_slow_clock_do_not_hide_it_from_a_recovery() {
    let mut world = World::serving(1, 1);
    let earlier = Entry {
        wall_ms: world.now_ms + 3_600_000,
        request_id: None,
        command: Command::Record {
            action: Action::default(),
            verdict: Verdict::DONE,
        },
    };
    world.prepare(|state| {
        state.apply(&earlier);
    });
    world.join_new();
    world.settle();
    let refusal = lost(&world, &[], &[]).expect_err("FENCING-TOKEN");
    let hint = format!("generation {}", earlier.wall_ms);
    assert!(refusal.to_string().contains(&hint), "{refusal}");

    let (reason, generation) = ("test".to_owned(), Generation(earlier.wall_ms));
    world
        .external(ExternalCommand::Recover { reason, generation })
        .unwrap();
    assert!(lost(&world, &[], &[]).unwrap().is_empty());
}

#[test]
fn a_backup_from_before_the_last_recovery_is_outdated() {
    let (mut world, backup) = surveyed(&World::serving(1, 2));
    world.adopt(&backup);
    assert!(lost(&world, &[], &[]).unwrap().is_empty());
    world.work(None);
    let expected = slots_of(&world, &id("n0"));
    assert_eq!(
        lost(&world, &backup[..1], &[]).unwrap(),
        expected,
        "NO-LOST-WRITE"
    );
}

#[test]
fn a_switch_that_awaits_its_activation_is_lost_only_with_the_fence() {
    let mut world = World::serving(1, 1);
    let backup = back_up(&world);
    world.join_new();
    let activation = world.reach(Task::Activate);
    assert!(lost(&world, &[], &[]).unwrap().is_empty());
    let switched = Spans::of(activation.task.groups[0].slots.iter().copied().map(Slot));
    assert_eq!(
        lost(&world, &backup, &[]).unwrap(),
        switched,
        "NO-LOST-WRITE"
    );
    world.perform(&activation).unwrap();
    assert!(lost(&world, &backup, &[]).unwrap().is_empty());
}

#[test]
fn a_map_that_is_older_than_the_stores_lists_no_loss() {
    let mut world = World::serving(1, 1);
    let (drained, _) = world.join_new();
    world.settle();
    let (servers, successor) = (world.state.clone(), world.add_node("z0"));
    world.change(join(&successor)).unwrap();
    world.change(drain(&drained)).unwrap();
    world.settle();
    world.restore(&servers);
    assert!(lost(&world, &[], &[drained]).unwrap().is_empty());
}

#[test]
fn a_follower_that_was_activated_last_is_not_needed() {
    let world = World::serving(3, 3);
    for absent in world.survivors() {
        let lost = lost(&world, &[], std::slice::from_ref(&absent)).unwrap();
        assert!(lost.slots().all(|slot| world.replicas(slot.0)[0] == absent));
    }
}
