//! A node that starts on an earlier copy of its directory serves no stale data, and is repaired. An
//! ordinary restart is never mistaken for such a restore.

use std::{path::PathBuf, time::Duration};

use annulus_kv::{KvClient, KvClientConfig, pb::ReadMode};
use annulus_ring::NodeId;
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, Node, RingPlan, json_u64},
    files::copy_dir,
    probe::Probe,
    wait::{until, until_true},
};
use bytes::Bytes;

use crate::rings::disk_space::{keys, write};

const RING: &str = "users";
const ALARM: &str = "is older than";
const REPAIRED: &str = "old replicas were repaired";

struct Ring {
    cluster: Cluster,
    kv: KvClient,
    keys: Vec<Bytes>,
}

impl Ring {
    async fn start() -> Self {
        Self::start_with(RingPlan::small(RING)).await
    }

    async fn start_with(plan: RingPlan<'_>) -> Self {
        let cluster = Cluster::start(crate::BINARY).await;
        cluster.create_ring(plan).await;
        Self::bootstrap(cluster).await
    }

    async fn with_two_replicas() -> Self {
        let cluster = Cluster::start(crate::BINARY).await;
        let line = "ring create users --rf 2 --slot-bits 5 --soak 200ms --grace 1s";
        let _ = cluster
            .annulus(&Vec::from_iter(line.split(' ')))
            .await
            .done();
        Self::bootstrap(cluster).await
    }

    async fn bootstrap(mut cluster: Cluster) -> Self {
        let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
        cluster.bootstrap(RING, &nodes).await;
        let kv = KvClient::new(cluster.client(RING).await);
        let keys = (0..100).map(|at| Bytes::from(format!("k{at}"))).collect();
        let ring = Self { cluster, kv, keys };
        ring.put("old").await;
        ring
    }

    fn node(&mut self, name: &str) -> &mut Node {
        self.cluster.nodes.get_mut(name).expect("a node")
    }

    async fn put(&self, value: &'static str) {
        write(&self.kv, &self.keys, Some(&Bytes::from(value))).await;
    }

    async fn back_up(&mut self, name: &str) -> PathBuf {
        let backup = self.cluster.dir().join(format!("backup-{name}"));
        let node = self.node(name);
        node.process.kill().await;
        copy_dir(&node.data_dir, &backup);
        node.process.start();
        backup
    }

    async fn restore(&mut self, name: &str, backup: &std::path::Path) {
        let node = self.node(name);
        node.process.kill().await;
        std::fs::remove_dir_all(&node.data_dir).expect("a directory");
        copy_dir(backup, &node.data_dir);
        node.process.start();
    }

    async fn logs(&self, name: &str, words: &str) {
        let process = &self.cluster.nodes[name].process;
        until_true(CHANGE_TIMEOUT, format!("{name} to log {words:?}"), || {
            process.log().contains(words)
        })
        .await;
    }

    async fn run(&self, line: &str) {
        let args = Vec::from_iter(line.split(' '));
        let _ = self.cluster.annulus(&args).await.done();
    }

    /// Forces the removal of a killed node once it is marked down, and returns the change's ID.
    async fn remove(&self, name: &str, confirmation: &str) -> u64 {
        let line = format!("node remove users {name} --dead {confirmation} --detach -o json");
        let args = Vec::from_iter(line.split(' '));
        until(CHANGE_TIMEOUT, "the removal to be accepted", || async {
            let ran = self.cluster.annulus(&args).await;
            match ran.code {
                0 => Ok(json_u64(&ran.json()["change_id"])),
                _ => Err(ran.stderr),
            }
        })
        .await
    }

    async fn owns_slots(&self, name: &str, owns: bool) {
        let node = NodeId::new(name).expect("a name");
        until_true(
            CHANGE_TIMEOUT,
            format!("{name} to own slots: {owns}"),
            || {
                let ring = self.kv.ring().current().expect("a ring");
                let snapshot = ring.snapshot();
                let handle = snapshot.member(&node).map(|member| member.handle);
                let mut slots = snapshot.layout.slots.slots();
                slots.any(|slot| snapshot.sets(slot).owner() == handle) == owns
            },
        )
        .await;
    }

