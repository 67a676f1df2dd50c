//! Restoring tags after an accepted loss.

use std::fs;

use annulus_ledger::client::Ledger;
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, Setup},
    wait::until,
};

use super::{NODE, NODES, RING, deposit, run, start, until_check};

const TORN: &str = "part of a transaction";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts a cluster"]
async fn an_accepted_loss_is_reported_and_only_the_chosen_tags_are_restored() {
    let mut cluster = start(Setup::default()).await;
    let client = cluster.client(RING).await;
    let ledger = Ledger::new(client.clone());
    let slot = |tenant: &str| client.lookup(tenant.as_bytes()).unwrap().slot;
    let tenants = ["a", "b", "c", "new"];
    assert!(tenants[1..].iter().all(|other| slot(other) != slot("a")));
    for tenant in &tenants[..3] {
        ledger.transfer(deposit(tenant, "first", 1)).await.unwrap();
    }
    let file = cluster.dir().join("ledger.kv").display().to_string();
    assert!(
        run(&cluster, &format!("kv export ledger {file}"))
            .await
            .done()
            .stdout
            .contains("tags      3")
    );
    for tenant in tenants {
        ledger
            .transfer(deposit(tenant, "second", 10))
            .await
            .unwrap();
    }
    let import = format!("kv import ledger {file}");
    let _ = run(&cluster, &import).await.refused(&["already has keys"]);
    let _ = run(
        &cluster,
        &format!("{import} --overwrite --slots {}", slot("a")),
    )
    .await
    .done();
    assert_eq!(ledger.total().await.unwrap(), 1 + 11 + 11 + 10);
    let _ = run(&cluster, &format!("{import} --overwrite --tag b --tag new"))
        .await
        .ended_with(1, &["--delete-missing"]);
    assert_eq!(ledger.total().await.unwrap(), 1 + 11 + 11 + 10);
    let _ = run(&cluster, &format!("{import} --overwrite --tag a}}b"))
        .await
        .ended_with(2, &["--tag"]);
    let _ = run(
        &cluster,
        &format!("{import} --overwrite --tag b --tag new --tag typo --delete-missing"),
    )
    .await
    .ended_with(0, &["neither the file nor the ring has tag \"typo\""]);
    assert_eq!(ledger.total().await.unwrap(), 1 + 1 + 11);

    let _ = run(
        &cluster,
        "ring liveness ledger --suspect-after 2s --down-after 2s",
    )
    .await
    .done();
    for (name, _) in &NODES[1..] {
        cluster.nodes.get_mut(*name).unwrap().process.kill().await;
    }
    cluster.add_nodes(RING, &[("n5", "z2")]).await;
    until(CHANGE_TIMEOUT, "the slots to be at risk", || async {
        let ran = run(&cluster, "node at-risk ledger n2").await;
        ran.stdout
            .contains(TORN)
            .then_some(())
            .ok_or_else(|| format!("{ran:?}"))
    })
    .await;
    let replaced = run(
        &cluster,
        "node replace ledger n2 n5 --dead --lost 0-31 --stopped test --detach",
    )
    .await
    .done();
    assert!(replaced.stderr.contains(TORN), "{replaced:?}");
    until_check(&cluster, "an operator accepted a loss in slots 0-31,", true).await;

    cluster.add_nodes(RING, &[("n6", "z1")]).await;
    let replace = "node replace ledger n1 n6 --detach";
    let _ = run(&cluster, replace)
        .await
        .refused(&["LossReported", "clear-damage ledger n1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts a cluster"]
async fn accepting_the_loss_of_a_slots_only_replica_is_reported() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster.set_node_program(NODE.as_ref());
    let create = "ring create ledger --hash-tags --slot-bits 2 --rf 1";
    let _ = run(&cluster, create).await.done();
    cluster.bootstrap(RING, &NODES[..2]).await;
    let node = cluster.nodes.get_mut("n1").unwrap();
    node.process.kill().await;
    for entry in fs::read_dir(&node.data_dir).unwrap().map(Result::unwrap) {
        match entry.path() {
            path if path.ends_with("agent") => {}
            path if path.is_dir() => fs::remove_dir_all(path).unwrap(),
            path => fs::remove_file(path).unwrap(),
        }
    }
    node.process.start();
    until(CHANGE_TIMEOUT, "the node to accept", || async {
        let ran = run(&cluster, "node accept-old-data ledger n1").await;
        (ran.stdout.contains("accepted").then_some(())).ok_or_else(|| format!("{ran:?}"))
    })
    .await;
    until_check(&cluster, "an operator accepted a loss", true).await;

    cluster.nodes.get_mut("n1").unwrap().process.kill().await;
    until_check(&cluster, "as it last reported", true).await;
}
