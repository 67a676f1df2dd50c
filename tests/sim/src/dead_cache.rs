//! Kills an owner of a cache with one replica while the operator changes the ring, and checks CONTAINED.
//!
//! ```text
//!   bootstrap --> changes --> an owner dies --> it is removed --> every key is served
//!     --> it returns with its old directory, and stays out --> it joins with an empty one
//! ```

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use annulus_client::{AdminClient, AdminConfig};
use annulus_proto::v1;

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
const MEMBERS: usize = 5;
const REMOVE_AFTER_MS: u64 = 5_000;
/// With the default down time of 10 s.
const SERVES_WITHIN: Duration = Duration::from_secs(20);
const WITHIN: Duration = Duration::from_secs(30);

/// Runs one seed on this thread.
#[must_use]
pub fn run(seed: u64, record: Record) -> Run {
    let mut world = World::new(seed, record);
    world.add_server();
    (0..=MEMBERS).for_each(|_| world.add_node());
    world.shared.with(|state| {
        // During an incident, the operator wipes no node.
        (state.stop_changes, state.incident, state.light_load) = (true, true, true);
    });
    let layouts = Layouts {
        caches: true,
        ..Layouts::default()
    };
    world.add_operator(MEMBERS, layouts);
    world.add_client();
    let mut random = fastrand::Rng::with_seed(seed ^ 0xdead);
    let outcome = catch_unwind(AssertUnwindSafe(|| play(&mut world, &mut random)));
    Run {
        seed,
        drawn: BTreeSet::from([KIND]),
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
    enable_removal(world);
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

fn enable_removal(world: &mut World<'_>) {
    let (config, ring) = (world.admin_config(), world.ring.to_string());
    world.add_program(move |_| {
        let (config, ring) = (config.clone(), ring.clone());
        async move {
            // The operator's client has the same seed, and would draw the same request IDs.
            let seed = config.seed.map(|seed| !seed);
            let admin = AdminClient::start(AdminConfig { seed, ..config })?;
            let request = v1::AutoRemoveRequest {
                ring,
                after_ms: Some(REMOVE_AFTER_MS),
                ..v1::AutoRemoveRequest::default()
            };
            admin.set_auto_remove(request).await?;
            std::future::pending().await
        }
    });
}

fn serves_every_key(world: &mut World<'_>, probe: &Probe) -> Result<bool, String> {
    probe.ask();
    until(world, WITHIN, "a round of probes", |_| probe.has_answered())?;
    Ok(probe.round(|round| round.keys.iter().all(|(_, is_served)| *is_served)) == Some(true))
}
