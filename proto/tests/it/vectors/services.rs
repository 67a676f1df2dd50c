//! Snapshots with service addresses and hash tags.

use annulus_proto::{
    delta::{self, Held},
    snapshot::{encode, services, verify_and_decode},
    v1,
};
use annulus_ring::{Checksum, Endpoint, HashName, Lookup, Placement, Snapshot};
use prost::Message;
use serde_json::json;

use super::{
    expect,
    file::{File, hex64},
};
use crate::common::{member, small};

/// Keys, and the part of each that a ring with hash tags hashes.
const KEYS: [(&[u8], &[u8]); 11] = [
    (b"", b""),
    (b"user", b"user"),
    (b"{user}.a", b"user"),
    (b"b.{user}", b"user"),
    (b"a{}{b}", b"a{}{b}"),
    (b"a{{b}}c", b"{b"),
    (b"a{b}{c}", b"b"),
    (b"a{b", b"a{b"),
    (b"a}b{", b"a}b{"),
    (b"}a{b}", b"b"),
    (b"\xff{\0\n\xfe}", b"\0\n\xfe"),
];

fn ring(hash: HashName, tags: bool) -> Snapshot {
    let mut ring = small();
    ring.transition = None;
    ring.members = (0..10).map(|at| member(&format!("n{at}"), at)).collect();
    ring.layout.slots = annulus_ring::SlotTable::empty(8, ring.layout.replication.rf);
    for (slot, member) in ring.layout.slots.slots().zip(ring.members.iter().cycle()) {
        ring.layout.slots.set(slot, &[member.handle]);
    }
    ring.layout.hash = hash;
    ring.layout = ring.layout.with_hash_tags(tags);
    ring
}

/// Encodes the ring with a service address for each of its first `count` members.
fn encoded(ring: &Snapshot, count: usize) -> v1::SnapshotBytes {
    let mut placement = Placement::default();
    for member in &ring.members[..count] {
        let service = Endpoint::new(format!("{}.example:6379", member.node_id)).unwrap();
        placement.services.insert(member.node_id.clone(), service);
    }
    encode(ring, &placement).message()
}

pub fn vectors() -> String {
    let mut file = File::default();
    let tagged = HashName::ALL.map(|hash| (hash, true));
    for (hash, tags) in [(HashName::default(), false)].into_iter().chain(tagged) {
        let ring = ring(hash, tags);
        let bytes = encoded(&ring, 8);
        let header = v1::SnapshotHeader::decode(bytes.sections[0].clone()).unwrap();
        assert_eq!(
            header.hash.parse::<HashName>().is_err(),
            tags,
            "older clients refuse tags"
        );
        let lookup = Lookup::compile(ring.into()).unwrap();
        let lookups = KEYS.map(|(key, tag)| {
            let route = lookup.route(key).unwrap();
            assert_eq!(
                route.hash,
                hash.hash(header.seed, if tags { tag } else { key })
            );
            json!({
                "hash": hex64(route.hash),
                "key": hex::encode(key),
                "owner": route.owner().node_id,
                "slot": route.slot,
            })
        });
        file.case(&json!({
            "hash": header.hash,
            "lookups": lookups,
            "name": header.hash,
            "ring": header.ring,
            "services": services(&bytes).unwrap(),
            "snapshot": hex::encode(bytes.encode_to_vec()),
        }));
    }
    file.text("snapshot, a SnapshotBytes message, has these services and answers these lookups")
}

#[test]
fn a_snapshot_delta_carries_a_new_service_address_and_keeps_hash_tags_enabled() {
    let first = ring(HashName::default(), true);
    let base = Held {
        bytes: &encoded(&first, 1),
        snapshot: &first,
    };
    let second = Snapshot {
        epoch: first.epoch.next(),
        previous_checksum: Checksum(base.bytes.checksum[..].try_into().unwrap()),
        ..first.clone()
    };
    let next = Held {
        bytes: &encoded(&second, 2),
        snapshot: &second,
    };
    let expect = expect(&first.ring, None, None);
    assert_eq!(verify_and_decode(base.bytes, expect).unwrap(), first);
    let (bytes, applied) =
        delta::apply(base, &delta::between(base, next).unwrap(), expect).unwrap();
    assert!(applied.layout.hash_tags());
    assert_eq!(services(&bytes).unwrap().len(), 2);
}
