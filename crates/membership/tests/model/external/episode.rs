//! Random operations and faults, followed by a calm in which the ring must settle.

use std::{collections::BTreeSet, panic};

use annulus_membership::{
    Change, PinKind, Rejection, Reports, RingCommand, RingConfig, Spans, State, balance::Mode,
    external::ExternalCommand, plan_command,
};
use annulus_ring::{Availability, Generation, NodeId, Slot, Snapshot, Strategy, Weight};
use annulus_test_support::external::{Failure, Run, SlotState};
use fastrand::Rng;

use super::{
    invariants::{check_settled, check_store, is_idle},
    operator::{drain, join, remove, remove_accepting},
    reporter::{Report, Reporter},
    restored_stores::StoreBackups,
    suite::{World, config, id, token},
};
use crate::{run::number, variants};

const STEPS: u64 = 1_000;
const REHEARSAL_INTERVAL: u64 = 100;
const MAX_MOVERS: usize = 4;

struct Episode {
    world: World,
    random: Rng,
    /// The tasks that movers are performing.
    runs: Vec<Run>,
    /// The tasks of frozen movers, which may wake at any time.
    frozen: Vec<Run>,
    /// Commands that a leader has derived, and not yet committed.
    late: Vec<RingCommand>,
    /// The elections that the servers have yet to accept.
    reporters: Vec<Reporter>,
    /// Copies of reports, which the network may deliver at any time.
    repeats: Vec<Report>,
    /// Earlier states, which serve as backups and as the maps of stale clients.
    history: Vec<(State, Snapshot)>,
}

impl Episode {
    fn play(seed: u64, number: u64, prints_entries: bool) -> BTreeSet<String> {
        let mut random = Rng::with_seed(seed << 32 | number);
        let config = RingConfig {
            // A move has several slots only from 2^6 slots on.
            slot_bits: if number % 7 == 6 { 6 } else { 3 },
            strategy: match number % 4 {
                3 => Strategy::Tokens { count: 8 },
                _ => Strategy::Slots,
            },
            ..config([1, 3, 1, 3, 2][number as usize % 5])
        };
        let mut world = World::declared(config, random.usize(1..7));
        world.prints_entries = prints_entries;
        world.bootstrap();
        let mut episode = Self {
            history: vec![(world.state.clone(), world.snapshot())],
            world,
            random,
            runs: Vec::new(),
            frozen: Vec::new(),
            late: Vec::new(),
            reporters: Vec::new(),
            repeats: Vec::new(),
        };
        let mut backups = StoreBackups::new(seed << 32 | number);
        for step in 1..=STEPS {
            episode.step();
            if step % REHEARSAL_INTERVAL == 0 {
                backups.rehearse_recovery(&mut episode.world);
            }
        }
        episode.calm();
        episode.world.suite.seen
    }

    fn step(&mut self) {
        self.world.now_ms += self.random.u64(..300);
        match self.random.u8(..100) {
            0..4 => self.elect(),
            4..24 => self.advance_report(),
            24..27 => drop(
                take(&mut self.random, &mut self.repeats).map(|repeat| self.world.deliver(&repeat)),
            ),
            27..32 => {
                let bytes: Vec<_> = self
                    .world
                    .slots()
                    .map(|slot| u64::from(slot % 5 + 1) << 26)
                    .collect();
                self.world.report_sizes(&bytes, Some(1 << 40));
            }
            _ => {}
        }
        match self.random.u8(..100) {
            0..40 => self.advance_task(),
            40..60 => self.claim(),
            60..72 => drop(self.world.leader_acts()),
            72..82 => self.request(),
            82..88 => drop(self.operate()),
            88..97 => self.fault(),
            _ => self.repair(),
        }
    }

    /// Prefers a slot that is moving or has just had an election.
    fn elect(&mut self) {
        let (world, random) = (&mut self.world, &mut self.random);
        let moves = world
            .ring()
            .external
            .running()
            .flat_map(|(_, slot_move)| &slot_move.slots);
        let mut slots: Vec<_> = moves
            .map(|slot| slot.0)
            .chain(self.reporters.iter().map(Reporter::slot))
            .collect();
        slots.push(random.u32(world.slots()));
        let slot = random.choice(slots).unwrap();
        if let Some(node) = random.choice(world.nodes.replicas(slot)).cloned()
            && world.nodes.elect(slot, &node)
        {
            self.reporters.push(Reporter::ReadsEpoch(slot));
        }
    }

