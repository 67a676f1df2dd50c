//! Watches a ring and prints a key's replicas at every epoch.
//!
//! `cargo run -p annulus-client --example watch -- 127.0.0.1:7001 users greeting`

use std::{env, error::Error, time::Duration};

use annulus_client::Client;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    let [endpoints, ring, key] = &args[..] else {
        return Err("usage: watch ENDPOINTS RING KEY".into());
    };
    let client = Client::builder(ring)
        .endpoints(endpoints.split(','))
        .connect_lazy()?;
    client.ready(Duration::from_secs(10)).await?;

    let mut epochs = client.epochs();
    loop {
        epochs.mark_unchanged();
        // A lookup reads the local snapshot. It keeps working while the servers are down.
        client.with_route(key.as_bytes(), |route| {
            let replicas: Vec<&str> = route.members().map(|node| node.node_id.as_str()).collect();
            println!(
                "epoch {}: owner {}, replicas {replicas:?}",
                route.epoch(),
                route.owner().node_id
            );
        })?;
        epochs.changed().await?;
    }
}
