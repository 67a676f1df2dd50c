//! CLI and log messages about failures and partial results are accurate, and name the server or node
//! concerned.

use std::{process::Stdio, time::Duration};

use annulus_tests::{
    cluster::{Cluster, NodePlan, RingPlan, STARTUP_TIMEOUT, Setup},
    ports,
    wait::until,
};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
};

const NODES: [(&str, &str); 3] = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
/// Timeout for the whole `annulus dev` demo on a busy machine.
const DEMO_TIMEOUT: Duration = Duration::from_secs(400);
/// The time limit for a rejection that needs no retries.
const REJECTION_LIMIT: Duration = Duration::from_secs(5);

/// Returns a server's entry in `cluster status -o json`.
async fn row(cluster: &Cluster, id: usize) -> Value {
    let args = ["cluster", "status", "-o", "json", "--timeout", "5s"];
    let ran = cluster.annulus(&args).await;
    let status: Value = serde_json::from_str(&ran.stdout).unwrap_or_default();
    let servers = status["servers"].as_array().cloned().unwrap_or_default();
    let id = id.to_string();
    servers
        .into_iter()
        .find(|server| server["id"] == *id)
        .unwrap_or_default()
}

/// Waits until the leader reports a problem with server `id` (if `has_problem`) or none, and returns the
/// problem's text.
async fn wait_for_problem(cluster: &Cluster, id: usize, has_problem: bool) -> String {
    until(
        STARTUP_TIMEOUT,
        format!("server {id} in trouble: {has_problem}"),
        || async {
            let row = row(cluster, id).await;
            match row["trouble"].as_str() {
                Some(trouble) if has_problem => Ok(trouble.to_owned()),
                None if !has_problem && row["id"].is_string() => Ok(String::new()),
                _ => Err(row.to_string()),
            }
        },
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn status_and_cluster_status_name_a_dead_or_frozen_server() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let down = (cluster.leader().await + 1) % 3;
    // A newly elected leader may not have had a response from this follower yet.
    until(STARTUP_TIMEOUT, "the leader to hear all", || async {
        let row = row(&cluster, down + 1).await;
        let is_well = row["heard_ms_ago"].is_string() && row["trouble"].is_null();
        if is_well {
            Ok(())
        } else {
            Err(row.to_string())
        }
    })
    .await;
    let name = format!("server {} at {}", down + 1, cluster.endpoints[down]);

    cluster.servers[down].pause();
    let trouble = wait_for_problem(&cluster, down + 1, true).await;
    assert!(trouble.contains("is unreachable"), "{trouble}");
    cluster.servers[down].resume();
    wait_for_problem(&cluster, down + 1, false).await;

    cluster.servers[down].kill().await;
    let warning = format!("WARNING: {name} is unreachable");
    for (args, words) in [
        (&["status"][..], vec![&*warning]),
        (&["cluster", "status"], vec![&*warning, "DOWN"]),
    ] {
        // Retry, because an election may be in progress.
        until(
            STARTUP_TIMEOUT,
            format!("{args:?} to warn of {name}"),
            || async {
                let ran = cluster.annulus(args).await;
                let warns = words.iter().all(|word| ran.stdout.contains(word));
                if ran.code == 0 && warns {
                    Ok(())
                } else {
                    Err(format!("{ran:?}"))
                }
            },
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn cluster_init_names_an_unreachable_server_and_changes_nothing() {
    let mut cluster = Cluster::set_up(crate::BINARY, 2, Setup::default());
    cluster.start_servers();
    let nobody = ports::free_endpoint();
    let servers = [
        format!("1={}", cluster.endpoints[0]),
        format!("2={}", cluster.endpoints[1]),
        format!("3={nobody}"),
    ];
    let args: Vec<&str> = ["cluster", "init"]
        .into_iter()
        .chain(servers.iter().map(String::as_str))
        .collect();
    let response = format!("server 3 at {nobody} is unreachable; nothing was changed");
    until(STARTUP_TIMEOUT, response.clone(), || async {
        let ran = cluster.annulus(&args).await;
        // The other two servers may still be starting.
        if ran.code == 4 && ran.stderr.contains(&format!("unavailable: {response}")) {
            Ok(())
        } else {
            Err(format!("{ran:?}"))
        }
    })
    .await;
    // Commands against an uninitialized cluster are rejected at once, and are not reported as an outage.
    for args in [
        &["ring", "create", "early"][..],
        &["ring", "list"],
        &["watch", "early", "--count", "1"],
        &["kv", "get", "early", "key"],
    ] {
        let ran = cluster.annulus(args).await.within(REJECTION_LIMIT);
        let _ = ran.refused(&["belongs to no cluster", "annulus cluster init"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_unknown_ring_is_refused_at_once_by_every_command() {
    let cluster = Cluster::start(crate::BINARY).await;
    for args in [
        &["watch", "nowhere"][..],
        &["lookup", "nowhere", "key"],
        &["kv", "get", "nowhere", "key"],
        &["kv", "put", "nowhere", "key", "value"],
        &["kv", "delete", "nowhere", "key"],
        &["kv", "load", "nowhere", "--count", "5"],
        &["node", "list", "nowhere"],
    ] {
        let ran = cluster.annulus(args).await.within(REJECTION_LIMIT);
        let _ = ran.refused(&["ring nowhere does not exist", "annulus ring list"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(cluster)"]
async fn kv_load_reports_its_partial_result_and_the_unreachable_node() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster
        .bootstrap_new_ring(RingPlan::small("half"), &NODES)
        .await;
    let load = ["kv", "load", "half", "--count", "60", "--overwrite"];
    let args = [&load[..], &["--timeout", "3s", "-o", "json"]].concat();
    let whole = cluster.annulus(&args).await.json();
    assert_eq!(whole["keys"], "60", "{whole}");

    let missing = cluster.node_endpoint("n2");
    let node = cluster.nodes.get_mut("n2").expect("it was added");
    node.process.kill().await;
    let ran = cluster.annulus(&args).await.within(Duration::from_secs(20));
    let message = format!("of 60 keys written; n2 at {missing} is not reachable");
    let ran = ran.ended_with(1, &[&message, "written keys remain"]);
    assert!(!ran.stderr.contains("nothing was"), "{ran:#?}");
    assert!(!ran.stderr.contains("epoch 0"), "{ran:#?}");
    let part: Value = serde_json::from_str(&ran.stdout).expect("a partial result");
    let written: u64 = part["keys"]
        .as_str()
        .expect("a number")
        .parse()
        .expect("one");
    assert!((1..60).contains(&written), "{part}");

    for name in ["n1", "n3"] {
        let node = cluster.nodes.get_mut(name).expect("it was added");
        node.process.kill().await;
    }
    let ran = cluster.annulus(&args).await.within(Duration::from_secs(20));
    let _ = ran.ended_with(4, &["is not reachable"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn kv_get_distinguishes_a_missing_key_from_a_failure() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster
        .bootstrap_new_ring(RingPlan::small("absent"), &NODES)
        .await;
    let ran = cluster
        .annulus(&["kv", "get", "absent", "key", "-o", "json"])
        .await
        .ended_with(6, &["not found", "does not exist"]);
    let got: Value = serde_json::from_str(&ran.stdout).expect("JSON on absence too");
    assert_eq!(got["found"], false, "{got}");
    let _ = cluster
        .annulus(&["kv", "put", "absent", "key", "value"])
        .await
        .done();
    let got = cluster
        .annulus(&["kv", "get", "absent", "key", "-o", "json"])
        .await
        .json();
    assert_eq!(got["found"], true, "{got}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn bootstrap_and_join_name_a_disconnected_node() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster.create_ring(RingPlan::small("deaf")).await;
    cluster.add_nodes("deaf", &NODES).await;
    cluster.add_nodes("deaf", &[("n4", "z1")]).await;
    let stop = async |cluster: &mut Cluster, name: &str| {
        let node = cluster.nodes.get_mut(name).expect("it was added");
        node.process.kill().await;
        until(
            STARTUP_TIMEOUT,
            format!("{name} to be unlinked"),
            || async {
                let args = ["node", "show", "deaf", name, "-o", "json"];
                let show = cluster.annulus(&args).await;
                let shown: Value = serde_json::from_str(&show.stdout).unwrap_or_default();
                match shown["linked"] == false {
                    true => Ok(()),
                    false => Err(shown.to_string()),
                }
            },
        )
        .await;
    };
    stop(&mut cluster, "n3").await;
    let ran = cluster
        .annulus(&["ring", "bootstrap", "deaf", "n1", "n2", "n3"])
        .await;
    let _ = ran.refused(&[
        "node n3 is not connected",
        "last heartbeat",
        "start its agent",
    ]);
    let node = cluster.nodes.get_mut("n3").expect("it was added");
    node.process.start();
    cluster.registered("deaf", &["n3"]).await;
    let _ = cluster
        .annulus(&["ring", "bootstrap", "deaf", "n1", "n2", "n3"])
        .await
        .done();
    cluster.adopted("deaf").await;

    stop(&mut cluster, "n4").await;
    let ran = cluster
        .annulus(&["node", "join", "deaf", "n4", "--detach", "-o", "json"])
        .await;
    let answer = ran.json();
    assert!(
        answer["notes"].to_string().contains("n4 is not connected"),
        "{answer}"
    );
    // The response to an abort carries the ID of the aborted change.
    let change = answer["change_id"].as_str().expect("a number").to_owned();
    let aborted = cluster
        .annulus(&["change", "abort", "deaf", &change, "-o", "json"])
        .await
        .json();
    assert_eq!(aborted["change_id"], *change, "{aborted}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(cluster)"]
async fn a_drained_node_logs_once_per_start_that_it_can_be_stopped() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster
        .bootstrap_new_ring(RingPlan::small("leave"), &NODES)
        .await;
    cluster.add_node(&NodePlan {
        ring: "leave",
        name: "n4",
        zone: "z1",
        ..NodePlan::default()
    });
    cluster.registered("leave", &["n4"]).await;
    cluster.run_change("join", "leave", "n4").await;
    cluster.run_change("drain", "leave", "n4").await;
    let node = cluster.nodes.get_mut("n4").expect("it was added");
    // The node logs the message once per start, so an operator who restarts it sees why it is idle.
    for times in 1..3 {
        let message = "drained and removed; this process can be stopped";
        until(
            STARTUP_TIMEOUT,
            format!("n4 to say it {times} times"),
            || async {
                match node.process.log().matches(message).count() {
                    found if found == times => Ok(()),
                    found => Err(format!("{found} times: {}", node.process.tail())),
                }
            },
        )
        .await;
        node.process.stop().await;
        node.process.start();
    }
    let log = node.process.log();
    assert!(!log.contains("rejected this node"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(cluster)"]
async fn dev_serve_exits_cleanly_and_removes_its_files_on_ctrl_c() {
    annulus_tests::cluster_limit::wait_for_turn();
    let home = tempfile::tempdir().expect("a directory");
    let mut dev = Command::new(crate::BINARY)
        .args(["dev", "--short", "--serve", "--key-count", "500"])
        .env("TMPDIR", home.path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("it starts");
    let stderr = dev.stderr.take().expect("it is a pipe");
    let mut lines = BufReader::new(stderr).lines();
    let mut output = String::new();
    let serving = async {
        while let Some(line) = lines.next_line().await.expect("text") {
            output.push_str(&line);
            output.push('\n');
            if line.contains("stays up until Ctrl-C") {
                return;
            }
        }
    };
    let served = tokio::time::timeout(DEMO_TIMEOUT, serving).await;
    assert!(served.is_ok(), "{output}");
    let pid = dev.id().expect("it runs");
    let interrupt = std::process::Command::new("sh")
        .args(["-c", &format!("kill -INT {pid}")])
        .status();
    assert!(interrupt.is_ok_and(|status| status.success()), "{output}");
    let ended = dev.wait().await.expect("a child");
    let mut rest = String::new();
    while let Ok(Some(line)) = lines.next_line().await {
        rest.push_str(&line);
    }
    assert_eq!(ended.code(), Some(0), "{output}{rest}");
    let left: Vec<_> = std::fs::read_dir(home.path())
        .expect("it is there")
        .collect();
    assert!(left.is_empty(), "{left:?}");
}
