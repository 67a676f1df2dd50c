//! Primary rebalancing as the control plane runs it: apply some of the proposed handovers, then
//! recompute.

use std::collections::BTreeMap;

use annulus_ring::{Candidate, Handle, List, Slot, SlotTable, Weight, place};
use proptest::prelude::*;

const BITS: u8 = 4;
const NODES: u16 = 5;

fn candidates(weights: &[u32]) -> Vec<Candidate> {
    let candidate = |(handle, weight): (u16, &u32)| Candidate {
        handle: Handle(handle),
        zone: format!("z{}", handle % 3).parse().unwrap(),
        weight: Weight::new(*weight).unwrap(),
    };
    (0..).zip(weights).map(candidate).collect()
}

fn table(lists: &[Vec<u16>]) -> SlotTable {
    let rf = u8::try_from(lists[0].len()).unwrap();
    let mut table = SlotTable::empty(BITS, rf);
    for (slot, list) in (0..).zip(lists) {
        let handles: Vec<Handle> = list.iter().copied().map(Handle).collect();
        table.set(Slot(slot), &List::from(&handles[..]));
    }
    table
}

/// The batch for the first (owner, successor) pair.
fn first_batch(table: &SlotTable, candidates: &[Candidate]) -> Vec<(Slot, Handle)> {
    let moves = place::even_owners(table, candidates, &[]);
    let mut by_pair: BTreeMap<(Handle, Handle), Vec<(Slot, Handle)>> = BTreeMap::new();
    for (slot, to) in &moves {
        let pair = (table.list(*slot)[0], *to);
        by_pair.entry(pair).or_default().push((*slot, *to));
    }
    by_pair.into_values().next().unwrap_or_default()
}

fn hand_over(table: &mut SlotTable, batch: &[(Slot, Handle)]) {
    for (slot, to) in batch {
        let mut list = List::from(table.list(*slot));
        let at = list.iter().position(|handle| handle == to).unwrap();
        list[..=at].rotate_right(1);
        table.set(*slot, &list);
    }
}

/// Regression test: one slot moved back and forth between two nodes forever, because each proposal
/// swapped it for another slot without improving the balance.
#[test]
fn primary_rebalancing_never_swaps_slots_between_two_nodes() {
    let lists = [
        [4, 0],
        [1, 2],
        [0, 4],
        [2, 1],
        [3, 1],
        [0, 4],
        [3, 1],
        [2, 0],
        [3, 4],
        [2, 0],
        [3, 1],
        [2, 0],
        [3, 1],
        [0, 4],
        [2, 4],
        [3, 1],
    ];
    let lists: Vec<Vec<u16>> = lists.iter().map(|list| list.to_vec()).collect();
    let table = table(&lists);
    let moves = place::even_owners(&table, &candidates(&[100; 5]), &[]);
    assert!(!moves.is_empty());
    for (slot, to) in &moves {
        let back = moves
            .iter()
            .any(|(other, then)| table.list(*other)[0] == *to && *then == table.list(*slot)[0]);
        assert!(
            !back,
            "{slot} goes to {to:?} and another range comes back: {moves:?}"
        );
    }
}

/// Applies the first batch of each proposal, and returns whether the proposals end in time. Each slot
/// should move about once, because every extra handover seals it for no benefit.
fn terminates(lists: &[Vec<u16>], weights: &[u32]) -> bool {
    let (candidates, mut table) = (candidates(weights), table(lists));
    (0..=2 << BITS).any(|_| {
        let batch = first_batch(&table, &candidates);
        hand_over(&mut table, &batch);
        batch.is_empty()
    })
}

#[test]
fn two_nodes_of_equal_weight_do_not_pass_a_spare_slot_back_and_forth() {
    let owners = [3, 1, 0, 0, 0, 0, 2, 2, 3, 3, 0, 0, 1, 0, 3, 4];
    let others = [4, 3, 1, 1, 1, 3, 4, 3, 4, 4, 3, 1, 2, 2, 2, 3];
    let lists: Vec<_> = owners
        .into_iter()
        .zip(others)
        .map(|(a, b)| vec![a, b])
        .collect();
    assert!(terminates(&lists, &[100, 50, 50, 200, 200]));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(2_000) })]

    #[test]
    #[ignore = "slow"]
    fn primary_rebalancing_terminates_when_applied_batch_by_batch(
        lists in (2..4_usize).prop_flat_map(|rf| {
            let nodes: Vec<u16> = (0..NODES).collect();
            prop::collection::vec(Just(nodes).prop_shuffle(), 1 << BITS).prop_map(move |lists| {
                lists.into_iter().map(|list| list[..rf].to_vec()).collect::<Vec<_>>()
            })
        }),
        weights in prop::collection::vec(prop::sample::select(vec![50, 100, 200]), usize::from(NODES)),
    ) {
        prop_assert!(terminates(&lists, &weights));
    }
}
