//! Lookups during concurrent snapshot updates, and rejection of corrupt snapshots.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
};

use annulus_proto::snapshot::encode;
use annulus_ring::{Epoch, Handle, Member, Slot, SlotTable};
use annulus_test_support::rings;
use prost::Message as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;
use crate::{
    route::Route,
    thread_cache::{Claim, ThreadCache},
};

const READERS: usize = 16;
const SWAPS: u64 = 10_000;

/// Checks that a route comes from a single epoch. Each zone names its epoch, and adjacent epochs have
/// different replica sets.
fn check<'a>(epoch: Epoch, members: impl Iterator<Item = &'a Member>, owner: u64) {
    let mut count = 0;
    for (at, member) in (0..).zip(members) {
        assert_eq!(
            member.zone.as_str(),
            format!("z{epoch}"),
            "a member of another epoch"
        );
        assert_eq!(
            u64::from(member.handle.0),
            (owner + at) % 3,
            "a list of another epoch"
        );
        count += 1;
    }
    assert_eq!(count, 2);
}

#[test]
fn each_lookup_sees_one_epoch_during_ten_thousand_updates() {
    let mut previous = Checksum::default();
    let messages: Vec<_> = (1..=SWAPS)
        .map(|epoch| {
            let snapshot = Snapshot {
                previous_checksum: previous,
                ..rings::ring(epoch)
            };
            let encoded = annulus_proto::snapshot::encode(&snapshot, &Default::default());
            previous = encoded.checksum;
            v1::SnapshotBytes::from(&encoded)
        })
        .collect();
    let current = Current::new(RingName::new(rings::RING).unwrap(), None);
    current.offer(&messages[0]).unwrap();

    let claim = Claim::new();
    let (over, looked_up) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        for reader in 0..READERS {
            let (current, over, looked_up) = (&current, &over, &looked_up);
            let thread_cache = ThreadCache::new(Arc::clone(current.swap()), &claim);
            scope.spawn(move || {
                let mut cache = crate::published::Cached::new(Arc::clone(current.swap()));
                let (mut last, mut key) = (Epoch(0), reader as u64);
                while !over.load(Ordering::Relaxed) {
                    key = key.wrapping_add(READERS as u64);
                    let key = key.to_be_bytes();
                    let route = Route::find(current, &key).unwrap();
                    let epoch = route.epoch();
                    assert!(epoch >= last, "WATCH-MONOTONE: {epoch} after {last}");
                    last = epoch;
                    check(epoch, route.members(), u64::from(route.slot.0) + epoch.0);
                    assert_eq!(route.owner().handle, route.handles()[0]);

                    let cached = cache.load().unwrap().route(&key).unwrap();
                    let epoch = cached.epoch();
                    assert!(
                        epoch >= last,
                        "a cached reader fell back from {last} to {epoch}"
                    );
                    check(epoch, cached.members(), u64::from(cached.slot.0) + epoch.0);

                    last = thread_cache.with(Lookup::epoch).unwrap();
                    assert!(last >= epoch, "a thread fell back from {epoch} to {last}");
                    looked_up.fetch_add(1, Ordering::Relaxed);
                    // Yield so that the sixteen readers do not starve the writer thread.
                    thread::yield_now();
                }
            });
        }
        for message in &messages[1..] {
            current.offer(message).unwrap();
        }
        // Make sure that the readers have had time to run.
        while looked_up.load(Ordering::Relaxed) < 10 * SWAPS {
            thread::yield_now();
        }
        over.store(true, Ordering::Relaxed);
    });
    assert_eq!(current.held().unwrap().epoch, Epoch(SWAPS));
}

#[test]
fn concurrent_updates_leave_the_newest_snapshot() {
    let current = Current::new(RingName::new(rings::RING).unwrap(), None);
    // Use only even epochs. The client checks the predecessor's checksum only for consecutive epochs, so
    // these can arrive in any order.
    let messages: Vec<_> = (1..=64)
        .map(|half| rings::seal(&rings::ring(half * 2)))
        .collect();
    thread::scope(|scope| {
        for message in &messages {
            let current = &current;
            scope.spawn(move || match current.offer(message) {
                Ok(_) => {}
                Err(refused) => assert!(refused.is_old_news(), "{refused}"),
            });
        }
    });
    assert_eq!(current.held().unwrap().epoch, Epoch(128));
    assert_eq!(current.swap().load_full().unwrap().epoch(), Epoch(128));
}