    fn advance_report(&mut self) {
        let Some(reporter) = take(&mut self.random, &mut self.reporters) else {
            return;
        };
        if let Reporter::Sends(report) = &reporter {
            self.repeats.push(match report.slot % 2 {
                0 => report.clone(),
                _ => report.without_generation(),
            });
        }
        self.reporters.extend(reporter.step(&mut self.world));
    }

    fn claim(&mut self) {
        let world = &mut self.world;
        if self.runs.len() >= MAX_MOVERS {
            return;
        }
        if self.random.bool() {
            // A person may ask for any move.
            let any = self
                .random
                .choice(&world.ring().external.moves)
                .map(|(id, slot_move)| (*id, slot_move.task));
            self.runs.extend(any.and_then(|any| world.claim(any).ok()));
        } else if let Some(offer) = world.offer() {
            self.runs.push(world.claim(offer).expect("DUE-IS-LEGAL"));
        }
    }

    fn advance_task(&mut self) {
        let Some(mut run) = take(&mut self.random, &mut self.runs) else {
            return;
        };
        let world = &mut self.world;
        let ring = &world.state.rings[&world.ring];
        let is_current = world
            .reports
            .movers
            .renew(ring, token(run.task.token), world.now_ms);
        let result = (0..self.random.u8(1..8)).find_map(|_| run.step(&mut world.nodes));
        if world.prints_entries {
            println!("{:?} => {result:?}", run.task);
        }
        check_store(world);
        if let Some(group) = self.random.choice(&run.task.groups)
            && world.ring().founded
        {
            world.request(&world.snapshot(), group.slots[0]);
        }
        let Some(result) = result else {
            return self.runs.push(run);
        };
        if let Err(Failure::StaleToken(_)) = result {
            // The replicas' first activations run together, and an election passes one's token to another.
            let is_shared = run.task.task == "activate" && run.task.origin != "transition";
            assert!(
                !is_current || is_shared || world.ring().recovery.is_some(),
                "FENCING-TOKEN: the store refused {:?}",
                run.task
            );
            world.note(format!("{} is late", run.task.task));
        }
        self.runs.extend(world.report(&run, result).ok().flatten());
    }

    fn request(&mut self) {
        let (_, map) = self.random.choice(&self.history).unwrap();
        self.world.request(map, self.random.u32(self.world.slots()));
    }

    fn member(&mut self) -> NodeId {
        self.random
            .choice(self.world.ring().members.keys())
            .unwrap()
            .clone()
    }

    fn any_node(&mut self) -> NodeId {
        id(self.random.choice(self.world.nodes.nodes.keys()).unwrap())
    }

    fn draw_change(&mut self) -> Change {
        let (node, zone) = (self.member(), format!("z{}", self.random.u8(..4)));
        match self.random.u8(..13) {
            0..2 => join(&self.world.add_node(&zone)),
            2 => join(&self.any_node()),
            3..6 => drain(&node),
            6 => self.world.replacement(&node, false),
            7..9 => Change::Weight {
                node,
                weight: Weight::new(100 * self.random.u32(..4)).unwrap(),
            },
            9 => Change::Zone {
                node,
                zone: zone.parse().unwrap(),
                accept: true,
            },
            10 => Change::DrainZone {
                zone: zone.parse().unwrap(),
                accept: true,
            },
            11 => Change::Pin {
                node,
                slots: Spans::of([Slot(self.random.u32(self.world.slots()))]),
                kind: self
                    .random
                    .choice([PinKind::Member, PinKind::Owner])
                    .unwrap(),
            },
            _ => Change::Unpin { node, slots: None },
        }
    }

