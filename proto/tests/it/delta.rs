//! Applying a delta either gives exactly the bytes of the full snapshot or fails.

use crate::common::*;
use annulus_proto::{
    delta::{self, DeltaError, Held},
    snapshot::{DecodeError, Expect, Previous, encode, encode_after, verify_and_decode},
    v1,
};
use annulus_ring::{
    Checksum, Epoch, Handle, List, Placement, Replication, Slot, SlotChange, SlotTable, Snapshot,
    Step, Token, Transition, TransitionId, Weight, placement,
};
use proptest::prelude::*;
use prost::Message as _;

/// A small seeded pseudo-random number generator.
struct Rng(u64);

impl Rng {
    fn roll(&mut self, sides: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % sides
    }

    fn list(&mut self, snapshot: &Snapshot, least: usize) -> List {
        let mut handles: Vec<_> = snapshot
            .members
            .iter()
            .map(|member| member.handle)
            .collect();
        let most = handles.len().min(snapshot.layout.slots.rf().into());
        let length = least.min(most) + self.roll(most + 1 - least.min(most));
        for at in 0..length {
            let other = at + self.roll(handles.len() - at);
            handles.swap(at, other);
        }
        List::from(&handles[..length])
    }
}

/// A random valid snapshot that could be published after `base`.
fn after(base: &Snapshot, base_checksum: Checksum, seed: u64) -> Snapshot {
    let mut rng = Rng(seed);
    let mut new = base.clone();
    new.epoch = Epoch(base.epoch.0.saturating_add(1 + rng.roll(3) as u64));
    new.previous_checksum = base_checksum;
    if rng.roll(3) == 0 {
        // End the running transition.
        if let Some(transition) = new.transition.take() {
            if let Some(replication) = transition.replication {
                new.layout.replication = replication;
                new.layout.slots = new.layout.slots.resized(replication.rf);
            }
            placement::apply(&mut new.layout.slots, &transition.target);
        }
    }
    if rng.roll(2) == 0 {
        let free = (0..)
            .map(Handle)
            .find(|handle| base.members.iter().all(|member| member.handle != *handle));
        new.members
            .push(member(&format!("x{}", rng.roll(9)), free.unwrap().0));
    }
    if !new.members.is_empty() {
        let at = rng.roll(new.members.len());
        new.members[at].weight = Weight::new(rng.roll(1_000) as u32).unwrap();
    }
    new.members.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    new.members.dedup_by(|a, b| a.node_id == b.node_id);
    for _ in 0..rng.roll(6) {
        let slot = Slot(rng.roll(new.layout.slots.slot_count()) as u32);
        let list = rng.list(&new, 0);
        new.layout.slots.set(slot, &list);
    }
    if rng.roll(2) == 0 && !new.members.is_empty() {
        let mut target: Vec<_> = (0..rng.roll(6))
            .map(|_| Slot(rng.roll(new.layout.slots.slot_count()) as u32))
            .collect();
        target.sort_unstable();
        target.dedup();
        let all = rng.roll(4) == 0;
        if all {
            target = new.layout.slots.slots().collect();
        }
        let change = |slot| SlotChange {
            slot,
            to: rng.list(&new, 1),
        };
        let target = target.into_iter().map(change).collect();
        let rf = new.layout.slots.rf();
        let wider = Replication {
            rf: (rf + 1).min(7),
            w: 1,
            r: 1,
        };
        new.transition = Some(Transition {
            replication: all.then_some(wider),
            id: TransitionId(9),
            step: Step::Writing,
            target,
        });
    }
    if rng.roll(3) == 0 && !new.members.is_empty() {
        let gone = new.members.remove(rng.roll(new.members.len())).handle;
        for slot in new.layout.slots.slots() {
            let list = List::from(new.layout.slots.list(slot));
            let rest: List = list.into_iter().filter(|handle| *handle != gone).collect();
            new.layout.slots.set(slot, &rest);
        }
        if new
            .transition
            .as_ref()
            .is_some_and(|transition| transition.replication.is_some())
        {
            new.transition = None;
        }
        if let Some(transition) = &mut new.transition {
            for change in &mut transition.target {
                change.to.retain(|handle| *handle != gone);
            }
            transition.target.retain(|change| !change.to.is_empty());
        }
    }
    new
}

