//! A one-hour control-plane outage. Running clients keep routing, and restarted ones use their disk
//! cache.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::{
    layouts::Layouts,
    load::{ClientPlan, key},
    record::Record,
    world::World,
};

const OUTAGE: Duration = Duration::from_secs(3_600);
/// The interval at which each client program restarts.
const RESTART_INTERVAL: Duration = Duration::from_secs(300);
const PROGRAMS: usize = 3;
const LOOKUP_INTERVAL: Duration = Duration::from_millis(500);

/// Counters that the client programs update during the outage.
#[derive(Debug, Default)]
pub struct Seen {
    /// Lookups made.
    pub lookups: AtomicU64,
    /// Lookups that failed.
    pub failed: AtomicU64,
    /// Client restarts during the outage.
    pub restarts: AtomicU64,
}

/// A client program that looks keys up forever.
async fn program(plan: ClientPlan, dir: PathBuf, seen: Arc<Seen>) -> turmoil::Result {
    let client = plan.builder().cache_dir(dir).connect_lazy()?;
    // Only the first start waits here. Later starts find the cache file.
    client.ready(OUTAGE).await?;
    for at in 0..u32::MAX {
        let found = client.lookup(key(at).as_bytes()).is_ok();
        seen.lookups.fetch_add(1, Ordering::Relaxed);
        seen.failed.fetch_add(u64::from(!found), Ordering::Relaxed);
        tokio::time::sleep(LOOKUP_INTERVAL).await;
    }
    Ok(())
}

/// Bootstraps a ring, stops every server for an hour, and returns the lookup counters.
///
/// # Panics
/// If bootstrap times out or the simulation fails.
#[must_use]
pub fn an_hour(seed: u64) -> Arc<Seen> {
    let mut world = World::new(seed, Record::default());
    for _ in 0..3 {
        world.add_server();
        world.add_node();
    }
    world.add_operator(3, Layouts::default());
    let (seen, dir) = (Arc::new(Seen::default()), tempfile::tempdir());
    let dir = dir.expect("a directory");
    let mut programs = Vec::new();
    for id in 1..=PROGRAMS {
        let plan = world.client(id as u32);
        let (host, seen, dir) = (plan.host(), Arc::clone(&seen), dir.path().join(plan.host()));
        programs.push(host.clone());
        world.sim.host(host, move || {
            program(plan.clone(), dir.clone(), Arc::clone(&seen))
        });
    }
    let no_failure = "no simulated process fails";
    while seen.lookups.load(Ordering::Relaxed) < 10 * PROGRAMS as u64 {
        world.run_for(Duration::from_secs(1)).expect(no_failure);
        assert!(
            world.sim.elapsed() < Duration::from_secs(60),
            "the ring is not bootstrapped"
        );
    }
    // Count only lookups during the outage, not those from before the ring had owners.
    seen.lookups.store(0, Ordering::Relaxed);
    seen.failed.store(0, Ordering::Relaxed);
    for host in world.server_hosts().into_iter().chain(world.node_hosts()) {
        world.crash(&host);
    }
    world.crash("operator");
    let end = world.sim.elapsed() + OUTAGE;
    for host in programs.iter().cycle() {
        if world.sim.elapsed() >= end {
            break;
        }
        world
            .run_for(RESTART_INTERVAL / PROGRAMS as u32)
            .expect(no_failure);
        world.crash(host);
        world.bounce(host);
        seen.restarts.fetch_add(1, Ordering::Relaxed);
    }
    seen
}
