//! How samples become loads.

use annulus_balance::{MAX_REPORTED_SLOTS, Plan, Sample};
use annulus_ring::{Handle, Slot};

use crate::cluster::Cluster;

/// Requests per second, by node.
fn loads(plan: &Plan) -> Vec<u64> {
    plan.nodes
        .iter()
        .map(|node| (node.before + 500) / 1000)
        .collect()
}

#[test]
fn truncation_keeps_the_costliest_slots_and_the_total() {
    let mut sample = Sample {
        slots: (0..1_000)
            .map(|slot| (Slot(slot), u64::from(slot)))
            .collect(),
        rest: 7,
        ..Sample::default()
    };
    sample.truncate();
    assert_eq!(sample.slots.len(), MAX_REPORTED_SLOTS);
    assert_eq!(sample.slots[0], (Slot(744), 744));
    assert_eq!(sample.rest, 7 + (0..744).sum::<u64>());
}

#[test]
fn each_round_replaces_half_of_the_estimate() {
    let mut cluster = Cluster::new(2, 4, 2, 0);
    assert_eq!(loads(&cluster.measure()), [800, 800]);
    cluster.multiply(0, 300);
    assert_eq!(loads(&cluster.measure()), [1_600, 800]);
    let plan = cluster.measure();
    assert_eq!(loads(&plan), [2_000, 800]);
    assert_eq!(
        (plan.nodes[0].share, plan.before_permille),
        (1_400_000, 1_429)
    );
    assert_eq!(cluster.balancer.rounds(), 3);
}

#[test]
fn the_rest_is_spread_over_the_slots_that_a_node_did_not_list() {
    let mut cluster = Cluster::new(2, 3, 2, 0);
    let sample = |slots, rest| Sample {
        window_ms: 1_000,
        slots,
        rest,
        ..Sample::default()
    };
    cluster
        .balancer
        .record(Handle(0), &sample(vec![(Slot(0), 700)], 300));
    cluster.balancer.record(Handle(1), &sample(vec![], 0));
    cluster.balancer.end_round(&cluster.table);
    cluster.set_owner(Slot(2), Handle(1));
    assert_eq!(loads(&cluster.balancer.plan(&cluster.ring())), [900, 100]);
}

#[test]
fn a_node_without_a_sample_keeps_its_estimate() {
    let mut cluster = Cluster::new(2, 4, 2, 0);
    cluster.fixed[1] = 50;
    cluster.measure();
    let sample = Sample {
        window_ms: 1_000,
        rest: 1_600,
        ..Sample::default()
    };
    cluster.balancer.record(Handle(0), &sample);
    for _ in 0..2 {
        cluster.balancer.end_round(&cluster.table);
        assert_eq!(loads(&cluster.balancer.plan(&cluster.ring())), [1_200, 850]);
    }
}

#[test]
fn a_move_at_any_time_in_a_round_leaves_the_estimates_right() {
    for samples_before in 0..=4 {
        let mut cluster = Cluster::new(4, 13, 3, 0);
        cluster.measure();
        (0..samples_before).for_each(|_| cluster.report());
        cluster.evacuate(0);
        (samples_before..4).for_each(|_| cluster.report());
        cluster.balancer.end_round(&cluster.table);
        let plan = cluster.balancer.plan(&cluster.ring());
        for (node, load) in loads(&plan).into_iter().enumerate() {
            let expected = cluster.owned(node).len() as u64 * 100;
            assert!(
                load.abs_diff(expected) <= expected / 50,
                "{samples_before}: {load}, not {expected}"
            );
        }
    }
}

#[test]
fn doubling_the_slots_starts_the_measurement_again() {
    let mut cluster = Cluster::new(4, 8, 3, 0);
    cluster.multiply(0, 300);
    cluster.measure();
    cluster.table = cluster.table.split().unwrap();
    assert_eq!(cluster.balancer.plan(&cluster.ring()).moves, []);
    cluster.balancer.end_round(&cluster.table);
    assert_eq!(cluster.balancer.rounds(), 0);
}