/// Two successive snapshots, large enough that a delta is worth sending.
fn wide(seed: u64) -> (Snapshot, Snapshot) {
    let mut base = small();
    base.members = (0..30).map(|at| member(&format!("n{at:03}"), at)).collect();
    base.layout.slots = SlotTable::empty(11, 3);
    let mut rng = Rng(seed);
    for slot in base.layout.slots.slots() {
        let list = rng.list(&base, 1);
        base.layout.slots.set(slot, &list);
    }
    let target = [3, 700, 1_030, 2_047].map(|slot| SlotChange {
        slot: Slot(slot),
        to: rng.list(&base, 1),
    });
    base.transition = Some(Transition {
        replication: None,
        id: TransitionId(2),
        step: Step::Switched,
        target: target.into(),
    });
    let new = after(
        &base,
        encode(&base, &Default::default()).checksum,
        seed ^ 0xabcd,
    );
    (base, new)
}

fn expect(snapshot: &Snapshot) -> Expect<'_> {
    Expect {
        cluster_id: Some(snapshot.cluster_id),
        ring: &snapshot.ring,
        held: None,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn applying_a_delta_gives_the_bytes_of_the_full_snapshot(small in any_snapshot(), seed in any::<u64>()) {
        let pair = (small.clone(), after(&small, encode(&small, &Default::default()).checksum, seed));
        for (base, new) in [pair, wide(seed)] {
            prop_assert_eq!(new.check(), Ok(()));
            let (old, full) = (encode(&base, &Default::default()).message(), encode(&new, &Default::default()).message());
            let held = Held { bytes: &old, snapshot: &base };
            let Some(delta) = delta::between(held, Held { bytes: &full, snapshot: &new }) else {
                // The snapshot is so small that the delta would exceed half its size.
                continue;
            };
            let received = v1::Delta::decode(&delta.encode_to_vec()[..]).unwrap();
            prop_assert_eq!(&received, &delta);
            let (bytes, snapshot) = delta::apply(held, &received, expect(&base)).unwrap();
            prop_assert_eq!(bytes, full);
            prop_assert_eq!(snapshot, new);
        }
    }

    #[test]
    #[ignore = "long(cluster)"]
    fn a_corrupt_delta_never_produces_a_wrong_snapshot(seed in any::<u64>(), damages in prop::collection::vec((any::<prop::sample::Index>(), 1..=255_u8), 40)) {
        let (base, new) = wide(seed);
        let (old, full) = (encode(&base, &Default::default()).message(), encode(&new, &Default::default()).message());
        let held = Held { bytes: &old, snapshot: &base };
        let Some(delta) = delta::between(held, Held { bytes: &full, snapshot: &new }) else {
            return Ok(());
        };
        let good = delta.encode_to_vec();
        for (at, flip) in damages {
            let mut bytes = good.clone();
            let at = at.index(bytes.len());
            bytes[at] ^= flip;
            // If the corrupted delta still decodes and applies, the corruption must have been harmless:
            // the result must be exactly the full snapshot.
            if let Ok(damaged) = v1::Delta::decode(&bytes[..])
                && let Ok((bytes, snapshot)) = delta::apply(held, &damaged, expect(&base))
            {
                prop_assert_eq!(&bytes, &full);
                prop_assert_eq!(&snapshot, &new);
            }
            // The same must hold for a truncated delta.
            if let Ok(cut) = v1::Delta::decode(&good[..at])
                && let Ok((bytes, _)) = delta::apply(held, &cut, expect(&base))
            {
                prop_assert_eq!(&bytes, &full);
            }
        }
    }
}

/// Random tokens, buckets and services, of which most are the same for every seed.
fn placed(snapshot: &Snapshot, rng: &mut Rng) -> Placement {
    let mut placement = Placement::default();
    let mut services = Vec::new();
    for member in &snapshot.members {
        let (node, draw) = (&member.node_id, rng.roll(20));
        let token = Token((draw == 0).into());
        placement.tokens.insert(node.clone(), vec![token]);
        placement.buckets.insert(node.clone(), (draw == 1).into());
        let received = (draw == 3).then(|| (node.clone(), (snapshot.generation, 7)));
        placement.received.extend(received);
        services.extend((draw == 2).then(|| (node.clone(), member.endpoint.clone())));
    }
    placement.services = services.into_iter().collect();
    placement
}

