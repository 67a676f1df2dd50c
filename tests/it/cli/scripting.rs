//! What scripts rely on: waiting later, repeating commands, confirmations and closed pipes.

use std::process::Stdio;

use annulus_tests::{
    cluster::{Cluster, RingPlan, STARTUP_TIMEOUT},
    command::CommandOutput,
    wait::until,
};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
    time::timeout,
};

const NODES: [(&str, &str); 6] = [
    ("n1", "z1"),
    ("n2", "z2"),
    ("n3", "z3"),
    ("n4", "z1"),
    ("n5", "z2"),
    ("n6", "z3"),
];

async fn run(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.annulus(&line.split(' ').collect::<Vec<_>>()).await
}

async fn expect(cluster: &Cluster, line: &str, code: i32, text: &str) {
    let ran = run(cluster, line).await;
    let output = format!("{}{}", ran.stdout, ran.stderr);
    assert!(
        ran.code == code && output.contains(text),
        "{line}: exit {}: {output}",
        ran.code
    );
}

async fn until_shown(cluster: &Cluster, line: &str, text: &str) {
    until(STARTUP_TIMEOUT, text, || async {
        let shown = run(cluster, line).await.stdout;
        shown.contains(text).then_some(()).ok_or(shown)
    })
    .await;
}

async fn kill(cluster: &mut Cluster, nodes: &[&str]) {
    for node in nodes {
        cluster
            .nodes
            .get_mut(*node)
            .expect("a node")
            .process
            .kill()
            .await;
    }
    for node in nodes {
        until_shown(
            cluster,
            &format!("node show r {node} -o json"),
            "\"down\": true",
        )
        .await;
    }
}

#[tokio::test]
#[ignore = "long(cluster): runs a join and a drain on real processes"]
async fn cli_changes_can_be_awaited_and_are_idempotent_with_the_if_needed_flag() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let create = "ring create r --slot-bits 5 --soak 200ms --grace 1s --bootstrap-with n1,n2,n3";
    expect(&cluster, create, 3, "NotRegistered").await;
    cluster.add_nodes("r", &NODES[..4]).await;
    let ensure = format!("{create} --if-needed");
    for (line, code, text) in [
        (ensure.as_str(), 0, "bootstrapped"),
        (ensure.as_str(), 0, "already exists"),
        (create, 3, "already exists (RingExists)"),
        ("ring create r --if-needed", 3, "--slot-bits is 5, not 14"),
        ("ring bootstrap r n1 --if-needed", 0, "already"),
        ("ring bootstrap r n4 --if-needed", 3, "n4 is not a member"),
        ("ring pause r --reason test", 0, "paused"),
        ("node join r n4 --detach", 0, "change wait r 1"),
        ("change show r 1", 0, "is queued"),
        ("change wait r 1 --max-wait 1ms", 5, "within --max-wait"),
        ("change abort r 1", 0, "aborted"),
        ("change abort r 1", 3, "it was aborted (ChangeEnded)"),
        ("change abort r 1 --if-needed", 0, "already"),
        ("change wait r 1", 1, "aborted"),
        ("change wait r 9", 3, "UnknownChange"),
        ("change wait typo 1", 3, "UnknownRing"),
        ("node join r n4 --detach", 0, "change 2"),
        ("ring resume r", 0, "moving"),
        ("node join r n4 --if-needed", 0, "already a member"),
        ("change show r 2", 0, "is done"),
        ("node join r n4", 3, "already a member (AlreadyMember)"),
        ("node join r n4 --zone z2 --if-needed", 3, "z1, not z2"),
        ("change abort r 2 --if-needed", 3, "it completed"),
        // The pause keeps the drain from ending before the next command.
        ("ring pause r --reason test", 0, "paused"),
        ("node drain r n1 --detach", 0, "change 3"),
        ("node join r n1 --if-needed", 3, "leaving"),
        ("node drain r n1", 3, "earlier: change 3 (drain n1, queued)"),
        ("node remove r n1 --dead", 3, "already leaving"),
        ("node replace r n1 n9 --if-needed", 3, "not replaced by n9"),
        ("ring resume r", 0, "moving"),
        ("change wait r 3", 0, "is done"),
        ("change list r", 0, "drain"),
        ("node drain r n1", 3, "already drained"),
        ("node drain r n1 --if-needed", 0, "already drained"),
        ("node drain r typo --if-needed", 3, "NotMember"),
        ("zone drain r typo --if-needed", 3, "UnknownZone"),
        ("node weight r n2 100 --if-needed", 0, "already"),
        ("node zone r n2 z2 --if-needed", 0, "already"),
        ("node maintain r n2 --end --if-needed", 0, "already"),
        ("change settle r --if-needed", 0, "already"),
        ("ring replication r --rf 3 --if-needed", 0, "already"),
        ("ring convert r --layout slots --if-needed", 0, "already"),
        ("ring convert r --double --if-needed", 2, "--double"),
        ("ring unpin r n2 --if-needed", 0, "already"),
        ("ring resume r --if-needed", 0, "already"),
        ("ring unhold r --if-needed", 0, "already"),
    ] {
        expect(&cluster, line, code, text).await;
    }
    let ran = run(&cluster, "node join r typo -o json").await;
    let last: Value =
        serde_json::from_str(ran.stderr.lines().last().expect("a line")).expect("JSON");
    assert_eq!(last["error"]["reason"], "NotRegistered");
    assert!(ran.stdout.is_empty() && ran.stderr.starts_with("annulus: refused: "));
}

