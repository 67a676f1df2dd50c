//! The ledger example, whose nodes use `annulus-node`.

mod access;
mod backups;
mod changes;

use std::time::Duration;

use annulus_kv::{KvClient, TxnRequest};
use annulus_ledger::{api::TransferRequest, client::Ledger, node::BANK};
use annulus_tests::{
    cluster::{Cluster, NodePlan, STARTUP_TIMEOUT, Setup},
    command,
    wait::until,
};
use tonic::Code;

use crate::BINARY;

const NODE: &str = env!("CARGO_BIN_EXE_ledger_under_test");
const RING: &str = "ledger";
const NODES: [(&str, &str); 3] = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];

async fn run(cluster: &Cluster, line: &str) -> command::CommandOutput {
    cluster.annulus(&line.split(' ').collect::<Vec<_>>()).await
}

async fn create_ring(cluster: &mut Cluster) {
    cluster.set_node_program(NODE.as_ref());
    let _ = run(
        cluster,
        "ring create ledger --hash-tags --slot-bits 5 --soak 200ms --grace 1s",
    )
    .await
    .done();
}

async fn start(setup: Setup) -> Cluster {
    let mut cluster = Cluster::start_with(BINARY, setup).await;
    create_ring(&mut cluster).await;
    cluster.bootstrap(RING, &NODES).await;
    cluster
}

fn deposit(tenant: &str, id: &str, amount: u32) -> TransferRequest {
    TransferRequest {
        tenant: tenant.to_owned(),
        id: id.to_owned(),
        from: BANK.to_owned(),
        to: "cash".to_owned(),
        amount,
    }
}

/// Waits until the output of `annulus check` has `text`, or with `is_shown` false lacks it.
async fn until_check(cluster: &Cluster, text: &str, is_shown: bool) {
    until(
        STARTUP_TIMEOUT,
        format!("`check` to change on {text:?}"),
        || async {
            let report = run(cluster, "check -o json").await.stdout;
            (report.contains(text) == is_shown)
                .then_some(())
                .ok_or(report)
        },
    )
    .await;
}

#[test]
fn the_node_is_short_and_says_nothing_about_replication() {
    let source = [
        include_str!("../../examples/ledger/src/node.rs"),
        include_str!("../../examples/ledger/src/main.rs"),
    ]
    .concat();
    assert!(source.lines().count() <= 150);
    for word in ["epoch ", "replica", "forward", "storage", "term"] {
        assert!(!source.to_lowercase().contains(word), "{word}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the examples, which `cargo test --workspace` builds"]
async fn the_demo_keeps_every_transfer_when_an_owner_dies_during_a_join() {
    annulus_tests::cluster_limit::wait_for_turn();
    let demo = tokio::process::Command::new(crate::guides::examples::example("failover"))
        .arg("2")
        .kill_on_drop(true)
        .output();
    let output = demo.await.expect("the example is built");
    assert!(output.status.success(), "{output:?}");
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("still add up to 16000"),
        "{output:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts a cluster"]
async fn a_node_refuses_an_unsuitable_ring_and_serves_once_the_upgrade_is_finalized() {
    let mut cluster = Cluster::set_up(BINARY, 1, Setup::default());
    cluster.start_servers();
    let init = format!("cluster init 1={} --feature-level 7", cluster.endpoints[0]);
    until(STARTUP_TIMEOUT, "a cluster", || async {
        let ran = run(&cluster, &init).await;
        (ran.code == 0).then_some(()).ok_or(ran.stderr)
    })
    .await;
    create_ring(&mut cluster).await;
    for (ring, flags, reason) in [
        ("plain", "--slot-bits 4", "has no hash tags"),
        ("cache", "--kind cache --hash-tags", "is a cache"),
    ] {
        let _ = run(&cluster, &format!("ring create {ring} {flags}"))
            .await
            .done();
        let mut node = cluster
            .plan(&NodePlan {
                ring,
                name: "n1",
                zone: "z1",
                ..NodePlan::default()
            })
            .process;
        node.start();
        assert_eq!(node.ends(STARTUP_TIMEOUT).await.code(), Some(3));
        let log = node.log();
        assert!(
            log.contains(reason) && log.contains("annulus ring create NAME --hash-tags"),
            "{log}"
        );
    }

    for (name, zone) in NODES {
        let mut node = cluster.plan(&NodePlan {
            ring: RING,
            name,
            zone,
            ..NodePlan::default()
        });
        node.process.set_wrapper(&["env", "LEDGER_ID_SECONDS=3"]);
        node.process.start();
        cluster.nodes.insert(name.to_owned(), node);
    }
    cluster.registered(RING, &NODES.map(|(name, _)| name)).await;
    let _ = run(&cluster, "ring bootstrap ledger n1 n2 n3").await.done();
    let client = cluster.client(RING).await;
    let (ledger, kv) = (Ledger::new(client.clone()), KvClient::new(client));
    let status = ledger.transfer(deposit("t", "first", 5)).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    assert!(
        status
            .message()
            .contains("annulus cluster upgrade finalize"),
        "{status}"
    );
    until_check(&cluster, "its services fail", true).await;
    let _ = run(&cluster, "cluster upgrade finalize").await.done();
    until_check(&cluster, "its services fail", false).await;

    // The job forgets the request ID, and keeps the entry.
    assert_eq!(
        ledger
            .transfer(deposit("t", "first", 5))
            .await
            .unwrap()
            .number,
        1
    );
    until(
        STARTUP_TIMEOUT + Duration::from_secs(3),
        "the ID to expire",
        || async {
            let found = kv.txn(TxnRequest::new("t").get("id/first")).await.unwrap();
            (found.values == [None])
                .then_some(())
                .ok_or_else(|| format!("{found:?}"))
        },
    )
    .await;
    assert_eq!(ledger.statement("t", 0).await.unwrap().entries.len(), 1);
    cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts a cluster"]
async fn check_names_a_member_that_lacks_the_service() {
    let mut cluster = Cluster::start_with(BINARY, Setup::secure()).await;
    let mut plain = cluster.plan(&NodePlan {
        ring: RING,
        name: "n3",
        zone: "z3",
        ..NodePlan::default()
    });
    create_ring(&mut cluster).await;
    plain.process.start();
    cluster.nodes.insert("n3".to_owned(), plain);
    cluster.add_nodes(RING, &NODES[..2]).await;
    cluster.registered(RING, &["n3"]).await;
    let _ = run(&cluster, "ring bootstrap ledger n1 n2 n3").await.done();
    until_check(&cluster, "n3 does not run the service ledger.Ledger", true).await;
}
