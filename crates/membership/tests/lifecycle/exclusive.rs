//! Exclusive rings: what a dead member does to the running changes, and what such a ring refuses.

mod balance;
mod busy;
mod deploys;

use std::collections::{BTreeMap, BTreeSet};

use annulus_membership::{
    Birth, Change, ChangeId, ChangePhase, Effect, Entry, ForcedRemoval, HandOver, Registration,
    Rejection, Report, RingCommand, RingConfig, RingState, ServiceReport, SlotReport, WarmUp,
    bootstrap_command, directive, founders, outages,
    reports::{Problem, Severity},
    tick_due,
};
use annulus_ring::{
    Availability, Endpoint, FeatureLevel, List, MemberState, NodeId, Position, Replication,
    RingKind, Slot, SlotChange, Step, Strategy, Weight, Zone,
};

use crate::{
    support::{NEWEST, World},
    world::{self, Suite},
};

const ROUND_MS: u64 = 200;

fn id(node: &str) -> NodeId {
    NodeId::new(node).unwrap()
}

fn config() -> RingConfig {
    RingConfig {
        exclusive: true,
        safety_window_ms: Some(5_000),
        soak_ms: 1_000,
        ..World::cache(6, 1, WarmUp::None)
    }
}

/// A ring with the members a, b and c and the spare node d, whose services never fail a hook.
type Ring = world::World<Services>;

struct Services {
    silent: BTreeSet<NodeId>,
    /// Whether the services release slots when asked.
    releases: bool,
    /// The slots that keep a release from ending, and what the services then do.
    stuck: BTreeSet<Slot>,
    answer: busy::Answer,
}

impl Suite for Services {
    type Nodes = BTreeMap<NodeId, ServiceReport>;

    fn after_entry(world: &mut Ring, _: &Entry, effect: &Effect) {
        if let Some(ring) = &effect.published {
            world.state.snapshot(ring).unwrap().check().unwrap();
        }
    }
}

impl Ring {
    fn uncreated(level: FeatureLevel) -> Self {
        let services = Services {
            silent: BTreeSet::new(),
            releases: true,
            stuck: BTreeSet::new(),
            answer: busy::Answer::Nothing,
        };
        Self::cluster(services, level)
    }

    fn new() -> Self {
        Self::at_level(FeatureLevel::NEWEST)
    }

    fn at_level(level: FeatureLevel) -> Self {
        let mut ring = Self::uncreated(level);
        ring.propose(RingCommand::Create {
            config: config(),
            accept: true,
        })
        .unwrap();
        for (birth, node) in (1..).zip(["a", "b", "c", "d"]) {
            let registration = Registration {
                node: id(node),
                birth: Birth(birth),
                endpoint: Endpoint::new(format!("{node}:1")).unwrap(),
                zone: Zone::new("z").unwrap(),
                weight: Weight::new(100).unwrap(),
            };
            ring.propose(RingCommand::Register(registration)).unwrap();
            let incarnation = ring.get().registered(&id(node)).unwrap().incarnation;
            let epoch = ring.get().epoch;
            ring.reports.hello(id(node), incarnation, true, epoch, 0);
        }
        let first = founders(
            &ring.state,
            &ring.ring,
            &["a", "b", "c"].map(id),
            &ring.reports,
            0,
        );
        ring.propose(bootstrap_command(ring.get(), first.unwrap(), true).unwrap())
            .unwrap();
        ring
    }

    fn get(&self) -> &RingState {
        &self.state.rings[&self.ring]
    }

    fn change(&mut self, change: Change) -> ChangeId {
        let next = self.get().next_change;
        self.propose(RingCommand::Change {
            change,
            expected_layout_epoch: None,
        })
        .unwrap();
        next
    }