    /// Any of these may be rejected.
    fn operate(&mut self) -> Result<(), Rejection> {
        let (member, node) = (self.member(), self.any_node());
        let open = self
            .world
            .ring()
            .changes
            .iter()
            .filter(|(_, record)| !record.phase.ended());
        let open: Vec<_> = open.map(|(id, _)| *id).collect();
        match self.random.u8(..32) {
            0..11 if open.len() < 4 => {
                let change = self.draw_change();
                self.world.change(change).map(drop)
            }
            0..14 => self
                .random
                .choice(open)
                .map_or(Ok(()), |id| self.world.abort(id)),
            14 => self.world.propose(RingCommand::ChangeBySteps {
                change: drain(&member),
                steps: 2,
                expected_layout_epoch: None,
            }),
            15 => {
                let changes = [self.draw_change(), self.draw_change()];
                let world = &mut self.world;
                world.propose(plan_command(&world.ring, world.ring(), &changes)?)?;
                world.propose(RingCommand::CommitPlan {
                    plan: world.ring().last_plan,
                })
            }
            16 => self.world.pause(true),
            17 => self.world.hold(true),
            18 => self
                .world
                .propose(RingCommand::DiscardRetained { node: None }),
            19 => {
                self.world
                    .propose(RingCommand::Forget { node: node.clone() })?;
                self.world.lose(&node);
                Ok(())
            }
            20 => self.world.promote_standby(&node),
            21 => self.world.mark(&member, Availability::Down),
            22 => self.world.external(ExternalCommand::ExpectAudits),
            23..26 => self.world.maintain(&member, self.random.u8(..3) > 0),
            26 => self.world.external(ExternalCommand::EvenOwners),
            27 => self.world.external(ExternalCommand::SetMoveLimit {
                moves: self.random.u32(..8),
            }),
            28..30 => self
                .world
                .set_balance(self.random.choice([Mode::On, Mode::On, Mode::Off]).unwrap()),
            _ => self.kill(&member),
        }
    }

    /// Stops a member, and loses it for good if the servers accept that. One member is lost at a time.
    fn kill(&mut self, node: &NodeId) -> Result<(), Rejection> {
        let world = &mut self.world;
        if world
            .ring()
            .members
            .keys()
            .any(|node| world.lost.contains(node))
        {
            return Ok(());
        }
        let owned = world
            .slots()
            .filter(|slot| world.nodes.replicas(*slot).first() == Some(&node.to_string()));
        self.reporters.extend(owned.map(Reporter::ReadsEpoch));
        if !world.elect_successors(node) {
            return Ok(());
        }
        world.report_owners();
        let change = match self.random.u8(..4) {
            0 => remove(node),
            1 => remove_accepting(node),
            _ => world.replacement(node, true),
        };
        world.change(change)?;
        world.lose(node);
        Ok(())
    }

    fn fault(&mut self) {
        let node = self.member();
        let (world, random) = (&mut self.world, &mut self.random);
        match random.u8(..40) {
            0..9 => self.frozen.extend(take(random, &mut self.runs)),
            9..13 => self.runs.extend(take(random, &mut self.frozen)),
            13..17 => {
                // The mover reports a failure, but its transactions are still on their way.
                if let Some(run) = take(random, &mut self.runs) {
                    let failure = random
                        .choice([Failure::Unreachable, Failure::CopyAgain])
                        .unwrap();
                    let _ = world.report(&run, Err(failure));
                    self.frozen.push(run);
                }
            }
            17..20 => world.set_running(&node, false),
            20..25 => world.lead(10_000),
            25 => world.reports = Reports::default(),
            26..29 => self.late.extend(world.next_step()),
            29..32 => drop(take(random, &mut self.late).map(|command| world.propose(command))),
            32..39 => self.elect(),
            _ if random.bool() => self.recover(),
            _ => {}
        }
    }

    /// Recovers the ring while clients and the movers of its old history go on.
    fn recover(&mut self) {
        if self.random.u8(..4) == 0 {
            let (reason, generation) = ("test".to_owned(), Generation(0));
            self.world.now_ms += 1_000;
            self.world
                .external(ExternalCommand::Recover { reason, generation })
                .unwrap();
        } else if self.world.is_activated() && self.random.u8(..4) == 0 {
            self.world.recreate();
        } else {
            self.world
                .restore(&self.random.choice(&self.history).unwrap().0);
        }
        let mut records = self.world.nodes.nodes.values().flat_map(|node| &node.slots);
        if records.any(|record| record.state == SlotState::Fenced) {
            self.world.note("recovery while fenced");
        }
        let (mut nodes, mut surveys) = (self.world.survivors(), Vec::new());
        while let Some(node) = take(&mut self.random, &mut nodes) {
            surveys.push(self.world.survey(&node));
            self.advance_task();
        }
        self.world.adopt(&surveys);
    }

