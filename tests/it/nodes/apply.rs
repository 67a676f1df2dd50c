//! Scaling a ring with `annulus apply`, and joining and draining several nodes in one command.

use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, RingPlan},
    command::{self, CommandOutput},
    load::Plan,
    loaded_cluster::LoadedCluster,
    wait::until,
};
use serde_json::{Value, json};

const NODES: [(&str, &str); 9] = [
    ("n1", "z1"),
    ("n2", "z2"),
    ("n3", "z3"),
    ("n4", "z1"),
    ("n5", "z2"),
    ("n6", "z3"),
    ("n7", "z1"),
    ("n8", "z2"),
    ("n9", "z3"),
];
/// The transition step that lasts for the soak period.
const SWITCHED: u64 = 7;

fn ring_file(members: usize, soak: &str) -> String {
    let mut text = format!("ring = 'r'\nslot_bits = 5\nsoak = '{soak}'\ngrace = '1h'\n");
    for (node, zone) in &NODES[..members] {
        text += &format!("[[members]]\nnode = '{node}'\nzone = '{zone}'\n");
    }
    text
}

async fn run(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.annulus(&line.split(' ').collect::<Vec<_>>()).await
}

async fn apply(cluster: &Cluster, file: &str, flags: &str) -> CommandOutput {
    let line = format!("apply -f - -o json {flags}");
    let args: Vec<&str> = line.split_whitespace().collect();
    command::run_with_input(cluster.binary(), &cluster.endpoints, &args, file.as_bytes()).await
}

/// Runs `apply`, and sends it SIGKILL once the ring's status satisfies `reached`.
async fn kill_apply(cluster: &Cluster, file: &str, flags: &str, reached: fn(&Value) -> bool) {
    let stage = until(CHANGE_TIMEOUT, "the stage at which to kill", || async {
        let show = cluster.show("r").await;
        reached(&show).then_some(()).ok_or_else(|| show.to_string())
    });
    tokio::select! {
        ran = apply(cluster, file, flags) => panic!("ended before the kill: {ran:#?}"),
        () = stage => {}
    }
}

/// Scales to `members` nodes. A long soak holds the first transition until the last run shortens it.
async fn scale(cluster: &Cluster, members: usize, flags: &str) {
    let held = ring_file(members, "1h");
    kill_apply(cluster, &held, flags, |show| {
        !show["transition"].is_null() && show["soak_ms"] == "3600000"
    })
    .await;
    let repeated = apply(cluster, &held, "--detach").await.json();
    assert_eq!(repeated["state"], "changing");
    assert_eq!(repeated["differences"], json!([]));
    kill_apply(cluster, &held, flags, |show| {
        show["transition"]["step"] == SWITCHED
    })
    .await;
    let finished = apply(cluster, &ring_file(members, "200ms"), flags).await;
    assert_eq!(finished.json()["state"], "matches");
}

