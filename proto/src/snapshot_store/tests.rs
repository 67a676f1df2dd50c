use annulus_ring::{
    ClusterId, HashName, Layout, Replication, Slot, SlotChange, SlotTable, Snapshot, Step,
    Transition,
};

use super::*;
use crate::snapshot::encode;

fn ring(name: &str) -> RingName {
    RingName::new(name).unwrap()
}

/// A snapshot without members. Its 2^11 slots fill two sections.
fn snapshot(epoch: u64, transition: Option<u64>) -> Snapshot {
    Snapshot {
        format: 1,
        cluster_id: ClusterId(1),
        ring: ring("r"),
        generation: Generation(1),
        epoch: Epoch(epoch),
        previous_checksum: Checksum::default(),
        created_at_ms: 0,
        layout: Layout {
            placement_version: 1,
            hash: HashName::Xxh3_64,
            seed: 0,
            replication: Replication { rf: 3, w: 2, r: 2 },
            slots: SlotTable::empty(11, 3),
        },
        members: Vec::new(),
        transition: transition.map(|id| Transition {
            replication: None,
            id: TransitionId(id),
            step: Step::Prepared,
            target: vec![SlotChange {
                slot: Slot(0),
                to: annulus_ring::List::new(),
            }],
        }),
    }
}

struct Limits {
    epochs: usize,
    bytes: usize,
}

const LARGE_LIMITS: Limits = Limits {
    epochs: 1_000,
    bytes: usize::MAX,
};

fn push(
    snapshot_store: &mut SnapshotStore,
    name: &str,
    epoch: u64,
    transition: Option<u64>,
    limits: &Limits,
) {
    let encoded = encode(&snapshot(epoch, transition), &Default::default());
    let (generation, epoch) = (Generation(1), Epoch(epoch));
    snapshot_store.push_within(
        &ring(name),
        generation,
        epoch,
        &encoded,
        limits.epochs,
        limits.bytes,
    );
}

fn kept(snapshot_store: &SnapshotStore, name: &str) -> Vec<u64> {
    snapshot_store
        .epochs(&ring(name))
        .into_iter()
        .map(|(_, epoch, _)| epoch.0)
        .collect()
}

#[test]
fn stored_epochs_are_returned_and_share_equal_sections() {
    let mut snapshot_store = SnapshotStore::default();
    for epoch in 1..=5 {
        push(&mut snapshot_store, "r", epoch, None, &LARGE_LIMITS);
    }
    let encoded = encode(&snapshot(3, None), &Default::default());
    assert_eq!(
        snapshot_store.get(&ring("r"), Epoch(3)),
        Some(encoded.message())
    );
    assert_eq!(
        snapshot_store.newest(&ring("r")),
        Some(encode(&snapshot(5, None), &Default::default()).message())
    );
    assert_eq!(
        snapshot_store.epochs(&ring("r"))[2],
        (Generation(1), Epoch(3), encoded.checksum)
    );
    assert_eq!(snapshot_store.get(&ring("r"), Epoch(6)), None);
    assert_eq!(snapshot_store.newest(&ring("other")), None);
    assert!(snapshot_store.epochs(&ring("other")).is_empty());
    // Five distinct headers share the two slot sections.
    let header = encoded.sections[0].len();
    let slots: usize = encoded.sections[1..].iter().map(Bytes::len).sum();
    let hashes = 5 * 32 * encoded.sections.len();
    assert_eq!(snapshot_store.bytes(), 5 * header + slots + hashes);
}

#[test]
fn storing_a_repeated_or_older_epoch_changes_nothing() {
    let mut snapshot_store = SnapshotStore::default();
    push(&mut snapshot_store, "r", 2, None, &LARGE_LIMITS);
    let before = snapshot_store.clone();
    push(&mut snapshot_store, "r", 2, None, &LARGE_LIMITS);
    push(&mut snapshot_store, "r", 1, Some(1), &LARGE_LIMITS);
    assert_eq!(snapshot_store, before);
}

