//! Short rounds at low request rates, where single samples are far from the true load.

use rand::RngExt as _;

use crate::cluster::Cluster;

/// 1,500 requests per second for 2 s.
const REQUESTS: u64 = 3_000;

fn noisy_round(cluster: &mut Cluster, samples: u64) -> usize {
    for _ in 0..samples {
        cluster.report_random(REQUESTS);
    }
    cluster.step().moves.len()
}

/// Checks the true skew after six plans and after each of the next four.
fn assert_balances(cluster: &mut Cluster, samples: u64, seed: u64) {
    let rounds: Vec<(u64, usize)> = (0..10)
        .map(|_| (noisy_round(cluster, samples), cluster.skew()))
        .map(|(moves, skew)| (skew, moves))
        .collect();
    // In a small table, one slot may alone exceed a share.
    let busiest = cluster.loads.iter().max().unwrap_or(&0) * 1000 * cluster.nodes.len() as u64;
    let goal = (busiest / cluster.loads.iter().sum::<u64>() + 100).max(1_150);
    assert!(
        rounds[5..].iter().all(|(skew, _)| *skew <= goal),
        "seed {seed}: {rounds:?}"
    );
}

#[test]
#[ignore = "long(cluster)"]
fn sampling_noise_moves_nothing_under_uniform_load() {
    for (nodes, rf, requests) in [
        (12, 3, REQUESTS),
        (12, 3, 300),
        (6, 1, REQUESTS),
        (120, 3, 5_000),
    ] {
        let mut cluster = Cluster::new(nodes, 12, rf, 0);
        for round in 0..100 {
            cluster.report_random(requests);
            assert_eq!(cluster.step().moves, [], "{nodes} nodes, round {round}");
        }
    }
}

#[test]
fn twelve_nodes_balance_zipf_in_six_short_rounds_and_again_after_the_hot_set_shifts() {
    for seed in 0..4 {
        let mut cluster = Cluster::new(12, [14, 8][seed as usize / 2], 3, seed);
        for _ in 0..2 {
            cluster.set_zipf(100_000);
            assert_balances(&mut cluster, 1 + seed % 2, seed);
        }
    }
}

#[test]
fn six_exclusive_nodes_balance_uneven_tenants_in_six_short_rounds() {
    for seed in 0..4 {
        let mut cluster = Cluster::new(6, 8, 1, seed);
        for _ in 0..2 {
            cluster.loads.fill(0);
            for _ in 0..200 {
                // A product of many random factors is log-normal, here with a sigma of about 1.2.
                let factors = (0..16).map(|_| cluster.rng.random_range(74..=135_u64));
                let load = factors.fold(100_000, |load, factor| load * factor * factor / 10_000);
                let slot = cluster.rng.random_range(0..cluster.loads.len());
                cluster.loads[slot] += load;
            }
            assert_balances(&mut cluster, 1, seed);
        }
    }
}

#[test]
fn a_steady_imbalance_within_the_noise_of_one_round_is_found() {
    let mut cluster = Cluster::new(12, 10, 3, 0);
    cluster.multiply(0, 116);
    for _ in 0..20 {
        noisy_round(&mut cluster, 1);
    }
    assert!(cluster.skew() <= 1_110, "{}", cluster.skew());
}
