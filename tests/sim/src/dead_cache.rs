//! Kills an owner of a cache with one replica while the operator changes the ring, and checks CONTAINED.
//!
//! ```text
//!   bootstrap --> changes --> an owner dies --> it is removed --> every key is served
//!     --> it returns with its old directory, and stays out --> it joins with an empty one
//! ```
//!
//! Some seeds instead kill a source and a new owner during the soak of two joins.

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use annulus_client::{AdminClient, AdminConfig, AdminError};
use annulus_proto::v1;
use annulus_ring::Step;

use crate::{
    admin::AdminRequest,
    contained::{Run, order, run_for},
    faults::Fault,
    layouts::Layouts,
    probe::Probe,
    record::Record,
    run::{describe_panic, until},
    world::World,
};

/// The name of this fault in the coverage statistics.
pub const KIND: &str = "dead cache owner";
/// The name of the double fault.
pub const IN_SOAK: &str = "dead cache source and owner";
const MEMBERS: usize = 5;
const REMOVE_AFTER_MS: u64 = 5_000;
/// With the default down time of 10 s.
const SERVES_WITHIN: Duration = Duration::from_secs(20);
pub(crate) const WITHIN: Duration = Duration::from_secs(30);

/// Runs one seed on this thread.
#[must_use]
pub fn run(seed: u64, record: Record) -> Run {
    match seed.is_multiple_of(6) {
        true => run_on_cache(seed, record, Layouts::default(), IN_SOAK, play_in_soak),
        false => run_on_cache(seed, record, Layouts::default(), KIND, play),
    }
}

/// Runs the scenario `play` on a cache with one spare node.
pub(crate) fn run_on_cache(
    seed: u64,
    record: Record,
    layouts: Layouts,
    kind: &'static str,
    play: fn(&mut World<'_>, &mut fastrand::Rng) -> Result<(), String>,
) -> Run {
    let mut world = World::new(seed, record);
    world.add_server();
    (0..=MEMBERS).for_each(|_| world.add_node());
    world.shared.with(|state| {
        // During an incident, the operator wipes no node.
        (state.stop_changes, state.incident, state.light_load) = (true, true, true);
    });
    let layouts = Layouts {
        caches: true,
        ..layouts
    };
    world.add_operator(MEMBERS, layouts);
    world.add_client();
    let mut random = fastrand::Rng::with_seed(seed ^ 0xdead);
    let outcome = catch_unwind(AssertUnwindSafe(|| play(&mut world, &mut random)));
    Run {
        seed,
        drawn: BTreeSet::from([kind]),
        lasted: world.sim.elapsed(),
        broken: outcome.map_or_else(|panic| Some(describe_panic(&*panic)), Result::err),
        record: world.record.all(),
    }
}

fn play(world: &mut World<'_>, random: &mut fastrand::Rng) -> Result<(), String> {
    let probe = Probe::start(world).1;
    until(world, WITHIN, "ring bootstrap", |world| {
        world.shared.with(|state| state.bootstrapped)
    })?;
    administer(world, |admin, ring| async move {
        let request = v1::AutoRemoveRequest {
            ring,
            after_ms: Some(REMOVE_AFTER_MS),
            accept: true,
            ..v1::AutoRemoveRequest::default()
        };
        admin.set_auto_remove(request).await.map(drop)
    });
    world.shared.with(|state| state.stop_changes = false);
    run_for(world, Duration::from_millis(random.u64(..2_000)))?;
    world.shared.with(|state| state.stop_changes = true);

    let owned = |world: &World<'_>, node: &str| {
        let share = world.servers[0]
            .peek
            .share_apart_from(&world.ring, node, "");
        share.map_or(0, |share| share.owned.min(share.resting))
    };
    let mut owners = world.node_hosts();
    owners.retain(|node| owned(world, node) > 0);
    let dead = random
        .choice(owners)
        .ok_or("VACUOUS: no owner is at rest")?;
    let fault = Fault::Killed(dead.clone());
    world.say(&format!("FAULT {fault}"));
    world.begin(&fault, random);
    let deadline = world.sim.elapsed() + SERVES_WITHIN;
    let is_member = |world: &World<'_>| world.servers[0].peek.is_member(&world.ring, &dead);
    until(world, SERVES_WITHIN, "the automatic removal", |world| {
        !is_member(world)
    })?;
    while !serves_every_key(world, &probe)? {
        if world.sim.elapsed() > deadline {
            return Err(format!(
                "CONTAINED: keys fail {SERVES_WITHIN:?} after {dead} died"
            ));
        }
    }

    world.say(&format!("ENDED {fault}"));
    world.end(&fault, random);
    order(world, AdminRequest::Join(dead.clone()))?;
    if is_member(world) {
        return Err(format!("ONE-OWNER: {dead} returned with its old entries"));
    }
    world.wipe_and_restart(&dead, random);
    run_for(world, Duration::from_secs(2))?;
    order(world, AdminRequest::Join(dead.clone()))?;
    until(world, WITHIN, "slots for the new incarnation", |world| {
        owned(world, &dead) > 0
    })
}

