//! Subscribers that ask for every epoch get them all, even if they were paused.

use std::process::Stdio;

use annulus_client::{history::Event, ring::Epoch};
use annulus_tests::cluster::{CHANGE_TIMEOUT, Cluster, RingPlan, Setup, json_u64};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
    time::timeout,
};

const RING: &str = "users";

async fn signal(child: &Child, name: &str) {
    let pid = child.id().expect("the watch runs").to_string();
    let status = Command::new("kill").args([name, &pid]).status().await;
    assert!(status.expect("kill starts").success());
}

fn epoch_and_checksum(record: &Value) -> (u64, String) {
    let checksum = record["checksum"].as_str().expect("a checksum");
    (json_u64(&record["epoch"]), checksum.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts real processes"]
async fn a_subscriber_that_is_paused_across_a_join_gets_every_epoch() {
    let mut cluster = Cluster::start_with(crate::BINARY, Setup::secure()).await;
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3"), ("n4", "z1")];
    cluster
        .bootstrap_new_ring(RingPlan::small(RING), &nodes[..3])
        .await;
    cluster.add_nodes(RING, &nodes[3..]).await;

    // This client has the role `client`, which may not list epochs.
    let mut history = cluster.client(RING).await.history(Epoch(1));
    let viewer = cluster.pki().tls("viewer/ops");
    let mut watch = Command::new(cluster.binary())
        .args(["watch", RING, "--from", "1", "-o", "json"])
        .env("ANNULUS_ENDPOINTS", cluster.endpoints.join(","))
        .env("ANNULUS_TLS_CA", &viewer.files().ca)
        .env("ANNULUS_TLS_CERT", &viewer.files().cert)
        .env("ANNULUS_TLS_KEY", &viewer.files().key)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("the binary is built");
    let mut lines = BufReader::new(watch.stdout.take().expect("a pipe")).lines();
    let mut next_record = async || -> Value {
        let line = timeout(CHANGE_TIMEOUT, lines.next_line()).await;
        let line = line.expect("a record in time").expect("text");
        serde_json::from_str(&line.expect("the watch runs")).expect("JSON")
    };
    let mut records = vec![next_record().await];

    // The restart ends the paused watch's stream, whose socket would otherwise buffer the join's epochs.
    signal(&watch, "-STOP").await;
    cluster.kill_servers().await;
    cluster.start_servers();
    cluster.leader().await;
    cluster.run_change("join", RING, "n4").await;
    let listed = cluster
        .annulus(&["ring", "epochs", RING, "-o", "json"])
        .await
        .json();
    let stored = listed["epochs"].as_array().expect("a list");
    let stored: Vec<_> = stored.iter().map(epoch_and_checksum).collect();
    let leader = cluster.leader().await;
    cluster.servers[leader].kill().await;
    signal(&watch, "-CONT").await;

    while records.len() < stored.len() {
        records.push(next_record().await);
    }
    let shown: Vec<_> = records.iter().map(epoch_and_checksum).collect();
    assert_eq!(shown, stored);
    assert_eq!(records[0]["record"], "at");
    assert!(records[1..].iter().all(|record| record["skipped"] == "0"));
    assert!(
        records.iter().any(|record| record["step"] == "copying"),
        "{records:?}"
    );

    for expected in stored {
        let event = timeout(CHANGE_TIMEOUT, history.next()).await;
        let Ok(Ok(Event::Snapshot(snapshot))) = event else {
            panic!("expected {expected:?}, found {event:?}");
        };
        assert_eq!(
            (snapshot.epoch().0, snapshot.checksum().to_string()),
            expected
        );
    }
}
