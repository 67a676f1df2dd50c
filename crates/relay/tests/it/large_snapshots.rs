//! Snapshots larger than gRPC's default limit of 4 MiB, up to the largest possible ring, pass from a
//! publisher through a relay to a client and its disk cache.

use std::time::Duration;

use crate::test_publisher::TestPublisher;
use annulus_client::Client;
use annulus_proto::{snapshot::encode, v1};
use annulus_relay::{Config, Relay};
use annulus_ring::{
    Availability, Checksum, ClusterId, Endpoint, Epoch, Generation, Handle, HashName, Incarnation,
    Layout, List, Member, MemberState, NodeId, Replication, RingName, SlotChange, SlotTable,
    Snapshot, Step, Transition, TransitionId, Weight, Zone, snapshot::FORMAT,
};
use prost::Message as _;

const MIB: usize = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(60);

/// A ring whose slots are all on its last `rf` members. If `moving`, a transition covers every slot.
fn ring(members: u16, slot_bits: u8, rf: u8, moving: bool) -> Snapshot {
    let mut slots = SlotTable::empty(slot_bits, rf);
    let list: Vec<Handle> = (0..u16::from(rf))
        .map(|at| Handle(members - 1 - at))
        .collect();
    for slot in slots.slots() {
        slots.set(slot, &list);
    }
    let mut to = list;
    to.reverse();
    let change = |slot| SlotChange {
        slot,
        to: List::from(&to[..]),
    };
    let target = slots.slots().map(change).collect();
    let member = |handle| Member {
        node_id: NodeId::new(format!("node-{handle:05}")).unwrap(),
        incarnation: Incarnation(1),
        handle: Handle(handle),
        zone: Zone::new(format!("zone-{}", handle % 9)).unwrap(),
        weight: Weight::new(1).unwrap(),
        endpoint: Endpoint::new(format!("{}.{handle}.example:7000", "rack".repeat(40))).unwrap(),
        state: MemberState::Active,
        availability: Availability::Up,
    };
    Snapshot {
        format: FORMAT,
        cluster_id: ClusterId(1),
        ring: RingName::new("large").unwrap(),
        generation: Generation(0),
        epoch: Epoch(5),
        previous_checksum: Checksum::default(),
        created_at_ms: 0,
        layout: Layout {
            placement_version: 1,
            hash: HashName::Xxh3_64,
            seed: 0,
            replication: Replication {
                rf,
                w: rf / 2 + 1,
                r: rf / 2 + 1,
            },
            slots,
        },
        members: (0..members).map(member).collect(),
        transition: moving.then_some(Transition {
            id: TransitionId(1),
            step: Step::Copying,
            target,
            replication: None,
        }),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(cluster)"]
async fn the_largest_snapshots_reach_clients_directly_and_through_a_relay() {
    // Sizes just below gRPC's default limit, just above it, and the largest possible.
    let rings = [
        ("below 4 MiB", 3 * MIB..4 * MIB, ring(10_000, 17, 7, false)),
        ("above 4 MiB", 4 * MIB..8 * MIB, ring(10_000, 18, 5, false)),
        ("the largest", 8 * MIB..64 * MIB, ring(10_000, 18, 7, true)),
    ];
    for (what, size, snapshot) in rings {
        let test_publisher = TestPublisher::open(&snapshot).await;
        let (upstream, bytes) = (
            test_publisher.endpoint.clone(),
            v1::SnapshotBytes::from(&encode(&snapshot, &Default::default())),
        );
        let len = bytes.encoded_len();
        println!("{what}: {len} bytes");
        assert!(size.contains(&len), "{what}: {len} bytes");
        let relay = Config::new(
            vec![Endpoint::new(&upstream).unwrap()],
            "127.0.0.1:0".parse().unwrap(),
        );
        let relay = Relay::start(relay).await.unwrap();
        let relayed = relay.local_addr().to_string();

        let dir = tempfile::tempdir().unwrap();
        for (way, endpoint) in [("straight", &upstream), ("by a relay", &relayed)] {
            for packs in [false, true] {
                let client = Client::builder("large")
                    .endpoints([endpoint])
                    .compress(packs);
                let client = client
                    .cache_dir(dir.path().join(way))
                    .connect_lazy()
                    .unwrap();
                let held = client.ready(TIMEOUT).await;
                let held = held.unwrap_or_else(|error| panic!("{what}, {way}: {error}"));
                assert_eq!(held.checksum.0, bytes.checksum[..], "{what}, {way}");
                assert_eq!(
                    client.lookup(b"key").unwrap().members().count(),
                    usize::from(snapshot.layout.replication.rf)
                );
                // Wait for the cache file, from which the next client starts.
                let kept = async {
                    while client.status().cached.is_none() {
                        tokio::time::sleep(Duration::from_millis(10)).await;
                    }
                };
                let kept = tokio::time::timeout(TIMEOUT, kept).await;
                kept.unwrap_or_else(|_| panic!("{what}, {way}: not on disk"));
            }
        }
        relay.shutdown().await;
    }
}