fn play_in_soak(world: &mut World<'_>, random: &mut fastrand::Rng) -> Result<(), String> {
    let probe = Probe::start(world).1;
    world.add_node();
    until(world, WITHIN, "ring bootstrap", |world| {
        world.shared.with(|state| state.bootstrapped)
    })?;
    let (peek, ring) = (world.servers[0].peek.clone(), world.ring.clone());
    let mut joiners = world.node_hosts();
    joiners.retain(|node| !peek.is_member(&ring, node));
    run_for(world, Duration::from_secs(2))?;
    administer(world, move |admin, ring| {
        let joiners = joiners.clone();
        async move { join_together(&admin, ring, joiners).await }
    });
    let soaks = || matches!(peek.progress(&ring).transition, Some((_, Step::Switched)));
    until(world, WITHIN, "the soak", |_| soaks())?;
    run_for(world, Duration::from_millis(random.u64(..500)))?;

    let moves = peek.moves(&ring);
    let pairs = moves
        .iter()
        .flat_map(|one| moves.iter().map(move |other| (one, other)));
    let apart = Vec::from_iter(pairs.filter(|(one, other)| one.1 != other.1 && one.2 != other.2));
    let (stays, returns) = random
        .choice(apart)
        .ok_or("VACUOUS: all moves share a node")?;
    let faults = [&stays.1, &returns.2].map(|node| Fault::Killed(node.clone()));
    for fault in &faults {
        world.say(&format!("FAULT {fault}"));
        world.begin(fault, random);
    }
    until(world, SERVES_WITHIN, "the end of the soak", |_| !soaks())?;
    for (slot, survivor) in [(stays.0, &stays.2), (returns.0, &returns.1)] {
        if peek.owner(&ring, slot).as_ref() != Some(survivor) {
            return Err(format!("CONTAINED: {survivor} does not own slot {slot}"));
        }
    }
    for fault in &faults {
        world.end(fault, random);
    }
    let deadline = world.sim.elapsed() + WITHIN;
    while !serves_every_key(world, &probe)? {
        if world.sim.elapsed() > deadline {
            return Err("AVAILABLE: keys fail although both nodes are back".to_owned());
        }
    }
    Ok(())
}

/// Joins `nodes` in one transition with a long soak.
async fn join_together(
    admin: &AdminClient,
    ring: String,
    nodes: Vec<String>,
) -> Result<(), AdminError> {
    let retention = v1::SetRetentionRequest {
        ring: ring.clone(),
        soak_ms: Some(600_000),
        ..v1::SetRetentionRequest::default()
    };
    admin.set_retention(retention).await?;
    let pause = |reason| v1::BrakeRequest {
        ring: ring.clone(),
        reason,
        ..v1::BrakeRequest::default()
    };
    admin.pause_ring(pause(Some("joins".to_owned()))).await?;
    for node in nodes {
        let join = v1::JoinNodeRequest {
            ring: ring.clone(),
            node,
            ..v1::JoinNodeRequest::default()
        };
        admin.join_node(join).await?;
    }
    admin.pause_ring(pause(None)).await.map(drop)
}

pub(crate) fn administer<F>(
    world: &mut World<'_>,
    call: impl Fn(AdminClient, String) -> F + Clone + 'static,
) where
    F: Future<Output = Result<(), AdminError>> + 'static,
{
    let (config, ring) = (world.admin_config(), world.ring.to_string());
    let salt = u64::try_from(world.sim.elapsed().as_millis()).unwrap_or(0) << 32;
    world.add_program(move |_| {
        let (config, ring, call) = (config.clone(), ring.clone(), call.clone());
        async move {
            // The operator's client and earlier calls have the same seed, and would draw the same request IDs.
            let seed = config.seed.map(|seed| !seed ^ salt);
            let admin = AdminClient::start(AdminConfig { seed, ..config })?;
            call(admin, ring).await?;
            std::future::pending().await
        }
    });
}

pub(crate) fn serves_every_key(world: &mut World<'_>, probe: &Probe) -> Result<bool, String> {
    probe.ask();
    until(world, WITHIN, "a round of probes", |_| probe.has_answered())?;
    Ok(probe.round(|round| round.keys.iter().all(|(_, is_served)| *is_served)) == Some(true))
}