#[test]
fn encoding_after_an_earlier_epoch_equals_encoding_from_scratch() {
    for seed in 0..4 {
        let mut rng = Rng(seed);
        let (mut base, _) = wide(seed);
        let mut base_placement = placed(&base, &mut rng);
        let mut base_encoded = encode(&base, &base_placement);
        let mut shared = 0;
        for step in 0..25 {
            let new = after(&base, base_encoded.checksum, seed * 100 + step);
            let placement = placed(&new, &mut rng);
            let previous = Previous {
                snapshot: &base,
                placement: &base_placement,
                encoded: &base_encoded,
            };
            let encoded = encode_after(Some(previous), &new, &placement);
            assert_eq!(encoded, encode(&new, &placement), "{seed}, {step}");
            for section in &encoded.sections {
                let mut before = base_encoded.sections.iter();
                if let Some(equal) = before.find(|before| *before == section) {
                    shared += usize::from(equal.as_ptr() == section.as_ptr());
                }
            }
            (base, base_placement, base_encoded) = (new, placement, encoded);
        }
        assert!(shared > 25 * 10, "only {shared} sections were shared");
    }
}

#[test]
fn a_delta_to_an_invalid_snapshot_is_refused_like_the_full_snapshot() {
    let breaks: [fn(&mut Snapshot); 5] = [
        |new| new.layout.slots.set(Slot(9), &[Handle(31)]),
        |new| new.layout.slots.set(Slot(2_000), &[Handle(1), Handle(1)]),
        |new| drop(new.members.remove(3)),
        |new| new.members[3].handle = Handle(40),
        |new| new.transition.as_mut().unwrap().target[1].to[0] = Handle(31),
    ];
    let (base, _) = wide(1);
    let old = encode(&base, &Default::default()).message();
    for damage in breaks {
        let mut new = base.clone();
        new.epoch = base.epoch.next();
        damage(&mut new);
        let full = encode(&new, &Default::default()).message();
        let [held, sent] =
            [(&old, &base), (&full, &new)].map(|(bytes, snapshot)| Held { bytes, snapshot });
        let delta = delta::between(held, sent).unwrap();
        let refused = verify_and_decode(&full, expect(&base)).unwrap_err();
        assert_eq!(refused.kind(), "sense");
        assert_eq!(
            delta::apply(held, &delta, expect(&base)),
            Err(refused.into())
        );
    }
}

/// The error from applying a delta that `corrupt` has edited.
fn corrupted(corrupt: impl Fn(&mut v1::Delta)) -> DeltaError {
    let (base, new) = wide(1);
    let (old, full) = (
        encode(&base, &Default::default()).message(),
        encode(&new, &Default::default()).message(),
    );
    let held = Held {
        bytes: &old,
        snapshot: &base,
    };
    let mut delta = delta::between(
        held,
        Held {
            bytes: &full,
            snapshot: &new,
        },
    )
    .unwrap();
    corrupt(&mut delta);
    delta::apply(held, &delta, expect(&base)).unwrap_err()
}

