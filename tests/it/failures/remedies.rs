//! Each remedy that removes, rebuilds, aborts or accepts a loss works as printed, on each kind of ring that it is
//! printed for. The finding then clears, and no acknowledged write is lost unless the remedy says so.

mod lost_store;
mod ring;

use annulus_tests::{cluster::CHANGE_TIMEOUT, files::copy_dir, records, wait::until};
use ring::{Kind, Ring};

/// Runs `$case` on each kind of ring, as a test of its own with that `ignore` reason.
macro_rules! on_each {
    ($case:ident: $($name:ident = $kind:ident $reason:literal),+ $(,)?) => {
        mod $case {
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                #[ignore = $reason]
                async fn $name() {
                    super::$case(super::Kind::$kind).await;
                }
            )+
        }
    };
}

on_each!(a_dead_member_is_removed:
    durable = Durable "long(kv)",
    single = Single "long(kv)",
    cache = Cache "slow",
    redis = Redis "long(redis)",
    sidecar = Sidecar "long(services)",
    exclusive = Exclusive "long(services)",
);
on_each!(a_lost_disk_is_rebuilt:
    durable = Durable "long(kv)",
    cache = Cache "long(kv)",
    redis = Redis "long(redis)",
    sidecar = Sidecar "slow",
);
on_each!(the_join_of_a_dead_node_is_aborted:
    durable = Durable "slow",
    single = Single "long(kv)",
    cache = Cache "long(kv)",
    redis = Redis "long(redis)",
    sidecar = Sidecar "long(services)",
    exclusive = Exclusive "long(services)",
);
on_each!(the_last_possible_replica_is_replaced:
    durable = Durable "long(kv)",
    redis = Redis "long(redis)",
    exclusive = Exclusive "long(services)",
);

async fn a_dead_member_is_removed(kind: Kind) {
    let mut ring = Ring::start(kind, 4).await;
    if kind == Kind::Single {
        let client = ring.cluster.client("r").await;
        let owner = |key: &[u8]| {
            client
                .lookup(key)
                .expect("a ring")
                .owner()
                .node_id
                .to_string()
        };
        ring.written.retain(|record| owner(&record.key) != "n4");
    }
    ring.kill("n4").await;
    let advice = ring.finding("node_down", &["n4"]).await;
    let is_only_copy = matches!(kind, Kind::Single | Kind::Exclusive);
    assert_eq!(advice.contains("node rebuild"), !is_only_copy, "{advice}");
    let confirmed = ring.follow(&advice, "node remove").await;
    assert_eq!(confirmed.contains("--begin-empty"), kind == Kind::Single);
    ring.recovers_without("n4").await;
}

async fn a_lost_disk_is_rebuilt(kind: Kind) {
    let mut ring = Ring::start(kind, 3).await;
    ring.kill("n3").await;
    std::fs::remove_dir_all(&ring.cluster.nodes["n3"].data_dir).expect("a directory");
    let advice = ring.finding("node_down", &["n3"]).await;
    ring.add("n3").await;
    if kind != Kind::Durable {
        ring.finding("slots_unavailable", &["refuses node n3"])
            .await;
    }
    ring.follow(&advice, "node rebuild").await;
    ring.becomes_healthy().await;
}

/// Leaves the join of n5 before its switch, with n5 dead.
async fn join_a_dead_node(kind: Kind) -> Ring {
    let mut ring = Ring::start(kind, 3).await;
    ring.add("n5").await;
    ring.cluster.registered("r", &["n5"]).await;
    ring.must("ring pause r --reason test").await;
    until(CHANGE_TIMEOUT, "the join to be accepted", || async {
        let ran = ring.run("node join r n5 --detach").await;
        (ran.code == 0).then_some(()).ok_or(ran.stderr)
    })
    .await;
    ring.kill("n5").await;
    ring.must("ring resume r").await;
    ring
}

async fn the_join_of_a_dead_node_is_aborted(kind: Kind) {
    let ring = join_a_dead_node(kind).await;
    let advice = ring.finding("node_down", &["n5"]).await;
    let stuck = ring.finding("change_stuck", &["n5"]).await;
    for text in [&advice, &stuck] {
        assert!(
            !text.contains("--dead") && !text.contains("rebuild"),
            "{text}"
        );
    }
    ring.follow(&advice, "change abort").await;
    ring.becomes_healthy().await;
}

