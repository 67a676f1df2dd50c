//! Runs the procedures of `docs/operations/backup.md`.

use std::fs;

use annulus_client::Client;
use annulus_tests::{
    cluster::{RingPlan, STARTUP_TIMEOUT, json_u64},
    wait::{until, until_true},
};
use serde_json::{Value, json};

use super::{RING, deployment::Deployment, procedure, traffic::Traffic};

/// Waits until the ring is in recovery and exactly these members have not reported.
async fn reports(site: &Deployment, absent: &[&str]) -> Value {
    until(
        STARTUP_TIMEOUT,
        format!("reports from all but {absent:?}"),
        || async {
            let ran = site.run("ring recover orders -o json").await;
            let status: Value = serde_json::from_str(&ran.stdout).unwrap_or_default();
            let complete = status["reason"].is_string()
                && status["newest"].is_object()
                && status["absent"] == json!(absent);
            complete.then_some(status).ok_or_else(|| format!("{ran:?}"))
        },
    )
    .await
}

/// Follows the ring recovery runbook. `before` is the last `ring show` of the lost servers.
pub async fn recover_ring(site: &mut Deployment, traffic: &Traffic, before: &Value) {
    reports(site, &[]).await;
    let hint = "annulus ring recover orders";
    let status = site.run("status orders").await;
    assert!(
        status.stdout.contains(hint) || status.stderr.contains(hint),
        "{status:?}"
    );
    assert!(!status.stdout.contains("at epoch 0"), "{status:?}");
    for line in ["node weight orders n2 50", "lookup orders key"] {
        site.run(line).await.refused(&[hint]);
    }

    let late = Client::builder(RING)
        .endpoints(&site.cluster.endpoints)
        .connect_lazy();
    let late = late.expect("valid settings");
    until_true(STARTUP_TIMEOUT, "a new client to be refused", || {
        late.status().last_error.is_some()
    })
    .await;
    traffic.flows().await;
    assert_eq!(late.held(), None, "the outdated layout was published");

    let mut adopted = Value::Null;
    for line in procedure::commands("Recover a ring", &[]) {
        site.execute(&line).await;
        if line.contains("--adopt") {
            adopted = site.cluster.show(RING).await;
            traffic.checkpoint(&site.cluster).await;
        }
    }
    assert!(
        adopted["paused"].is_string() && adopted["held"].is_string(),
        "{adopted}"
    );
    for counter in ["generation", "epoch"] {
        assert!(
            json_u64(&adopted[counter]) > json_u64(&before[counter]),
            "{before}\n{adopted}"
        );
    }
    assert_eq!(members(&adopted), members(before));
    let first = late
        .ready(STARTUP_TIMEOUT)
        .await
        .expect("the ring is published");
    assert_eq!(first.generation.0, json_u64(&adopted["generation"]));
}

