//! Every check that protects a ring with agents also protects an external ring.

use annulus_membership::{
    Birth, Change, ChangeId, Effect, Entry, ForcedRemoval, Founder, PinKind, Registration,
    Rejection, RingCommand, RingConfig, RingState, Spans, WarmUp, advice, bootstrap_command,
    check_abort,
    external::Task,
    plan::space::{Disk, Disks, fills_memory},
    skipped_checks, starting,
};
use annulus_ring::{Availability, FeatureLevel, NodeId, RingKind, Slot, Weight};

use super::{
    operator::{self, confirmed, declare, drain},
    suite::{self, config, id},
};
use crate::world::{Suite, World};

/// The members and their zones are `a1 a2 b1 b2 c1`. Each row has operations, the verdict on the last of them with
/// agents, and the verdict on an external ring if that differs. A verdict is a rejection, `ok`, or `ok:` and words
/// from the notes, such as the findings of a skipped check. With `evicting`, the ring with agents is a cache.
#[rustfmt::skip]
const CHECKS: &[(&str, &str, Option<&str>)] = &[
    ("join a1", "AlreadyMember", None),
    ("join x9", "NotRegistered", None),
    ("down c1, remove-accepting c1, join d1", "CarriesAll", None),
    ("full a3, join a3", "NotEnoughSpace", None),
    ("drain x9", "NotMember", None),
    ("drain a1, drain a1", "AlreadyDraining", None),
    ("down a1, drain a1", "NodeDown", None),
    ("drain c1", "EmptiesZone", None),
    ("drain a1, drain a2", "EmptiesZone", None),
    ("drain a1, drain b1, drain c1", "ShortensLists", None),
    ("full a2, drain a1", "NotEnoughSpace", None),
    ("pin a1, drain a1", "Pinned", None),
    ("full a2, weight a2 900", "NotEnoughSpace", None),
    ("weight c1 0", "EmptiesZone", None),
    ("down a1, weight a1 200", "NodeDown", None),
    ("zone c1 a", "EmptiesZone", None),
    ("down a1, zone a1 b", "NodeDown", None),
    ("drain-zone c", "ZoneLost", None),
    ("drain a1, drain-zone b", "ZoneShortens", None),
    ("down a1, drain-zone a", "NodeDown", None),
    ("down a1, pin a1", "NodeDown", None),
    ("weight a1 0, pin a1", "PinWeight", None),
    ("pin a1, pin b1", "OwnerPinned", None),
    ("replace a1 d1", "ReplacementZone", None),
    ("replace a1 a2", "AlreadyMember", None),
    ("down a1, replace a1 a3", "NodeDown", None),
    ("full a3, replace a1 a3", "NotEnoughSpace", None),
    ("down a1, maintain b1", "TooManyAway", None),
    // Forced removals.
    ("down a1, remove a1", "ok", None),
    ("down c1, remove c1", "EmptiesZone", None),
    ("down c1, remove-accepting c1", "ok: each slot keeps 3 replicas", None),
    ("drain a1, drain b1, down c1, remove-accepting c1", "ShortensLists", None),
    ("pin a1, down a1, remove a1", "Pinned", None),
    ("down a1, replace-dead a1 d1", "ReplacementZone", None),
    ("down a1, remove-unconfirmed a1", "ok", Some("StopUnconfirmed")),
    ("remove a1", "NodeUp", Some("ok: a1 was not marked down")),
    ("maintain a1, remove a1", "InMaintenance", Some("ok: a1 was not marked down")),
    ("down a1, down c1, remove a1", "MayLose", Some("ok: too few replicas marked up")),
    ("down a1, down b1, down c1, remove a1", "NoSurvivor", Some("ok: no replica marked up")),
    ("full a2, down a1, remove a1", "ok: a2 lacks room", None),
    ("full a3, down a1, replace-dead a1 a3", "ok: a3 lacks room", None),
    ("pin a1, unpin a1, drain a1, abort 2, down b1, remove b1", "ok: goes ahead despite the pins", None),
    ("down a1, down a2, remove a1", "ok", Some("ok: a2 is marked down too")),
    // An external ring is never a cache.
    ("evicting a2, drain a1", "ok: a2 has 0 B of memory left", Some("ok")),
    ("evicting a2, down a1, remove a1", "ok: a2 has 0 B of memory left", Some("ok")),
    ("evicting a3, down a1, replace-dead a1 a3", "ok: a3 has 0 B of memory left", Some("ok")),
    ("evicting b1, down a1, remove a1", "ok", None),
    // Aborts.
    ("drain a1, start, abort", "ok", None),
    ("drain a1, start, down a1, abort", "RestoresDeadNode", None),
    ("weight a1 0, start, down a1, abort", "RestoresDeadNode", None),
    ("replace a1 a3, start, down a1, abort", "RestoresDeadNode", None),
    ("join d1, drain-zone c, start, down c1, abort 2", "RestoresDeadNode", None),
    ("join a3, start, down a1, abort", "ok", None),
    ("down a1, remove a1, start, abort", "ok", Some("ok: a1 stays a member")),
    ("drain a1, start, down a1, abort-accepting", "ok: back to a1, which is down", None),
    ("replace a1 a3, start, down a1, abort-accepting", "ok: back to a1, which is down", None),
];

