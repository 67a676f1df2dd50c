//! Fuzzes the decoding of snapshots and deltas.
//!
//! The checksum would reject random bytes at once, so an input is a list of edits to a valid message. The
//! checksum is then recomputed, to exercise the validation behind it. The decoder may accept or reject a
//! message, but must not panic or hang, and an accepted snapshot must survive re-encoding.

#![no_main]

use std::sync::{Arc, LazyLock};

use annulus_test_support::rings;
use annulus_proto::{
    delta::{self, Held},
    snapshot::{Expect, encode, verify_and_decode},
    v1,
};
use annulus_ring::{Epoch, Handle, Lookup, RingName, Slot, SlotTable, Snapshot, Step};
use libfuzzer_sys::fuzz_target;
use prost::Message as _;


struct Base {
    ring: RingName,
    old: Snapshot,
    old_bytes: v1::SnapshotBytes,
    /// Valid snapshot messages to edit, with and without a transition.
    messages: Vec<Vec<u8>>,
    delta: Vec<u8>,
}

static BASE: LazyLock<Base> = LazyLock::new(|| {
    let mut old = rings::ring(1);
    let mut slots = SlotTable::empty(10, 2);
    for slot in slots.slots() {
        slots.set(slot, old.layout.slots.list(Slot(slot.0 % 4)));
    }
    old.layout.slots = slots;
    let mut new = old.clone();
    new.epoch = Epoch(2);
    new.previous_checksum = encode(&old, &Default::default()).checksum;
    new.layout.slots.set(Slot(7), &[Handle(2), Handle(0)]);
    let [old_bytes, new_bytes] = [&old, &new].map(rings::seal);
    let held = |bytes, snapshot| Held { bytes, snapshot };
    let delta = delta::between(held(&old_bytes, &old), held(&new_bytes, &new));
    let messages = [rings::moving(1, Step::Copying), rings::ring(1)];
    let mut messages: Vec<_> = messages.iter().map(|it| rings::seal(it).encode_to_vec()).collect();
    messages.push(new_bytes.encode_to_vec());
    Base {
        ring: RingName::new(rings::RING).expect("a name"),
        delta: delta.expect("it is small").encode_to_vec(),
        old,
        old_bytes,
        messages,
    }
});

/// Applies `edits` to a message. Each edit is four bytes: a 16-bit offset, a kind and a value.
fn edited(message: &[u8], edits: &[u8]) -> Vec<u8> {
    let mut bytes = message.to_vec();
    for edit in edits.chunks_exact(4) {
        if bytes.is_empty() {
            break;
        }
        let at = usize::from(u16::from_le_bytes([edit[0], edit[1]])) % bytes.len();
        let (kind, value) = (edit[2] % 5, edit[3]);
        match kind {
            0 => bytes[at] = value,
            1 => bytes[at] ^= 1 << (value % 8),
            2 => bytes.insert(at, value),
            3 => drop(bytes.drain(at..(at + 1 + usize::from(value)).min(bytes.len()))),
            _ => {
                let piece = bytes[at..(at + usize::from(value)).min(bytes.len())].to_vec();
                bytes.splice(at..at, piece);
            }
        }
    }
    bytes
}

fn receive(bytes: &v1::SnapshotBytes) {
    let expect = Expect {
        cluster_id: None,
        ring: &BASE.ring,
        held: None,
    };
    let Ok(snapshot) = verify_and_decode(bytes, expect) else {
        return;
    };
    let again = v1::SnapshotBytes::from(&encode(&snapshot, &Default::default()));
    let expect = Expect {
        cluster_id: None,
        ring: &BASE.ring,
        held: None,
    };
    assert_eq!(verify_and_decode(&again, expect).as_ref(), Ok(&snapshot));
    if let Ok(lookup) = Lookup::compile(Arc::new(snapshot)) {
        for key in [&b""[..], b"key", b"another"] {
            if let Ok(route) = lookup.route(key) {
                assert!(route.members().count() > 0);
            }
        }
    }
}

fuzz_target!(|input: &[u8]| {
    let Some((first, rest)) = input.split_first() else {
        return;
    };
    let base = &*BASE;
    match usize::from(*first) {
        at if at < 128 => {
            let bytes = edited(&base.messages[at % base.messages.len()], rest);
            if let Ok(bytes) = v1::SnapshotBytes::decode(&*bytes) {
                receive(&bytes);
                receive(&rings::reseal(bytes));
            }
        }
        // Decode the raw input directly, without a valid message as the base.
        255 => {
            if let Ok(bytes) = v1::SnapshotBytes::decode(rest) {
                receive(&rings::reseal(bytes));
            }
        }
        _ => {
            let Ok(delta) = v1::Delta::decode(&*edited(&base.delta, rest)) else {
                return;
            };
            let held = Held {
                bytes: &base.old_bytes,
                snapshot: &base.old,
            };
            let expect = Expect {
                cluster_id: None,
                ring: &base.ring,
                held: None,
            };
            if let Ok((bytes, _)) = delta::apply(held, &delta, expect) {
                receive(&bytes);
            }
        }
    }
});
