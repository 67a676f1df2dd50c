//! Properties of generated rings. [`Cluster`] checks that every plan is legal and makes nothing worse.

use annulus_balance::Sample;
use annulus_ring::{Handle, Slot};
use rand::{RngExt as _, seq::IndexedRandom};

use crate::cluster::Cluster;

const SEEDS: u64 = 200;

fn generated(seed: u64) -> Cluster {
    let nodes = 2 + seed as usize % 11;
    let rf = (1 + seed % 3).min(nodes as u64) as u8;
    let mut cluster = Cluster::new(nodes, 2 + (seed % 7) as u8, rf, seed);
    cluster.set_zipf([3, 30, 1_000, 1_000][seed as usize % 4]);
    let rng = &mut cluster.rng;
    for (node, fixed) in cluster.nodes.iter_mut().zip(&mut cluster.fixed).skip(1) {
        node.weight = *[0, 30, 100, 100, 100, 100, 100, 400]
            .choose(rng)
            .unwrap_or(&0);
        node.receives = rng.random_ratio(9, 10);
        *fixed = rng.random_range(0..100_000) * u64::from(rng.random_ratio(1, 10));
    }
    cluster.pinned = cluster
        .table
        .slots()
        .filter(|_| rng.random_ratio(1, 20))
        .collect();
    cluster
}

#[test]
#[ignore = "long(cluster)"]
fn a_steady_load_settles_and_stays_settled() {
    for seed in 0..SEEDS {
        let mut cluster = generated(seed);
        cluster.run(50);
        assert_eq!(cluster.run(10), 0, "seed {seed}");
    }
}

#[test]
fn equal_samples_give_equal_plans() {
    for seed in 0..30 {
        let (mut first, mut second) = (generated(seed), generated(seed));
        for _ in 0..5 {
            assert_eq!(first.round(), second.round(), "seed {seed}");
        }
    }
}

#[test]
fn plans_stay_legal_while_the_load_and_the_members_change() {
    for seed in 0..SEEDS {
        let mut cluster = generated(seed);
        for _ in 0..15 {
            let node = cluster.rng.random_range(0..cluster.nodes.len());
            match cluster.rng.random_range(0..6) {
                0 => cluster.set_zipf(100),
                1 => cluster.nodes[node].receives ^= true,
                2 => cluster.latency_us[node] = 50_000,
                3 if !cluster.copies => cluster.evacuate(node),
                _ => {}
            }
            cluster.round();
        }
    }
}

#[test]
fn extreme_samples_and_weights_cause_no_panic_and_no_illegal_move() {
    const EXTREMES: [u64; 7] = [0, 0, 1, 2_000, 1 << 32, u64::MAX - 1, u64::MAX];
    for seed in 0..SEEDS {
        let mut cluster = generated(seed);
        if seed % 2 == 0 {
            for node in &mut cluster.nodes {
                node.weight = *[0, 1, 1_000_000, u32::MAX]
                    .choose(&mut cluster.rng)
                    .unwrap();
            }
        }
        for _ in 0..6 {
            for _ in 0..cluster.rng.random_range(0..12) {
                let node = *[0, 0, 1, 1, 2, 500, u16::MAX]
                    .choose(&mut cluster.rng)
                    .unwrap();
                let listed = *[0, 3, 300].choose(&mut cluster.rng).unwrap();
                let mut any = || *EXTREMES.choose(&mut cluster.rng).unwrap();
                let sample = Sample {
                    window_ms: any(),
                    slots: (0..listed).map(|_| (Slot(any() as u32), any())).collect(),
                    rest: any(),
                    fixed: any(),
                    requests: any(),
                    busy_us: any(),
                };
                cluster.balancer.record(Handle(node), &sample);
            }
            cluster.step();
            let slots =
                [0, 0, u32::MAX].map(|slot| (Slot(slot), [Handle(1), Handle(900)][..].into()));
            assert_eq!(
                cluster.balancer.spread(&cluster.ring(), slots.into()).len(),
                1
            );
        }
    }
}