    /// Asserts that the first successful read of each key returns `value`.
    async fn reads(&self, value: &'static str) {
        for key in &self.keys {
            let found = until(CHANGE_TIMEOUT, "a read", || async {
                self.kv.get(key).await.map_err(|error| error.to_string())
            });
            assert_eq!(found.await.value, Some(Bytes::from(value)), "{key:?}");
        }
    }

    /// Waits until node `name` holds the same version of every key as the key's owner.
    async fn holds_everything(&self, name: &str) {
        let node = NodeId::new(name).expect("a name");
        let probe = Probe::of(self.kv.ring().current().expect("a ring").snapshot());
        for key in &self.keys {
            until(
                CHANGE_TIMEOUT,
                format!("{name} to hold {key:?}"),
                || async {
                    let now = self.kv.ring().current().expect("a ring");
                    let expected = self.kv.get(key).await.map_err(|error| error.to_string())?;
                    let answer = probe
                        .read(&node, now.snapshot(), key, ReadMode::Any)
                        .await?;
                    (answer.found == Ok(expected.version))
                        .then_some(())
                        .ok_or(format!("{answer:?}"))
                },
            )
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_owner_restored_from_a_backup_serves_no_stale_data_even_after_another_restart() {
    let mut ring = Ring::start().await;
    let backup = ring.back_up("n1").await;
    ring.put("new").await;
    ring.holds_everything("n3").await;
    // Without n2 its slots cannot fail over, so n1 restarts as their owner.
    ring.node("n2").process.kill().await;
    ring.restore("n1", &backup).await;
    ring.logs("n1", ALARM).await;
    ring.node("n1").process.kill().await;
    ring.node("n3").process.kill().await;
    ring.node("n1").process.start();
    until(
        CHANGE_TIMEOUT,
        "n1 to report its stored verdict",
        || async {
            let status = ring.cluster.annulus(&["status", RING]).await.done().stdout;
            status
                .contains("restored from an older copy")
                .then_some(())
                .ok_or(status)
        },
    )
    .await;
    ring.node("n2").process.start();
    ring.node("n3").process.start();
    ring.reads("new").await;
    ring.logs("n1", REPAIRED).await;
    ring.holds_everything("n1").await;
    ring.cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_directory_restored_from_before_a_doubling_is_repaired_and_healthy_nodes_raise_no_alarm()
{
    let mut ring = Ring::start().await;
    let backup = ring.back_up("n1").await;
    ring.reads("old").await;
    until(CHANGE_TIMEOUT, "the doubling", || async {
        let ran = ring
            .cluster
            .annulus(&["ring", "convert", RING, "--double"])
            .await;
        (ran.code == 0).then_some(()).ok_or(ran.stderr)
    })
    .await;
    ring.put("new").await;
    ring.holds_everything("n3").await;
    for name in ["n2", "n3"] {
        ring.node(name).process.kill().await;
        ring.node(name).process.start();
        ring.reads("new").await;
    }
    assert!(
        !ring
            .cluster
            .processes()
            .any(|one| one.log().contains(ALARM))
    );
    ring.restore("n1", &backup).await;
    ring.reads("new").await;
    ring.logs("n1", REPAIRED).await;
    ring.holds_everything("n1").await;
    ring.cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_restored_from_before_a_drain_rebuilds_its_missing_replicas() {
    let mut ring = Ring::start().await;
    ring.cluster.add_nodes(RING, &[("n4", "z1")]).await;
    ring.cluster.run_change("join", RING, "n4").await;
    let backup = ring.back_up("n1").await;
    ring.cluster.run_change("drain", RING, "n4").await;
    ring.put("new").await;
    ring.holds_everything("n2").await;
    // Freeze n3, so that one of the peers that can detect the old directory responds late.
    ring.node("n3").process.pause();
    ring.restore("n1", &backup).await;
    ring.logs("n1", ALARM).await;
    ring.node("n3").process.resume();
    ring.reads("new").await;
    ring.logs("n1", REPAIRED).await;
    ring.holds_everything("n1").await;
    let report = ring.cluster.annulus(&["check"]).await.stdout;
    assert!(!report.contains("data_loss"), "{report}");
    ring.cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_leader_reveals_a_restore_of_all_nodes_at_once() {
    let mut ring = Ring::start().await;
    let names = ["n1", "n2", "n3"];
    for name in names {
        ring.node(name).process.kill().await;
    }
    let backups = names.map(|name| ring.cluster.dir().join(format!("backup-{name}")));
    for (name, backup) in names.iter().zip(&backups) {
        copy_dir(&ring.node(name).data_dir, backup);
        ring.node(name).process.start();
    }
    ring.reads("old").await;
    ring.put("new").await;
    // A mark takes two of these intervals to reach the leader.
    let marks = ring.node("n3").data_dir.join("agent/marks");
    for _ in 0..4 {
        let before = std::fs::read(&marks).ok();
        until_true(CHANGE_TIMEOUT, "a new mark", || {
            std::fs::read(&marks).ok() != before
        })
        .await;
    }
    for name in names {
        ring.node(name).process.kill().await;
    }
    for (name, backup) in names.iter().zip(&backups) {
        let node = ring.node(name);
        std::fs::remove_dir_all(&node.data_dir).expect("a directory");
        copy_dir(backup, &node.data_dir);
        node.process.start();
    }
    for name in names {
        ring.logs(name, "the leader has seen a later state").await;
    }
    for name in names {
        let args = ["node", "accept-old-data", RING, name];
        until(CHANGE_TIMEOUT, "the old data to be accepted", || async {
            let ran = ring.cluster.annulus(&args).await;
            (ran.code == 0).then_some(()).ok_or(ran.stderr)
        })
        .await;
    }
    ring.reads("old").await;
    ring.cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn slots_with_two_of_three_replicas_restored_from_backups_stop_until_an_operator_accepts_them()
 {
    let mut ring = Ring::start().await;
    let backups = [ring.back_up("n1").await, ring.back_up("n2").await];
    ring.put("new").await;
    ring.holds_everything("n3").await;
    ring.node("n2").process.kill().await;
    for (name, backup) in ["n1", "n2"].into_iter().zip(&backups) {
        ring.restore(name, backup).await;
        ring.logs(name, ALARM).await;
    }
    until(
        CHANGE_TIMEOUT,
        "check to report the stopped slots",
        || async {
            let report = ring.cluster.annulus(&["check"]).await.stdout;
            let advises =
                report.contains("accept-old-data") && !report.contains("wait for the repair");
            (report.contains("slots_unavailable") && advises)
                .then_some(())
                .ok_or(report)
        },
    )
    .await;
    for name in ["n1", "n2"] {
        ring.run(&format!("node accept-old-data users {name}"))
            .await;
    }
    ring.reads("new").await;
    let audit = ring.cluster.annulus(&["audit"]).await.done().stdout;
    assert!(audit.contains("accept_old_data"), "{audit}");
    ring.cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn old_directories_that_served_while_their_only_witness_was_stopped_report_a_loss() {
    let mut ring = Ring::start().await;
    // Neither copy then knows a later state of the other.
    ring.node("n2").process.kill().await;
    let first = ring.back_up("n1").await;
    let second = ring.back_up("n2").await;
    ring.put("new").await;
    ring.holds_everything("n3").await;
    for name in ["n1", "n2", "n3"] {
        ring.node(name).process.kill().await;
    }
    // A heartbeat may have made the leader a witness too, until it restarts.
    for server in &mut ring.cluster.servers {
        server.kill().await;
        server.start();
    }
    ring.restore("n1", &first).await;
    ring.restore("n2", &second).await;
    ring.put("newer").await;
    ring.node("n3").process.start();
    until(CHANGE_TIMEOUT, "check to report the loss", || async {
        let report = ring.cluster.annulus(&["check"]).await.stdout;
        (report.contains("data_loss") && report.contains("older copy"))
            .then_some(())
            .ok_or(report)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_is_not_rebuilt_beside_an_old_replica_even_if_that_was_requested_earlier() {
    let mut ring = Ring::start().await;
    ring.run("ring liveness users --down-after 4s").await;
    let old = ring.back_up("n1").await;
    ring.put("new").await;
    ring.holds_everything("n3").await;
    ring.node("n3").process.kill().await;
    let (dir, intact) = (
        ring.node("n3").data_dir.clone(),
        ring.cluster.dir().join("intact"),
    );
    std::fs::rename(&dir, &intact).expect("a directory of the test");
    ring.owns_slots("n3", false).await;
    let rebuild = ["node", "rebuild", RING, "n3", "--detach"];
    let _ = ring.cluster.annulus(&rebuild).await.done();

    ring.restore("n1", &old).await;
    ring.logs("n1", ALARM).await;
    // Only the leader knows that n1 is old, so try each server.
    for server in ring.cluster.endpoints.chunks(1) {
        until(CHANGE_TIMEOUT, "a refusal", || async {
            let ran = ring.cluster.annulus_at(server, &rebuild).await;
            (ran.stderr.contains("cannot rebuild n3"))
                .then_some(())
                .ok_or(ran.stdout)
        })
        .await;
    }
    ring.node("n3").process.start();
    ring.logs("n3", "cannot rebuild n3").await;
    ring.restore("n3", &intact).await;
    ring.reads("new").await;
    ring.put("newer").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_owner_restored_from_a_backup_with_old_tombstones_does_not_alter_other_replicas() {
    let mut ring = Ring::start().await;
    ring.run("ring hold users --reason backup").await;
    write(&ring.kv, &keys("gone", 100), None).await;
    ring.run("node maintain users n1 --for 10m").await;
    ring.owns_slots("n1", false).await;
    let backup = ring.back_up("n1").await;
    ring.put("new").await;
    ring.run("ring unhold users").await;
    ring.run("node maintain users n1 --end").await;
    ring.owns_slots("n1", true).await;
    ring.holds_everything("n2").await;
    ring.holds_everything("n3").await;

    // With both peers frozen, n1 cannot confirm that its directory is current for longer than the grace
    // period.
    for name in ["n2", "n3"] {
        ring.node(name).process.pause();
    }
    ring.restore("n1", &backup).await;
    let impatient = KvClientConfig {
        deadline: Duration::from_secs(2),
        ..KvClientConfig::default()
    };
    let impatient = KvClient::with_config(ring.kv.ring().clone(), impatient);
    assert!(impatient.get(&ring.keys[0]).await.is_err());
    for name in ["n2", "n3"] {
        ring.node(name).process.resume();
    }
    ring.logs("n1", REPAIRED).await;
    ring.reads("new").await;
    for name in ["n2", "n3"] {
        let log = ring.node(name).process.log();
        assert!(!log.contains("repaired divergent records"), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_crash_just_after_a_handover_is_not_mistaken_for_a_restored_directory() {
    let mut ring = Ring::start().await;
    ring.run("node maintain users n1 --for 10m").await;
    ring.owns_slots("n1", false).await;
    ring.run("node maintain users n1 --end").await;
    ring.owns_slots("n1", true).await;
    ring.node("n1").process.kill().await;
    ring.node("n1").process.start();
    ring.put("new").await;
    ring.reads("new").await;
    assert!(!ring.node("n1").process.log().contains(ALARM));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_incoming_replica_that_is_restored_during_the_soak_is_repaired() {
    let plan = RingPlan {
        soak: "1h",
        ..RingPlan::small(RING)
    };
    let mut ring = Ring::start_with(plan).await;
    ring.cluster.add_nodes(RING, &[("n4", "z1")]).await;
    let backup = ring.back_up("n4").await;
    ring.cluster.change("join", RING, "n4").await;
    ring.logs("n4", "promoted staging replicas").await;
    // Wait until n4's mark has advanced, so that its peers can recognize the backup as old. They record the
    // mark once a second.
    let marks = ring.node("n4").data_dir.join("agent/marks");
    for _ in 0..4 {
        let before = std::fs::read(&marks).ok();
        until_true(CHANGE_TIMEOUT, "a new mark", || {
            std::fs::read(&marks).ok() != before
        })
        .await;
    }
    ring.restore("n4", &backup).await;
    ring.logs("n4", REPAIRED).await;
    // Without n2, writes to n4's slots reach a quorum only if n4's repaired replicas work.
    ring.node("n2").process.kill().await;
    ring.put("new").await;
    ring.reads("new").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_that_restarts_as_the_last_replica_supplies_the_removal_of_its_peer() {
    let mut ring = Ring::with_two_replicas().await;
    for name in ["n1", "n2"] {
        ring.node(name).process.kill().await;
    }
    ring.node("n1").process.start();
    let change = ring.remove("n2", "--stopped killed").await;
    ring.cluster.change_is(RING, change, "done").await;
    ring.reads("old").await;
    ring.cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_restored_owner_whose_other_replica_is_removed_resumes_once_an_operator_accepts_it() {
    let mut ring = Ring::with_two_replicas().await;
    // The backup lacks the slots that n1 gets back from n4.
    ring.cluster.add_nodes(RING, &[("n4", "z1")]).await;
    ring.cluster.run_change("join", RING, "n4").await;
    let backup = ring.back_up("n1").await;
    ring.cluster.run_change("drain", RING, "n4").await;
    ring.put("new").await;
    ring.node("n2").process.kill().await;
    ring.owns_slots("n2", false).await;
    ring.restore("n1", &backup).await;
    ring.logs("n1", ALARM).await;
    let digest = until(CHANGE_TIMEOUT, "slots at risk", || async {
        let args = ["node", "at-risk", RING, "n2", "-o", "json"];
        let ran = ring.cluster.annulus(&args).await;
        let lost = (ran.code == 0).then(|| ran.json()["lost"].clone());
        let lost = lost.filter(|lost| lost["count"] != 0);
        lost.map(|lost| lost["digest"].as_str().expect("a digest").to_owned())
            .ok_or(ran.stderr)
    })
    .await;
    // Only the leader knows that n1 is old, so try each server.
    let args = Vec::from_iter("node remove users n2 --dead --stopped killed --detach".split(' '));
    for server in ring.cluster.endpoints.chunks(1) {
        let ran = ring.cluster.annulus_at(server, &args).await;
        let _ = ran.refused(&["--lost"]);
    }
    let plan = Vec::from_iter("plan make users remove n2 --stopped killed".split(' '));
    let _ = ring.cluster.annulus(&plan).await.refused(&["--lost"]);
    let confirmation = format!("--stopped killed --lost {digest}");
    let change = ring.remove("n2", &confirmation).await;
    let report = ring.cluster.annulus(&["check"]).await.stdout;
    assert!(!report.contains("down (n2)"), "{report}");
    let file = ring.node("n1").data_dir.join("agent/accept-old-data");
    // The node may take a file before it has heard of the removal.
    let accept = until_true(CHANGE_TIMEOUT, "the removal to finish", || {
        std::fs::write(&file, "").expect("a file of the test");
        false
    });
    tokio::select! {
        () = accept => {}
        _ = ring.cluster.change_is(RING, change, "done") => {}
    }
    ring.put("newer").await;
    ring.reads("newer").await;
    ring.holds_everything("n1").await;
    ring.cluster.assert_no_panics();
}
