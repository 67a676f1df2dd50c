//! Replicas of a cache miss writes, are emptied, and move. No read or export may return an overwritten or deleted
//! value, and no entry may be lost while enough replicas are filled.

use std::{cell::Cell, rc::Rc, time::Duration};

use annulus_agent::cache::Catalog;
use annulus_client::admin::Read;
use annulus_membership::RingState;
use annulus_proto::v1;
use annulus_ring::{Availability, Slot, Step};
use fastrand::Rng;

use crate::{
    admin::AdminRequest,
    contained::{Run, order, run_for},
    dead_cache::{administer, run_on_cache},
    faults::Fault,
    layouts::Layouts,
    process::NodePlan,
    record::Record,
    run::until,
    world::World,
};

mod client;
mod dropped;

use client::{Client, Task};

const WITHIN: Duration = Duration::from_secs(90);
/// Long enough for a node to record its positions and send its mark to each peer.
const MARK_EXCHANGE: Duration = Duration::from_secs(10);

type Outcome = Result<(), String>;
type Play = fn(&mut World<'_>, &mut Rng) -> Outcome;

/// What happens to the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// A replica misses writes, and returns when the owner dies.
    Missed,
    /// Besides, the third replica is emptied.
    MissedAndEmptied,
    /// Each node in turn restarts with an empty store.
    EmptiedInTurn,
    /// A replica misses writes, and the ring then drains its peers or lowers rf.
    MissedAndMoved,
    /// With rf 1, a joining node misses writes after its copy.
    MissedInMove,
    /// The nodes report losses as Redis agents do, so that the leader refills them.
    Reported,
    /// A replica misses writes, and the owner's store is replaced by an older copy while the third is down.
    OldStore,
    /// The same with the owner's whole directory, whose later state only the leader remembers.
    OldDirectoryKnownToLeader,
    /// The same after a restart of the leader.
    OldDirectory,
    /// The same with a directory from before the node became the owner.
    OldTerm,
    /// Replicas report dropped writes as Redis agents do, and an owner is drained.
    Dropped,
}

impl Scenario {
    /// The scenario of a seed in the sweep.
    #[must_use]
    pub fn of(seed: u64) -> Self {
        let all = [
            Self::Missed,
            Self::MissedAndEmptied,
            Self::EmptiedInTurn,
            Self::MissedAndMoved,
            Self::MissedInMove,
            Self::Reported,
            Self::OldStore,
            Self::OldDirectory,
            Self::OldTerm,
            Self::Dropped,
            Self::OldDirectoryKnownToLeader,
        ];
        all[seed as usize % all.len()]
    }
}

/// Runs one seed on this thread.
#[must_use]
pub fn run(seed: u64, scenario: Scenario, record: Record) -> Run {
    let either = Rng::with_seed(seed).bool();
    let (kind, quorum, warms_up, play): (_, _, _, Play) = match scenario {
        Scenario::Missed => ("outdated cache replica", (3, 2), either, missed),
        Scenario::MissedAndEmptied => (
            "outdated and emptied cache replicas",
            (3, 2),
            either,
            missed_and_emptied,
        ),
        Scenario::EmptiedInTurn => (
            "cache nodes emptied in turn",
            (2 + u32::from(either), 2),
            true,
            emptied_in_turn,
        ),
        Scenario::MissedAndMoved => (
            "outdated cache replica in a move",
            (3, 2),
            either,
            missed_and_moved,
        ),
        Scenario::MissedInMove => ("outdated copy in a cache", (1, 1), true, missed_in_move),
        Scenario::Reported => ("refill", (3, 1), either, reported),
        Scenario::Dropped => ("drain after dropped writes", (3, 1), true, dropped::drain),
        Scenario::OldStore => ("restored cache store", (3, 2), either, old_store),
        Scenario::OldDirectoryKnownToLeader => (
            "restored cache directory that the leader reveals",
            (3, 2),
            either,
            old_directory_known_to_leader,
        ),
        Scenario::OldDirectory => ("restored cache directory", (3, 2), either, old_directory),
        Scenario::OldTerm => ("cache directory of an old term", (3, 2), either, old_term),
    };
    let layouts = Layouts {
        warms_up,
        warm_up_is_off: !warms_up && !matches!(scenario, Scenario::MissedAndMoved),
        cache_quorum: Some(quorum),
        ..Layouts::default()
    };
    run_on_cache(seed, record, layouts, kind, play)
}

