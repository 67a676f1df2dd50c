//! Runs the ledger on three servers and three zones, and kills an owner while a node joins.
//!
//! `cargo run -p annulus-ledger --example failover [ROUNDS]`
//!
//! Each further round kills and restarts another node, which makes a short soak.

mod cluster;
mod customers;

use std::{env, process::ExitCode, time::Duration};

use annulus_ledger::{client::Ledger, node};
use annulus_node::BoxError;

use crate::{cluster::Cluster, customers::Customers};

type Result<T = ()> = std::result::Result<T, BoxError>;

fn main() -> ExitCode {
    // The demo starts its own program again for each node.
    if env::var_os(cluster::NODE_VARIABLE).is_some() {
        return node::run(Duration::from_hours(24));
    }
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

#[tokio::main]
async fn run() -> Result {
    let rounds = env::args()
        .nth(1)
        .map_or(Ok(1), |text| text.parse::<usize>());
    let rounds = rounds.map_err(|_| "the only argument is the number of rounds")?;
    let mut cluster = Cluster::start().await?;
    println!("three servers and n1, n2 and n3 in three zones are up");
    let ledger = Ledger::new(cluster.watch()?);
    let customers = Customers::start(&ledger).await?;

    let join = cluster.begin_join(4).await?;
    println!("n4 is joining");
    for round in 0..rounds {
        let tenant = customers::tenant(round % customers::TENANTS);
        let owner = cluster.kill_owner(&tenant).await?;
        println!("killed n{owner}, the owner of {tenant}");
        let killed = tokio::time::Instant::now();
        while ledger.statement(&tenant, u64::MAX).await.is_err() {}
        println!("{tenant} is served again after {:.1?}", killed.elapsed());
        cluster.restart(owner).await?;
        println!("n{owner} is back");
    }
    cluster.wait(join).await?;
    println!("n4 has joined");

    let (transfers, total) = customers.audit(&ledger).await?;
    println!(
        "{transfers} transfers were each applied once, and the accounts still add up to {total}"
    );
    cluster.stop().await;
    Ok(())
}