#[test]
fn an_invalid_delta_gets_a_specific_error() {
    let base =
        |corrupt: fn(&mut v1::EpochRef)| corrupted(|delta| corrupt(delta.base.as_mut().unwrap()));
    for refused in [
        base(|base| base.epoch += 1),
        base(|base| base.generation += 1),
        base(|base| base.checksum = vec![0; 32].into()),
        corrupted(|delta| delta.base = None),
    ] {
        assert!(matches!(refused, DeltaError::Base { .. }), "{refused}");
        assert!(
            refused.to_string().starts_with("delta is based on epoch "),
            "{refused}"
        );
    }

    let pairs = |corrupt: fn(&mut v1::SlotPairs)| {
        corrupted(|delta| {
            let mut pairs = v1::SlotPairs {
                gaps: vec![5, 1],
                bits: 2,
                handles: vec![0b0001_1111, 0b1111_0000].into(),
            };
            corrupt(&mut pairs);
            delta.slots = Some(pairs);
        })
    };
    let removed = |ids: &'static [&str]| {
        corrupted(|delta| delta.removed = ids.iter().map(|id| (*id).to_owned()).collect())
    };
    for (refused, what) in [
        (corrupted(|delta| delta.format = 2), "format differs"),
        (
            corrupted(|delta| delta.header = vec![0xff].into()),
            "malformed header",
        ),
        (
            corrupted(|delta| delta.header = vec![].into()),
            "k or rf differs",
        ),
        (
            corrupted(|delta| delta.members.push(vec![0xff].into())),
            "malformed member",
        ),
        (
            corrupted(|delta| delta.members = vec![vec![].into(), vec![].into()]),
            "out of order",
        ),
        (removed(&["b", "a"]), "out of order"),
        (removed(&["nobody"]), "not in the base"),
        (pairs(|pairs| pairs.gaps = vec![5, 0]), "duplicate slot"),
        (pairs(|pairs| pairs.gaps = vec![5, 2_043]), "out of range"),
        (
            pairs(|pairs| pairs.gaps = vec![5, u32::MAX]),
            "out of range",
        ),
        (
            pairs(|pairs| pairs.gaps = vec![1; 2_049]),
            "more pairs than slots",
        ),
        (pairs(|pairs| pairs.bits = 0), "width"),
        (pairs(|pairs| pairs.bits = 3), "byte length"),
    ] {
        assert!(matches!(refused, DeltaError::Shape { .. }), "{refused}");
        assert!(refused.to_string().contains(what), "{refused}: {what}");
    }
    // The delta is well-formed, but its result does not match the sender's checksum.
    let refused = pairs(|_| {});
    assert!(
        matches!(refused, DeltaError::Leads(DecodeError::Checksum { .. })),
        "{refused}"
    );
    let refused = corrupted(|delta| delta.checksum = vec![1; 32].into());
    assert!(
        matches!(refused, DeltaError::Leads(DecodeError::Checksum { .. })),
        "{refused}"
    );
}

#[test]
fn the_delta_that_ends_a_transition_resends_no_replica_sets() {
    let (base, _) = wide(1);
    let mut new = base.clone();
    let target = new.transition.take().unwrap().target;
    placement::apply(&mut new.layout.slots, &target);
    new.epoch = base.epoch.next();
    new.previous_checksum = encode(&base, &Default::default()).checksum;
    let (old, full) = (
        encode(&base, &Default::default()).message(),
        encode(&new, &Default::default()).message(),
    );
    let held = Held {
        bytes: &old,
        snapshot: &base,
    };
    let delta = delta::between(
        held,
        Held {
            bytes: &full,
            snapshot: &new,
        },
    )
    .unwrap();
    assert!(delta.settled && delta.slots.is_none() && delta.target.is_none());
    assert!(delta.encoded_len() < 250, "{} bytes", delta.encoded_len());
    assert_eq!(delta::apply(held, &delta, expect(&base)).unwrap().0, full);
}

#[test]
fn no_delta_is_sent_across_generations_or_table_sizes() {
    let (base, _) = wide(1);
    let bytes = encode(&base, &Default::default()).message();
    let held = Held {
        bytes: &bytes,
        snapshot: &base,
    };
    let other = |change: fn(&mut Snapshot)| {
        let mut new = base.clone();
        new.epoch = new.epoch.next();
        change(&mut new);
        let full = encode(&new, &Default::default()).message();
        delta::between(
            held,
            Held {
                bytes: &full,
                snapshot: &new,
            },
        )
    };
    assert!(other(|_| {}).is_some());
    assert_eq!(other(|new| new.generation.0 += 1), None);
    assert_eq!(other(|new| new.cluster_id.0 += 1), None);
    assert_eq!(
        other(|new| new.layout.slots = SlotTable::empty(12, 3)),
        None
    );
    assert_eq!(
        other(|new| new.layout.slots = SlotTable::empty(11, 2)),
        None,
        "of another rf"
    );
    // If every replica set changes, the full snapshot is sent instead.
    assert_eq!(
        other(|new| {
            let mut rng = Rng(99);
            for slot in new.layout.slots.slots() {
                let list = rng.list(new, 1);
                new.layout.slots.set(slot, &list);
            }
        }),
        None
    );
}
