//! Simulates a join on a ring of plain sidecars, whose `prepare` hook fails or hangs for longer than the warm-up.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use annulus_client::{AdminClient, AdminConfig, AdminError};
use annulus_proto::v1;
use annulus_ring::{Endpoint, NodeId, Slot, Step, Weight, Zone};
use annulus_sidecar::{AgentConfig, Batch, Error, Service, Sidecar, Source};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;

use crate::{faults::Fault, net, record::Record, run::until, world::World};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const SETTLE_WITHIN: Duration = Duration::from_secs(120);
/// How long each fault lasts. It exceeds every warm-up.
const FAULT_TIME: Duration = Duration::from_secs(4);

/// What has happened at the joining service.
#[derive(Default)]
struct Joiner {
    is_repaired: bool,
    prepared: BTreeSet<Slot>,
    gained: BTreeSet<Slot>,
    uncopied: BTreeSet<Slot>,
}

#[derive(Clone)]
struct Hooks {
    address: Endpoint,
    hangs: bool,
    state: Arc<Mutex<Joiner>>,
}

impl Hooks {
    fn lock(&self) -> MutexGuard<'_, Joiner> {
        self.state.lock()
    }
}

impl Service for Hooks {
    fn address(&self) -> Endpoint {
        self.address.clone()
    }

    fn needs_probe(&self) -> bool {
        false
    }

    async fn prepare(&self, batch: &Batch, _: Option<&Source>) -> Result<(), Error> {
        while !self.lock().is_repaired {
            if !self.hangs {
                return Err("an injected failure".into());
            }
            sleep(POLL_INTERVAL).await;
        }
        self.lock().prepared.extend(&batch.slots);
        Ok(())
    }

    async fn gained(&self, batch: &Batch) -> Result<(), Error> {
        let mut state = self.lock();
        for slot in &batch.slots {
            state.gained.insert(*slot);
            if !state.prepared.contains(slot) {
                state.uncopied.insert(*slot);
            }
        }
        Ok(())
    }
}

fn add_node(world: &mut World<'_>, node: &str, hangs: bool) -> Hooks {
    let mut config = AgentConfig::new(
        world.dir().join(node),
        world.ring.clone(),
        NodeId::new(node).expect("a valid name"),
        net::endpoint(node),
        Zone::new("z1").expect("a valid name"),
        Weight::new(100).expect("a valid weight"),
        world.control(),
    );
    config.dial = net::client_dial();
    // Adaptive copy throttling reads the real clock, which would make runs nondeterministic.
    config.copy_limits.eases = false;
    let hooks = Hooks {
        address: net::endpoint(&format!("{node}-service")),
        hangs,
        state: Arc::default(),
    };
    let service = hooks.clone();
    world.sim.host(node, move || {
        let (config, service) = (config.clone(), service.clone());
        async move {
            // A simulated crash does not end the OS process, so the agent's file lock must be removed here.
            drop(std::fs::remove_file(config.dir.join("lock")));
            let sidecar = Sidecar::start_on(config, net::listen().await?, service)?;
            Err(sidecar.ended().await.into())
        }
    });
    hooks
}

/// Bootstraps the ring with n1, and requests the join of n2.
async fn operate(config: AdminConfig, ring: String, warm_up_ms: u64) -> turmoil::Result {
    let servers: Vec<_> = (1_u64..).zip(config.endpoints.clone()).collect();
    let admin = AdminClient::start(config)?;
    while !matches!(
        admin.init_cluster(servers.clone()).await,
        Ok(_) | Err(AdminError::Refused { .. })
    ) {
        sleep(POLL_INTERVAL).await;
    }
    let create = v1::CreateRingRequest {
        request_id: admin.request_id(),
        ring: ring.clone(),
        slot_bits: 4,
        kind: "cache".to_owned(),
        rf: 1,
        w: 1,
        r: 1,
        warm_up: Some(v1::WarmUp {
            limit_ms: Some(warm_up_ms),
            hit_ratio_permille: 0,
        }),
        ..Default::default()
    };
    while admin.create_ring(create.clone()).await.is_err() {
        sleep(POLL_INTERVAL).await;
    }
    let bootstrap = v1::FoundRingRequest {
        ring: ring.clone(),
        nodes: vec!["n1".to_owned()],
        ..Default::default()
    };
    while admin.found_ring(bootstrap.clone()).await.is_err() {
        sleep(POLL_INTERVAL).await;
    }
    let join = v1::JoinNodeRequest {
        ring,
        node: "n2".to_owned(),
        accept: true,
        ..Default::default()
    };
    while admin.join_node(join.clone()).await.is_err() {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Runs one seed on this thread. Even seeds have a hook that hangs, and odd ones a hook that fails.
///
/// # Errors
/// A slot has switched before its copy, or the join has not finished.
pub fn run(seed: u64, record: Record) -> Result<(), String> {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut world = World::new(seed, record);
    for _ in 0..3 {
        world.add_server();
    }
    add_node(&mut world, "n1", false);
    let joiner = add_node(&mut world, "n2", seed.is_multiple_of(2));
    let (config, ring) = (world.admin_config(), world.ring.to_string());
    let warm_up_ms = [1, 500, 2_000][(seed / 2 % 3) as usize];
    world.sim.host("operator", move || {
        operate(config.clone(), ring.clone(), warm_up_ms)
    });
    until(&mut world, SETTLE_WITHIN, "the warm-up", |world| {
        let transition = world.progress().transition;
        transition.is_some_and(|(_, step)| step >= Step::Copying)
    })?;
    let wait = |world: &mut World<'_>, time: Duration| {
        world.run_for(time).map_err(|error| error.to_string())
    };
    // The joiner has acknowledged the warm-up by then.
    wait(&mut world, Duration::from_millis(random.u64(300..600)))?;
    if let Some(leader) = world.leader().filter(|_| seed / 6 % 2 == 1) {
        let fault = Fault::Killed(leader);
        world.begin(&fault, &mut random);
        wait(&mut world, FAULT_TIME)?;
        world.end(&fault, &mut random);
    } else {
        world.crash("n2");
        wait(&mut world, FAULT_TIME)?;
        world.bounce("n2");
    }
    wait(&mut world, FAULT_TIME)?;
    joiner.lock().is_repaired = true;
    until(&mut world, SETTLE_WITHIN, "the switch", |_| {
        !joiner.lock().gained.is_empty()
    })?;
    let uncopied = std::mem::take(&mut joiner.lock().uncopied);
    if uncopied.is_empty() {
        return Ok(());
    }
    Err(format!(
        "NO-LOST-WRITE: slots {uncopied:?} switched before prepare had succeeded"
    ))
}
