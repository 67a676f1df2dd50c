//! The counter example, whose nodes use `annulus-shard`, under `annulus mover`.

mod guide;
mod kills;
mod load;
mod rig;

use std::{env, fs, path::Path, process::Command, time::Duration};

use annulus_counter::{node::Disk, subscriber::Counters};
use annulus_shard::{Slot, Storage as _};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, STARTUP_TIMEOUT, Setup},
    ports,
    wait::until,
};

use self::{
    load::Load,
    rig::{RING, Rig, node_process},
};
use crate::BINARY;

#[test]
fn the_service_is_short_and_says_nothing_about_moves() {
    let source = include_str!("../../examples/counter/src/node.rs");
    assert!(source.lines().count() <= 120);
    for word in ["epoch", "token", "fence", "forward"] {
        assert!(!source.to_lowercase().contains(word), "{word}");
    }
}

#[test]
fn the_examples_storage_passes_the_conformance_suite() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Disk::open(&dir.path().join("rows"));
    annulus_shard::conformance::check(open, |number| number.to_string().into()).unwrap();
}

/// Runs itself with a limit on the size of files, which stands in for the full disk.
#[test]
fn the_example_exits_when_its_disk_is_full() {
    const FILE: &str = "COUNTER_FILE_TO_FILL";
    if let Some(file) = env::var_os(FILE) {
        let disk = Disk::open(Path::new(&file)).unwrap();
        let row = ("key".into(), Some(vec![0; 16 << 20].into()));
        println!("{:?}", disk.apply(Slot(0), &[row]));
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let ran = Command::new("sh")
        .args(["-c", "trap '' XFSZ; ulimit -f 8192; exec \"$@\"", "sh"])
        .arg(env::current_exe().unwrap())
        .args(["--nocapture", "the_example_exits_when_its_disk_is_full"])
        .env(FILE, dir.path().join("rows"))
        .output()
        .unwrap();
    let says_why = String::from_utf8_lossy(&ran.stderr).contains("a write to the database failed");
    assert!(ran.status.code() == Some(1) && says_why, "{ran:?}");
}

#[tokio::test]
#[ignore = "runs several hundred durable tasks"]
async fn the_service_passes_mover_check_without_a_program() {
    let cluster = Cluster::set_up(BINARY, 1, Setup::default());
    let addresses = [ports::free_endpoint(), ports::free_endpoint()];
    let mut nodes = Vec::new();
    for (name, address) in ["scratch1", "scratch2"].into_iter().zip(&addresses) {
        nodes.push(
            node_process(
                cluster.dir(),
                &cluster.endpoints,
                "mover-check",
                name,
                address,
                "",
            )
            .await,
        );
    }
    let ran = cluster
        .annulus(&["mover", "check", "--scratch", &addresses.join(",")])
        .await;
    assert_eq!(
        (ran.code, ran.stdout.matches("ok  ").count()),
        (0, 9),
        "{ran:?}"
    );
    assert!(
        !ran.stdout.contains("no probe") && !ran.stdout.contains("without an identity"),
        "{ran:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs a cluster under load"]
async fn joins_drains_and_aborts_at_default_settings_fail_no_request() {
    let mut rig = Rig::start("").await;
    // A client and a node that are both cut off can follow only one move.
    let load = Load::start(&rig, |first_owner| first_owner != rig::CUT_OFF).await;
    rig.add_node("n4").await;
    rig.cluster.run_change("join", RING, "n4").await;
    rig.cluster.run_change("drain", RING, "n1").await;
    rig.add_node("n5").await;
    let (epoch, change) = (
        rig.cluster.epoch(RING).await,
        rig.cluster.change("join", RING, "n5").await,
    );
    until(CHANGE_TIMEOUT, "a switch", || async {
        (rig.cluster.epoch(RING).await >= epoch + 3)
            .then_some(())
            .ok_or_else(String::new)
    })
    .await;
    let _ = rig.run(&format!("ring pause {RING} --reason test")).await;
    let _ = rig
        .run(&format!("change abort {RING} {change} --detach"))
        .await;
    let _ = rig.run(&format!("ring resume {RING}")).await;
    rig.settle().await;
    assert_ne!(
        rig.cluster.state_of(RING, "n5").await.as_deref(),
        Some("active")
    );
    assert_eq!(load.finish(&rig).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs a cluster"]
async fn check_reports_a_restored_and_a_wiped_node_and_a_survey_recovers_the_ring() {
    let mut rig = Rig::start("--slot-bits 4").await;
    let client = rig.cluster.client(RING).await;
    let mut counters = Counters::new(client.clone());
    let keys: Vec<String> = (0..60).map(|number| number.to_string()).collect();
    for key in &keys {
        counters.add(key).await.unwrap();
    }
    let (file, backup) = (
        rig.cluster.dir().join("n1"),
        rig.cluster.dir().join("backup"),
    );
    rig.restart("n1", || assert!(fs::copy(&file, &backup).unwrap() > 0))
        .await;
    rig.add_node("n4").await;
    rig.cluster.run_change("join", RING, "n4").await;
    for key in &keys {
        counters.add(key).await.unwrap();
    }

    let current = rig.cluster.dir().join("current");
    rig.restart("n1", || fs::rename(&file, &current).unwrap())
        .await;
    reports(&rig, "it has lost its records").await;
    rig.restart("n1", || fs::rename(&backup, &file).unwrap())
        .await;
    reports(&rig, "although another member owns them").await;
    rig.restart("n1", || fs::rename(&current, &file).unwrap())
        .await;

    let _ = rig.run(&format!("ring recover {RING} --begin")).await;
    let (members, surveys) = (
        rig.cluster.dir().join("members"),
        rig.cluster.dir().join("surveys"),
    );
    let lines = rig
        .nodes
        .iter()
        .map(|(name, node)| format!("{name},{}\n", node.address));
    fs::write(&members, lines.collect::<String>()).unwrap();
    let surveyed = rig
        .run(&format!(
            "mover --ring {RING} --survey {}",
            members.display()
        ))
        .await;
    fs::write(&surveys, surveyed).unwrap();
    let _ = rig
        .run(&format!(
            "ring recover {RING} --surveys {} --adopt",
            surveys.display()
        ))
        .await;
    for key in &keys {
        let read = || async {
            counters
                .clone()
                .get(key)
                .await
                .map_err(|status| status.to_string())
        };
        assert_eq!(
            until(STARTUP_TIMEOUT, "the counter", read).await,
            2,
            "{key}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs a cluster"]
async fn a_restored_node_serves_no_old_rows_of_slots_that_left_and_returned_even_in_an_outage() {
    let mut rig = Rig::start("--slot-bits 4").await;
    let client = rig.cluster.client(RING).await;
    let mut counters = Counters::new(client.clone());
    let [file, backup, current] =
        ["n1", "backup", "current"].map(|name| rig.cluster.dir().join(name));
    let of_n1 = || -> Vec<String> {
        let keys = (0..16).map(|slot| client.slot_key(slot).unwrap());
        keys.filter(|key| {
            client
                .lookup(key.as_bytes())
                .unwrap()
                .owner()
                .node_id
                .as_str()
                == "n1"
        })
        .collect()
    };
    let before = of_n1();
    rig.restart("n1", || assert!(fs::copy(&file, &backup).unwrap() > 0))
        .await;
    rig.add_node("n4").await;
    rig.cluster.run_change("join", RING, "n4").await;
    let between = of_n1();
    rig.cluster.run_change("drain", RING, "n4").await;
    let mut returned = of_n1().into_iter();
    let key = returned
        .find(|key| before.contains(key) && !between.contains(key))
        .expect("a slot that has left and returned");
    counters.add(&key).await.unwrap();
    let read = || async {
        let mut counters = counters.clone();
        let count = tokio::time::timeout(Duration::from_secs(1), counters.get(&key)).await;
        count.ok().and_then(Result::ok)
    };

    for server in &mut rig.cluster.servers {
        server.kill().await;
    }
    let restore = || {
        fs::rename(&file, &current).unwrap();
        fs::rename(&backup, &file).unwrap();
    };
    rig.restart("n1", restore).await;
    // The port opens before the node has given up waiting for a server.
    for _ in 0..4 {
        assert_eq!(read().await, None);
    }
    for server in &mut rig.cluster.servers {
        server.start();
    }
    reports(&rig, "belong to it, but it does not serve them").await;
    assert_eq!(read().await, None);

    rig.restart("n1", || fs::rename(&current, &file).unwrap())
        .await;
    let served = || async { read().await.ok_or_else(String::new) };
    assert_eq!(until(STARTUP_TIMEOUT, "the counter", served).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long(external): waits for an audit to time out"]
async fn a_node_that_hangs_is_an_outage() {
    let rig = Rig::start("--slot-bits 4").await;
    rig.nodes["n1"].process.pause();
    // The port also stops accepting connections in the end, but only the audit notices the hang at once.
    reports(&rig, "no answer to the audit; it owns").await;
    rig.nodes["n1"].process.resume();
    until(STARTUP_TIMEOUT, "the end of the outage", || async {
        let ran = rig.cluster.annulus(&["check"]).await;
        let has_ended = !ran.stdout.contains("owner_unreachable");
        has_ended.then_some(()).ok_or(ran.stdout)
    })
    .await;
}

async fn reports(rig: &Rig, finding: &str) {
    until(STARTUP_TIMEOUT, finding, || async {
        let ran = rig.cluster.annulus(&["check"]).await;
        (ran.code != 0 && ran.stdout.contains(finding))
            .then_some(())
            .ok_or(ran.stdout)
    })
    .await;
}
