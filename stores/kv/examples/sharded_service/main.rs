//! A sharded gRPC service whose nodes forward requests that were routed by an old epoch.
//!
//! `cargo run -p annulus-kv --example sharded_service -- 127.0.0.1:7001`
//!
//! It leaves a ring named `greeter-PID` behind, so use a test cluster.

mod node;

mod pb {
    include!("generated/greeter.rs");
}

use std::{env, error::Error, fs, process, time::Duration};

use annulus_client::{
    AdminClient, Client, Router, RouterConfig,
    grpc::{RingChannel, RouteBy},
};
use annulus_proto::v1::{CreateRingRequest, FoundRingRequest, JoinNodeRequest};
use annulus_ring::{Endpoint, MemberState, RingName};
use pb::{GreetRequest, greeter_client::GreeterClient};
use prost::Message;

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = env::args()
        .nth(1)
        .ok_or("usage: sharded_service ENDPOINTS")?;
    let servers: Vec<Endpoint> = endpoints
        .split(',')
        .map(str::parse)
        .collect::<Result<_, _>>()?;
    let ring: RingName = format!("greeter-{}", process::id()).parse()?;
    let dir = tempfile::tempdir()?;

    // Start two nodes, and give every slot to `a`.
    let admin = AdminClient::new(&servers)?;
    let create = CreateRingRequest {
        ring: ring.to_string(),
        kind: "cache".into(),
        rf: 1,
        slot_bits: 6,
        ..Default::default()
    };
    admin.create_ring(create).await?;
    let a = node::start(&servers, &ring, "a", &dir.path().join("a")).await?;
    let b = node::start(&servers, &ring, "b", &dir.path().join("b")).await?;
    let bootstrap = FoundRingRequest {
        ring: ring.to_string(),
        nodes: vec!["a".into()],
        ..Default::default()
    };
    admin.found_ring(bootstrap).await?;
    let live = Client::builder(&ring).endpoints(&servers).connect_lazy()?;
    wait_until_active(&live, "a").await?;

    // This client reads the current snapshot from a file, so it never learns of the join.
    let file = dir.path().join("stale.snapshot");
    let (_, snapshot) = live.held_bytes().ok_or("no snapshot")?;
    fs::write(&file, snapshot.encode_to_vec())?;
    let stale = Client::builder(&ring).file(&file).connect_lazy()?;

    let join = JoinNodeRequest {
        ring: ring.to_string(),
        node: "b".into(),
        ..Default::default()
    };
    admin.join_node(join).await?;
    wait_until_active(&live, "b").await?;

    let router = Router::new(stale.clone(), RouterConfig::default());
    let mut greeter = GreeterClient::new(RingChannel::new(router));
    for name in (1..=8).map(|n| format!("user-{n}")) {
        let routed_to = stale.lookup(name.as_bytes())?.owner().node_id.clone();
        let mut request = tonic::Request::new(GreetRequest { name: name.clone() });
        request.extensions_mut().insert(RouteBy::owner_of(name));
        let response = greeter.greet(request).await?.into_inner();
        println!(
            "{}: sent to {routed_to}, served by {}",
            response.message, response.node
        );
    }
    tokio::join!(a.shutdown(), b.shutdown());
    Ok(())
}

/// Waits until `node` is an active member and no data is moving.
async fn wait_until_active(client: &Client, node: &str) -> Result<(), Box<dyn Error>> {
    client.ready(TIMEOUT).await?;
    loop {
        let table = client.current().ok_or("no snapshot")?;
        let snapshot = table.snapshot();
        let state = snapshot.member(&node.parse()?).map(|member| member.state);
        if state == Some(MemberState::Active) && snapshot.transition.is_none() {
            return Ok(());
        }
        client.wait_newer_than(snapshot.epoch, TIMEOUT).await?;
    }
}