/// Reports the node's loss, if the scenario has one.
pub(crate) fn step(node: &NodePlan, server: &annulus_kv::Server) {
    if let Some(loss) = node
        .shared
        .with(|state| state.losses.get(node.name.as_str()).cloned())
    {
        let catalog = Catalog::default();
        catalog.follow(server.guard());
        catalog.report_lost(loss);
    }
}

fn read<T: Default>(world: &World<'_>, read: impl FnOnce(&RingState) -> T) -> T {
    world.servers[0]
        .peek
        .read_ring(&world.ring, read)
        .unwrap_or_default()
}

/// The nodes that serve `slot`, owner first.
fn readers(ring: &RingState, slot: Slot) -> Vec<String> {
    let members = ring
        .sets(slot)
        .read_set()
        .iter()
        .filter_map(|one| ring.by_handle(*one));
    members.map(|one| one.node_id.to_string()).collect()
}

fn members(world: &World<'_>) -> Vec<String> {
    read(world, |ring| {
        ring.members.keys().map(ToString::to_string).collect()
    })
}

fn kill(world: &mut World<'_>, random: &mut Rng, host: &str) {
    world.say(&format!("FAULT {host} is killed"));
    world.begin(&Fault::Killed(host.to_owned()), random);
}

fn start(world: &mut World<'_>, random: &mut Rng, host: &str) {
    world.end(&Fault::Killed(host.to_owned()), random);
}

fn restart_empty(world: &mut World<'_>, random: &mut Rng, host: &str) {
    kill(world, random, host);
    if let Some(node) = world.node(host) {
        node.disk.wipe();
    }
    start(world, random, host);
}

fn settle(world: &mut World<'_>) -> Outcome {
    until(world, WITHIN, "the end of all changes", |world| {
        read(world, |ring| {
            ring.transition.is_none() && ring.changes.values().all(|one| one.phase.ended())
        })
    })
}

/// Waits for the bootstrap, and writes the first round.
fn fill(world: &mut World<'_>) -> Result<Client, String> {
    let client = Client::start(world);
    until(world, WITHIN, "ring bootstrap", |world| {
        world.shared.with(|state| state.bootstrapped)
    })?;
    client.run(world, Task::Write)?;
    run_for(world, Duration::from_secs(2))?;
    Ok(client)
}

/// Writes a second round while one replica is stopped. Returns the owner of some slot, that replica and the third.
fn miss_writes(world: &mut World<'_>, random: &mut Rng) -> Result<(Client, [String; 3]), String> {
    let client = fill(world)?;
    let nodes = read(world, |ring| {
        readers(ring, Slot(random.u32(..ring.slots.slot_count() as u32)))
    });
    let mut nodes = <[String; 3]>::try_from(nodes).map_err(|_| "VACUOUS: too few replicas")?;
    random.shuffle(&mut nodes[1..]);
    kill(world, random, &nodes[1]);
    client.run(world, Task::Write)?;
    Ok((client, nodes))
}

/// Waits until the ring's status has `entries_lost` for one of `nodes`, with `words` in its message.
fn expect_loss(world: &mut World<'_>, nodes: Vec<String>, words: &'static str) -> Outcome {
    let is_reported = watch_for_loss(world, nodes, words);
    until(world, WITHIN, "entries_lost", |_| is_reported.get())
}

/// Sets the returned flag once the status has that finding, which a later loss of the node can replace.
fn watch_for_loss(
    world: &mut World<'_>,
    nodes: Vec<String>,
    words: &'static str,
) -> Rc<Cell<bool>> {
    let is_reported = Rc::new(Cell::new(false));
    let (found, ring) = (is_reported.clone(), world.ring.clone());
    administer(world, move |admin, _| {
        let (nodes, found, ring) = (nodes.clone(), found.clone(), ring.clone());
        async move {
            while !found.get() {
                tokio::time::sleep(Duration::from_millis(200)).await;
                let status = admin.ring(&ring, Read::Linearizable).await?;
                found.set(status.conditions.iter().any(|one| {
                    one.code == "entries_lost"
                        && nodes.contains(&one.node)
                        && one.message.contains(words)
                }));
            }
            Ok(())
        }
    });
    is_reported
}

