//! Well-known consistent-hashing pitfalls, for the slots layout.

use std::sync::Arc;

use crate::common::*;
use annulus_ring::{
    AssignError, Handle, Lookup, LookupError, NameError, Slot, SlotTable, SnapshotError, Token,
    TokenRange, Weight, Zone,
    node::MAX_WEIGHT,
    place::{self, shortfall},
    placement::{diff, movement},
};

fn try_assign(
    table: &SlotTable,
    candidates: &[place::Candidate],
) -> Result<SlotTable, AssignError> {
    Ok(place::assign(table, candidates, &place::Rules::default())?.table)
}

/// Ten nodes of mixed weights in three zones give the same table in any order.
#[test]
fn node_order_does_not_affect_the_slot_table() {
    let specs: Vec<Spec> = (0..10)
        .map(|at| (at, (at % 3) as u8, 1 + u32::from(at) % 4))
        .collect();
    let expected = bootstrapped(10, 3, &specs);
    let mut order = specs.clone();
    order.reverse();
    assert_eq!(bootstrapped(10, 3, &order), expected);
    for shuffle in 1..=20 {
        // A deterministic shuffle.
        order.swap(shuffle * 7 % 10, shuffle * 3 % 10);
        order.rotate_left(shuffle % 10);
        assert_eq!(bootstrapped(10, 3, &order), expected, "shuffle {shuffle}");
    }
    // A later change also depends only on the current table and the set of nodes.
    let fewer: Vec<Spec> = specs.iter().copied().filter(|spec| spec.0 != 4).collect();
    let without = assign(&expected, &fewer);
    order.retain(|spec| spec.0 != 4);
    assert_eq!(assign(&expected, &order), without);
    assert_eq!(assign(&without, &specs), assign(&without, &specs));
}

/// Two processes that list the members in opposite orders must route alike.
#[test]
fn member_order_does_not_affect_key_lookups() {
    let specs = equal(3, 3);
    let mut reversed = specs.clone();
    reversed.reverse();
    let (a, b) = (
        lookup(bootstrapped(10, 3, &specs), &specs),
        lookup(bootstrapped(10, 3, &reversed), &reversed),
    );
    for key in 0..10_000_u32 {
        let key = key.to_le_bytes();
        assert_eq!(
            a.route(&key).unwrap().handles(),
            b.route(&key).unwrap().handles()
        );
    }
}

/// A node of weight 0 holds nothing, and all weights 0 is an error.
#[test]
fn a_node_of_weight_zero_holds_no_slots() {
    let specs = [(0, 0, 1), (1, 1, 1), (2, 2, 1), (3, 0, 0)];
    let table = bootstrapped(8, 3, &specs);
    assert_eq!(replicas(&table).get(&3), None);

    let nobody = [(0, 0, 0), (1, 1, 0), (2, 2, 0)];
    let refused = try_assign(&table, &candidates(&nobody));
    assert_eq!(refused, Err(AssignError::NoEligibleNode));
    assert_eq!(try_assign(&table, &[]), Err(AssignError::NoEligibleNode));
    assert!(Weight::new(MAX_WEIGHT).is_some() && Weight::new(MAX_WEIGHT + 1).is_none());
}

#[test]
fn lowering_a_weight_to_zero_moves_all_its_slots_away() {
    let table = bootstrapped(8, 2, &[(0, 0, 1), (1, 0, 1), (2, 0, 1)]);
    let table = assign(&table, &[(0, 0, 1), (1, 0, 1), (2, 0, 0)]);
    assert_eq!(replicas(&table).get(&2), None);
    assert_eq!(replicas(&table)[&0], 256);
}

/// With weights 1 and 1,000,000, the small node may hold nothing.
#[test]
fn weights_of_one_and_a_million_give_proportional_shares() {
    let table = bootstrapped(14, 1, &[(0, 0, 1), (1, 0, 1_000_000)]);
    assert_eq!(replicas(&table).values().sum::<u32>(), 1 << 14);
    assert!(replicas(&table)[&1] >= (1 << 14) - 1);
    // With rf 2 and only two nodes, the small node holds every slot regardless of its weight.
    let table = bootstrapped(8, 2, &[(0, 0, 1), (1, 0, 1_000_000)]);
    assert_eq!(replicas(&table)[&0], 256);
    assert!(owners(&table)[&1] >= 255);
}

