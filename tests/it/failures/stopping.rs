//! Data nodes that join by themselves, and stop on a signal.

use std::{path::Path, time::Duration};

use annulus_tests::{
    cluster::{Cluster, NodePlan, RingPlan, STARTUP_TIMEOUT},
    ports,
    process::Process,
    wait::{until, until_true},
};

const RING: &str = "r";

/// Starts a node that is stuck after it has opened its store: one of its agent's files is a FIFO, so
/// opening it blocks.
async fn stuck_node(dir: &Path, stop_timeout: &str) -> Process {
    let data = dir.join("data");
    std::fs::create_dir_all(data.join("agent")).expect("a directory");
    let made = std::process::Command::new("mkfifo")
        .arg(data.join("agent/marks"))
        .status();
    assert!(made.expect("mkfifo").success());
    let (listen, server) = (ports::free_endpoint(), ports::free_endpoint());
    let line = format!(
        "kv serve --ring r --node n1 --zone z1 --listen {listen} --endpoints {server} \
         --stop-timeout {stop_timeout}"
    );
    let args = line.split(' ').map(str::to_owned).collect();
    let mut node = Process::new("node", Path::new(crate::BINARY), dir, args);
    node.set_option("--data-dir", &data.display().to_string());
    node.start();
    until_true(STARTUP_TIMEOUT, "the agent to start", || {
        data.join("agent/lock").exists()
    })
    .await;
    node
}

#[tokio::test]
async fn a_node_with_a_hung_disk_exits_at_its_stop_timeout_or_on_a_second_signal() {
    for (stop_timeout, signals, reason) in [("1s", 1, "--stop-timeout"), ("1h", 2, "second signal")]
    {
        let dir = tempfile::tempdir().expect("a directory");
        let mut node = stuck_node(dir.path(), stop_timeout).await;
        for _ in 0..signals {
            node.signal("TERM");
            until_true(STARTUP_TIMEOUT, "the stop", || {
                node.log().contains("terminate: stopping")
            })
            .await;
        }
        assert_eq!(node.ends(Duration::from_secs(10)).await.code(), Some(1));
        assert!(node.log().contains(reason), "{}", node.tail());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn nodes_with_join_may_start_before_their_ring_and_restart_without_a_second_join() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let config = cluster.dir().join("join.toml");
    std::fs::write(&config, "join = true").expect("written");
    for (name, zone) in [("n1", "z1"), ("n2", "z2"), ("n3", "z3")] {
        let mut node = cluster.plan(&NodePlan {
            ring: RING,
            name,
            zone,
            ..NodePlan::default()
        });
        node.process
            .set_option("--config", &config.display().to_string());
        node.process.start();
        cluster.nodes.insert(name.to_owned(), node);
    }
    cluster.create_ring(RingPlan::small(RING)).await;
    until(STARTUP_TIMEOUT, "three queued joins", || async {
        let changes = cluster.show(RING).await["changes"].clone();
        let queued = changes.as_array().map_or(0, Vec::len);
        (queued == 3).then_some(()).ok_or(changes.to_string())
    })
    .await;
    let _ = cluster.annulus(&["ring", "bootstrap", RING]).await.done();
    cluster.adopted(RING).await;

    let node = &mut cluster.nodes.get_mut("n1").expect("added").process;
    node.signal("TERM");
    let status = node.ends(Duration::from_secs(25)).await;
    assert!(status.success(), "{}", node.tail());
    node.start();
    cluster.registered(RING, &["n1"]).await;
    cluster.adopted(RING).await;
    let show = cluster.show(RING).await;
    assert_eq!(show["changes"].as_array().map(Vec::len), Some(3));
    cluster.assert_no_panics();
}