fn members(ring: &Value) -> Vec<[&Value; 3]> {
    let nodes = ring["nodes"].as_array().expect("a list").iter();
    nodes
        .filter(|node| node["member"] == true)
        .map(|node| ["node", "incarnation", "state"].map(|field| node.get(field).expect(field)))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: restores the control plane under load"]
async fn a_cluster_is_recovered_from_one_survivor_and_grows_again() {
    let mut site = Deployment::with_ring(3).await;
    let traffic = Traffic::start(&site.cluster).await;
    let (id, before) = (site.cluster_id().await, site.cluster.show(RING).await);

    site.wipe(&[2, 3]).await;
    traffic.flows().await;
    site.kill(&[1]).await;
    site.follow("Recover from one survivor", &[]).await;
    recover_ring(&mut site, &traffic, &before).await;
    assert_eq!(site.cluster_id().await, id);

    for id in [5, 6] {
        site.follow("Add a server", &[(4, id)]).await;
    }
    site.assert_voters(&[4, 5, 6]).await;
    site.execute("cluster verify").await;
    traffic.checkpoint(&site.cluster).await;
    site.kill(&[1]).await;
    site.join("n4", "z1").await;
    traffic.checkpoint(&site.cluster).await;
    traffic.verify().await;
    site.cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: two restores and four ring changes under load"]
async fn restoring_a_backup_from_before_a_join_and_a_drain_twice_loses_no_write() {
    let mut site = Deployment::with_ring(3).await;
    let traffic = Traffic::start(&site.cluster).await;
    let id = site.cluster_id().await;
    site.follow("Save a backup", &[]).await;
    site.join("n4", "z1").await;
    site.cluster.run_change("drain", RING, "n1").await;
    traffic.checkpoint(&site.cluster).await;
    let before = site.cluster.show(RING).await;

    site.wipe(&[1, 2, 3]).await;
    site.follow("Restore a backup", &[]).await;
    let differences = reports(&site, &[]).await["differences"].to_string();
    assert!(
        differences.contains("n4 was added")
            && differences.contains("n1 was")
            && differences.contains("32 slot"),
        "{differences}"
    );
    recover_ring(&mut site, &traffic, &before).await;

    // Each change creates new owners, whose writes must supersede those from before the restore.
    site.join("n5", "z1").await;
    traffic.checkpoint(&site.cluster).await;
    let before = site.cluster.show(RING).await;
    site.kill(&[1]).await;
    site.follow("Restore a backup", &[(4, 5)]).await;
    recover_ring(&mut site, &traffic, &before).await;
    site.cluster.run_change("drain", RING, "n4").await;

    assert_eq!(site.cluster_id().await, id);
    traffic.checkpoint(&site.cluster).await;
    traffic.verify().await;
    site.cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: restarts every process"]
async fn a_ring_newer_than_the_backup_is_recovered_from_restarted_nodes_with_one_absent() {
    let mut site = Deployment::bootstrap(1).await;
    site.follow("Save a backup", &[]).await;
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
    site.cluster
        .bootstrap_new_ring(RingPlan::small(RING), &nodes)
        .await;
    site.execute("kv put orders key old").await;
    let before = site.cluster.show(RING).await;

    site.wipe(&[1]).await;
    for (name, node) in &mut site.cluster.nodes {
        node.process.kill().await;
        if name != "n3" {
            node.process.start();
        }
    }
    site.follow("Restore a backup", &[]).await;
    reports(&site, &["n3"]).await;
    site.run("ring recover orders --adopt")
        .await
        .refused(&["--absent", "n3"]);
    site.execute("ring recover orders --adopt --absent n3")
        .await;

    site.cluster
        .nodes
        .get_mut("n3")
        .expect("a node")
        .process
        .start();
    site.cluster.adopted(RING).await;
    assert_eq!(members(&site.cluster.show(RING).await), members(&before));
    assert_eq!(
        site.run("kv get orders key").await.done().stdout.trim(),
        "old"
    );
    site.execute("kv put orders key new").await;
    assert_eq!(
        site.run("kv get orders key").await.done().stdout.trim(),
        "new"
    );
    site.cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_truncated_or_damaged_backup_is_refused_before_anything_is_written() {
    let mut site = Deployment::bootstrap(1).await;
    site.follow("Save a backup", &[]).await;
    site.run("backup save missing/annulus.backup")
        .await
        .ended_with(1, &["no such directory"]);
    let file = site.cluster.dir().join("annulus.backup");
    let intact = fs::read(&file).expect("the backup");
    let mut damaged = intact.clone();
    damaged[intact.len() / 2] ^= 1;

    let restore = &procedure::commands("Restore a backup", &[])[0];
    for (bytes, cause) in [
        (&intact[..intact.len() - 1], "truncated"),
        (&damaged, "checksum"),
    ] {
        fs::write(&file, bytes).expect("a writable file");
        for line in ["backup verify annulus.backup", restore] {
            site.run(line).await.ended_with(1, &[cause]);
        }
        assert!(!site.data_dir(4).exists());
    }
}
