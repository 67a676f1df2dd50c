//! What the planner does in specific situations.

use std::collections::BTreeSet;

use annulus_balance::MAX_MOVES;
use annulus_ring::{Handle, List, Slot};

use crate::cluster::Cluster;

fn assert_even(ratios: &[u64]) {
    assert!(
        ratios.iter().all(|ratio| (890..=1_110).contains(ratio)),
        "{ratios:?}"
    );
}

#[test]
fn a_node_starts_above_110_percent_and_stops_at_105() {
    let mut cluster = Cluster::new(12, 12, 3, 0);
    cluster.multiply(0, 110);
    assert!(!cluster.measure().is_uneven);
    assert_eq!(cluster.run(5), 0);
    cluster.multiply(0, 106);
    assert!(cluster.measure().is_uneven);
    cluster.run(5);
    assert!(
        (1_040..=1_085).contains(&cluster.skew()),
        "{}",
        cluster.skew()
    );
}

#[test]
fn a_round_moves_one_percent_of_the_slots_or_eight() {
    for (bits, budget) in [(6, 8), (12, 40)] {
        let mut cluster = Cluster::new(2, bits, 2, 0);
        cluster.multiply(0, 1_000);
        assert_eq!(cluster.round().moves.len(), budget);
    }
}

#[test]
fn a_moved_slot_stays_for_five_rounds() {
    let mut cluster = Cluster::new(4, 8, 1, 0);
    cluster.multiply(0, 200);
    let moved: BTreeSet<Slot> = cluster.round().moves.iter().map(|step| step.slot).collect();
    for slot in &moved {
        cluster.set_owner(*slot, Handle(0));
        cluster.loads[slot.index()] *= 2;
    }
    for round in 1..=6 {
        let moves_again = cluster
            .measure()
            .moves
            .iter()
            .any(|step| moved.contains(&step.slot));
        assert_eq!(moves_again, round == 6, "round {round}");
    }
}

#[test]
fn shares_follow_weights_and_a_node_of_weight_0_owns_nothing() {
    for rf in [1, 3] {
        let mut cluster = Cluster::new(4, 8, rf, 0);
        cluster.nodes[0].weight = 0;
        cluster.nodes[1].weight = 200;
        cluster.run(20);
        assert_eq!(cluster.owned(0), []);
        assert_even(&cluster.ratios()[1..]);
    }
}

#[test]
fn replica_reads_stay_on_their_node_and_displace_its_slots() {
    let mut cluster = Cluster::new(4, 8, 3, 0);
    cluster.fixed[0] = 4_000;
    cluster.run(8);
    assert_even(&cluster.ratios());
    assert!(cluster.owned(0).len() < 45);
}

#[test]
fn the_other_nodes_are_balanced_around_a_slot_that_exceeds_a_share() {
    let mut cluster = Cluster::new(8, 8, 3, 0);
    cluster.multiply(1, 200);
    cluster.loads[0] = 50_000;
    cluster.run(12);
    let plan = cluster.round();
    assert_eq!(
        (cluster.owner(Slot(0)), plan.moves.len(), plan.is_uneven),
        (0, 0, false)
    );
    assert!(
        plan.before_permille * 100 <= plan.bound_permille * 103,
        "{plan:?}"
    );
    let others = &cluster.ratios()[1..];
    let mean = others.iter().sum::<u64>() / 7;
    assert!(
        others.iter().all(|ratio| ratio * 100 <= mean * 111),
        "{others:?}"
    );
}

#[test]
fn slots_without_load_are_not_moved_around_a_few_hot_ones() {
    for rf in [1, 3] {
        let mut cluster = Cluster::new(5, 14, rf, 0);
        cluster.copies = rf == 1;
        cluster.loads.fill(0);
        for rank in 1..=100_u64 {
            cluster.loads[rank as usize * 131] = 1_000_000 / rank.pow(3);
        }
        let moves = cluster.run(10);
        assert!(moves <= 60, "rf {rf}: {moves}");
    }
}

#[test]
fn a_hot_slot_moves_to_a_node_that_is_large_enough_for_it() {
    let mut cluster = Cluster::new(4, 6, 1, 0);
    cluster.nodes[3].weight = 500;
    cluster.loads[0] = 6_000;
    cluster.run(12);
    assert_eq!(cluster.owner(Slot(0)), 3);
    assert!(cluster.skew() <= 1_110, "{:?}", cluster.ratios());
}

#[test]
fn two_hot_slots_on_one_node_are_separated() {
    let mut cluster = Cluster::new(8, 8, 3, 0);
    cluster.loads[0] = 50_000;
    cluster.loads[8] = 30_000;
    cluster.round();
    assert_ne!(cluster.owner(Slot(0)), cluster.owner(Slot(8)));
}

#[test]
fn pinned_load_is_reported_as_the_bound() {
    let mut cluster = Cluster::new(4, 8, 3, 0);
    cluster.multiply(0, 300);
    cluster.pinned.extend(cluster.owned(0));
    let plan = cluster.round();
    assert_eq!((plan.moves.len(), plan.bound_permille), (0, 2_000));
}

