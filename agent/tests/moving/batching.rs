//! Reads of many slots share one RPC.

use std::sync::{Arc, Mutex};

use annulus_agent::Copy;
use annulus_proto::v1::{self, peer_client::PeerClient, slot_read::Read, slot_result::Outcome};
use annulus_ring::{SessionId, Slot, Step};
use tokio::net::TcpListener;
use tonic::{
    Code,
    transport::{Server, server::TcpIncoming},
};
use tower::util::MapRequestLayer;

use crate::{
    OTHER, SLOT,
    leader::Reported,
    node::{epoch, live},
    ring::Ring,
};

const SLOTS: u32 = 128;

/// Copies and verifies all of b's slots at g. Returns how often each method of b was called.
async fn transfer() -> impl Fn(&str) -> usize {
    let ring = Ring::with_many_slots(&["a", "b", "g"], SLOTS).await;
    let calls = Arc::new(Mutex::new(Vec::new()));
    let log = calls.clone();
    let layer = MapRequestLayer::new(move |request: http::Request<tonic::body::Body>| {
        let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
        log.lock().unwrap().push(method);
        request
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let service = ring.node("b").agent.peer_service();
    let server = Server::builder().layer(layer).add_service(service);
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true))));

    // A full batch exceeds the byte limit, and one slot exceeds a chunk.
    let value = "x".repeat(20_000);
    let slots = (1..SLOTS).map(Slot).chain([OTHER; 15]);
    for (key, slot) in slots.enumerate() {
        let key = key.to_string();
        ring.nodes
            .write("b", slot, &key, Some(&value))
            .await
            .unwrap();
    }
    ring.leader.publish(|script| {
        script.members = vec!["a", "b", "g"];
        script.other = Some(vec!["b", "g"]);
        script.endpoints.insert("b".to_owned(), address);
    });
    ring.advance_to(1, "g", Step::Copying).await;
    let all = |holds: fn(&v1::SlotReport) -> bool| {
        move |node: &Reported| (0..SLOTS).all(|slot| node.slots.get(&(1, slot)).is_some_and(holds))
    };
    let copied = all(|slot| slot.copied.is_some());
    ring.leader.until("g", "every copy", copied).await;
    let count = calls.lock().unwrap().len();
    assert!(count < 32, "{count} calls copied {SLOTS} slots");
    ring.enter(1, "g", Step::CatchingUp).await;
    let verified = all(|slot| slot.digest.is_some() && slot.attempt == 1);
    ring.leader.until("g", "every digest", verified).await;
    let attested = |node: &Reported| node.source.len() == SLOTS as usize - 1;
    ring.leader.until("b", "every digest", attested).await;
    for slot in (1..SLOTS).map(Slot) {
        let staged = ring
            .node("g")
            .store
            .newest(slot, Copy::Staging(SessionId(1)));
        assert!(staged == live(ring.node("b"), slot), "slot {slot} differs");
    }
    move |method: &str| {
        calls
            .lock()
            .unwrap()
            .iter()
            .filter(|call| *call == method)
            .count()
    }
}

#[tokio::test]
async fn small_slots_share_calls_and_a_large_slot_is_streamed() {
    let calls = transfer().await;
    assert_eq!(["Pull", "Tail", "Digest"].map(calls), [1, 0, 0]);
}

#[tokio::test]
async fn one_rejected_read_in_a_batch_does_not_fail_the_other_reads() {
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    ring.nodes.write("a", SLOT, "k", Some("v")).await.unwrap();
    let script = ring.leader.script().clone();
    let address = format!("http://{}", script.endpoints["a"]);
    let mut peer = PeerClient::connect(address).await.unwrap();
    let mut call = async |reads: Vec<Read>| {
        let reads = reads
            .into_iter()
            .map(|read| v1::SlotRead { read: Some(read) });
        let request = v1::ReadBatchRequest {
            reads: reads.collect(),
            max_bytes: 1_000,
        };
        peer.read_batch(request).await
    };
    let stamp = |reign| v1::PeerStamp {
        cluster_id: None,
        ring: "r".to_owned(),
        generation: 1,
        epoch: epoch(ring.node("b")).0,
        reign,
        node_id: "b".to_owned(),
        incarnation: 1,
    };
    let tail = |slot: Slot, reign| {
        Read::Tail(v1::TailRequest {
            stamp: Some(stamp(reign)),
            slot: slot.0,
            ..Default::default()
        })
    };
    let term = script.reigns[0];
    let unfenced = Read::FencedTail(v1::FencedTailRequest {
        stamp: Some(stamp(term)),
        ..Default::default()
    });
    let reads = vec![
        tail(OTHER, term),
        tail(SLOT, term - 1),
        unfenced,
        tail(SLOT, term),
    ];
    let results = call(reads).await.unwrap().into_inner().results;
    let records = results.into_iter().map(|result| match result.outcome {
        Some(Outcome::Records(chunk)) => Some(chunk.records.len()),
        Some(Outcome::Error(_)) => None,
        other => panic!("{other:?}"),
    });
    assert_eq!(Vec::from_iter(records), [None, None, None, Some(1)]);

    let mixed = vec![tail(SLOT, term), Read::Pull(v1::PullRequest::default())];
    for reads in [Vec::new(), vec![tail(SLOT, term); 65], mixed] {
        assert_eq!(call(reads).await.unwrap_err().code(), Code::InvalidArgument);
    }
}