/// Checks no invariant, because it has neither agents nor stores.
#[derive(Clone, Default)]
struct Bare;

impl Suite for Bare {
    type Nodes = ();

    fn after_entry(_: &mut World<Self>, _: &Entry, _: &Effect) {}
}

struct Fixture {
    world: World<Bare>,
    disks: Disks,
    memory: Disks,
}

impl Fixture {
    fn new(external: bool, is_cache: bool) -> Self {
        let (mut world, mut disks) = (World::cluster(Bare, FeatureLevel::NEWEST), Disks::default());
        let mut config = RingConfig {
            external,
            ..config(3)
        };
        if is_cache {
            (config.kind, config.warm_up) = (RingKind::Cache, WarmUp::Time { time_ms: 60_000 });
        }
        world
            .propose(RingCommand::Create {
                config,
                accept: false,
            })
            .unwrap();
        let names = ["a1", "a2", "b1", "b2", "c1", "a3", "d1"];
        for (birth, name) in (1..).zip(names) {
            let (address, zone) = (format!("{name}:1"), &name[..1]);
            let command = match external {
                true => RingCommand::External(declare(name, &address, zone)),
                false => RingCommand::Register(Registration {
                    node: id(name),
                    birth: Birth(birth),
                    endpoint: address.parse().unwrap(),
                    zone: zone.parse().unwrap(),
                    weight: Weight::new(100).unwrap(),
                }),
            };
            world.propose(command).unwrap();
            disks.0.insert(
                id(name),
                Disk {
                    held: Some(1 << 20),
                    room: Some(1 << 30),
                },
            );
        }
        let ring = &world.state.rings[&world.ring];
        let founder = |name: &&str| Founder {
            node: id(name),
            incarnation: ring.registered(&id(name)).unwrap().incarnation,
        };
        let found = bootstrap_command(ring, names[..5].iter().map(founder).collect(), true);
        world.propose(found.unwrap()).unwrap();
        let memory = disks.clone();
        Self {
            world,
            disks,
            memory,
        }
    }

    fn ring(&self) -> &RingState {
        &self.world.state.rings[&self.world.ring]
    }

    /// Performs one operation, and returns its verdict.
    fn run(&mut self, operation: &str) -> String {
        let words: Vec<&str> = operation.split(' ').collect();
        let result = match words[..] {
            ["full", node] => {
                self.disks.0.get_mut(&id(node)).unwrap().room = Some(0);
                Ok(())
            }
            ["evicting", node] => {
                self.memory.0.get_mut(&id(node)).unwrap().room = Some(0);
                Ok(())
            }
            ["down", node] => self.world.propose(RingCommand::Availability {
                node: id(node),
                incarnation: self.ring().members[&id(node)].incarnation,
                availability: Availability::Down,
                others: Vec::new(),
            }),
            ["maintain", node] => self.world.propose(RingCommand::Maintain {
                node: id(node),
                for_ms: Some(60_000),
                accept: false,
            }),
            ["start"] => self.world.propose(starting(self.ring()).unwrap()),
            [verb @ ("abort" | "abort-accepting"), ref change @ ..] => {
                let change = ChangeId(change.first().map_or(1, |id| id.parse().unwrap()));
                return self.abort(change, verb != "abort");
            }
            _ => return self.request(change(&words)),
        };
        result.map_or_else(|rejection| rejection.name(), |()| "ok".to_owned())
    }

    fn abort(&mut self, change: ChangeId, accept: bool) -> String {
        match check_abort(self.ring(), change, &self.world.reports, 0).err() {
            Some(risk) if !accept => risk.name(),
            risk => {
                let notes = advice::for_abort(self.ring(), change, risk.as_ref());
                self.propose(RingCommand::Abort { change }, &notes)
            }
        }
    }

    fn propose(&mut self, command: RingCommand, notes: &[String]) -> String {
        match self.world.propose(command) {
            Err(rejection) => rejection.name(),
            Ok(()) if notes.is_empty() => "ok".to_owned(),
            Ok(()) => format!("ok: {}", notes.join("; ")),
        }
    }