#[test]
fn duplicate_or_reserved_handles_are_rejected() {
    let table = SlotTable::empty(4, 2);
    let twice = candidates(&[(1, 0, 1), (1, 1, 1)]);
    assert_eq!(
        try_assign(&table, &twice),
        Err(AssignError::Handle { handle: 1 })
    );
    let padding = candidates(&[(u16::MAX, 0, 1)]);
    assert_eq!(
        try_assign(&table, &padding),
        Err(AssignError::Handle { handle: u16::MAX })
    );
    assert!(place::even_owners(&table, &twice, &[]).is_empty());
}

/// A ring without members, or with only zero weights, returns an error instead of a route.
#[test]
fn lookup_in_an_empty_ring_returns_no_owner() {
    for specs in [&[][..], &[(0, 0, 0), (1, 1, 0)]] {
        let lookup = lookup(SlotTable::empty(4, 3), specs);
        let error = lookup.route(b"any").unwrap_err();
        let LookupError::NoOwner { slot, epoch } = error;
        assert_eq!((slot, epoch), (lookup.slot(b"any"), lookup.epoch()));
        assert!(lookup.member(Handle(7)).is_none());
    }
}

#[test]
fn a_single_node_owns_every_key() {
    let specs = [(0, 0, 1)];
    let lookup = lookup(bootstrapped(6, 3, &specs), &specs);
    for key in [&b""[..], b"a", b"\0", &[0xff; 1_000]] {
        let route = lookup.route(key).unwrap();
        assert_eq!(route.handles(), [Handle(0)]);
        assert!(route.range().contains(route.hash));
    }
}

/// Uses tokens at 0, at 2^40 and at `u64::MAX`, and hashes on both sides of each.
#[test]
fn a_range_includes_its_end_token_and_excludes_its_start() {
    let (t, max) = (1 << 40, u64::MAX);
    let ranges = [(max, 0), (0, t), (t, max)].map(|(a, b)| TokenRange::new(Token(a), Token(b)));
    for (hash, expected) in [
        (0, 0),
        (1, 1),
        (t - 1, 1),
        (t, 1),
        (t + 1, 2),
        (max - 1, 2),
        (max, 2),
    ] {
        let inside: Vec<_> = (0..3).filter(|at| ranges[*at].contains(hash)).collect();
        assert_eq!(inside, [expected], "hash {hash}");
    }
    // Slot ranges follow the same rule at both ends of the hash space.
    for bits in [1, 14, 20] {
        let last = Slot((1 << bits) - 1);
        assert_eq!((Slot::of(0, bits), Slot::of(max, bits)), (Slot(0), last));
        assert!(last.range(bits).contains(max) && !Slot(0).range(bits).contains(max));
        assert!(Slot(0).range(bits).contains(0));
    }
}

/// Unchanged members leave the table unchanged, and removing the last node is an error.
#[test]
fn every_node_but_the_last_can_be_removed() {
    let specs = [(0, 0, 1), (1, 1, 1)];
    let table = bootstrapped(4, 2, &specs);
    assert_eq!(assign(&table, &specs), table);
    let one = assign(&table, &specs[..1]);
    assert!(one.slots().all(|slot| one.list(slot) == [Handle(0)]));
    assert_eq!(try_assign(&one, &[]), Err(AssignError::NoEligibleNode));
}

/// Zones of 1, 1 and 4 nodes get one replica each, even if the four nodes weigh ten times as much.
#[test]
fn uneven_zones_get_one_replica_each() {
    for weight in [1, 10] {
        let specs = [
            (0, 1, 1),
            (1, 2, 1),
            (2, 3, weight),
            (3, 3, weight),
            (4, 3, weight),
            (5, 3, weight),
        ];
        let table = bootstrapped(10, 3, &specs);
        let lookup = lookup(table.clone(), &specs);
        for key in 0..10_000_u32 {
            let route = lookup.route(&key.to_le_bytes()).unwrap();
            assert_eq!(zones_of(route.handles(), &specs), [1, 2, 3]);
        }
        // Each single-node zone holds every slot, and the third zone's nodes share evenly.
        let counts = replicas(&table);
        assert_eq!((counts[&0], counts[&1]), (1_024, 1_024));
        assert!((2..6).all(|node| counts[&node] == 256));
        assert_eq!(
            shortfall(&table, &candidates(&specs)),
            place::Shortfall::default()
        );
    }
}

/// Three nodes in one zone have full replica sets.
#[test]
fn single_zone_replicas_are_reported_only_once_a_second_zone_exists() {
    let specs = [(0, 1, 1), (1, 1, 1), (2, 1, 1)];
    let table = bootstrapped(6, 3, &specs);
    assert_eq!(shortfall(&table, &candidates(&specs)).short, 0);
    // One zone is the best possible spread until a second zone exists.
    assert_eq!(shortfall(&table, &candidates(&specs)).unspread, 0);
    let more = [(0, 1, 1), (1, 1, 1), (2, 1, 1), (3, 2, 1)];
    assert_eq!(shortfall(&table, &candidates(&more)).unspread, 64);
    assert_eq!(
        shortfall(&assign(&table, &more), &candidates(&more)).unspread,
        0
    );
    let two = [(0, 1, 1), (1, 1, 1)];
    assert_eq!(
        shortfall(&bootstrapped(6, 3, &two), &candidates(&two)).short,
        64
    );
}