async fn the_last_possible_replica_is_replaced(kind: Kind) {
    let mut ring = Ring::start(kind, if kind == Kind::Durable { 3 } else { 1 }).await;
    ring.kill("n1").await;
    let advice = ring.finding("node_down", &["n1"]).await;
    ring.add("n4").await;
    ring.cluster.registered("r", &["n4"]).await;
    ring.follow(&advice.replace("NEW", "n4"), "node replace")
        .await;
    ring.recovers_without("n1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn a_stuck_change_is_aborted() {
    let ring = join_a_dead_node(Kind::Durable).await;
    let advice = ring.finding("change_stuck", &["n5"]).await;
    ring.follow(&advice, "change abort").await;
    ring.becomes_healthy().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn a_blocked_repartition_is_aborted() {
    let mut ring = Ring::start(Kind::Durable, 3).await;
    ring.process("n3").pause();
    ring.must("ring convert r --seed 7 --detach").await;
    let advice = ring.finding("repartition_blocked", &["n3"]).await;
    ring.follow(&advice, "ring convert").await;
    ring.process("n3").resume();
    ring.becomes_healthy().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn two_dead_replicas_are_removed_and_the_loss_is_named() {
    let mut ring = Ring::start(Kind::Durable, 6).await;
    for node in ["n1", "n2"] {
        ring.kill(node).await;
    }
    ring.finding("slots_unavailable", &["n1, n2"]).await;
    for node in ["n1", "n2"] {
        let advice = ring.finding("node_down", &[node]).await;
        assert!(!advice.contains("node rebuild"), "{advice}");
        let confirmed = ring
            .follow(&advice.replace("--dead", "--dead --detach"), "node remove")
            .await;
        assert!(confirmed.contains("--lost") || node == "n2", "{confirmed}");
    }
    // No write was in flight, so the third replica has them all.
    ring.becomes_healthy().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn a_dead_joiner_with_the_only_replica_is_rolled_back_before_it_is_removed() {
    let mut ring = Ring::start(Kind::Single, 2).await;
    ring.must("ring set r --soak 1h").await;
    ring.add("n3").await;
    ring.cluster.registered("r", &["n3"]).await;
    ring.must("node join r n3 --detach").await;
    until(CHANGE_TIMEOUT, "the soak", || async {
        let show = ring.cluster.show("r").await;
        (show["transition"]["step"] == 7)
            .then_some(())
            .ok_or(show.to_string())
    })
    .await;
    ring.cluster.adopted("r").await;
    ring.kill("n3").await;
    let advice = ring.finding("node_down", &["n3"]).await;
    assert!(advice.contains("first roll back"), "{advice}");
    ring.follow(&advice, "change abort").await;
    let confirmed = ring.follow(&advice, "node remove").await;
    assert!(!confirmed.contains("--begin-empty"), "{confirmed}");
    ring.becomes_healthy().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn a_drained_node_that_died_is_removed() {
    let mut ring = Ring::start(Kind::Durable, 4).await;
    ring.must("ring set r --grace 1h").await;
    ring.must("node drain r n4").await;
    ring.kill("n4").await;
    let advice = ring.finding("node_down", &["n4"]).await;
    assert!(!advice.contains("node rebuild"), "{advice}");
    ring.follow(&advice, "node remove").await;
    ring.becomes_healthy().await;
}

/// Puts `nodes` back on directories from before the last writes, and leaves them stopped.
async fn restore(ring: &mut Ring, nodes: &[&str]) {
    let backup = |ring: &Ring, node: &str| ring.cluster.dir().join(format!("backup-{node}"));
    for node in nodes {
        ring.kill(node).await;
        copy_dir(&ring.cluster.nodes[*node].data_dir, &backup(ring, node));
        ring.process(node).start();
    }
    ring.becomes_healthy().await;
    let later = records::fill(&ring.kv().await, 100..200, 16).await;
    ring.written.extend(later);
    ring.becomes_healthy().await;
    for node in nodes {
        ring.kill(node).await;
    }
    for node in nodes {
        let dir = &ring.cluster.nodes[*node].data_dir;
        std::fs::remove_dir_all(dir).expect("a directory");
        copy_dir(&backup(ring, node), dir);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn a_node_beside_an_old_replica_is_restarted_and_not_rebuilt() {
    let mut ring = Ring::start(Kind::Durable, 3).await;
    restore(&mut ring, &["n1"]).await;
    ring.kill("n3").await;
    ring.process("n1").start();
    ring.finding("replica_repairing", &["n1"]).await;
    let advice = ring.finding("node_down", &["n3"]).await;
    assert!(!advice.contains("node rebuild"), "{advice}");
    ring.finding(
        "slots_unavailable",
        &["restart the nodes that are down (n3)"],
    )
    .await;
    ring.process("n3").start();
    ring.becomes_healthy().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn old_replicas_that_no_owner_can_repair_are_accepted() {
    let mut ring = Ring::start(Kind::Durable, 3).await;
    restore(&mut ring, &["n1", "n2"]).await;
    for node in ["n1", "n2"] {
        ring.process(node).start();
        ring.finding("node_problem", &[node, "older copy"]).await;
    }
    let advice = ring.finding("failover_blocked", &["accept-old-data"]).await;
    let waiting = ring.finding("replica_repairing", &[]).await;
    assert!(!waiting.contains("wait for the repair"), "{waiting}");
    for node in ["n1", "n2"] {
        ring.follow(&advice.replace("NODE", node), "node accept-old-data")
            .await;
    }
    ring.becomes_healthy().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn a_join_that_awaits_space_is_aborted() {
    let mut ring = Ring::start_with(Kind::Durable, 3, Some("n4")).await;
    ring.add("n4").await;
    ring.cluster.registered("r", &["n4"]).await;
    ring.must("ring pause r --reason test").await;
    ring.must("node join r n4 --detach").await;
    let filler = ring.fill_disk().await;
    ring.must("ring resume r").await;
    let advice = ring.finding("awaiting_space", &["n4"]).await;
    ring.follow(&advice, "change abort").await;
    std::fs::remove_file(filler).expect("the filler");
    ring.becomes_healthy().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn a_node_whose_automatic_removal_lacks_space_is_replaced() {
    let mut ring = Ring::start_with(Kind::Durable, 4, Some("n1")).await;
    ring.must("ring auto-remove r --after 10m").await;
    let filler = ring.fill_disk().await;
    ring.kill("n4").await;
    // The shortest delay that a durable ring accepts.
    tokio::time::sleep(std::time::Duration::from_secs(600)).await;
    let advice = ring.finding("auto_remove_no_space", &["n4"]).await;
    ring.add("n7").await;
    ring.cluster.registered("r", &["n7"]).await;
    ring.follow(&advice.replace("NEW", "n7"), "node replace")
        .await;
    std::fs::remove_file(filler).expect("the filler");
    ring.becomes_healthy().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn the_nodes_that_suspend_automatic_removal_are_removed_by_hand() {
    let mut ring = Ring::start(Kind::Durable, 7).await;
    ring.must("ring auto-remove r --after 10m").await;
    for node in ["n1", "n4"] {
        ring.kill(node).await;
    }
    let suspension = async |ring: &Ring| {
        let status = ring.cluster.show("r").await;
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        let found = conditions.find(|one| one["code"] == "auto_remove_suspended");
        found.map(|one| one["message"].to_string())
    };
    let advice = until(CHANGE_TIMEOUT, "the suspension", || async {
        suspension(&ring).await.ok_or(String::new())
    })
    .await;
    for node in ["n1", "n4"] {
        ring.follow(&advice.replace("NODE", node), "node remove")
            .await;
    }
    ring.becomes_healthy().await;
    assert_eq!(suspension(&ring).await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn a_drained_node_that_is_stopped_during_a_transition_is_removed() {
    let mut ring = Ring::start(Kind::Durable, 4).await;
    ring.must("ring set r --grace 1h").await;
    ring.must("node drain r n4").await;
    ring.kill("n4").await;
    ring.must("ring set r --soak 1h").await;
    ring.add("n5").await;
    ring.cluster.registered("r", &["n5"]).await;
    ring.must("node join r n5 --detach").await;
    ring.finding("node_down", &["n4"]).await;
    let advice = ring.finding("drained_node_down", &["n4"]).await;
    ring.follow(&advice, "node remove").await;
    let report = ring.run("check").await.stdout;
    assert!(!report.contains("drained_node_down"), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_blocked_failover_names_only_the_replicas_of_its_slots() {
    let mut ring = Ring::start(Kind::Single, 3).await;
    ring.kill("n1").await;
    ring.kill("n2").await;
    ring.finding("slots_unavailable", &["are down (n1, n2)"])
        .await;
    for node in ["n1", "n2"] {
        let (owner, remedy) = (format!("owner {node}"), format!("are down ({node})"));
        ring.finding("failover_blocked", &[&owner, &remedy]).await;
    }
}
