//! A status keeps its totals for an epoch, and returns no more than its caller asks for.

use std::{collections::BTreeMap, num::NonZeroU32};

use annulus_membership::SlotTotals;
use annulus_membership::{RingState, Spans};
use annulus_ring::{Availability, Handle, RingName, Slot};

use super::*;

const NODES: [&str; 5] = ["a", "b", "c", "d", "e"];

fn ring_state(cluster: &Cluster) -> RingState {
    let name = RingName::new(RING).unwrap();
    let shared = cluster.server(1).node().shared();
    shared.read(|state, _| state.rings[&name].clone())
}

fn spans(listed: &[v1::SlotSpan]) -> Spans {
    let spans = listed
        .iter()
        .map(|span| (Slot(span.first), Slot(span.last)));
    Spans(spans.collect())
}

/// What the test has reported in the name of a mover.
#[derive(Default)]
struct Reported {
    unreachable: Option<&'static str>,
    slot_bytes: Vec<u64>,
}

impl Client {
    /// Creates a ring of three replicas on [`NODES`].
    async fn bootstrap_spread(&self, slot_bits: u32) {
        let create = request!(CreateRingRequest {
            external: true,
            slot_bits: slot_bits,
            rf: 3,
            grace_ms: Some(0)
        });
        self.admin().create_ring(create).await.unwrap();
        for node in NODES {
            self.admin().declare_node(declaration(node)).await.unwrap();
        }
        let found = request!(FoundRingRequest {});
        self.admin().found_ring(found).await.unwrap();
    }

    async fn cluster_rings(&self, detail: v1::RingDetail) -> Vec<v1::RingStatus> {
        let request = v1::ClusterStatusRequest {
            rings: detail.into(),
            ..Default::default()
        };
        let status = self.admin().get_cluster_status(request).await.unwrap();
        assert_eq!(status.get_ref().servers.len(), 1);
        status.into_inner().rings
    }

    async fn set_down(&self, node: &str, down: bool) {
        let request = request!(SetAvailabilityRequest {
            node: node.into(),
            down: Some(down)
        });
        self.admin().set_availability(request).await.unwrap();
    }

    async fn report_sizes(&self, slot_bytes: &[u64]) {
        let size = v1::StoreSize {
            node: "a".into(),
            epoch: 1,
            slots: (0..slot_bytes.len() as u32).collect(),
            bytes: slot_bytes.to_vec(),
            room_bytes: None,
        };
        let report = request!(AuditStoresRequest { sizes: vec![size] });
        self.mover().audit_stores(report).await.unwrap();
    }