/// An empty zone name is rejected, and `Z1` and `z1` are different zones.
#[test]
fn zone_names_are_nonempty_and_case_sensitive() {
    assert_eq!(Zone::new(""), Err(NameError::Empty { what: "zone" }));
    assert_ne!(Zone::new("Z1"), Zone::new("z1"));
}

/// An eleventh equal node takes 1/11 of the replicas, and no other node gains any. Primary rebalancing
/// then hands slots only to the new node.
#[test]
fn an_eleventh_node_takes_an_eleventh_of_the_replicas() {
    let mut specs: Vec<Spec> = (0..10).map(|at| (at, 0, 1)).collect();
    let before = bootstrapped(12, 3, &specs);
    specs.push((10, 0, 1));
    let after = assign(&before, &specs);
    for change in diff(&before, &after) {
        let moved = movement(change.slot, before.list(change.slot), &change.to);
        assert_eq!(moved.gainers.as_slice(), [Handle(10)]);
        assert!(!moved.owner_changes, "a join hands nothing over");
    }
    let share = (3 << 12) / 11;
    assert_eq!(moved(&before, &after), share);

    let hand_overs = place::even_owners(&after, &candidates(&specs), &[]);
    let share = (1 << 12) / 11;
    assert!(
        hand_overs.len().abs_diff(share) <= 1,
        "{} owners move",
        hand_overs.len()
    );
    assert!(
        hand_overs
            .iter()
            .all(|(_, successor)| *successor == Handle(10))
    );
}

#[test]
fn removing_a_node_moves_only_its_own_slots() {
    let mut specs: Vec<Spec> = (0..10).map(|at| (at, 0, 1)).collect();
    let before = bootstrapped(12, 3, &specs);
    specs.remove(3);
    let after = assign(&before, &specs);
    assert_eq!(moved(&before, &after), replicas(&before)[&3]);
    for change in diff(&before, &after) {
        let old = before.list(change.slot);
        assert!(old.contains(&Handle(3)));
        if old[0] != Handle(3) {
            assert_eq!(change.to[0], old[0]);
        }
    }
}

/// A node whose weight doubles only gains slots, and only loses slots when it is halved again. The table
/// is then balanced but may differ from the original, because the slots layout minimizes movement.
#[test]
fn a_weight_change_moves_slots_only_to_or_from_that_node() {
    let specs: Vec<Spec> = (0..10).map(|at| (at, 0, 1)).collect();
    let before = bootstrapped(12, 3, &specs);
    let mut heavy = specs.clone();
    heavy[5].2 = 2;
    let doubled = assign(&before, &heavy);
    for change in diff(&before, &doubled) {
        let moved = movement(change.slot, before.list(change.slot), &change.to);
        assert_eq!(moved.gainers.as_slice(), [Handle(5)]);
    }
    let halved = assign(&doubled, &specs);
    for change in diff(&doubled, &halved) {
        let moved = movement(change.slot, doubled.list(change.slot), &change.to);
        assert_eq!(moved.losers.as_slice(), [Handle(5)]);
    }
    assert_eq!(moved(&before, &doubled), moved(&doubled, &halved));
    assert!(
        replicas(&halved)
            .values()
            .all(|count| count.abs_diff((3 << 12) / 10) <= 1)
    );
}

/// The assigner leaves a balanced table unchanged, so an aborted drain causes no later movement.
#[test]
fn reassigning_a_balanced_table_changes_nothing() {
    let specs: Vec<Spec> = (0..10)
        .map(|at| (at, (at % 4) as u8, 1 + u32::from(at % 3)))
        .collect();
    let table = bootstrapped(12, 3, &specs);
    assert_eq!(assign(&table, &specs), table);
}

/// Uses the default slot count, 2^14.
#[test]
fn every_node_is_within_one_slot_of_its_fair_share() {
    let specs = equal(1, 10);
    let table = bootstrapped(14, 3, &specs);
    assert!(
        replicas(&table)
            .values()
            .all(|count| count.abs_diff((3 << 14) / 10) <= 1)
    );
    assert!(
        owners(&table)
            .values()
            .all(|count| count.abs_diff((1 << 14) / 10) <= 1)
    );
    let weights = [(0, 0, 4), (1, 0, 4), (2, 0, 1), (3, 0, 1)];
    let counts = owners(&bootstrapped(14, 1, &weights));
    assert!(
        counts[&0].abs_diff(6_554) <= 1 && counts[&3].abs_diff(1_638) <= 1,
        "{counts:?}"
    );
}

