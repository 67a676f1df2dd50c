//! `annulus dev`: the demo, and an empty cluster.

use std::{net::TcpListener, path::Path, process::Stdio, time::Duration};

use annulus_tests::{cluster::STARTUP_TIMEOUT, cluster_limit, ports};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
    time::timeout,
};

fn dev(port: u16, home: &Path) -> Command {
    cluster_limit::wait_for_turn();
    let mut command = Command::new(crate::BINARY);
    command
        .args(["dev", "--empty", "-o", "json"])
        .arg(format!("--port={port}"))
        .env("TMPDIR", home)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    command
}

#[tokio::test]
#[ignore = "slow"]
async fn the_demo_kills_the_leader_during_a_copy_and_no_operation_fails() {
    cluster_limit::wait_for_turn();
    let home = tempfile::tempdir().expect("a directory");
    let mut demo = Command::new(crate::BINARY);
    demo.args(["dev", "--key-count", "2000", "-o", "json"])
        .env("TMPDIR", home.path())
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = timeout(Duration::from_secs(400), demo.output()).await;
    let output = output.expect("in time").expect("it runs");
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{log}");
    let summary: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    for field in ["refused", "unknown", "unread", "lost", "wrong_reads"] {
        assert_eq!(summary[field], "0", "{field} in {summary}");
    }
    assert_ne!(summary["writes_acknowledged"], "0");

    let (_, kill) = log.split_once("killed the leader").expect("a kill");
    let progress = kill.split(' ').find_map(|word| word.split_once('/'));
    let (copied, copies) = progress.expect("the number of copies");
    assert!(copied != "0" && copied != copies, "{log}");
    let notes = log.matches("its speed means nothing").count();
    assert_eq!(notes, usize::from(cfg!(debug_assertions)), "{log}");
}

#[tokio::test]
#[ignore = "slow"]
async fn an_empty_dev_cluster_takes_an_exclusive_ring_at_once_and_leaves_nothing_behind() {
    let (port, home) = (ports::free(), tempfile::tempdir().expect("a directory"));
    let mut dev = dev(port, home.path()).spawn().expect("it starts");
    let mut lines = BufReader::new(dev.stdout.take().expect("a pipe")).lines();
    let line = timeout(STARTUP_TIMEOUT, lines.next_line()).await;
    let line = line.expect("in time").expect("text").expect("a line");
    let ready: Value = serde_json::from_str(&line).expect("JSON");
    let endpoint = format!("127.0.0.1:{port}");
    assert_eq!(ready["endpoints"][0], endpoint);

    for (args, code, expected) in [
        ("ring create c --exclusive --rf 2", 2, "--rf is 2"),
        ("ring create c --exclusive --kind durable", 2, "durable"),
        ("ring create c --exclusive", 0, "created"),
        ("ring create c --exclusive --if-needed", 0, ""),
        ("ring list", 0, "exclusive"),
        ("ring show c", 0, "safety window 10.0 s"),
        ("ring show c -o json", 0, "\"exclusive\": true"),
        ("ring config c", 0, "exclusive = true"),
        ("ring balance c suggest", 0, "ready in about 2m"),
        ("ring balance c --every 5m", 0, "suggest moves every 5m"),
        ("ring balance c -o json", 0, "\"mode\": \"suggest\""),
        ("ring config c", 0, "balance_every = \"5m\""),
    ] {
        let mut command = Command::new(crate::BINARY);
        command
            .args(args.split(' '))
            .env("ANNULUS_ENDPOINTS", &endpoint);
        let output = command.output().await.expect("it runs");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
        assert_eq!(output.status.code(), Some(code), "{args}: {text}");
        assert!(text.contains(expected), "{args}: {text}");
    }

    let interrupt = format!("kill -INT {}", dev.id().expect("it runs"));
    let sent = Command::new("sh").args(["-c", &interrupt]).status().await;
    assert!(sent.is_ok_and(|status| status.success()));
    let ended = timeout(STARTUP_TIMEOUT, dev.wait()).await.expect("in time");
    assert_eq!(ended.expect("a child").code(), Some(0));
    let left = std::fs::read_dir(home.path()).expect("it is there");
    assert_eq!(left.count(), 0);
}

#[tokio::test]
async fn an_empty_dev_cluster_refuses_a_port_that_is_in_use() {
    let home = tempfile::tempdir().expect("a directory");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let output = dev(port, home.path()).output().await.expect("it runs");
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("choose another --port"), "{text}");
}
