//! Runs the quick start and the Rust examples as written.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Stdio,
};

use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, RingPlan},
    command, ports,
};
use regex::{Captures, Regex};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
    time::timeout,
};

use crate::guides::documentation::{root, shell_blocks};

#[tokio::test]
#[ignore = "needs bash and timeout"]
async fn the_quick_start_runs_as_written() {
    annulus_tests::cluster_limit::wait_for_turn();
    let page = fs::read_to_string(root().join("docs/quick-start.md")).expect("the page");
    let mut endpoints = BTreeMap::new();
    let address = Regex::new(r"127\.0\.0\.1:\d+").expect("a valid pattern");
    let script = shell_blocks(&page);
    let script = address.replace_all(&script, |found: &Captures<'_>| {
        endpoints
            .entry(found[0].to_owned())
            .or_insert_with(ports::free_endpoint)
            .clone()
    });
    let dir = tempfile::tempdir().expect("a directory");
    std::os::unix::fs::symlink(crate::BINARY, dir.path().join("annulus")).expect("a link");
    let script = format!(
        "PATH=$PWD:$PATH\ntrap 'kill $(jobs -p) 2>/dev/null || true' EXIT\n{script}\ncat watch.log"
    );
    let output = Command::new("timeout")
        .args(["600", "bash", "-exc", &script])
        .current_dir(dir.path())
        .output()
        .await
        .expect("this test needs timeout");
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{stdout}\n{stderr}");
    assert!(stdout.matches("hello").count() >= 2, "{stdout}");
    assert!(stdout.contains("draining"), "{stdout}");
}

pub fn example(name: &str) -> PathBuf {
    Path::new(crate::BINARY)
        .with_file_name("examples")
        .join(name)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the examples, which `cargo test --workspace` builds"]
async fn the_example_programs_for_watching_joining_draining_and_forwarding_work() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster
        .bootstrap_new_ring(
            RingPlan::small("users"),
            &[("n1", "z1"), ("n2", "z2"), ("n3", "z3")],
        )
        .await;
    cluster.add_nodes("users", &[("n4", "z1")]).await;
    let endpoints = cluster.endpoints.join(",");

    let mut watch = Command::new(example("watch"))
        .args([&endpoints, "users", "greeting"])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("the example is built");
    let mut lines = BufReader::new(watch.stdout.take().expect("a pipe")).lines();
    let mut wait_for = async |node: &str| {
        while !lines
            .next_line()
            .await
            .expect("text")
            .expect("the watch runs")
            .contains(node)
        {}
    };
    timeout(CHANGE_TIMEOUT, wait_for("n1"))
        .await
        .expect("n1 is a replica");
    let ran = command::run(
        &example("join_and_drain"),
        &[],
        &[&endpoints, "users", "n4", "n1"],
    )
    .await;
    assert_eq!(ran.done().stdout, "n4 joined\nn1 drained\n");
    timeout(CHANGE_TIMEOUT, wait_for("n4"))
        .await
        .expect("n4 replaces n1");

    let ran = command::run(&example("sharded_service"), &[], &[&endpoints])
        .await
        .done();
    assert!(ran.stdout.contains("sent to a, served by b"), "{ran:?}");
}
