//! Transfers over TLS, and the names that a node may use in them.

use std::path::Path;

use annulus_client::Dial;
use annulus_proto::v1::{self, peer_client::PeerClient, slot_read::Read};
use annulus_ring::{Endpoint, Step};
use annulus_security::{Authority, CA_VALIDITY, CERT_VALIDITY, Expect, Identity, Tls};
use tonic::{Code, Request};

use crate::{SLOT, node::live, ring::Ring};

pub fn credentials(dir: &Path, identity: &str) -> Tls {
    let identity: Identity = identity.parse().unwrap();
    let authority = Authority::open(dir).or_else(|_| Authority::create(dir, CA_VALIDITY));
    let issued = authority
        .unwrap()
        .issue(&identity, &[], CERT_VALIDITY)
        .unwrap();
    Tls::load(issued.write(dir, identity.name()).unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slot_moves_over_tls() {
    let ring = Ring::of_three_with(Some(tempfile::tempdir().unwrap())).await;
    let reported = ring.leader.reported("g").hellos.remove(0).tls.unwrap();
    assert_eq!(reported.identity, "node/g");
    ring.nodes.write("a", SLOT, "k", Some("x")).await.unwrap();
    ring.advance_to(1, "g", Step::Verified).await;
    ring.advance_to_switch(1, "g").await;
    assert_eq!(live(ring.node("g"), SLOT), live(ring.node("a"), SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_needs_the_stamped_nodes_certificate_even_when_forwarded() {
    let ring = Ring::of_three_with(Some(tempfile::tempdir().unwrap())).await;
    let script = ring.leader.script().clone();
    let tail = v1::TailRequest {
        stamp: Some(v1::PeerStamp {
            ring: "r".to_owned(),
            generation: 1,
            epoch: script.epoch,
            reign: script.reigns[0],
            node_id: "b".to_owned(),
            incarnation: 1,
            cluster_id: None,
        }),
        ..v1::TailRequest::default()
    };
    let peer = |dial: &Dial, to: &str| {
        let endpoint = Endpoint::new(&script.endpoints[to]).unwrap();
        PeerClient::new(dial.channel(&endpoint).unwrap())
    };
    let outsider = Dial::from(ring.leader.credentials("node/x")).expecting(Expect::Node);
    let (b, g) = (&ring.node("b").dial, &ring.node("g").dial);
    let (for_a, from_b) = (("annulus-for", "a"), ("annulus-forwarded-from", "b"));
    let denied = Some(Code::PermissionDenied);
    for (dial, to, headers, expected) in [
        (b, "a", vec![], None),
        (b, "c", vec![for_a], None),
        (g, "a", vec![], denied),
        (g, "c", vec![for_a], denied),
        (g, "a", vec![(from_b.0, "")], denied),
        (&outsider, "a", vec![from_b], denied),
        (&outsider, "c", vec![for_a, from_b], denied),
    ] {
        let mut request = Request::new(tail.clone());
        for &(name, value) in &headers {
            request.metadata_mut().insert(name, value.parse().unwrap());
        }
        let error = peer(dial, to).tail(request).await.err();
        assert_eq!(
            error.as_ref().map(tonic::Status::code),
            expected,
            "{dial:?} to {to} with {headers:?}: {error:?}"
        );
    }
    let batch = v1::ReadBatchRequest {
        reads: vec![v1::SlotRead {
            read: Some(Read::Tail(tail)),
        }],
        max_bytes: 1_024,
    };
    let error = peer(g, "a").read_batch(batch).await.unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied);
}