fn missed(world: &mut World<'_>, random: &mut Rng) -> Outcome {
    let (client, [owner, outdated, third]) = miss_writes(world, random)?;
    kill(world, random, &owner);
    start(world, random, &outdated);
    client.run(world, Task::ExpectAll)?;
    client.run(world, Task::Write)?;
    kill(world, random, &third);
    start(world, random, &owner);
    client.run(world, Task::ExpectAll)
}

fn missed_and_emptied(world: &mut World<'_>, random: &mut Rng) -> Outcome {
    let (client, [owner, outdated, third]) = miss_writes(world, random)?;
    kill(world, random, &owner);
    restart_empty(world, random, &third);
    start(world, random, &outdated);
    client.run(world, Task::ExpectNoOld)?;
    expect_loss(world, vec![outdated, third.clone()], "opened cold")?;
    kill(world, random, &third);
    start(world, random, &owner);
    client.run(world, Task::ExpectNoOld)?;
    client.run(world, Task::Write)?;
    client.run(world, Task::ExpectAll)
}

fn old_store(world: &mut World<'_>, random: &mut Rng) -> Outcome {
    let (client, [owner, outdated, third]) = miss_writes(world, random)?;
    let disk = world.node(&owner).ok_or("VACUOUS: no owner")?.disk.clone();
    let image = disk.image();
    client.run(world, Task::Write)?;
    run_for(world, MARK_EXCHANGE)?;
    kill(world, random, &third);
    kill(world, random, &owner);
    disk.set_image(&image);
    start(world, random, &owner);
    start(world, random, &outdated);
    client.run(world, Task::ExpectNoOld)?;
    expect_loss(world, vec![owner], "")
}

fn old_directory_known_to_leader(world: &mut World<'_>, random: &mut Rng) -> Outcome {
    let (client, [owner, outdated, third]) = miss_writes(world, random)?;
    world.back_up();
    client.run(world, Task::Write)?;
    run_for(world, MARK_EXCHANGE)?;
    kill(world, random, &third);
    world.begin(&Fault::OldDirectory(owner.clone()), random);
    start(world, random, &owner);
    start(world, random, &outdated);
    client.run(world, Task::ExpectNoOld)?;
    expect_loss(world, vec![owner], "")
}

fn old_directory(world: &mut World<'_>, random: &mut Rng) -> Outcome {
    let (client, nodes) = miss_writes(world, random)?;
    world.back_up();
    restore_owner(world, random, &client, nodes, "restored")
}

fn old_term(world: &mut World<'_>, random: &mut Rng) -> Outcome {
    let client = fill(world)?;
    world.back_up();
    let slot = read(world, |ring| random.u32(..ring.slots.slot_count() as u32));
    let replicas = |world: &World<'_>| read(world, |ring| readers(ring, Slot(slot)));
    let former = replicas(world).remove(0);
    kill(world, random, &former);
    client.run(world, Task::Write)?;
    let mut others = replicas(world);
    others.retain(|node| *node != former);
    let [owner, third] = others.try_into().map_err(|_| "VACUOUS: too few replicas")?;
    // The emptied owner can open a slot cold, and that report then replaces the one of its restore.
    restore_owner(world, random, &client, [owner, former, third], "")
}

/// Restores the owner's backup while the only other replica with its later writes is down.
fn restore_owner(
    world: &mut World<'_>,
    random: &mut Rng,
    client: &Client,
    [owner, outdated, third]: [String; 3],
    report: &'static str,
) -> Outcome {
    client.run(world, Task::Write)?;
    client.run(world, Task::Write)?;
    run_for(world, MARK_EXCHANGE)?;
    kill(world, random, &third);
    world.begin(&Fault::OldDirectory(owner.clone()), random);
    // The leader would reveal the restore, but forgets its marks in a restart.
    let server = world.servers[0].host.clone();
    kill(world, random, &server);
    start(world, random, &server);
    let is_reported = watch_for_loss(world, vec![owner.clone()], report);
    start(world, random, &owner);
    start(world, random, &outdated);
    // Reads may return old values until these writes, which must win over those that only the third replica has.
    client.run(world, Task::Write)?;
    start(world, random, &third);
    until(world, WITHIN, "entries_lost", |_| is_reported.get())?;
    kill(world, random, &owner);
    client.run(world, Task::ExpectAll)
}

