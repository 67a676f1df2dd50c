//! An incoming replica that cannot reach the owner directly uses a proxy.

use annulus_agent::grpc::MISDIRECTED;
use annulus_client::{Addressee, Channels, Dial, security::MISDIRECTED_HEADER};
use annulus_proto::{
    grpc,
    v1::{IdentifyRequest, peer_client::PeerClient},
};
use annulus_ring::{NodeId, Step};

use crate::{SLOT, node::live, ring::Ring};

/// Only the connection from the incoming replica g to the owner a is broken.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incoming_replica_reaches_an_unreachable_owner_through_another_member() {
    let ring = Ring::bootstrapped_with(&["a", "b", "c", "g"], &["a", "b", "c"], 2, None).await;
    for n in 0..300 {
        let key = format!("k{n}");
        ring.nodes.write("a", SLOT, &key, Some("x")).await.unwrap();
    }
    let script = ring.leader.script().clone();
    let broken = ("g", script.endpoints["a"].clone());
    script.broken.lock().unwrap().insert(broken);
    // Add g only now: a member connects to its peers at once, and the fault affects only new connections.
    let epoch = ring.leader.publish(|script| script.members.push("g"));
    ring.leader.adopted(&["a", "b", "c", "g"], epoch).await;
    ring.advance_to(1, "g", Step::Verified).await;
    let reported = ring.leader.reported("g").unreached;
    assert_eq!(reported.len(), 1, "{reported:?}");
    assert_eq!(reported[0].node, "a", "{reported:?}");
    ring.advance_to_switch(1, "g").await;
    assert_eq!(live(ring.node("g"), SLOT), live(ring.node("a"), SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_refuses_peer_calls_for_another_node() {
    let ring = Ring::of_three().await;
    let endpoint = ring.leader.script().endpoints["a"].parse().unwrap();
    let (channels, view) = (Channels::new(Dial::default()), ring.node("g").guard.view());
    let identify = async |node: &str| {
        let node = NodeId::new(node).unwrap();
        let channel = channels.addressed(&endpoint, Addressee::peer(&view, Some(&node)));
        PeerClient::new(channel.unwrap())
            .identify(IdentifyRequest {})
            .await
    };
    assert_eq!(identify("a").await.unwrap().into_inner().node_id, "a");
    let refused = identify("b").await.unwrap_err();
    assert_eq!(grpc::cause(&refused).unwrap().name, MISDIRECTED);
    assert_eq!(refused.metadata().get(MISDIRECTED_HEADER).unwrap(), "true");
}