    fn round(&mut self) {
        self.now_ms += ROUND_MS;
        let ring = &self.state.rings[&self.ring];
        for node in ring
            .roster
            .keys()
            .filter(|node| !self.suite.silent.contains(*node))
        {
            let mut report = Report {
                adopted: ring.epoch,
                service: self.nodes.get(node).cloned().unwrap_or_default(),
                ..Report::default()
            };
            if let Some(transition) = &ring.transition {
                report
                    .slots
                    .extend(transition.target.keys().map(|slot| SlotReport {
                        slot: *slot,
                        session: transition.session(),
                        staged: true,
                        ..SlotReport::default()
                    }));
            }
            for order in directive(&self.state, ring, &mut self.reports, node).batches {
                let slots = order.batch.slots.iter().copied();
                let stuck: Vec<_> = slots.filter(|slot| self.stuck.contains(slot)).collect();
                if !stuck.is_empty() {
                    let answer = self.answer.progress(stuck);
                    report
                        .moves
                        .extend(answer.map(|progress| (order.batch.id, progress)));
                } else if order.batch.owner == *node && self.releases {
                    let terms = order
                        .batch
                        .slots
                        .iter()
                        .map(|slot| ring.reigns[slot.index()]);
                    let positions = terms.map(|term| Position::new(term, 0));
                    report.sealed.insert(order.batch.id, positions.collect());
                } else if !order.sealed.is_empty() {
                    report.confirmed.insert(order.batch.id, order.sealed);
                }
            }
            self.reports.take(node, report, self.now_ms);
        }
        if tick_due(&self.state, u64::MAX).is_some() {
            self.tick(ROUND_MS);
        }
        self.leader_acts();
    }

    fn until(&mut self, done: impl Fn(&RingState) -> bool) {
        for _ in 0..2_000 {
            if done(self.get()) {
                return;
            }
            self.round();
        }
        panic!("not reached: {:?}", self.get());
    }

    fn until_idle(&mut self) {
        self.until(|ring| {
            let has_ended = ring.changes.values().all(|record| record.phase.ended());
            has_ended && ring.transition.is_none() && ring.chain.is_none()
        });
    }

    /// Requests a change, and runs until its first batches have switched.
    fn half_done(&mut self, change: Change) -> ChangeId {
        let change = self.change(change);
        let before = self.get().slots.clone();
        self.until(|ring| ring.slots != before);
        assert!(!self.get().transition.as_ref().unwrap().target.is_empty());
        change
    }

    fn pause(&mut self) {
        self.propose(RingCommand::Pause {
            reason: Some("a look".to_owned()),
        })
        .unwrap();
    }

    fn falls_silent(&mut self, node: &str) {
        self.silent.insert(id(node));
        self.reports.unlink(&id(node));
        self.until(|ring| ring.members[&id(node)].availability == Availability::Down);
    }

    /// Declares a member dead, and confirms that it has stopped.
    fn declare_dead(&mut self, node: &str) -> ChangeId {
        self.falls_silent(node);
        let removal = ForcedRemoval {
            stopped: Some("seen".to_owned()),
            ..ForcedRemoval::default()
        };
        self.change(Change::Remove {
            node: id(node),
            removal,
        })
    }

    /// Runs until the epoch that reassigns a dead member's slots.
    fn dies(&mut self, node: &str) -> ChangeId {
        let removal = self.declare_dead(node);
        self.until(|ring| !ring.members.contains_key(&id(node)));
        assert!(self.get().transition.is_none());
        removal
    }

    fn phase(&self, change: ChangeId) -> ChangePhase {
        self.get().changes[&change].phase.clone()
    }

    /// Finishes all changes, and checks that exactly these members remain, in balance.
    fn ends_with(&mut self, members: &[&str]) {
        self.until_idle();
        let shares = self.get().shares();
        assert_eq!(
            self.get()
                .members
                .keys()
                .map(NodeId::as_str)
                .collect::<Vec<_>>(),
            members
        );
        for node in members {
            let owned = shares[&id(node)].1 as usize;
            assert!(owned.abs_diff(64 / members.len()) <= 1, "{shares:?}");
        }
    }

    /// The command that gives all slots of c to `heir`.
    fn reassign(&self, change: ChangeId, heir: &str) -> RingCommand {
        let ring = self.get();
        let [dead, heir] = ["c", heir].map(|node| ring.members[&id(node)].handle);
        let owned = ring
            .slots
            .slots()
            .filter(|slot| ring.slots.list(*slot)[0] == dead);
        let lists = owned.map(|slot| SlotChange {
            slot,
            to: List::from(&[heir]),
        });
        RingCommand::Reassign {
            change,
            lists: lists.collect(),
            is_stateless: false,
        }
    }
}