fn emptied_in_turn(world: &mut World<'_>, random: &mut Rng) -> Outcome {
    let client = fill(world)?;
    let mut nodes = members(world);
    random.shuffle(&mut nodes);
    for node in nodes {
        restart_empty(world, random, &node);
        expect_loss(world, vec![node.clone()], "empty store")?;
        until(world, WITHIN, "readiness", |world| {
            world
                .node(&node)
                .is_some_and(|one| one.supervisor.is_ready())
        })?;
    }
    client.run(world, Task::ExpectAll)?;
    client.run(world, Task::Write)?;
    client.run(world, Task::ExpectAll)
}

fn missed_and_moved(world: &mut World<'_>, random: &mut Rng) -> Outcome {
    let (client, [owner, outdated, third]) = miss_writes(world, random)?;
    start(world, random, &outdated);
    until(world, WITHIN, "the replica's return", |world| {
        read(world, |ring| {
            (ring.members.values()).all(|one| one.availability == Availability::Up)
        })
    })?;
    let requests = match random.bool() {
        true => [AdminRequest::Drain(owner), AdminRequest::Drain(third)],
        false => [AdminRequest::Replication(2), AdminRequest::Replication(1)],
    };
    for request in requests {
        order(world, request)?;
        settle(world)?;
        client.run(world, Task::ExpectAll)?;
    }
    match read(world, |ring| ring.last_transition.0) {
        0 => Err("VACUOUS: no slot moved".to_owned()),
        _ => Ok(()),
    }
}

fn missed_in_move(world: &mut World<'_>, random: &mut Rng) -> Outcome {
    let client = fill(world)?;
    let members = members(world);
    let spare = world
        .node_hosts()
        .into_iter()
        .find(|node| !members.contains(node));
    let spare = spare.ok_or("VACUOUS: no spare node")?;
    world
        .shared
        .with(|state| state.order = Some(AdminRequest::Join(spare.clone())));
    until(world, WITHIN, "the end of the copy", |world| {
        world
            .progress()
            .transition
            .is_some_and(|(_, step)| step > Step::Copying)
    })?;
    // Without the server, the transition stays in a step whose writes do not need the new node.
    let stopped = [world.servers[0].host.clone(), spare];
    stopped.iter().for_each(|host| kill(world, random, host));
    client.run(world, Task::Write)?;
    // A restart keeps the owners from resending those writes.
    members
        .iter()
        .chain(&stopped)
        .for_each(|host| start(world, random, host));
    run_for(world, Duration::from_secs(2))?;
    settle(world)?;
    client.run(world, Task::ExpectAll)
}

/// Makes each node report its losses, so that the leader may refill it.
fn enable_reports(world: &mut World<'_>) {
    let losses = world
        .node_hosts()
        .into_iter()
        .map(|node| (node, v1::LostSlots::default()));
    world.shared.with(|state| state.losses = losses.collect());
}

fn reported(world: &mut World<'_>, random: &mut Rng) -> Outcome {
    enable_reports(world);
    let client = fill(world)?;
    for node in members(world) {
        let served = |ring: &RingState| {
            let slots = ring
                .slots
                .slots()
                .filter(|slot| readers(ring, *slot).contains(&node));
            Vec::from_iter(slots.map(|slot| slot.0))
        };
        let slots = read(world, served);
        let loss = v1::LostSlots {
            id: 1,
            slots: slots.clone(),
            ..v1::LostSlots::default()
        };
        world.say(&format!("FAULT {node} reports that it was emptied"));
        world
            .shared
            .with(|state| state.losses.insert(node.clone(), loss));
        until(world, WITHIN, "a refill", |world| {
            read(world, |ring| ring.running_refill().is_some())
        })?;
        if !read(world, served).is_empty() {
            return Err(format!(
                "NO-LOST-WRITE: {node} serves before it is refilled"
            ));
        }
        run_for(world, Duration::from_millis(random.u64(..200)))?;
        if let Some(host) = [world.servers[0].host.clone(), node.clone()].get(random.usize(..3)) {
            kill(world, random, host);
            start(world, random, host);
            run_for(world, Duration::from_secs(2))?;
        }
        until(world, WITHIN, "the end of the refill", |world| {
            read(world, |ring| {
                ring.transition.is_none()
                    && ring.refills.waiting.is_empty()
                    && served(ring) == slots
            })
        })?;
        client.run(world, Task::ExpectAll)?;
    }
    Ok(())
}
