//! The cluster that the fault tests share: three servers and four data nodes under load, each in its own
//! namespaces.

use std::time::Duration;

use annulus_ring::Snapshot;
use annulus_tests::{
    cluster::{Cluster, RingPlan, STARTUP_TIMEOUT, Setup},
    load::Plan,
    loaded_cluster::LoadedCluster,
    network::Network,
    wait::until,
};

pub const RING: &str = "faults";
/// The initial members and their zones. Tests that need a transition join the spare node as well.
pub const NODES: [(&str, &str); 4] = [("n1", "z1"), ("n2", "z2"), ("n3", "z3"), ("n4", "z1")];
pub const SPARE: &str = "n5";
/// The size of each host's disk. A node's journals can take half of it.
const DISK_BYTES: u64 = 256 << 20;

/// Starts the cluster with the default server configuration and a small ring.
pub async fn start() -> LoadedCluster {
    start_with("", RingPlan::small(RING)).await
}

/// Like [`start`], with this server configuration and ring.
pub async fn start_with(config: &str, ring: RingPlan<'_>) -> LoadedCluster {
    let setup = Setup {
        config: config.to_owned(),
        network: Some(Network::new(DISK_BYTES)),
        ..Setup::default()
    };
    let mut cluster = Cluster::start_with(crate::BINARY, setup).await;
    cluster.bootstrap_new_ring(ring, &NODES).await;
    let plan = Plan {
        writers: 12,
        keys: 40,
        writes_per_s: 200,
        ..Plan::default()
    };
    LoadedCluster::start(cluster, RING, 2, plan, 300).await
}

/// Checks that writes still succeed, stops the load and checks every invariant that clients can observe.
pub async fn finish(fixture: LoadedCluster) {
    finish_without(fixture, &[]).await;
}

/// Like [`finish`], but does not query the failed servers at the indexes in `gone`.
pub async fn finish_without(mut fixture: LoadedCluster, gone: &[usize]) {
    fixture.wait_for_writes(50, "in the end").await;
    let read = fixture.stop_load().await.read_back_and_check().await;
    println!(
        "{read} keys read back exactly: 0 lost, 0 deleted keys back, 0 ranges with two owners"
    );
    fixture.check_and_stop_without(gone).await;
}

/// Returns the number of slots that a node owns.
pub fn owned(snapshot: &Snapshot, node: &str) -> usize {
    let handle = snapshot
        .members
        .iter()
        .find(|it| it.node_id.as_str() == node);
    let handle = handle.expect("a member").handle;
    let slots = snapshot.layout.slots.slots();
    slots
        .filter(|slot| snapshot.sets(*slot).owner() == Some(handle))
        .count()
}

/// Lets a fault persist for `time` while the load runs. The duration itself is what the test exercises.
pub async fn hold_fault_for(time: Duration) {
    let end = tokio::time::Instant::now() + time;
    until(time + STARTUP_TIMEOUT, "the fault to last", || async {
        let left = end.saturating_duration_since(tokio::time::Instant::now());
        if left.is_zero() {
            Ok(())
        } else {
            Err(format!("{left:?} left"))
        }
    })
    .await;
}