fn join() -> Change {
    Change::Join {
        node: id("d"),
        zone: None,
        weight: None,
        accept: true,
    }
}

fn replace() -> Change {
    Change::Replace {
        node: id("c"),
        by: id("d"),
        removal: None,
        accept: false,
    }
}

fn drain(node: &str) -> Change {
    Change::Drain { node: id(node) }
}

fn is_unsupported(result: Result<(), Rejection>) -> bool {
    matches!(result, Err(Rejection::NotForExclusive { .. }))
}

#[test]
fn an_abort_moves_the_switched_slots_back_even_during_a_pause() {
    let mut ring = Ring::new();
    let before = ring.get().slots.clone();
    let change = ring.half_done(join());
    ring.pause();
    ring.propose(RingCommand::Abort { change }).unwrap();
    ring.ends_with(&["a", "b", "c"]);
    assert_eq!(ring.get().slots, before);
    assert_eq!(ring.phase(change), ChangePhase::Aborted);
}

#[test]
fn a_joiner_that_owns_slots_stays_when_another_member_dies() {
    let mut ring = Ring::new();
    let change = ring.half_done(join());
    let removal = ring.dies("c");
    assert_eq!(
        [change, removal].map(|id| ring.phase(id)),
        [ChangePhase::Done, ChangePhase::Done]
    );
    assert_eq!(ring.get().members[&id("d")].state, MemberState::Active);
    ring.ends_with(&["a", "b", "d"]);
}

#[test]
fn a_joiner_that_dies_is_refused_and_its_directory_cannot_return() {
    let mut ring = Ring::new();
    let change = ring.half_done(join());
    ring.dies("d");
    assert!(matches!(
        ring.phase(change),
        ChangePhase::Refused(Rejection::JoinerSilent { .. })
    ));
    assert!(
        ring.get().roster[&id("d")]
            .births
            .iter()
            .all(|known| !known.aborted)
    );
    ring.ends_with(&["a", "b", "c"]);
}

#[test]
fn an_aborted_replacement_becomes_a_drain_when_its_slots_cannot_move_back() {
    let mut ring = Ring::new();
    let change = ring.half_done(replace());
    ring.propose(RingCommand::Abort { change }).unwrap();
    ring.dies("c");
    assert_eq!(ring.get().changes[&change].change, drain("d"));
    ring.ends_with(&["a", "b"]);
}

#[test]
fn an_aborted_drain_stays_aborted_when_a_member_dies_during_the_rollback() {
    let mut ring = Ring::new();
    let change = ring.half_done(drain("c"));
    ring.until(|ring| ring.transition.as_ref().unwrap().step == Step::Switched);
    ring.propose(RingCommand::Abort { change }).unwrap();
    ring.dies("a");
    assert_eq!(ring.phase(change), ChangePhase::Aborted);
    ring.ends_with(&["b", "c"]);
}

#[test]
fn a_drain_or_replacement_is_done_when_the_leaving_member_dies() {
    for (change, members) in [
        (drain("c"), &["a", "b"][..]),
        (replace(), &["a", "b", "d"][..]),
    ] {
        let mut ring = Ring::new();
        let change = ring.half_done(change);
        ring.dies("c");
        assert_eq!(ring.phase(change), ChangePhase::Done);
        ring.ends_with(members);
    }
}

#[test]
fn a_drain_or_replacement_continues_as_a_drain_when_another_member_dies() {
    for (change, members) in [(drain("c"), &["b"][..]), (replace(), &["b", "d"][..])] {
        let mut ring = Ring::new();
        let change = ring.half_done(change);
        ring.pause();
        ring.dies("a");
        assert_eq!(ring.get().changes[&change].change, drain("c"));
        assert_eq!(ring.phase(change), ChangePhase::Queued);
        ring.propose(RingCommand::Pause { reason: None }).unwrap();
        ring.ends_with(members);
    }
}

#[test]
fn a_replacement_that_has_not_started_becomes_a_join_when_the_member_dies() {
    let mut ring = Ring::new();
    ring.pause();
    let change = ring.change(replace());
    ring.dies("c");
    assert_eq!(ring.get().changes[&change].change, join());
    ring.propose(RingCommand::Pause { reason: None }).unwrap();
    ring.ends_with(&["a", "b", "d"]);
}