    /// Compares a status with a walk over the slots of the same epoch.
    async fn assert_fresh(&self, cluster: &Cluster, reported: &Reported) {
        let (status, ring) = until("a status of the newest epoch", || async {
            let status = self.admin().get_ring(request!(GetRingRequest {})).await;
            let (status, ring) = (status.unwrap().into_inner(), ring_state(cluster));
            (status.epoch == ring.epoch.0).then_some((status, ring))
        })
        .await;
        let member = |handle: &Handle| ring.by_handle(*handle).unwrap();
        let is_down = |handle: &Handle| member(handle).availability == Availability::Down;
        let (mut degraded, mut unavailable) = (0, 0);
        let mut expected: BTreeMap<&str, (u32, u32, u64)> = BTreeMap::new();
        let mut outages: BTreeMap<&str, Vec<Slot>> = BTreeMap::new();
        for slot in ring.slots.slots() {
            let set = ring.slots.list(slot);
            for (at, replica) in set.iter().enumerate() {
                let (replicas, owned, bytes) = expected
                    .entry(member(replica).node_id.as_str())
                    .or_default();
                *replicas += 1;
                *owned += u32::from(at == 0);
                *bytes += reported.slot_bytes.get(slot.index()).unwrap_or(&0);
            }
            let owner = member(&set[0]).node_id.as_str();
            let down = set.iter().filter(|replica| is_down(replica)).count();
            let lacks_owner = is_down(&set[0]) || reported.unreachable == Some(owner);
            degraded += u32::from(down > 0);
            unavailable += u32::from(lacks_owner || down > 1);
            if lacks_owner {
                outages.entry(owner).or_default().push(slot);
            }
            if down > 1 {
                outages.entry("").or_default().push(slot);
            }
        }
        assert_eq!(status.degraded_ranges, Some(degraded));
        assert_eq!(status.unavailable_ranges, Some(unavailable));
        for node in &status.nodes {
            let (replicas, owned, bytes) =
                expected.remove(node.node_id.as_str()).unwrap_or_default();
            assert_eq!((node.replica_ranges, node.owned_ranges), (replicas, owned));
            if let Some(load) = status.node_load.get(&node.node_id) {
                assert_eq!(load.bytes, Some(bytes));
            }
        }
        assert_eq!(status.node_load.is_empty(), reported.slot_bytes.is_empty());
        let codes = ["owner_down", "owner_unreachable", "no_write_quorum"];
        for condition in &status.conditions {
            if codes.contains(&condition.code.as_str()) {
                let slots = outages.remove(condition.node.as_str()).unwrap();
                assert_eq!(spans(&condition.slots), Spans::of(slots));
            }
        }
        assert_eq!(outages, BTreeMap::new());
        for warning in ring.warnings(&SlotTotals::new(&ring)) {
            assert!(status.warnings.contains(&warning), "{warning}");
        }
        let series = format!("annulus_unavailable_ranges{{ring=\"x\"}} {unavailable}.0\n");
        assert!(cluster.server(1).metrics().contains(&series), "{series}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kept_totals_equal_a_fresh_count_after_every_change() {
    let cluster = Cluster::start(1, |config| {
        config.limits.epoch_interval_ms = NonZeroU32::MIN
    })
    .await;
    cluster.init().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap_spread(5).await;
    let mut reported = Reported::default();
    client.assert_fresh(&cluster, &reported).await;
    // Reports change the figures within one epoch.
    for factor in [1, 1, 7] {
        reported.slot_bytes = (1..=32).map(|slot| slot * factor).collect();
        client.report_sizes(&reported.slot_bytes).await;
        client.assert_fresh(&cluster, &reported).await;
    }
    let change = client.join("f").await;
    let is_done = || {
        let ring = ring_state(&cluster);
        ring.changes
            .iter()
            .any(|(id, record)| id.0 == change && record.phase.ended())
    };
    let mut next = None;
    while !is_done() {
        if next.is_none() {
            let claim = request!(ClaimTaskRequest {
                wait_ms: 50,
                lease_ms: 600_000
            });
            next = client.try_claim(claim).await.unwrap();
        }
        if let Some(task) = next.take() {
            next = client.done(&task).await.next;
        }
        // A fence that lasts counts as an outage, so none may wait for the comparison.
        if ring_state(&cluster)
            .external
            .moves
            .values()
            .all(|running| running.fenced_since_ms.is_none())
        {
            client.report_sizes(&reported.slot_bytes).await;
            client.assert_fresh(&cluster, &reported).await;
        }
    }
    let probes = v1::StoreProbes {
        mover_id: vec![1; 16].into(),
        results: vec![v1::store_probes::Probe {
            node: "c".into(),
            address: "c.example:5432".into(),
            error: Some("refused".into()),
        }],
    };
    let report = request!(AuditStoresRequest {
        probes: Some(probes)
    });
    client.mover().audit_stores(report).await.unwrap();
    reported.unreachable = Some("c");
    client.assert_fresh(&cluster, &reported).await;
    for (node, down) in [
        ("a", true),
        ("b", true),
        ("c", true),
        ("a", false),
        ("c", false),
    ] {
        client.set_down(node, down).await;
        client.assert_fresh(&cluster, &reported).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_status_has_the_detail_that_was_asked_for_and_marks_what_it_omits() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap_spread(13).await;
    client.report_sizes(&vec![1; 1 << 13]).await;
    let ring = ring_state(&cluster);
    let listed = client.moves().await.moves;
    assert_eq!(listed.len(), NODES.len());
    for (status, activation) in listed.iter().zip(ring.external.moves.values()) {
        assert_eq!(
            spans(&status.slots),
            Spans::of(activation.slots.iter().copied())
        );
    }

    assert_eq!(client.cluster_rings(v1::RingDetail::Omitted).await, []);

    let mut rings = client.cluster_rings(v1::RingDetail::Unspecified).await;
    let full = rings.remove(0).external.unwrap();
    assert_eq!(full.moves, listed);
    assert_eq!(
        (full.slot_bytes.len(), full.omits_slot_bytes),
        (1 << 13, false)
    );

    let mut rings = client.cluster_rings(v1::RingDetail::Summary).await;
    let summary = rings.remove(0).external.unwrap();
    assert_eq!(
        (summary.slot_bytes.len(), summary.omits_slot_bytes),
        (0, true)
    );
    let total =
        |moves: &[v1::MoveStatus]| -> usize { moves.iter().map(|status| status.slots.len()).sum() };
    assert!(
        total(&summary.moves) < 1_100 && total(&listed) > 1_100,
        "{}",
        total(&listed)
    );
    for (short, whole) in summary.moves.iter().zip(&listed) {
        assert!(!short.slots.is_empty() && whole.slots.starts_with(&short.slots));
        let count = spans(&short.slots).count() + short.omitted_slots as usize;
        assert_eq!(count, spans(&whole.slots).count());
    }
}
