//! Deleting rings, forgetting nodes and changing retention.

use std::process::Stdio;

use annulus_tests::{
    cluster::{Cluster, RingPlan, STARTUP_TIMEOUT, json_u64},
    command::CommandOutput,
    wait::{until, until_true},
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
    time::timeout,
};

const NODES: [(&str, &str); 3] = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];

async fn run(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.annulus(&line.split(' ').collect::<Vec<_>>()).await
}

async fn expect(cluster: &Cluster, line: &str, code: i32, text: &str) {
    let ran = run(cluster, line).await;
    let found = ran.stdout.contains(text) || ran.stderr.contains(text);
    assert!(ran.code == code && found, "expected {text:?}: {ran:#?}");
}

async fn until_shown(cluster: &Cluster, line: &str, text: &str) {
    until(STARTUP_TIMEOUT, text, || async {
        let shown = run(cluster, line).await.stdout;
        shown.contains(text).then_some(()).ok_or(shown)
    })
    .await;
}

async fn until_refused(cluster: &Cluster, node: &str) {
    let process = &cluster.nodes[node].process;
    until_true(STARTUP_TIMEOUT, "the node to log the deletion", || {
        process.log().contains("was deleted")
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn invalid_or_repeated_ring_maintenance_commands_get_clear_messages() {
    let cluster = Cluster::start(crate::BINARY).await;
    for (line, code, text) in [
        ("ring create r --slot-bits 4", 0, "created"),
        ("ring set r", 2, "--soak"),
        ("ring set r --grace 99999d", 3, "TimeTooLong"),
        ("ring recover r", 0, "not in recovery"),
        ("ring recover r --absent n1", 2, "--adopt"),
        ("ring recover r --adopt", 3, "NotRecovering"),
        ("ring recover r --adopt --if-needed", 0, "not in recovery"),
        ("node forget r n9", 3, "UnknownNode"),
        ("node forget r n9 --if-needed", 0, "already forgotten"),
        ("ring delete r", 2, "--yes"),
        ("ring delete r --yes", 0, "ring r is deleted"),
        ("ring delete r --yes", 3, "already deleted"),
        ("ring delete r --yes --if-needed", 0, "already deleted"),
        ("ring dump r", 3, "UnknownRing"),
        ("ring recover r", 3, "UnknownRing"),
    ] {
        expect(&cluster, line, code, text).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_redis_settings_can_be_overridden_changed_and_repeated() {
    let cluster = Cluster::start(crate::BINARY).await;
    for (line, code, text) in [
        ("ring create r --redis --kind durable", 2, "implies"),
        ("ring create r --redis --stop-when-isolated", 2, "directly"),
        ("ring create r --redis --exclusive", 2, "cannot be used"),
        ("ring create r --kind cache --hit-ratio 9", 2, "--warm-up"),
        ("ring create r --redis --hit-ratio 900", 0, "created"),
        ("ring config r", 0, "hash_tags = true\nwarm_up = \"10m\""),
        ("ring create r --redis --if-needed", 0, "already"),
        ("ring config r", 0, "auto_remove = \"off\""),
        ("ring auto-remove r --after 5s", 3, "--accept"),
        ("ring create r2 --redis --rf 2", 0, "created"),
        ("ring config r2", 0, "auto_remove = \"5s\""),
        ("ring set r --warm-up 1h --soak 1s", 0, "warm-up 1h"),
        ("ring config r", 0, "warm_up = \"1h\"\nhit_ratio = 900"),
        ("ring auto-remove r2 --off", 0, "keep dead nodes"),
        ("ring create r2 --redis --rf 2 --if-needed", 0, "is now on"),
        ("ring create r --redis --rf 2", 3, "--rf is 1, not 2"),
        ("ring set r --warm-up off", 0, "warm-up off"),
        ("ring set r --hit-ratio 900", 2, "--warm-up 10m"),
        ("ring create r --redis --if-needed", 3, "--warm-up is"),
        ("ring create e --external", 0, "created"),
        ("ring set e --warm-up 1m", 3, "NotACache"),
    ] {
        expect(&cluster, line, code, text).await;
    }
}

#[tokio::test]
#[ignore = "bootstraps two rings and restarts the servers"]
async fn a_recreated_ring_shares_nothing_with_the_deleted_one() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster
        .bootstrap_new_ring(RingPlan::small("r"), &NODES)
        .await;
    let _ = run(&cluster, "kv put r key old").await.done();
    let old = json_u64(&cluster.show("r").await["generation"]);
    cluster
        .nodes
        .get_mut("n3")
        .expect("n3")
        .process
        .kill()
        .await;

    expect(&cluster, "ring delete r --yes", 3, "r --yes --force`").await;
    expect(&cluster, "ring delete r --yes --force", 0, "deleted").await;
    until_refused(&cluster, "n1").await;

    // n3 missed the deletion, and its epoch is higher than the new ring's.
    cluster.create_ring(RingPlan::small("r")).await;
    cluster.nodes.get_mut("n3").expect("n3").process.start();
    until_refused(&cluster, "n3").await;
    let ring = cluster.show("r").await;
    assert!(ring["recovery"].is_null(), "{ring}");
    assert_eq!(ring["nodes"], serde_json::json!([]));

    cluster
        .bootstrap("r", &[("m1", "z1"), ("m2", "z2"), ("m3", "z3")])
        .await;
    expect(&cluster, "kv get r key", 6, "not found").await;

    cluster.kill_servers().await;
    cluster.start_servers();
    cluster.leader().await;
    let stored = run(&cluster, "ring epochs r -o json").await.done().json();
    assert!(
        json_u64(&stored["epochs"][0]["generation"]) > old,
        "{stored}"
    );
    cluster.assert_no_panics();
}

#[tokio::test]
#[ignore = "bootstraps a ring on real processes"]
async fn deleting_a_ring_ends_a_command_that_waits_for_one_of_its_changes() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let plan = RingPlan {
        soak: "1h",
        ..RingPlan::small("r")
    };
    cluster.bootstrap_new_ring(plan, &NODES).await;
    cluster.add_nodes("r", &[("n4", "z1")]).await;
    let mut join = Command::new(crate::BINARY)
        .args(["node", "join", "r", "n4", "--endpoints"])
        .arg(cluster.endpoints.join(","))
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("the command starts");
    let mut lines = BufReader::new(join.stderr.take().expect("a pipe")).lines();
    let first = lines.next_line().await.expect("readable").expect("a line");
    assert!(first.contains("accepted"), "{first}");

    expect(&cluster, "ring delete r --yes --force", 0, "deleted").await;
    let status = timeout(STARTUP_TIMEOUT, join.wait())
        .await
        .expect("the wait ends");
    assert_eq!(status.expect("an exit status").code(), Some(3));
    cluster.assert_no_panics();
}

#[tokio::test]
#[ignore = "runs a drain on real processes"]
async fn shortening_soak_and_grace_finishes_a_drain_and_the_node_can_be_forgotten() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let plan = RingPlan {
        soak: "1h",
        grace: "1h",
        ..RingPlan::small("r")
    };
    cluster
        .bootstrap_new_ring(plan, &[&NODES[..], &[("n4", "z1")]].concat())
        .await;
    let drain = cluster.change("drain", "r", "n4").await;
    until_shown(&cluster, "status r", "soak").await;

    expect(&cluster, "ring set r --soak 0s", 0, "set to soak").await;
    cluster.change_is("r", drain, "done").await;
    assert_eq!(json_u64(&cluster.show("r").await["grace_ms"]), 3_600_000);
    expect(&cluster, "node forget r n4", 3, "StillMember").await;

    expect(&cluster, "ring set r --grace 0s", 0, "set to grace").await;
    until(STARTUP_TIMEOUT, "n4 to be forgotten", || async {
        let ran = run(&cluster, "node forget r n4").await;
        (ran.code == 0).then_some(()).ok_or(ran.stderr)
    })
    .await;

    cluster.add_nodes("r", &[("n5", "z1")]).await;
    cluster
        .nodes
        .get_mut("n5")
        .expect("n5")
        .process
        .kill()
        .await;
    expect(&cluster, "node forget r n5", 0, "n5 is forgotten").await;
    assert_eq!(cluster.state_of("r", "n5").await, None);
    assert!(cluster.show("r").await["recovery"].is_null());
    cluster.assert_no_panics();
}