#[test]
fn slots_are_reassigned_only_after_the_safety_window_even_if_the_node_was_seen_stopped() {
    let mut ring = Ring::new();
    let removal = ring.declare_dead("c");
    let declared_ms = ring.now_ms;
    let early = ring.propose(ring.reassign(removal, "a"));
    assert!(matches!(early, Err(Rejection::NoWindow { .. })));
    ring.until(|ring| !ring.members.contains_key(&id("c")));
    assert!(ring.now_ms - declared_ms >= 6_500);
}

#[test]
fn a_reassignment_must_give_all_slots_to_live_members() {
    let mut ring = Ring::new();
    let change = ring.declare_dead("c");
    ring.until(|ring| ring.changes[&change].ran_out);
    let to_the_dead = ring.propose(ring.reassign(change, "c"));
    assert!(matches!(to_the_dead, Err(Rejection::BadTarget { .. })));
    let partial = ring.propose(RingCommand::Reassign {
        change,
        lists: Vec::new(),
        is_stateless: false,
    });
    assert_eq!(partial, Err(Rejection::StaleTarget));
    ring.propose(ring.reassign(change, "a")).unwrap();
}

#[test]
fn a_batch_starts_only_toward_the_target_and_commits_only_with_a_release() {
    let mut ring = Ring::new();
    ring.change(replace());
    ring.until(|ring| ring.transition.is_some());
    let slot = *ring
        .get()
        .transition
        .as_ref()
        .unwrap()
        .target
        .keys()
        .next()
        .unwrap();
    let begin = |successor: &str| {
        let (owner, successor) = (id("c"), id(successor));
        RingCommand::HandOvers(vec![HandOver::Begin {
            owner,
            successor,
            slots: vec![slot],
        }])
    };
    assert!(
        ring.propose(begin("d")).is_err(),
        "before the catch-up step"
    );
    ring.until(|ring| ring.transition.as_ref().unwrap().step == Step::CatchingUp);
    assert!(ring.propose(begin("a")).is_err(), "to another node");
    ring.propose(begin("d")).unwrap();
    let commit = HandOver::Commit {
        batch: ring.get().last_batch,
        sealed: Vec::new(),
        confirmed: Vec::new(),
        owner_incarnation: ring.get().members[&id("c")].incarnation,
        successor_incarnation: ring.get().members[&id("d")].incarnation,
    };
    assert!(ring.propose(RingCommand::HandOvers(vec![commit])).is_err());
}

#[test]
fn a_member_with_a_queued_drain_receives_nothing_more() {
    let mut ring = Ring::new();
    ring.change(join());
    ring.until_idle();
    let first = ring.half_done(drain("c"));
    ring.until(|ring| ring.batches.is_empty());
    let second = ring.change(drain("d"));
    let owned = |ring: &RingState| ring.shares().get(&id("d")).map_or(0, |share| share.1);
    let most = owned(ring.get());
    ring.until(|ring| {
        assert!(owned(ring) <= most);
        owned(ring) < most
    });
    assert_eq!(ring.phase(first), ring.phase(second));
    ring.ends_with(&["a", "b"]);
}

#[test]
fn a_new_node_takes_over_when_every_member_with_weight_died_during_a_move() {
    let mut ring = Ring::new();
    ring.half_done(drain("c"));
    ring.silent.extend(["a", "b", "c"].map(id));
    ring.change(join());
    for node in ["a", "b", "c"] {
        ring.declare_dead(node);
    }
    ring.ends_with(&["d"]);
}

#[test]
fn at_level_3_a_transition_that_has_switched_slots_cannot_restart() {
    let mut ring = Ring::new();
    ring.half_done(join());
    ring.falls_silent("d");
    let (transition, without) = (ring.get().last_transition, id("d"));
    let mut replayed = ring.state.clone();
    replayed.feature_level = FeatureLevel(3);
    for command in [
        RingCommand::Requeue { transition },
        RingCommand::Replan {
            transition,
            without,
        },
    ] {
        let request = annulus_membership::Request {
            request_id: None,
            command: ring.on_ring(command),
        };
        assert!(is_unsupported(replayed.check(&request)));
    }
}