#[test]
fn trimming_drops_the_oldest_epochs_and_their_sections() {
    let limits = Limits {
        epochs: 3,
        ..LARGE_LIMITS
    };
    let mut snapshot_store = SnapshotStore::default();
    for epoch in 1..=10 {
        push(&mut snapshot_store, "r", epoch, None, &limits);
    }
    assert_eq!(kept(&snapshot_store, "r"), [8, 9, 10]);
    let mut fresh = SnapshotStore::default();
    for epoch in 8..=10 {
        push(&mut fresh, "r", epoch, None, &limits);
    }
    assert_eq!(snapshot_store, fresh, "nothing is left of the trimmed ones");
}

#[test]
fn the_epoch_before_a_running_transition_is_never_trimmed() {
    let limits = Limits {
        epochs: 3,
        ..LARGE_LIMITS
    };
    let mut snapshot_store = SnapshotStore::default();
    push(&mut snapshot_store, "r", 1, None, &limits);
    push(&mut snapshot_store, "r", 2, None, &limits);
    for epoch in 3..=9 {
        push(&mut snapshot_store, "r", epoch, Some(1), &limits);
    }
    assert_eq!(kept(&snapshot_store, "r"), [2, 8, 9]);
    push(&mut snapshot_store, "r", 10, None, &limits);
    push(&mut snapshot_store, "r", 11, None, &limits);
    assert_eq!(
        kept(&snapshot_store, "r"),
        [9, 10, 11],
        "over: it goes like any other"
    );
}

#[test]
fn the_byte_limit_trims_the_largest_ring_first() {
    let mut snapshot_store = SnapshotStore::default();
    push(&mut snapshot_store, "small", 1, None, &LARGE_LIMITS);
    push(&mut snapshot_store, "small", 2, None, &LARGE_LIMITS);
    for epoch in 1..=20 {
        push(&mut snapshot_store, "large", epoch, None, &LARGE_LIMITS);
    }
    let limits = Limits {
        bytes: snapshot_store.bytes(),
        ..LARGE_LIMITS
    };
    for epoch in 21..=30 {
        push(&mut snapshot_store, "large", epoch, None, &limits);
        assert!(snapshot_store.bytes() <= limits.bytes);
    }
    assert_eq!(kept(&snapshot_store, "small"), [1, 2]);
    assert_eq!(
        kept(&snapshot_store, "large"),
        (11..=30).collect::<Vec<_>>()
    );
}

#[test]
fn the_newest_epoch_is_never_trimmed() {
    let limits = Limits {
        epochs: 1,
        bytes: 0,
    };
    let mut snapshot_store = SnapshotStore::default();
    push(&mut snapshot_store, "r", 1, None, &limits);
    push(&mut snapshot_store, "s", 1, None, &limits);
    push(&mut snapshot_store, "r", 2, None, &limits);
    assert_eq!(
        (kept(&snapshot_store, "r"), kept(&snapshot_store, "s")),
        (vec![2], vec![1])
    );
    assert!(snapshot_store.newest(&ring("r")).is_some());
}

#[test]
fn the_snapshot_store_round_trips_through_serialization() {
    let mut snapshot_store = SnapshotStore::default();
    for epoch in 1..=4 {
        push(
            &mut snapshot_store,
            "r",
            epoch,
            (epoch > 2).then_some(1),
            &LARGE_LIMITS,
        );
        push(&mut snapshot_store, "s", epoch, None, &LARGE_LIMITS);
    }
    let text = serde_json::to_string(&snapshot_store).unwrap();
    let back: SnapshotStore = serde_json::from_str(&text).unwrap();
    assert_eq!(back, snapshot_store);
    assert_eq!(serde_json::to_string(&back).unwrap(), text);
    assert_eq!(
        serde_json::from_slice::<SnapshotStore>(text.as_bytes()).unwrap(),
        snapshot_store
    );
    assert_eq!(
        serde_json::from_reader::<_, SnapshotStore>(text.as_bytes()).unwrap(),
        snapshot_store
    );
}

