//! Joins one running node to a ring and drains another, as ops tooling would.
//!
//! `cargo run -p annulus-client --example join_and_drain -- 127.0.0.1:7001 users n4 n1`

use std::{env, error::Error};

use annulus_client::{
    AdminClient,
    v1::{ChangeState, DrainNodeRequest, JoinNodeRequest},
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    let [endpoints, ring, joining, draining] = &args[..] else {
        return Err("usage: join_and_drain ENDPOINTS RING JOINING_NODE DRAINING_NODE".into());
    };
    // The client adds a request ID and retries on other servers, so each change happens once.
    let admin = AdminClient::new(endpoints.split(','))?;

    let join = JoinNodeRequest {
        ring: ring.clone(),
        node: joining.clone(),
        ..Default::default()
    };
    wait_for(&admin, ring, admin.join_node(join).await?.change_id).await?;
    println!("{joining} joined");

    let drain = DrainNodeRequest {
        ring: ring.clone(),
        node: draining.clone(),
        ..Default::default()
    };
    wait_for(&admin, ring, admin.drain_node(drain).await?.change_id).await?;
    println!("{draining} drained");
    Ok(())
}

/// A call returns when the change is accepted. The data moves afterwards.
async fn wait_for(admin: &AdminClient, ring: &str, id: u64) -> Result<(), Box<dyn Error>> {
    let change = admin.wait_change(&ring.parse()?, id).await?;
    match change.state() {
        ChangeState::Done => Ok(()),
        state => Err(format!("change {id} ended as {state:?}: {}", change.reason).into()),
    }
}