#[test]
fn an_exclusive_ring_refuses_what_would_bypass_a_release() {
    let mut ring = Ring::new();
    let two = Replication { rf: 2, w: 2, r: 1 };
    let change = |change| RingCommand::Change {
        change,
        expected_layout_epoch: None,
    };
    for command in [
        RingCommand::Convert {
            hash: None,
            layout: None,
            double: true,
        },
        RingCommand::Repartition {
            hash: None,
            seed: Some(1),
            capable: Vec::new(),
        },
        RingCommand::Rebuild {
            node: id("a"),
            stopped: None,
        },
        change(Change::Replication {
            to: two,
            accept: true,
        }),
        change(Change::Layout { to: Strategy::Jump }),
    ] {
        assert!(is_unsupported(ring.propose(command.clone())), "{command:?}");
    }
}

#[test]
fn an_exclusive_ring_needs_level_three_one_replica_and_a_safety_window() {
    let create = |level, config| {
        Ring::uncreated(FeatureLevel(level)).propose(RingCommand::Create {
            config,
            accept: true,
        })
    };
    assert!(create(2, config()).is_err());
    let hits = WarmUp::HitRatio {
        hit_ratio_permille: 500,
        limit_ms: 1_000,
    };
    for refused in [
        RingConfig {
            kind: RingKind::Durable,
            ..config()
        },
        RingConfig {
            replication: Replication { rf: 2, w: 2, r: 1 },
            ..config()
        },
        RingConfig {
            strategy: Strategy::Jump,
            ..config()
        },
        RingConfig {
            safety_window_ms: None,
            ..config()
        },
        RingConfig {
            warm_up: hits,
            ..config()
        },
        RingConfig {
            serve_when_isolated: false,
            ..config()
        },
    ] {
        for level in 3..=NEWEST {
            assert!(
                is_unsupported(create(level, refused.clone())),
                "{refused:?}"
            );
        }
    }
}

fn with_automatic_removal() -> Ring {
    let mut ring = Ring::new();
    let after_ms = Some(1_000);
    ring.propose(RingCommand::AutoRemove { after_ms }).unwrap();
    ring
}

#[test]
fn a_node_whose_automatic_removal_is_aborted_has_time_to_reconnect() {
    let mut ring = with_automatic_removal();
    let change = ring.get().next_change;
    ring.falls_silent("c");
    ring.until(|ring| ring.is_force_removed(&id("c")));
    ring.round();
    ring.propose(RingCommand::Abort { change }).unwrap();
    let aborted_ms = ring.now_ms;
    ring.until(|ring| ring.is_force_removed(&id("c")));
    assert!(ring.now_ms - aborted_ms >= 30_000);
}

#[test]
fn a_recovering_node_does_not_suspend_the_removal_of_a_dead_one() {
    let mut ring = Ring::new();
    ring.falls_silent("b");
    ring.silent.clear();
    let (incarnation, epoch) = (ring.get().members[&id("b")].incarnation, ring.get().epoch);
    ring.reports
        .hello(id("b"), incarnation, false, epoch, ring.now_ms);
    let after_ms = Some(1_000);
    ring.propose(RingCommand::AutoRemove { after_ms }).unwrap();
    ring.falls_silent("c");
    ring.until(|ring| ring.is_force_removed(&id("c")));
    assert_eq!(
        ring.get().members[&id("b")].availability,
        Availability::Down
    );
}

#[test]
fn the_slots_of_a_service_without_a_lease_count_as_unavailable() {
    let mut ring = Ring::new();
    let problem = Problem {
        data_loss: None,
        severity: Severity::Blocked,
        message: "the service has restarted".to_owned(),
    };
    ring.reports
        .set_problem(&id("c"), Some(problem), ring.now_ms);
    ring.round();
    let found = outages(ring.get(), &ring.reports, ring.now_ms);
    let found: Vec<_> = found
        .iter()
        .map(|outage| (outage.node.clone(), outage.slots.len()))
        .collect();
    assert_eq!(found, [(id("c"), ring.get().shares()[&id("c")].1 as usize)]);
}