async fn assert_unchanged_by(cluster: &Cluster, file: &str) {
    let repeated = apply(cluster, file, "").await.json();
    assert_eq!(repeated["differences"], json!([]), "{file}");
    assert_eq!(repeated["change_ids"], json!([]), "{file}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn a_ring_grows_from_six_to_nine_nodes_and_back_although_apply_is_killed_at_each_stage() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let (six, nine) = (ring_file(6, "1h"), ring_file(9, "1h"));
    // The ring is created, and `apply` waits for nodes that have not been started.
    kill_apply(&cluster, &six, "--timeout 60s", |_| true).await;
    cluster.add_nodes("r", &NODES).await;
    let _ = apply(&cluster, &six, "").await.done();
    cluster.adopted("r").await;
    assert_unchanged_by(&cluster, &six).await;
    let plan = Plan {
        writers: 2,
        keys: 100,
        writes_per_s: 100,
        value_bytes: 100,
    };
    let mut fixture = LoadedCluster::start(cluster, "r", 1, plan, 200).await;
    let cluster = &fixture.cluster;

    let preview = apply(cluster, &nine, "--dry-run").await.json();
    assert_eq!(preview["differences"].as_array().map(Vec::len), Some(3));
    // A kill between making and committing the plan leaves exactly this behind.
    let _ = run(cluster, "plan make r join n7 n8 n9").await.done();
    scale(cluster, 9, "").await;

    apply(cluster, &six, "")
        .await
        .refused(&["--allow-drain n7,n8,n9"]);
    scale(cluster, 6, "--allow-drain n7,n8,n9").await;
    let state = cluster.state_of("r", "n9").await;
    assert_eq!(state.as_deref(), Some("draining"), "it retains replicas");
    assert_unchanged_by(cluster, &ring_file(6, "200ms")).await;
    let printed = run(cluster, "ring config r").await.done().stdout;
    assert_unchanged_by(cluster, &printed).await;

    let show = cluster.show("r").await;
    let changes = show["changes"].as_array().expect("changes");
    assert_eq!(changes.len(), 6, "nothing is requested twice: {show}");
    assert!(changes.iter().all(|change| change["state"] == "done"));
    let plans = run(cluster, "plan list r -o json").await.json();
    // A kill right after the commit leaves plans in the list, but none that could still be committed.
    let left = plans["plans"].as_array().expect("plans");
    assert!(left.iter().all(|plan| plan["state"] != "open"), "{plans}");
    fixture.stop_load().await.read_back_and_check().await;
    fixture.check_and_stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn several_nodes_join_and_drain_together_or_not_at_all() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster.create_ring(RingPlan::small("r")).await;
    cluster.add_nodes("r", &NODES[..5]).await;
    let _ = run(&cluster, "node join r n1 n2 n3").await.done();
    let _ = run(&cluster, "ring bootstrap r").await.done();
    cluster.adopted("r").await;

    let before = cluster.show("r").await["changes"].clone();
    for (line, reason) in [
        ("node join r n4 typo", "NotRegistered"),
        ("node join r n4 n1", "n1 is already a member"),
        ("node join r n4 n5 --zone z1", "ZoneDiffers"),
        ("node join r n4 n5 --expect-layout 999", "StaleLayout"),
        ("node join r n1 typo --if-needed", "NotRegistered"),
        ("node drain r n1 typo --if-needed", "NotMember"),
        ("node drain r n1 n2", "ShortensLists"),
    ] {
        run(&cluster, line).await.refused(&[reason]);
    }
    assert_eq!(cluster.show("r").await["changes"], before);

    for line in ["node join r n1 n4 n5", "node drain r n1 n2"] {
        let line = format!("{line} --if-needed -o json");
        let first = run(&cluster, &line).await.json();
        assert_eq!(first["change_ids"].as_array().map(Vec::len), Some(2));
        assert_eq!(run(&cluster, &line).await.json()["already"], true);
    }
    let plans = run(&cluster, "plan list r -o json").await.json();
    assert_eq!(plans["plans"], json!([]));
    let printed = run(&cluster, "ring config r").await.done().stdout;
    assert!(printed.contains("\"n5\"") && !printed.contains("\"n1\""));
    assert_unchanged_by(&cluster, &printed).await;
    let elsewhere = printed.replace("cluster_id = \"", "cluster_id = \"0");
    apply(&cluster, &elsewhere, "")
        .await
        .refused(&["WrongCluster"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_printed_abort_undoes_a_join_of_several_nodes_during_the_soak() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let _ = run(&cluster, "ring create r --slot-bits 4 --soak 1h")
        .await
        .done();
    cluster.add_nodes("r", &NODES[..5]).await;
    let _ = run(&cluster, "ring bootstrap r n1 n2 n3").await.done();
    cluster.adopted("r").await;
    let joined = run(&cluster, "node join r n4 n5 --detach").await.done();
    assert!(joined.stderr.contains("change abort r 2 1 "), "{joined:?}");
    until(CHANGE_TIMEOUT, "the soak", || async {
        let show = cluster.show("r").await;
        let soaks = show["transition"]["step"] == SWITCHED;
        soaks.then_some(()).ok_or_else(|| show.to_string())
    })
    .await;
    for line in ["node join r n5", "node join r n5 n4"] {
        let ran = run(&cluster, line).await;
        ran.refused(&["earlier: change 2 (join n5, running), requested by"]);
    }
    let _ = run(&cluster, "change abort r 2 1").await.done();
    for change in [1, 2] {
        cluster.change_is("r", change, "aborted").await;
    }
    for line in ["change abort r 2 1", "change abort r 1"] {
        let _ = run(&cluster, &format!("{line} --if-needed")).await.done();
    }
    for line in ["change settle r", "change settle r"] {
        run(&cluster, line).await.refused(&["NothingToSettle"]);
    }
}

async fn until_shown(cluster: &Cluster, what: &str, reached: impl Fn(&Value) -> bool) {
    until(CHANGE_TIMEOUT, what, || async {
        let show = cluster.show("r").await;
        reached(&show).then_some(()).ok_or_else(|| show.to_string())
    })
    .await;
}

async fn kill_node(cluster: &mut Cluster, name: &str) {
    let node = cluster.nodes.get_mut(name).expect("it was added");
    node.process.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn the_earlier_file_takes_back_the_join_of_a_dead_node_before_and_after_the_switch() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let _ = run(&cluster, "ring create r --slot-bits 5 --soak 1h --grace 1h")
        .await
        .done();
    cluster.add_nodes("r", &NODES[..5]).await;
    let _ = run(&cluster, "ring bootstrap r n1 n2 n3").await.done();
    cluster.adopted("r").await;
    let _ = run(&cluster, "kv put r greeting hello").await.done();
    let earlier = ring_file(3, "1h");

    kill_node(&mut cluster, "n5").await;
    let join = cluster.change("join", "r", "n5").await;
    apply(&cluster, &earlier, "")
        .await
        .refused(&["--allow-drain n5"]);
    let reverted = apply(&cluster, &earlier, "--allow-drain n5").await.json();
    assert_eq!(reverted["state"], "matches");
    cluster.change_is("r", join, "aborted").await;

    cluster.add_nodes("r", &NODES[5..6]).await;
    kill_node(&mut cluster, "n6").await;
    let _ = run(&cluster, "node replace r n3 n6 --detach").await.done();
    apply(&cluster, &earlier, "")
        .await
        .refused(&["change abort r"]);
    let reverted = apply(&cluster, &earlier, "--allow-drain n6").await.json();
    assert_eq!(reverted["state"], "matches");

    cluster.change("join", "r", "n4").await;
    until_shown(&cluster, "the soak", |show| {
        show["transition"]["step"] == SWITCHED
    })
    .await;
    kill_node(&mut cluster, "n4").await;
    until_shown(&cluster, "n4 to be down", |show| {
        let mut nodes = show["nodes"].as_array().into_iter().flatten();
        nodes.any(|node| node["node"] == "n4" && node["down"] == true)
    })
    .await;
    let earlier = ring_file(3, "200ms");
    let remedy = "node remove r n4 --dead";
    apply(&cluster, &earlier, "--allow-drain n4")
        .await
        .refused(&[remedy]);
    let _ = run(&cluster, &format!("{remedy} --detach")).await.done();
    assert_eq!(
        apply(&cluster, &earlier, "").await.json()["state"],
        "matches"
    );
    assert_eq!(cluster.state_of("r", "n4").await, None);
    let read = run(&cluster, "kv get r greeting").await.done();
    assert!(read.stdout.contains("hello"), "{read:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_sets_self_service_and_create_names_a_similar_ring() {
    let cluster = Cluster::start(crate::BINARY).await;
    let _ = apply(&cluster, "ring = 'users'\nself_service = true", "")
        .await
        .done();
    let printed = run(&cluster, "ring config users").await.done().stdout;
    assert!(printed.contains("self_service = true"), "{printed}");
    assert_unchanged_by(&cluster, &printed).await;
    let changed = apply(&cluster, "ring = 'users'\nself_service = false", "")
        .await
        .json();
    assert_eq!(
        changed["differences"],
        json!([{"action": "set", "name": "self_service", "from": "true", "to": "false"}])
    );
    assert_eq!(cluster.show("users").await["self_service"], false);

    apply(&cluster, "ring = 'usres'", "")
        .await
        .refused(&["--create"]);
    let created = apply(&cluster, "ring = 'usres'", "--create").await.json();
    assert!(
        created["notes"].to_string().contains("did you mean users?"),
        "{created}"
    );
}
