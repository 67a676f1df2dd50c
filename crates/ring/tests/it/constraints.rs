//! Pins, hard zone spread, replication factors, slot doubling and the cost of planning.

use crate::common::*;
use annulus_ring::{
    Handle, Slot, SlotTable,
    place::{
        self, AssignError, MAX_STEPS, Pin, Rules, ZoneSpread, check_pins, even_owners, shortfall,
    },
};
use proptest::{prelude::*, sample::Index};

fn pin(slot: u32, handle: u16) -> Pin {
    Pin {
        slot: Slot(slot),
        handle: Handle(handle),
    }
}

fn pinned(pins: &[Pin]) -> Rules {
    Rules {
        pins: pins.to_vec(),
        ..Rules::default()
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn pins_are_honoured_and_the_rest_is_balanced(
        zones in 1..=4_u8,
        per_zone in 2..=4_u16,
        rf in 1..=7_u8,
        pins in prop::collection::vec((0..64_u32, any::<Index>()), 0..20),
        grown in any::<bool>(),
    ) {
        let mut specs = equal(zones, per_zone);
        let before = bootstrapped(6, rf, &specs);
        if grown {
            specs.push((specs.len() as u16, 0, 1));
        }
        // A single pin per slot can always be satisfied.
        let mut pins: Vec<_> = pins.iter().map(|(slot, node)| pin(*slot, specs[node.index(specs.len())].0)).collect();
        pins.sort_unstable();
        pins.dedup_by_key(|pin| pin.slot);
        let rules = pinned(&pins);
        let after = place::assign(&before, &candidates(&specs), &rules).unwrap();
        for pin in &pins {
            prop_assert!(after.table.list(pin.slot).contains(&pin.handle), "{:?}", pin);
        }
        let short = shortfall(&after.table, &candidates(&specs));
        prop_assert_eq!((short.unspread, short.short > 0), (0, specs.len() < usize::from(rf)));
        prop_assert!(after.steps < MAX_STEPS);
        // A second run changes nothing, and without pins the result equals that of `assign`.
        prop_assert_eq!(&place::assign(&after.table, &candidates(&specs), &rules).unwrap().table, &after.table);
        if pins.is_empty() {
            prop_assert_eq!(&after.table, &assign(&before, &specs));
        }
    }

    #[test]
    fn hard_zone_spread_never_puts_two_replicas_in_one_zone(
        sizes in prop::collection::vec(1..=4_u16, 1..=5),
        rf in 1..=7_u8,
    ) {
        let zones = (0..).zip(&sizes).flat_map(|(zone, size)| vec![zone; usize::from(*size)]);
        let specs: Vec<Spec> = (0..).zip(zones).map(|(at, zone)| (at, zone, 1)).collect();
        let rules = Rules { spread: ZoneSpread::Hard, ..Rules::default() };
        // Start both from an empty table and from one that may have two replicas in a zone.
        for before in [SlotTable::empty(5, rf), bootstrapped(5, rf, &specs)] {
            let table = place::assign(&before, &candidates(&specs), &rules).unwrap().table;
            for slot in table.slots() {
                let mut found = zones_of(table.list(slot), &specs);
                prop_assert_eq!(found.len(), sizes.len().min(rf.into()));
                found.dedup();
                prop_assert_eq!(found.len(), table.list(slot).len(), "slot {}", slot);
            }
        }
    }

    #[test]
    fn doubling_the_slots_keeps_every_keys_replicas(
        nodes in 1..=9_u16,
        rf in 1..=7_u8,
        bits in 1..=6_u8,
        hashes in prop::collection::vec(any::<u64>(), 20),
    ) {
        let specs = equal(3, nodes);
        let table = bootstrapped(bits, rf, &specs);
        let split = table.split().unwrap();
        for hash in hashes.into_iter().chain([0, u64::MAX]) {
            prop_assert_eq!(split.list(Slot::of(hash, bits + 1)), table.list(Slot::of(hash, bits)));
        }
    }
}

#[test]
fn an_unsatisfiable_pin_is_rejected() {
    let specs = equal(3, 2);
    let table = bootstrapped(4, 3, &specs);
    let refused = |pins: &[Pin]| {
        let mut drained = specs.clone();
        drained.push((6, 0, 0));
        place::assign(&table, &candidates(&drained), &pinned(pins)).unwrap_err()
    };
    for pins in [
        &[pin(16, 0)][..],
        &[pin(0, 7)],
        &[pin(0, 6)],
        &[pin(0, 0), pin(0, 3)],
    ] {
        let last = pins[pins.len() - 1];
        let expected = AssignError::Pin {
            slot: last.slot,
            handle: last.handle.0,
        };
        assert_eq!(refused(pins), expected);
        assert!(
            expected.to_string().contains("cannot be pinned to"),
            "{expected}"
        );
    }
    // One pin in each of the three zones is allowed.
    let all = [pin(0, 0), pin(0, 1), pin(0, 5)];
    let table = place::assign(&table, &candidates(&specs), &pinned(&all))
        .unwrap()
        .table;
    let mut found = list(&table, 0);
    found.sort_unstable();
    assert_eq!(found, [0, 1, 5]);
}

#[test]
fn a_table_with_the_maximum_slot_count_cannot_double() {
    assert_eq!(SlotTable::empty(20, 1).split(), None);
}

/// Counts steps instead of measuring time. A plan that took minutes would examine millions of rows.
#[test]
fn planning_a_large_ring_takes_a_linear_number_of_steps() {
    let mut specs = equal(3, 100);
    let before = bootstrapped(14, 3, &specs);
    let mut plan = |change: &dyn Fn(&mut Vec<Spec>)| {
        change(&mut specs);
        place::assign(&before, &candidates(&specs), &Rules::default())
            .unwrap()
            .steps
    };
    // A join or a drain needs only direct moves between two nodes. The search for rebalancing that adds no
    // move visits each replica at most once.
    let replicas = 3 << 14;
    for change in [
        plan(&|specs| specs.push((300, 0, 1))),
        plan(&|specs| {
            specs.remove(7);
        }),
    ] {
        assert!(change <= replicas, "{change} rows");
    }
    // Change every weight and remove 20 nodes at once.
    let steps = plan(&|specs| {
        for (at, spec) in specs.iter_mut().enumerate() {
            spec.2 = 1 + at as u32 % 5;
        }
        specs.drain(20..40);
    });
    assert!(steps <= 2 * replicas, "{steps} rows");
}

#[test]
fn a_pinned_owner_gets_its_slots_and_other_owners_stay_balanced() {
    let specs = equal(3, 2);
    let before = bootstrapped(5, 3, &specs);
    let owners: Vec<Pin> = (0..8).map(|slot| pin(slot, 4)).collect();
    let rules = Rules {
        owners: owners.clone(),
        ..Rules::default()
    };
    // The pinned node joins every replica set, but becomes the owner only where the old owner left.
    let mut table = place::assign(&before, &candidates(&specs), &rules)
        .unwrap()
        .table;
    for slot in (0..8).map(Slot) {
        assert!(table.list(slot).contains(&Handle(4)), "slot {slot}");
        let old = before.list(slot)[0];
        if table.list(slot).contains(&old) {
            assert_eq!(table.list(slot)[0], old);
        }
    }
    let mut rounds = 0;
    loop {
        let hand_overs = even_owners(&table, &candidates(&specs), &owners);
        if hand_overs.is_empty() {
            break;
        }
        rounds += 1;
        assert!(rounds < 10, "evening comes to an end");
        for (slot, successor) in hand_overs {
            let mut list = table.list(slot).to_vec();
            let at = list.iter().position(|handle| *handle == successor).unwrap();
            list[..=at].rotate_right(1);
            table.set(slot, &list);
        }
    }
    let mut owned = [0; 6];
    for slot in table.slots() {
        owned[table.list(slot)[0].index()] += 1;
        assert!(
            slot.0 >= 8 || table.list(slot)[0] == Handle(4),
            "slot {slot}"
        );
    }
    assert!(owned[4] >= 8, "{owned:?}");
    let others = [0, 1, 2, 3, 5].map(|at| owned[at]);
    let (least, most) = (others.iter().min().unwrap(), others.iter().max().unwrap());
    assert!(most - least <= 1, "{owned:?}");

    // When the owner leaves, the pinned member succeeds it immediately.
    let first: Vec<Pin> = vec![pin(0, table.list(Slot(0))[2].0)];
    let leaver = usize::from(table.list(Slot(0))[0].0);
    let mut left = specs.clone();
    left[leaver].2 = 0;
    let rules = Rules {
        owners: first.clone(),
        ..Rules::default()
    };
    let after = place::assign(&table, &candidates(&left), &rules)
        .unwrap()
        .table;
    assert_eq!(after.list(Slot(0))[0], first[0].handle);
}

#[test]
fn pinning_two_owners_to_one_slot_is_rejected() {
    let specs = equal(3, 2);
    let rules = Rules {
        owners: vec![pin(3, 0), pin(3, 1)],
        ..Rules::default()
    };
    let refused = check_pins(4, 3, &candidates(&specs), &rules).unwrap_err();
    let expected = AssignError::Pin {
        slot: Slot(3),
        handle: 1,
    };
    assert_eq!(refused, expected);
    let twice = Rules {
        owners: vec![pin(3, 0), pin(3, 0)],
        ..Rules::default()
    };
    assert_eq!(check_pins(4, 3, &candidates(&specs), &twice), Ok(()));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn changing_rf_adds_or_drops_replicas_with_few_other_moves(
        zones in 1..=4_u8,
        per_zone in 2..=4_u16,
        from in 2..=7_u8,
        to in 2..=7_u8,
    ) {
        let specs = equal(zones, per_zone);
        let before = bootstrapped(6, from, &specs);
        let rules = Rules { rf: Some(to), ..Rules::default() };
        let after = place::assign(&before, &candidates(&specs), &rules).unwrap().table;
        prop_assert_eq!(after.rf(), to);
        let length = usize::from(to).min(specs.len());
        let short = shortfall(&after, &candidates(&specs));
        prop_assert_eq!((short.unspread, short.short > 0), (0, specs.len() < usize::from(to)));
        let (mut gained, mut lost) = (0, 0);
        for slot in after.slots() {
            let (old, new) = (before.list(slot), after.list(slot));
            prop_assert_eq!(new.len(), length);
            prop_assert!(old.contains(&new[0]), "a gainer first in slot {}", slot);
            gained += new.iter().filter(|handle| !old.contains(handle)).count();
            lost += old.iter().filter(|handle| !new.contains(handle)).count();
        }
        // Besides growing or shrinking the replica sets, the assigner moves some replicas for balance.
        // This is not optimal, because it picks the replica to drop slot by slot: from rf 5 to 4 on four
        // zones of four nodes, 27 of 64 slots moved, where a global flow would move none.
        let (more, fewer) = (replicas_to_add(length, &before), replicas_to_drop(length, &before));
        let slack = specs.len().max((more + fewer) / 2);
        prop_assert!(gained <= more + slack && lost <= fewer + slack, "{} {}", gained, lost);
    }
}

/// How many replicas must be added to bring every replica set up to `length`.
fn replicas_to_add(length: usize, before: &SlotTable) -> usize {
    let missing = |slot| length.saturating_sub(before.list(slot).len());
    before.slots().map(missing).sum()
}

/// How many replicas must be dropped to bring every replica set down to `length`.
fn replicas_to_drop(length: usize, before: &SlotTable) -> usize {
    let over = |slot: Slot| before.list(slot).len().saturating_sub(length);
    before.slots().map(over).sum()
}
