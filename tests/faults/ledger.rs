//! The ledger example under each class of fault, with TLS.

use std::time::Duration;

use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, NodePlan, STARTUP_TIMEOUT, Setup},
    network::Network,
    process::Process,
    tellers::Tellers,
    wait::until,
};

use crate::{
    disk_full::{fill, free},
    setup::{NODES, hold_fault_for},
};

const RING: &str = "ledger";

struct Rig {
    cluster: Cluster,
    tellers: Tellers,
}

impl Rig {
    async fn start() -> Self {
        let setup = Setup {
            network: Some(Network::new(256 << 20)),
            ..Setup::secure()
        };
        let mut cluster = Cluster::start_with(crate::BINARY, setup).await;
        cluster.set_node_program(env!("CARGO_BIN_EXE_ledger_under_test").as_ref());
        for line in [
            "ring create ledger --hash-tags --slot-bits 4 --soak 2s --grace 1s",
            "ring liveness ledger --suspect-after 2s --down-after 3s",
        ] {
            let _ = cluster
                .annulus(&line.split(' ').collect::<Vec<_>>())
                .await
                .done();
        }
        cluster.bootstrap(RING, &NODES).await;
        let tellers = Tellers::start(cluster.client(RING).await);
        tellers.progress("at first").await;
        Self { cluster, tellers }
    }

    fn node(&mut self, name: &str) -> &mut Process {
        &mut self.cluster.nodes.get_mut(name).unwrap().process
    }

    async fn run(&self, line: &str) {
        let _ = self
            .cluster
            .annulus(&line.split(' ').collect::<Vec<_>>())
            .await
            .done();
    }

    async fn until_status(&self, name: &str, holds: impl Fn(&serde_json::Value) -> bool) {
        until(CHANGE_TIMEOUT, format!("the status of {name}"), || async {
            let show = self.cluster.show(RING).await;
            let mut nodes = show["nodes"].as_array().unwrap().iter();
            nodes
                .any(|node| node["node"] == name && holds(node))
                .then_some(())
                .ok_or_else(|| show["nodes"].to_string())
        })
        .await;
    }

    /// Waits until a faulty node's tags are served by others.
    async fn fail_over(&self, name: &str) {
        self.until_status(name, |node| node["owned_ranges"] == 0)
            .await;
        self.tellers.progress(&format!("without {name}")).await;
    }

    async fn recover(&self, name: &str) {
        self.until_status(name, |node| node["word"] == "up" && node["ready"] == true)
            .await;
        self.tellers.progress(&format!("with {name} again")).await;
    }

    async fn finish(self) {
        let failures = self.tellers.take_failures().len();
        println!(
            "{} transfers are exact; {failures} calls failed",
            self.tellers.check().await
        );
        self.cluster.assert_no_panics();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv): needs root"]
async fn transfers_are_exact_through_a_kill_a_pause_a_partition_and_a_full_disk() {
    let mut rig = Rig::start().await;
    rig.node("n1").kill().await;
    rig.fail_over("n1").await;
    rig.node("n1").start();
    rig.recover("n1").await;

    rig.node("n2").pause();
    rig.fail_over("n2").await;
    rig.node("n2").resume();
    rig.recover("n2").await;

    // Callers still reach n3, so it commits heads that no other node gets.
    let others = ["s1", "s2", "s3", "n1", "n2", "n4"];
    others
        .iter()
        .for_each(|other| rig.cluster.network().cut_both("n3", other));
    rig.fail_over("n3").await;
    others
        .iter()
        .for_each(|other| rig.cluster.network().heal("n3", other));
    rig.recover("n3").await;

    let disk = rig.cluster.network().disk("n4");
    fill(&disk);
    rig.fail_over("n4").await;
    free(&disk);
    rig.recover("n4").await;
    rig.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv): needs root"]
async fn transfers_are_exact_through_an_abort_a_join_a_drain_a_split_a_rebuild_and_a_rolling_restart()
 {
    let mut rig = Rig::start().await;
    rig.cluster.add_node(&NodePlan {
        ring: RING,
        name: "n5",
        zone: "z2",
        ..NodePlan::default()
    });
    rig.cluster.registered(RING, &["n5"]).await;
    rig.run("ring set ledger --soak 10m").await;
    let join = rig.cluster.change("join", RING, "n5").await;
    rig.until_status("n5", |node| node["state"] == "active")
        .await;
    hold_fault_for(Duration::from_secs(1)).await;
    rig.run(&format!("change abort ledger {join}")).await;
    rig.cluster.change_is(RING, join, "aborted").await;
    rig.run("ring set ledger --soak 200ms").await;
    rig.cluster.registered(RING, &["n5"]).await;
    rig.cluster.run_change("join", RING, "n5").await;
    rig.cluster.run_change("drain", RING, "n2").await;
    until(CHANGE_TIMEOUT, "the split", || async {
        let ran = rig
            .cluster
            .annulus(&["ring", "convert", RING, "--double"])
            .await;
        (ran.code == 0).then_some(()).ok_or(ran.stderr)
    })
    .await;
    rig.tellers.progress("after the split").await;

    rig.node("n3").kill().await;
    for entry in std::fs::read_dir(&rig.cluster.nodes["n3"].data_dir).unwrap() {
        let path = entry.unwrap().path();
        std::fs::remove_dir_all(&path)
            .or_else(|_| std::fs::remove_file(&path))
            .unwrap();
    }
    rig.node("n3").start();
    rig.run("node rebuild ledger n3").await;
    rig.recover("n3").await;

    for name in ["n1", "n3", "n4", "n5"] {
        rig.node(name).signal("TERM");
        assert!(rig.node(name).ends(STARTUP_TIMEOUT).await.success());
        rig.node(name).start();
        rig.recover(name).await;
    }
    rig.finish().await;
}
