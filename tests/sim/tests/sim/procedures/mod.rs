//! Server changes and restores, under load, ring changes and faults.
//!
//! `ANNULUS_SIM_SEEDS` sets the number of seeds per test. `ANNULUS_SIM_SEED` replays one, with the
//! logs that `RUST_LOG` selects.

mod archive;
mod cluster;
mod restore;
mod servers;

use cluster::Cluster;

/// Runs `procedure` on a new cluster for each seed, and checks the history.
fn simulate(procedure: fn(&mut Cluster)) {
    let setting = |name| {
        std::env::var(name)
            .ok()
            .map(|text| text.parse::<u64>().unwrap())
    };
    let seeds = match setting("ANNULUS_SIM_SEED") {
        Some(seed) => {
            annulus_sim::logs::print();
            seed..=seed
        }
        None => 1..=setting("ANNULUS_SIM_SEEDS").unwrap_or(1),
    };
    let fails = |&seed: &u64| {
        // A new thread resets the product's thread-local state.
        let run = std::thread::spawn(move || {
            println!("ANNULUS_SIM_SEED={seed}");
            let mut cluster = Cluster::start(seed);
            procedure(&mut cluster);
            cluster.check();
        });
        run.join().is_err()
    };
    let failed: Vec<_> = seeds.filter(fails).collect();
    assert!(failed.is_empty(), "seeds {failed:?} failed");
}