/// `Lookup::compile` must reject every snapshot that `Snapshot::check` rejects.
#[test]
fn an_invalid_snapshot_is_rejected() {
    let specs = [(0, 0, 1), (1, 1, 1), (2, 2, 1)];
    let good = snapshot(bootstrapped(4, 3, &specs), &specs);
    assert_eq!(good.check(), Ok(()));
    type Corruption = fn(&mut annulus_ring::Snapshot);
    let error_after = |corrupt: Corruption| {
        let mut snapshot = good.clone();
        corrupt(&mut snapshot);
        Lookup::compile(Arc::new(snapshot)).map(drop).unwrap_err()
    };
    use SnapshotError as E;
    assert!(matches!(
        error_after(|s| s.format = 2),
        E::Format { found: 2 }
    ));
    assert!(matches!(error_after(|s| s.epoch.0 = 0), E::EpochZero));
    assert!(matches!(
        error_after(|s| s.members[1] = s.members[0].clone()),
        E::MemberOrder { .. }
    ));
    assert!(matches!(
        error_after(|s| s.members.swap(0, 2)),
        E::MemberOrder { .. }
    ));
    assert!(matches!(
        error_after(|s| s.members[1].handle = Handle(0)),
        E::MemberHandle { .. }
    ));
    assert!(matches!(
        error_after(|s| s.members[1].handle = Handle::NONE),
        E::MemberHandle { .. }
    ));
    assert!(matches!(
        error_after(|s| drop(s.members.pop())),
        E::UnknownHandle { handle: 2, .. }
    ));
    assert!(matches!(
        error_after(|s| s.members.clear()),
        E::UnknownHandle { .. }
    ));
    assert!(matches!(
        error_after(|s| s.layout.slots.set(Slot(3), &[Handle(1), Handle(1)])),
        E::Twice {
            slot: Slot(3),
            handle: 1
        }
    ));
    assert!(matches!(
        error_after(|s| s.layout.replication.rf = 2),
        E::TableRf { .. } | E::Replication(_)
    ));
    assert!(matches!(
        error_after(|s| s.layout.replication.w = 4),
        E::Replication(_)
    ));
    // Quorums that may lose a write are valid, because an operator can accept them.
    let mut accepted = good.clone();
    (accepted.layout.replication.w, accepted.layout.replication.r) = (1, 1);
    assert_eq!(accepted.check(), Ok(()));
}

#[test]
fn a_snapshot_with_an_invalid_transition_is_rejected() {
    use SnapshotError as E;
    let specs = [(0, 0, 1), (1, 1, 1), (2, 2, 1)];
    let with = |changes: &[(u32, &[u16])]| {
        let mut snapshot = snapshot(bootstrapped(4, 2, &specs), &specs);
        let change = |(slot, to): &(u32, &[u16])| annulus_ring::SlotChange {
            slot: Slot(*slot),
            to: to.iter().copied().map(Handle).collect(),
        };
        snapshot.transition = Some(annulus_ring::Transition {
            replication: None,
            id: annulus_ring::TransitionId(1),
            step: annulus_ring::Step::Switched,
            target: changes.iter().map(change).collect(),
        });
        Lookup::compile(Arc::new(snapshot)).map(drop)
    };
    assert_eq!(with(&[(0, &[1, 0]), (15, &[2])]), Ok(()));
    assert_eq!(with(&[]), Ok(()));
    assert!(matches!(
        with(&[(1, &[0]), (0, &[1])]),
        Err(E::TargetOrder { slot: Slot(0) })
    ));
    assert!(matches!(
        with(&[(1, &[0]), (1, &[1])]),
        Err(E::TargetOrder { .. })
    ));
    assert!(matches!(with(&[(16, &[0])]), Err(E::TargetOrder { .. })));
    assert!(matches!(
        with(&[(1, &[])]),
        Err(E::TargetLength { found: 0, .. })
    ));
    assert!(matches!(
        with(&[(1, &[0, 1, 2])]),
        Err(E::TargetLength {
            found: 3,
            rf: 2,
            ..
        })
    ));
    assert!(matches!(
        with(&[(1, &[0, 9])]),
        Err(E::UnknownHandle { handle: 9, .. })
    ));
    assert!(matches!(with(&[(1, &[2, 2])]), Err(E::Twice { .. })));
}
