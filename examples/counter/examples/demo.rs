//! Runs three servers, four nodes and a mover in one process, and counts through a join and a drain.
//!
//! `cargo run -p annulus-counter --example demo`

use std::{
    num::NonZeroU64,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use annulus_control_plane::{Config, Server};
use annulus_counter::{
    node,
    ops::Ops,
    subscriber::{self, Counters},
};
use annulus_shard::{
    BoxError,
    client::{AdminClient, Client},
};
use prost::Message as _;
use tokio::{net::TcpListener, task::JoinSet};

type Result<T = ()> = std::result::Result<T, BoxError>;

const RING: &str = "counters";
const KEYS: usize = 200;

#[tokio::main]
async fn main() -> Result {
    let dir = tempfile::tempdir()?;
    let (mut servers, mut members) = (Vec::new(), Vec::new());
    for id in (1..=3).filter_map(NonZeroU64::new) {
        let data = dir.path().join(format!("s{id}"));
        let server = Server::start(Config::new(id, "127.0.0.1:0".parse()?, data)).await?;
        members.push((id.get(), server.local_addr().to_string().parse()?));
        servers.push(server);
    }
    let endpoints: Vec<String> = servers
        .iter()
        .map(|server| server.local_addr().to_string())
        .collect();
    let admin = AdminClient::new(&endpoints)?;
    admin.init_cluster(members).await?;
    println!("three servers are at {}", endpoints.join(","));

    let ring = RING.to_owned();
    let ops = Ops { admin, ring };
    let result = tokio::select! {
        result = ops.move_slots() => result,
        result = count_through_changes(&ops, &endpoints, dir.path()) => result,
    };
    for server in servers {
        server.shutdown().await;
    }
    result
}

async fn count_through_changes(ops: &Ops, endpoints: &[String], dir: &Path) -> Result {
    let watch = || Client::builder(RING).endpoints(endpoints).connect_lazy();
    let (mut programs, mut nodes) = (JoinSet::new(), Vec::new());
    for name in ["n1", "n2", "n3", "n4"] {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        nodes.push((name.to_owned(), listener.local_addr()?.to_string()));
        let (client, file) = (watch()?, dir.join(name));
        let config = annulus_shard::Config::new(name.parse()?);
        programs.spawn(async move {
            if let Err(error) = node::run(client, config, listener, &file).await {
                eprintln!("{name} has stopped: {error}");
            }
        });
    }
    ops.create(&nodes[..3]).await?;
    let client = watch()?;
    let mut changes = client.changes();
    while client.lookup(b"").is_err() {
        changes.next().await;
    }
    programs.spawn(subscriber::print_members(client.clone()));

    let is_done = Arc::new(AtomicBool::new(false));
    let current = tokio::spawn(count(client.clone(), is_done.clone()));
    let outdated = tokio::spawn(count(frozen(&client, dir)?, is_done.clone()));
    let (_, address) = &nodes[3];
    ops.join("n4", address).await?;
    ops.drain("n1").await?;
    is_done.store(true, Ordering::Relaxed);
    let (current, outdated) = (current.await??, outdated.await??);
    println!(
        "{current} calls were routed by the current snapshot, and {outdated} by the first one"
    );

    let (mut counters, mut stored) = (Counters::new(client), 0);
    for key in 0..KEYS {
        stored += counters.get(&key.to_string()).await?;
    }
    if stored != current + outdated {
        return Err(format!("the counters add up to {stored}").into());
    }
    println!("no call failed, and the counters add up to {stored}");
    Ok(())
}

/// A client that keeps the current snapshot forever, so that the nodes must forward its calls.
fn frozen(client: &Client, dir: &Path) -> Result<Client> {
    let file = dir.join("first.snapshot");
    let snapshot = client.snapshot().ok_or("the client has no snapshot")?;
    std::fs::write(&file, snapshot.bytes().encode_to_vec())?;
    Ok(Client::builder(RING).file(file).connect_lazy()?)
}

/// Returns how many calls it made. Any failure ends it.
async fn count(client: Client, is_done: Arc<AtomicBool>) -> Result<u64> {
    let (mut counters, mut calls) = (Counters::new(client), 0);
    for key in (0..KEYS)
        .cycle()
        .take_while(|_| !is_done.load(Ordering::Relaxed))
    {
        counters.add(&key.to_string()).await?;
        calls += 1;
    }
    Ok(calls)
}

#[test]
#[ignore = "starts a cluster"]
fn the_demo_counts_every_call() {
    main().unwrap();
}