    /// Makes the checks of the admin service, and proposes `change`.
    fn request(&mut self, change: Change) -> String {
        if let Some((dead, _)) = change.forced_removal() {
            self.elect_successors(dead);
        }
        let mut findings = skipped_checks(self.ring(), &change);
        findings.extend(advice::for_change(self.ring(), &change));
        let waived = self.disks.waived_shortages(self.ring(), &change);
        findings.extend(
            waived
                .iter()
                .map(|lack| format!("{} lacks room", lack.node)),
        );
        let command = RingCommand::Change {
            change,
            expected_layout_epoch: None,
        };
        if !self
            .disks
            .shortages(self.ring().clone(), &command)
            .is_empty()
        {
            return "NotEnoughSpace".to_owned();
        }
        if fills_memory(self.ring(), &command) {
            findings.extend(self.memory.memory_warnings(self.ring().clone(), &command));
        }
        self.propose(command, &findings)
    }

    /// Gives the slots of `dead` to followers, as an external store has done before a forced removal.
    fn elect_successors(&mut self, dead: &NodeId) {
        let (name, dead) = (self.world.ring.clone(), self.ring().members[dead].handle);
        self.world.prepare(|state| {
            let table = &mut state.rings.get_mut(&name).unwrap().slots;
            for slot in (0..suite::SLOTS).map(Slot) {
                let mut set = table.list(slot).to_vec();
                if set[0] == dead {
                    set.rotate_left(1);
                    table.set(slot, &set);
                }
            }
        });
    }
}

fn change(words: &[&str]) -> Change {
    let node = id(words[1]);
    match *words {
        ["join", _] => Change::Join {
            node,
            zone: None,
            weight: None,
            accept: false,
        },
        ["drain", _] => drain(&node),
        ["weight", _, weight] => Change::Weight {
            node,
            weight: Weight::new(weight.parse().unwrap()).unwrap(),
        },
        ["zone", _, zone] => Change::Zone {
            node,
            zone: zone.parse().unwrap(),
            accept: false,
        },
        ["drain-zone", zone] => Change::DrainZone {
            zone: zone.parse().unwrap(),
            accept: false,
        },
        ["pin", _] => Change::Pin {
            node,
            slots: Spans::of([Slot(0)]),
            kind: PinKind::Owner,
        },
        [verb @ ("replace" | "replace-dead"), _, by] => Change::Replace {
            node,
            by: id(by),
            removal: (verb == "replace-dead").then(confirmed),
            accept: false,
        },
        ["unpin", _] => Change::Unpin { node, slots: None },
        ["remove", _] => operator::remove(&node),
        ["remove-accepting", _] => operator::remove_accepting(&node),
        ["remove-unconfirmed", _] => Change::Remove {
            node,
            removal: ForcedRemoval::default(),
        },
        _ => panic!("unknown operation {words:?}"),
    }
}

#[test]
fn every_check_of_a_ring_with_agents_holds_on_an_external_ring() {
    let mut wrong = Vec::new();
    for &(operations, with_agents, on_external) in CHECKS {
        for (external, expected) in [
            (false, with_agents),
            (true, on_external.unwrap_or(with_agents)),
        ] {
            let mut fixture = Fixture::new(external, !external && operations.contains("evicting"));
            let verdicts: Vec<_> = operations
                .split(", ")
                .map(|operation| fixture.run(operation))
                .collect();
            let (last, earlier) = verdicts.split_last().unwrap();
            let fits = match expected.strip_prefix("ok: ") {
                Some(finding) => last.starts_with("ok: ") && last.contains(finding),
                None => last == expected,
            };
            if !fits || earlier.iter().any(|verdict| !verdict.starts_with("ok")) {
                wrong.push(format!("{operations} (external: {external}): {verdicts:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "QUEUE: {wrong:#?}");
}

#[test]
fn an_abort_after_a_switch_needs_consent_to_drain_the_joiner_toward_a_dead_member() {
    for (kind, dead, is_refused) in [
        ("replace", "n0", true),
        ("replace-dead", "n0", true),
        ("join", "n0", true),
        ("join", "n1", false),
    ] {
        let mut world = suite::World::serving(3, 3);
        let dead = id(dead);
        if kind == "replace-dead" {
            world.fail_over(&dead);
        }
        let change = match kind {
            "join" => world.join_new().1,
            _ => {
                let replacement = world.replacement(&dead, kind == "replace-dead");
                world.change(replacement).unwrap()
            }
        };
        let activation = world.reach(Task::Activate);
        world.complete(&activation);
        if kind != "replace-dead" {
            assert_eq!(check_abort(world.ring(), change, &world.reports, 0), Ok(()));
            world.mark(&dead, Availability::Down).unwrap();
        }
        let checked = check_abort(world.ring(), change, &world.reports, 0);
        let refuses =
            matches!(&checked, Err(Rejection::RestoresDeadNode { node, .. }) if *node == dead);
        assert_eq!(
            refuses, is_refused,
            "NEVER-STUCK: {kind} with {dead} down: {checked:?}"
        );
    }
}
