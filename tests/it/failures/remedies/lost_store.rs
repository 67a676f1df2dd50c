//! The remedies for nodes that have lost their store's files, but not their agent directories.

use std::{fs, path::PathBuf};

use annulus_tests::{cluster::CHANGE_TIMEOUT, records, wait::until};

use super::ring::{Kind, Ring};

const ALL: [&str; 3] = ["n1", "n2", "n3"];

/// Restarts the nodes with the store that the previous call took from them, or else with none.
async fn swap_stores(ring: &mut Ring, nodes: &[&str]) {
    for node in nodes {
        ring.kill(node).await;
    }
    for node in nodes {
        let dir = ring.cluster.nodes[*node].data_dir.clone();
        let (aside, next) = (dir.with_extension("aside"), dir.with_extension("next"));
        let rename = |from: &PathBuf, to: &PathBuf| fs::rename(from, to).expect("a directory");
        fs::create_dir_all(&aside).expect("a directory");
        rename(&aside, &next);
        rename(&dir.join("agent"), &next.join("agent"));
        rename(&dir, &aside);
        rename(&next, &dir);
        ring.process(node).start();
    }
}

/// Waits until each node's slots are reported as stopped, and then accepts its data as advised.
async fn accept(ring: &Ring, nodes: &[&str]) {
    let mut advice = Vec::new();
    for node in nodes {
        let owner = format!("owner {node}");
        let text = ring
            .finding("failover_blocked", &[&owner, "accept-old-data"])
            .await;
        advice.push(text.replace("NODE", node));
    }
    for code in ["replica_lost", "replica_repairing"] {
        ring.finding(code, &["files back"]).await;
    }
    for text in advice {
        ring.follow(&text, "node accept-old-data").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn two_of_three_are_accepted_and_refilled_from_the_third() {
    let mut ring = Ring::start(Kind::Durable, 3).await;
    // Writes without n1 are certain to be on n3.
    ring.kill("n1").await;
    ring.finding("node_down", &["n1"]).await;
    ring.written = records::fill(&ring.kv().await, 100..200, 16).await;
    ring.process("n1").start();
    ring.becomes_healthy().await;
    swap_stores(&mut ring, &["n1", "n2"]).await;
    let advice = ring
        .finding("failover_blocked", &["old replicas on n1, n2"])
        .await;
    for node in ["n1", "n2"] {
        ring.finding("node_problem", &[node, "lost files"]).await;
    }
    for node in ["n1", "n2"] {
        ring.follow(&advice.replace("NODE", node), "node accept-old-data")
            .await;
    }
    ring.becomes_healthy().await;
}

async fn all_start_empty(kind: Kind) {
    let mut ring = Ring::start(kind, 3).await;
    swap_stores(&mut ring, &ALL).await;
    accept(&ring, &ALL).await;
    ring.written.clear();
    ring.becomes_healthy().await;
    ring.written = records::fill(&ring.kv().await, 0..100, 16).await;
    ring.becomes_healthy().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn single_replicas_start_empty_once_they_are_accepted() {
    all_start_empty(Kind::Single).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn three_of_three_start_empty_once_they_are_accepted() {
    all_start_empty(Kind::Durable).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn stores_that_are_put_back_need_no_command() {
    for kind in [Kind::Durable, Kind::Single, Kind::QuorumOfOne] {
        let mut ring = Ring::start(kind, 3).await;
        swap_stores(&mut ring, &ALL).await;
        for node in ALL {
            ring.finding("replica_lost", &[node, "files back"]).await;
        }
        swap_stores(&mut ring, &ALL).await;
        ring.becomes_healthy().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn an_owner_with_a_write_quorum_of_one_is_replaced() {
    let mut ring = Ring::start(Kind::QuorumOfOne, 3).await;
    ring.becomes_healthy().await;
    swap_stores(&mut ring, &["n1"]).await;
    let advice = ring.finding("failover_blocked", &["has lost data"]).await;
    ring.kill("n1").await;
    ring.add("n4").await;
    ring.cluster.registered("r", &["n4"]).await;
    ring.finding("node_down", &["n1"]).await;
    ring.follow(&advice.replace("NEW", "n4"), "node replace")
        .await;
    ring.becomes_healthy().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn single_replicas_that_have_just_switched_return_to_their_former_owners() {
    let mut ring = Ring::start(Kind::Single, 3).await;
    ring.must("ring set r --soak 1h").await;
    ring.add("n4").await;
    ring.cluster.registered("r", &["n4"]).await;
    ring.must("node join r n4 --detach").await;
    until(CHANGE_TIMEOUT, "the switch", || async {
        let log = ring.cluster.nodes["n4"].process.log();
        log.contains("promoted staging replicas")
            .then_some(())
            .ok_or(log)
    })
    .await;
    swap_stores(&mut ring, &["n4"]).await;
    let advice = ring.finding("failover_blocked", &["former owners"]).await;
    let _ = ring
        .run("node accept-old-data r n4")
        .await
        .refused(&["former owner"]);
    ring.follow(&advice, "change abort").await;
    ring.becomes_healthy().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn a_stopped_drained_node_is_no_part_of_the_remedy() {
    let mut ring = Ring::start(Kind::Durable, 4).await;
    ring.must("ring set r --grace 1h").await;
    ring.must("node drain r n1").await;
    ring.kill("n1").await;
    ring.finding("node_down", &["n1"]).await;
    swap_stores(&mut ring, &["n2", "n3"]).await;
    ring.finding("failover_blocked", &["accept-old-data", "files back"])
        .await;
    for code in ["slots_unavailable", "replica_lost", "replica_repairing"] {
        ring.finding(code, &["files back"]).await;
    }
}