/// Corrupts the bytes of a message at random, as a network or disk fault might.
fn damage(message: &[u8], random: &mut StdRng) -> Vec<u8> {
    let mut bytes = message.to_vec();
    let at = random.random_range(0..bytes.len());
    let len = random.random_range(1..=64.min(bytes.len() - at));
    match random.random_range(0..6) {
        0 => bytes[at] ^= 1 << random.random_range(0..8),
        1 => bytes.truncate(at),
        2 => drop(bytes.drain(at..at + len)),
        3 => {
            let piece = bytes[at..at + len].to_vec();
            let to = random.random_range(0..bytes.len());
            bytes.splice(to..to, piece);
        }
        4 => random.fill(&mut bytes[at..at + len]),
        _ => {
            let other = random.random_range(0..=bytes.len() - len);
            for offset in 0..len {
                bytes.swap(at + offset, other + offset);
            }
        }
    }
    bytes
}

/// Corrupts a message's structure: swaps, drops, duplicates or substitutes a section or the checksum.
fn confuse(
    base: &v1::SnapshotBytes,
    other: &v1::SnapshotBytes,
    random: &mut StdRng,
) -> v1::SnapshotBytes {
    let mut bytes = base.clone();
    let count = bytes.sections.len();
    let at = random.random_range(0..count);
    match random.random_range(0..5) {
        0 => bytes.sections.swap(at, random.random_range(0..count)),
        1 => drop(bytes.sections.remove(at)),
        2 => bytes.sections.push(bytes.sections[at].clone()),
        3 => bytes.sections[at] = other.sections[at].clone(),
        _ => bytes.checksum = other.checksum.clone(),
    }
    bytes
}

const DAMAGES: u64 = 10_000;

#[test]
#[ignore = "slow"]
fn ten_thousand_corrupt_snapshots_and_deltas_are_rejected() {
    let ring = RingName::new(rings::RING).unwrap();
    // Use enough slots that a delta is smaller than a full snapshot.
    let mut old = rings::ring(1);
    let mut slots = SlotTable::empty(12, 2);
    for slot in slots.slots() {
        slots.set(slot, old.layout.slots.list(Slot(slot.0 % 4)));
    }
    old.layout.slots = slots;
    let next = |before: &Snapshot, epoch| {
        let mut next = before.clone();
        next.epoch = Epoch(epoch);
        next.previous_checksum = encode(before, &Default::default()).checksum;
        let list = [Handle(2), Handle(epoch as u16 % 2)];
        next.layout.slots.set(Slot(9 * epoch as u32), &list);
        next
    };
    let new = next(&old, 2);
    let newer = next(&new, 3);
    let [first, second, third] = [&old, &new, &newer].map(rings::seal);
    let current = Current::new(ring, None);
    let before = current.offer(&first).unwrap();
    let held = |bytes, snapshot| delta::Held { bytes, snapshot };
    let delta = delta::between(held(&first, &old), held(&second, &new)).unwrap();
    let mut unharmed = 0;
    for seed in 0..DAMAGES {
        let mut random = StdRng::seed_from_u64(seed);
        let sent = if random.random_bool(0.5) {
            let bytes = damage(&second.encode_to_vec(), &mut random);
            v1::SnapshotBytes::decode(&*bytes).ok()
        } else {
            Some(confuse(&second, &third, &mut random))
        };
        // A mutation may leave the message intact, for example by swapping two equal parts.
        match sent {
            Some(sent) if sent == second || sent == first => unharmed += 1,
            Some(sent) => assert!(current.offer(&sent).is_err(), "snapshot, seed {seed}"),
            None => {}
        }
        let bytes = damage(&delta.encode_to_vec(), &mut random);
        match v1::Delta::decode(&*bytes) {
            Ok(sent) if sent == delta => unharmed += 1,
            Ok(sent) => assert!(current.offer_delta(&sent).is_err(), "delta, seed {seed}"),
            Err(_) => {}
        }
        assert_eq!(current.held(), Some(before), "seed {seed}");
    }
    assert!(unharmed < DAMAGES / 5, "{unharmed} were no damage");
    assert_eq!(current.offer_delta(&delta).unwrap().1, second);
}
