//! What a node tells a rolling deploy.

use std::{
    future::pending,
    io::{Read as _, Write as _},
    net::TcpStream,
};

use annulus_shard::{
    client::{
        Dial,
        testing::{TestRing, TestRingConfig},
    },
    mover::TaskKind::{Activate, CatchUp, Copy, Delete, Fence},
};
use tokio::{net::TcpListener, task::spawn_blocking};

use crate::rig::{Node, RING, Servers, cut_off};

/// Asks a new server, whose first answer is current.
async fn is_ready(node: &Node) -> bool {
    let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (listener, probes) = (bind().await, bind().await);
    let address = probes.local_addr().unwrap();
    let server = node.shard().server().metrics(probes);
    let ask = move || {
        let (mut stream, mut response) = (TcpStream::connect(address).unwrap(), String::new());
        let request = b"GET /readyz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
        stream.write_all(request).unwrap();
        stream.read_to_string(&mut response).unwrap();
        response.starts_with("HTTP/1.1 200")
    };
    tokio::select! {
        ended = server.serve(listener, pending()) => panic!("{ended:?}"),
        is_ready = spawn_blocking(ask) => is_ready.unwrap(),
    }
}

#[tokio::test]
async fn a_node_is_unready_only_while_it_may_lack_the_data_of_a_slot() {
    let mut config = TestRingConfig::default();
    (config.name, config.slot_bits, config.rf) = (RING.to_owned(), 1, 1);
    let map = TestRing::with_config(["a"], config);
    let mut nodes = [
        Node::start("a", map.client()).await,
        Node::start("b", cut_off(RING, None)).await,
    ];
    assert!(!is_ready(&nodes[0]).await, "empty, with slots");
    assert!(!is_ready(&nodes[1]).await, "empty, without a map");
    nodes[1].client = map.client();
    nodes[1].restart().await;
    assert!(is_ready(&nodes[1]).await, "empty, without slots");

    let snapshot = map.client().snapshot().unwrap();
    let mut servers = Servers::new(&nodes, Dial::default());
    servers.cluster = snapshot.table().snapshot().cluster_id.to_string();
    servers.epoch = Some(snapshot.epoch().0 + 1);
    servers.bootstrap().await;
    // The map stays behind, as in an outage of the servers.
    for kind in [Copy, CatchUp, Fence, Activate, Delete] {
        servers.run(&[kind], 0).await;
        for node in &nodes {
            assert!(is_ready(node).await, "after {kind}");
        }
    }
    map.advance();
    assert!(!is_ready(&nodes[0]).await, "given a slot that it erased");
}
