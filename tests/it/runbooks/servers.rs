//! Runs the procedures of `docs/operations/servers.md`.

use annulus_tests::{cluster::STARTUP_TIMEOUT, process::Process, wait::until_true};

use super::{
    deployment::{Deployment, logs},
    procedure,
    traffic::Traffic,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: replaces three servers under load"]
async fn nodes_relays_and_clients_survive_the_replacement_of_every_server() {
    let mut site = Deployment::with_ring(3).await;
    let traffic = Traffic::start(&site.cluster).await;

    // Server 1 is dead, 2 is the leader and 3 is a follower when each is replaced.
    site.wipe(&[1]).await;
    for (old, new, leader, voters) in [
        (1, 4, 3, [2, 3, 4]),
        (2, 5, 2, [3, 4, 5]),
        (3, 6, 4, [4, 5, 6]),
    ] {
        site.follow("Transfer leadership", &[(2, leader)]).await;
        assert_eq!(site.cluster.leader().await + 1, leader);
        site.follow("Replace a server", &[(1, old), (4, new)]).await;
        site.kill(&[old]).await;
        site.assert_voters(&voters).await;
        traffic.checkpoint(&site.cluster).await;
    }
    site.execute("cluster replace 3 6=cp6:7400").await;
    site.assert_voters(&[4, 5, 6]).await;

    // Every original server is gone, so the nodes and clients must get the join's epochs from the new ones.
    site.join("n4", "z1").await;
    traffic.checkpoint(&site.cluster).await;
    traffic.verify().await;
    site.cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: seven server changes under load"]
async fn a_cluster_grows_from_one_server_to_five_shrinks_to_three_and_moves_one() {
    let mut site = Deployment::with_ring(1).await;
    let traffic = Traffic::start(&site.cluster).await;

    for id in 2..=5 {
        site.follow("Add a server", &[(4, id)]).await;
        site.assert_voters(&[1, 2, 3, 4, 5][..id]).await;
        traffic.checkpoint(&site.cluster).await;
    }
    for id in [1, 2] {
        site.follow("Remove a server", &[(4, id)]).await;
        site.wipe(&[id]).await;
        traffic.checkpoint(&site.cluster).await;
    }
    let node = site.cluster.node_endpoint("n1");
    let wrong_port = site
        .run(&format!("cluster add 6={node}"))
        .await
        .refused(&["not a control-plane server"]);
    assert!(!wrong_port.stderr.contains("retrying"), "{wrong_port:?}");
    site.serve(2, 2, "").await;
    site.run("cluster add 2=cp2:7400")
        .await
        .refused(&["removed"]);
    site.kill(&[2, 3]).await;
    site.run("cluster remove 4").await.refused(&["quorum"]);

    for line in procedure::commands("Change a server's address", &[]) {
        if line.contains("set-address") {
            let hint = format!("annulus cluster set-address 3 {}", site.address(9));
            logs(&site.cluster.servers[8], &[&hint]).await;
        }
        site.execute(&line).await;
    }
    site.assert_voters(&[3, 4, 5]).await;

    // Without server 4, a quorum needs server 3 at its new address.
    site.kill(&[4]).await;
    site.join("n4", "z1").await;
    traffic.checkpoint(&site.cluster).await;
    traffic.verify().await;
    site.cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: two server changes and two joins"]
async fn nodes_and_movers_find_new_servers_when_the_only_known_one_dies_at_once() {
    let mut site = Deployment::with_ring(1).await;
    for line in [
        "ring create shards --external --slot-bits 1",
        "node add shards db1 --address db1.invalid:1 --zone z1",
        "ring bootstrap shards",
        "node add shards db2 --address db2.invalid:1 --zone z1",
    ] {
        site.execute(line).await;
    }
    let line = format!(
        "mover --ring shards --exec true --probe-stores=false --endpoints {}",
        site.address(1)
    );
    let args = line.split(' ').map(str::to_owned).collect();
    let mut mover = Process::new("mover", site.cluster.binary(), site.cluster.dir(), args);
    mover.start();
    logs(&mover, &["connected, waiting for tasks"]).await;

    for id in [2, 3] {
        site.serve(id, id, "").await;
    }
    for line in ["cluster add 2=cp2:7400", "cluster add 3=cp3:7400"] {
        site.execute(line).await;
    }
    site.kill(&[1]).await;

    site.join("n4", "z1").await;
    site.cluster.run_change("join", "shards", "db2").await;
    site.cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(cluster): waits for a timeout"]
async fn cluster_add_waits_for_a_starting_server_until_the_timeout() {
    let mut site = Deployment::bootstrap(1).await;
    site.serve(2, 2, "").await;
    site.kill(&[2]).await;
    site.run("cluster add 2=cp2:7400 --timeout 5s")
        .await
        .refused(&["is unavailable", "ServerNotReady"]);

    let mut late = site.cluster.servers.remove(1);
    let leader = &site.cluster.servers[0];
    leader.clear_log();
    let start_late = async {
        until_true(STARTUP_TIMEOUT, "the command to retry", || {
            leader.log().matches("received server change").count() > 1
        })
        .await;
        late.start();
    };
    let (added, ()) = tokio::join!(site.run("cluster add 2=cp2:7400 --timeout 1m"), start_late);
    assert!(added.done().stderr.contains("retrying: server 2"));
    site.assert_voters(&[1, 2]).await;
}
