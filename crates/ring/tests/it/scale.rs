//! The assigner on rings of realistic size.

use crate::common::*;

#[test]
fn a_ring_of_120_nodes_is_balanced_and_a_join_moves_the_minimum() {
    let specs = equal(3, 40);
    let before = bootstrapped(14, 3, &specs);
    let fair = (1 << 14) * 3 / 120;
    assert!(
        replicas(&before)
            .values()
            .all(|count| count.abs_diff(fair) <= 1)
    );
    let fair = (1 << 14) / 120;
    assert!(
        owners(&before)
            .values()
            .all(|count| count.abs_diff(fair) <= 1)
    );

    let mut grown = specs.clone();
    grown.push((120, 0, 1));
    let after = assign(&before, &grown);
    assert_eq!(
        moved(&before, &after),
        (1 << 14) / 41,
        "its share of its zone"
    );
    assert_eq!(owners(&before), owners(&after), "a join hands nothing over");
}

#[test]
fn each_node_shares_slots_with_every_other_node() {
    // Otherwise a failed node's load would fall on only a few nodes, and a joining node might find only
    // owners to replace.
    let table = bootstrapped(10, 2, &equal(1, 8));
    let mut pairs = std::collections::BTreeMap::new();
    for slot in table.slots() {
        *pairs
            .entry((table.list(slot)[0], table.list(slot)[1]))
            .or_insert(0_u32) += 1;
    }
    let (pairs, fair) = (pairs, 1_024 / (8 * 7));
    assert_eq!(pairs.len(), 8 * 7);
    assert!(
        pairs
            .values()
            .all(|count| (fair / 3..fair * 3).contains(count)),
        "{pairs:?}"
    );
}