#[test]
fn a_corrupt_serialized_snapshot_store_is_rejected() {
    let mut snapshot_store = SnapshotStore::default();
    push(&mut snapshot_store, "r", 1, None, &LARGE_LIMITS);
    let text = serde_json::to_string(&snapshot_store).unwrap();
    let section = hex::encode(&encode(&snapshot(1, None), &Default::default()).sections[1]);
    let bent = text.replace(&section, &section.replace('f', "e"));
    let error = serde_json::from_str::<SnapshotStore>(&bent)
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with("snapshot store of ring r, epoch 1: checksum is "),
        "{error}"
    );
    let bent = text.replace("\"sections\":[", "\"sections\":[\"00\",");
    assert!(serde_json::from_str::<SnapshotStore>(&bent).is_err());
}

/// A snapshot with three members, in which slot 1,500 has the replica set `list`.
fn with_list(epoch: u64, list: &[u16], transition: Option<u64>) -> Snapshot {
    let mut snapshot = snapshot(epoch, transition);
    let member = |handle: u16| annulus_ring::Member {
        node_id: format!("n{handle}").parse().unwrap(),
        incarnation: annulus_ring::Incarnation(1),
        handle: annulus_ring::Handle(handle),
        zone: "z1".parse().unwrap(),
        weight: annulus_ring::Weight::new(1).unwrap(),
        endpoint: "h:1".parse().unwrap(),
        state: annulus_ring::MemberState::Active,
        availability: annulus_ring::Availability::Up,
    };
    snapshot.members = vec![member(0), member(1), member(2)];
    let list: Vec<_> = list.iter().copied().map(annulus_ring::Handle).collect();
    snapshot.layout.slots.set(Slot(1_500), &list);
    snapshot.created_at_ms = epoch * 10;
    snapshot
}

#[test]
fn slot_history_lists_each_replica_set_with_its_transition() {
    let mut snapshot_store = SnapshotStore::default();
    let epochs = [
        with_list(1, &[], None),
        with_list(2, &[0, 1], None),
        with_list(3, &[0, 1], Some(4)),
        with_list(4, &[1, 0], Some(4)),
        with_list(5, &[1, 2], None),
        with_list(6, &[1, 2], None),
    ];
    for snapshot in &epochs {
        let encoded = encode(snapshot, &Default::default());
        snapshot_store.push(&ring("r"), snapshot.generation, snapshot.epoch, &encoded);
    }
    let lists: Vec<_> = snapshot_store
        .lists(&ring("r"), Slot(1_500))
        .into_iter()
        .map(|kept| {
            let names: Vec<_> = kept.nodes.iter().map(ToString::to_string).collect();
            let number = |id: Option<TransitionId>| id.map(|id| id.0);
            let around = (number(kept.transition_before), number(kept.transition));
            (kept.epoch.0, kept.created_at_ms, names.join(" "), around)
        })
        .collect();
    assert_eq!(
        lists,
        [
            (1, 10, String::new(), (None, None)),
            (2, 20, "n0 n1".to_owned(), (None, None)),
            (4, 40, "n1 n0".to_owned(), (Some(4), Some(4))),
            (5, 50, "n1 n2".to_owned(), (Some(4), None)),
        ]
    );
    // These slots, one in another section and one in the same, never had replicas.
    for slot in [0, 1_501] {
        let lists = snapshot_store.lists(&ring("r"), Slot(slot));
        assert!(lists.len() == 1 && lists[0].nodes.is_empty(), "{lists:?}");
    }
    assert_eq!(snapshot_store.lists(&ring("other"), Slot(0)), []);
    assert_eq!(snapshot_store.lists(&ring("r"), Slot(1 << 11)), []);

    let of = |id| snapshot_store.transition(&ring("r"), TransitionId(id));
    assert_eq!(of(4), (Some(Epoch(3)), Some(Epoch(5))));
    assert_eq!(of(5), (None, None));
}