    /// Ends the passing faults.
    fn repair(&mut self) {
        let world = &mut self.world;
        self.history.push((world.state.clone(), world.snapshot()));
        let _ = (world.pause(false), world.hold(false));
        for node in world.survivors() {
            world.set_running(&node, true);
            if world
                .ring()
                .members
                .get(&node)
                .is_some_and(|member| member.availability == Availability::Down)
            {
                world.mark(&node, Availability::Up).unwrap();
            }
            let _ = world.maintain(&node, false);
        }
    }

    /// Removes a lost node again, after its removal was aborted or refused.
    fn dispose_of(&mut self, node: &NodeId) {
        let world = &mut self.world;
        let Some(zone) = world
            .ring()
            .members
            .get(node)
            .map(|member| member.zone.to_string())
        else {
            return drop(world.propose(RingCommand::Forget { node: node.clone() }));
        };
        if world.ring().is_force_removed(node) {
            return;
        }
        let _ = world.change(Change::Unpin {
            node: node.clone(),
            slots: None,
        });
        if world.change(remove(node)).is_err() {
            let zones = [zone, format!("z{}", self.random.u8(..3))];
            for spare in zones.map(|zone| world.add_node(&zone)) {
                let _ = world.change(join(&spare));
            }
        }
    }

    fn calm(&mut self) {
        for _ in 0..60 {
            self.repair();
            (0..10 * self.reporters.len()).for_each(|_| self.advance_report());
            self.world
                .lost
                .clone()
                .iter()
                .for_each(|node| self.dispose_of(node));
            self.world.work(None);
            self.world.lead(10_000);
            if is_idle(self.world.ring()) && self.reporters.is_empty() {
                break;
            }
        }
        self.runs.append(&mut self.frozen);
        while !self.runs.is_empty() {
            self.advance_task();
        }
        while let Some(report) = take(&mut self.random, &mut self.repeats) {
            let _ = self.world.deliver(&report);
        }
        check_settled(&mut self.world);
    }
}

fn take<T>(random: &mut Rng, items: &mut Vec<T>) -> Option<T> {
    random
        .choice(0..items.len())
        .map(|at| items.swap_remove(at))
}

/// Returns the cases that the episodes reached. A failed episode runs again, and prints its entries.
fn play(episodes: u64) -> BTreeSet<String> {
    let (seed, first) = (
        number("ANNULUS_MODEL_SEED", 1),
        number("ANNULUS_MODEL_EPISODE", 0),
    );
    let cases = (first..first + episodes).flat_map(|number| {
        panic::catch_unwind(|| Episode::play(seed, number, false)).unwrap_or_else(|_| {
            let _ = panic::catch_unwind(|| Episode::play(seed, number, true));
            panic!("ANNULUS_MODEL_SEED={seed} ANNULUS_MODEL_EPISODE={number}")
        })
    });
    cases.collect()
}

#[test]
fn invariants_hold_in_the_first_episodes() {
    assert!(play(6).contains("fence to activate"));
}

#[test]
#[ignore = "slow"]
fn every_promise_holds_on_external_rings() {
    let seen = play((number("ANNULUS_MODEL_STEPS", 0) / STEPS).max(200));
    let cases = "Join, Drain, Replace, Remove, Weight, Zone, DrainZone, Pin, Unpin, ChangeBySteps, CommitPlan, \
        Realign, Abort, Pause, Hold, DiscardRetained, Forget, Availability, Maintain, SetBalance, Balance, Adopt, the outgoing replica is elected, request Sealed, request Moved, \
        request Unreachable, a slot returns, recovery while fenced, catch_up to copy, unfence to copy, \
        unfence to catch_up, fence to catch_up, copy to cancel, catch_up to cancel, fence to cancel, \
        unfence to cancel, cancel to delete, activate to delete, restored stores miss an activation";
    let named = cases
        .split(", ")
        .chain(variants::of::<ExternalCommand>().iter().copied());
    let tasks = "copy catch_up fence unfence activate cancel delete".split(' ');
    let endings =
        tasks.flat_map(|task| ["Failed", "Expired", "is late"].map(|how| format!("{task} {how}")));
    let missing: Vec<_> = named
        .map(str::to_owned)
        .chain(endings)
        .filter(|case| !seen.contains(case))
        .collect();
    assert!(missing.is_empty(), "never reached: {missing:?}");
}
