//! A node that joins a cache drops an entry at any step, while the server may restart. The entry is unreadable or
//! too large, or the node is full or evicts it.
//!
//! The join must abort if the node finds the entry before the joint step, unless the operator has accepted the
//! loss. A join that completes must count the entry.

use std::time::Duration;

use annulus_agent::cache::Catalog;
use annulus_membership::{ChangePhase, ChangeRecord};
use annulus_proto::v1;
use annulus_ring::{SessionId, Step};

use crate::{
    contained::{Run, run_for},
    dead_cache::{WITHIN, administer, run_on_cache, serves_every_key},
    faults::Fault,
    layouts::Layouts,
    probe::Probe,
    process::NodePlan,
    record::Record,
    run::until,
    world::World,
};

/// The name of this fault in the coverage statistics.
pub const KIND: &str = "unreadable cache entry";

/// The entry that a node is to report.
#[derive(Clone, Debug)]
pub struct Unreadable {
    node: String,
    session: SessionId,
    dropped: v1::DropCounts,
    /// Whether the node has reported it before the joint step.
    is_early: bool,
}

/// Reports the entry, as the node's store would.
pub(crate) fn step(node: &NodePlan, server: &annulus_kv::Server) {
    node.shared.with(|state| {
        let entry = state.unreadable.as_mut();
        let Some(entry) = entry.filter(|it| it.node == node.name.as_str()) else {
            return;
        };
        let (catalog, none) = (Catalog::default(), v1::DropCounts::default());
        catalog.follow(server.guard());
        catalog.report_drops(entry.session, entry.dropped, none);
        let view = server.guard().view();
        entry.is_early |= view.session() == Some(entry.session) && view.step() < Some(Step::Joint);
    });
}

/// Runs one seed on this thread.
#[must_use]
pub fn run(seed: u64, record: Record) -> Run {
    let layouts = Layouts {
        warms_up: true,
        ..Layouts::default()
    };
    run_on_cache(seed, record, layouts, KIND, play)
}

fn play(world: &mut World<'_>, random: &mut fastrand::Rng) -> Result<(), String> {
    let probe = Probe::start(world).1;
    until(world, WITHIN, "ring bootstrap", |world| {
        world.shared.with(|state| state.bootstrapped)
    })?;
    let is_spare = |node: &String| !world.servers[0].peek.is_member(&world.ring, node);
    let spare = world.node_hosts().into_iter().find(is_spare);
    let node = spare.ok_or("VACUOUS: no spare node")?;
    if !join(world, random, &node, false)? && !join(world, random, &node, true)? {
        return Err("AVAILABLE: a join that accepted unreadable entries was aborted".to_owned());
    }
    let deadline = world.sim.elapsed() + WITHIN;
    while !serves_every_key(world, &probe)? {
        if world.sim.elapsed() > deadline {
            return Err("AVAILABLE: keys fail after the join".to_owned());
        }
    }
    Ok(())
}

/// Returns whether the join completed.
fn join(
    world: &mut World<'_>,
    random: &mut fastrand::Rng,
    node: &str,
    accept: bool,
) -> Result<bool, String> {
    let (peek, ring) = (world.servers[0].peek.clone(), world.ring.clone());
    let id = annulus_ring::NodeId::new(node).map_err(|error| error.to_string())?;
    until(world, WITHIN, "the node's registration", |_| {
        peek.read_ring(&ring, |it| it.registered(&id).is_some()) == Some(true)
    })?;
    run_for(world, Duration::from_millis(random.u64(1_000..1_250)))?;
    let next = peek.read_ring(&ring, |it| (it.next_change, it.last_transition.next()));
    let (change, transition) = next.ok_or("VACUOUS: no ring")?;
    let record = || {
        peek.read_ring(&ring, |it| it.changes.get(&change).cloned())
            .flatten()
    };
    // As in a plan, the request may accept only its placement.
    let keep_keys = !accept && random.bool();
    administer(world, move |admin, ring| {
        let request = v1::JoinNodeRequest {
            ring,
            node: id.to_string(),
            accept: accept || keep_keys,
            keep_keys,
            ..v1::JoinNodeRequest::default()
        };
        async move { admin.join_node(request).await.map(drop) }
    });
    let steps = [
        Step::Prepared,
        Step::Copying,
        Step::Verified,
        Step::Joint,
        Step::Switched,
    ];
    let step = steps[random.usize(..steps.len())];
    until(world, WITHIN, "the step", |_| {
        peek.progress(&ring)
            .transition
            .is_some_and(|(_, now)| now >= step)
            || record().is_some_and(|it| it.phase.ended())
    })?;
    let mut dropped = v1::DropCounts::default();
    // This draws no number, so the rest of a seed's scenario is the same for every cause.
    *match random.clone().u8(..4) {
        0 => &mut dropped.unreadable,
        1 => &mut dropped.too_large,
        2 => &mut dropped.full,
        _ => &mut dropped.evicted,
    } = 1;
    world.say(&format!("FAULT {node} drops an entry: {dropped:?}"));
    let entry = Unreadable {
        node: node.to_owned(),
        session: transition.into(),
        dropped,
        is_early: false,
    };
    world.shared.with(|state| state.unreadable = Some(entry));
    if random.bool() {
        let fault = Fault::Killed(world.servers[0].host.clone());
        world.begin(&fault, random);
        run_for(world, Duration::from_millis(500))?;
        world.end(&fault, random);
    }
    let is_accounted = |record: ChangeRecord| match record.phase {
        ChangePhase::Done => record.cold.is_some_and(|cold| cold.skipped_entries == 1),
        _ => record.phase.ended() && record.unreadable_on.is_some(),
    };
    until(world, WITHIN, "an abort, or the entry's count", |_| {
        record().is_some_and(is_accounted)
    })?;
    if keep_keys && record().is_some_and(|it| !it.keeps_foreign_keys) {
        return Err("NO-LOST-WRITE: a join was allowed to delete its node's keys".to_owned());
    }
    let is_done = record().is_some_and(|it| it.phase == ChangePhase::Done);
    let entry = world.shared.with(|state| state.unreadable.take());
    if is_done && !accept && entry.is_some_and(|it| it.is_early) {
        return Err("NO-LOST-WRITE: a join switched despite a dropped entry".to_owned());
    }
    Ok(is_done)
}