#[test]
fn a_restarted_node_is_refilled_in_a_round_or_two_even_on_an_idle_ring() {
    for (nodes, bits, load, rounds) in [
        (12, 14, 100, 1),
        (12, 14, 0, 1),
        (3, 14, 100, 2),
        (5, 4, 0, 1),
    ] {
        let mut cluster = Cluster::new(nodes, bits, 3, 0);
        cluster.loads.fill(load);
        cluster.run(2);
        // The second restart finds the slots still cooling down.
        for _ in 0..2 {
            cluster.evacuate(0);
            cluster.run(rounds);
            let expected = (cluster.table.slot_count() / nodes) * 9 / 10;
            assert!(
                cluster.owned(0).len() >= expected,
                "{nodes} nodes: {}",
                cluster.owned(0).len()
            );
        }
    }
}

#[test]
fn a_refill_stops_at_the_most_moves_of_a_plan() {
    let mut cluster = Cluster::new(3, 14, 3, 0);
    cluster.evacuate(0);
    assert_eq!(cluster.round().moves.len(), MAX_MOVES);
}

#[test]
fn a_node_in_maintenance_receives_nothing_and_causes_no_moves() {
    let mut cluster = Cluster::new(3, 8, 3, 0);
    cluster.evacuate(0);
    cluster.nodes[0].receives = false;
    cluster.run(3);
    assert_eq!(cluster.run(10), 0);
    assert!(!cluster.round().is_uneven);
}

#[test]
fn a_slow_node_is_not_refilled_until_five_rounds_have_passed() {
    let mut cluster = Cluster::new(4, 8, 3, 0);
    cluster.multiply(0, 20);
    cluster.latency_us[0] = 20_000;
    for _ in 0..5 {
        let plan = cluster.round();
        assert!(plan.nodes[0].is_slow && plan.moves.is_empty(), "{plan:?}");
        cluster.latency_us[0] = 500;
    }
    assert!(
        cluster
            .round()
            .moves
            .iter()
            .any(|step| step.to == Handle(0))
    );
}

#[test]
fn a_difference_of_microseconds_does_not_make_a_node_slow() {
    let mut cluster = Cluster::new(4, 8, 3, 0);
    cluster.latency_us = vec![900, 20, 20, 20];
    assert!(!cluster.round().nodes[0].is_slow);
}

#[test]
fn load_below_ten_requests_per_second_per_node_is_not_followed() {
    let mut cluster = Cluster::new(4, 8, 3, 0);
    cluster.loads.fill(0);
    for slot in cluster.owned(0).into_iter().take(39) {
        cluster.loads[slot.index()] = 1;
    }
    let plan = cluster.round();
    assert!(plan.is_idle && plan.moves.is_empty(), "{plan:?}");
    cluster.loads[0] += 1;
    assert!(!cluster.round().is_idle);
}

#[test]
fn a_short_lull_undoes_nothing_and_a_long_one_restores_the_weights() {
    let mut cluster = Cluster::new(4, 8, 3, 0);
    cluster.multiply(0, 400);
    cluster.run(12);
    assert!(cluster.owned(0).len() < 35);
    let busy = std::mem::replace(&mut cluster.loads, vec![0; 256]);
    assert_eq!(cluster.run(10), 0);
    cluster.loads = busy;
    assert_eq!(cluster.run(2), 0);
    cluster.loads.fill(0);
    cluster.run(80);
    cluster.loads.fill(1);
    assert_even(&cluster.ratios());
}

#[test]
fn spreading_follows_the_load_or_the_weights_if_nothing_is_measured() {
    let evacuate = |cluster: &mut Cluster| {
        let candidates = |slot| (slot, List::from(&cluster.table.list(slot)[1..]));
        let slots: Vec<_> = cluster.owned(0).into_iter().rev().map(candidates).collect();
        let owners = cluster.balancer.spread(&cluster.ring(), slots);
        assert_eq!(
            owners.iter().map(|(slot, _)| *slot).collect::<Vec<_>>(),
            cluster.owned(0)
        );
        for (slot, owner) in owners {
            cluster.set_owner(slot, owner);
        }
    };
    let mut cluster = Cluster::new(3, 8, 3, 0);
    cluster.nodes[1].weight = 150;
    evacuate(&mut cluster);
    assert_eq!((cluster.owned(1).len(), cluster.owned(2).len()), (154, 102));

    let mut cluster = Cluster::new(3, 8, 3, 0);
    cluster.multiply(1, 150);
    cluster.measure();
    evacuate(&mut cluster);
    let ratios = cluster.ratios();
    assert!(ratios[1].abs_diff(ratios[2]) < 30, "{ratios:?}");
}

#[test]
fn spreading_uses_a_slow_node_only_as_the_last_resort() {
    let mut cluster = Cluster::new(3, 4, 3, 0);
    cluster.multiply(1, 10);
    cluster.latency_us[1] = 50_000;
    cluster.measure();
    let list = |handles: &[u16]| handles.iter().copied().map(Handle).collect();
    let slots = vec![
        (Slot(0), list(&[1, 2])),
        (Slot(3), list(&[1])),
        (Slot(6), list(&[])),
    ];
    let owners = cluster.balancer.spread(&cluster.ring(), slots);
    assert_eq!(owners, [(Slot(0), Handle(2)), (Slot(3), Handle(1))]);
}