#[tokio::test]
async fn the_status_command_waits_out_a_leader_election() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let leader = cluster.leader().await;
    cluster.servers[leader].kill().await;
    expect(&cluster, "status --timeout 30s", 0, "through the leader").await;
}

#[tokio::test]
#[ignore = "waits for a node to be marked down"]
async fn aborting_the_drain_of_a_dead_node_needs_the_accept_flag_and_the_node_can_return() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster
        .bootstrap_new_ring(
            RingPlan {
                soak: "1h",
                ..RingPlan::small("r")
            },
            &NODES[..4],
        )
        .await;
    expect(&cluster, "node drain r n1 --detach", 0, "change 1").await;
    until_shown(&cluster, "change show r 1", "switched").await;
    cluster
        .nodes
        .get_mut("n1")
        .expect("a node")
        .process
        .kill()
        .await;
    until(STARTUP_TIMEOUT, "n1 to disconnect", || async {
        let n1 = cluster.show("r").await["nodes"][0].take();
        if n1["linked"] == false {
            Ok(())
        } else {
            Err(n1.to_string())
        }
    })
    .await;
    // Without `--accept` the abort is refused, both just after n1 disconnects and once it is marked down.
    expect(&cluster, "change abort r 1", 3, "--accept").await;
    kill(&mut cluster, &["n1"]).await;
    expect(&cluster, "change abort r 1", 3, "--accept").await;
    expect(&cluster, "change abort r 1 --accept", 0, "aborted").await;

    cluster.nodes.get_mut("n1").expect("a node").process.start();
    let status = until(STARTUP_TIMEOUT, "n1 to be recovering", || async {
        let status = run(&cluster, "status r").await.stdout;
        let shown = status
            .lines()
            .any(|line| line.contains("recovering  n1") && line.ends_with(" left"));
        if shown { Ok(status) } else { Err(status) }
    })
    .await;
    assert!(!status.contains("--dead"), "{status}");
}

#[tokio::test]
#[ignore = "long(cluster): runs six nodes with 2^14 slots"]
async fn an_operator_can_confirm_the_loss_of_thousands_of_slots_with_a_digest_of_the_list() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster
        .bootstrap_new_ring(
            RingPlan {
                slot_bits: 14,
                ..RingPlan::small("r")
            },
            &NODES,
        )
        .await;
    kill(&mut cluster, &["n1", "n2"]).await;
    let risk = run(&cluster, "node at-risk r n1 -o json").await.json();
    assert!(risk["lost"]["count"].as_u64() > Some(1_000));
    let digest = risk["lost"]["digest"].as_str().expect("a digest");
    let remove = "node remove r n1 --dead --stopped killed --detach";
    let ran = run(&cluster, remove)
        .await
        .refused(&[&format!("`--lost {digest}`"), "node at-risk r n1"]);
    assert!(ran.stderr.len() < 1_000, "{}", ran.stderr);
    expect(
        &cluster,
        &format!("{remove} --lost sha256:00"),
        3,
        "does not match",
    )
    .await;
    let confirmed = format!("{remove} --lost {digest} --if-needed");
    expect(&cluster, &confirmed, 0, "accepted").await;
    expect(&cluster, &confirmed, 0, "already").await;
}

#[tokio::test]
async fn commands_exit_normally_when_their_output_pipe_closes() {
    let cluster = Cluster::start(crate::BINARY).await;
    cluster.create_ring(RingPlan::small("r")).await;
    let command = |line: &str| {
        let mut command = Command::new(crate::BINARY);
        command
            .args(line.split(' '))
            .env("ANNULUS_ENDPOINTS", cluster.endpoints.join(","))
            .kill_on_drop(true);
        command
    };
    for (line, code) in [
        ("--help", 0),
        ("status", 0),
        ("watch r", 0),
        ("cluster verify", 0),
        ("ring show typo", 3),
    ] {
        let (_, closed) = std::io::pipe().expect("a pipe");
        let exit = command(line)
            .stdout(closed.try_clone().expect("a copy"))
            .stderr(closed)
            .status();
        let status = timeout(STARTUP_TIMEOUT, exit)
            .await
            .expect(line)
            .expect(line);
        assert_eq!(status.code(), Some(code), "{line}");
    }

    // The ring is idle, so no write can reveal that the pipe has closed.
    let mut watch = command("watch r -o json")
        .stdout(Stdio::piped())
        .spawn()
        .expect("starts");
    let mut lines = BufReader::new(watch.stdout.take().expect("piped")).lines();
    assert!(lines.next_line().await.expect("readable").is_some());
    drop(lines);
    assert!(
        timeout(STARTUP_TIMEOUT, watch.wait())
            .await
            .expect("exits")
            .expect("a status")
            .success()
    );
}
