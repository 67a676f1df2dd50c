//! The procedures of the guide for a user's own service.

use std::time::Duration;

use annulus_client::{Router, RouterConfig, grpc::RingChannel};
use annulus_counter::{
    api::{Keys, counter_client::CounterClient, counter_server::CounterServer},
    node::{Counter, Disk},
    subscriber::Counters,
};
use annulus_shard::{Storage as _, testing::TestNodes};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, STARTUP_TIMEOUT},
    wait::until,
};
use tokio::process::Command;

use super::{
    load::Load,
    rig::{RING, Rig, node_process},
};
use crate::guides::documentation::{root, shell_blocks};

const GUIDE: &str = include_str!("../../../docs/external/rust.md");

/// The shell commands of a section.
fn commands(heading: &str) -> String {
    let (_, rest) = GUIDE.split_once(&format!("# {heading}\n")).expect(heading);
    shell_blocks(rest.split("\n#").next().expect("a section"))
}

/// Runs the `grpcurl` command of a section against `address`, and returns its output.
async fn grpcurl(heading: &str, address: &str) -> Result<String, String> {
    let script = commands(heading).replace("127.0.0.1:9001", address);
    let mut shell = Command::new("bash");
    shell.args(["-euc", &script]).current_dir(root());
    let output = shell.kill_on_drop(true).output().await.expect("bash");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
    match output.status.success() {
        true => Ok(text),
        false => Err(text),
    }
}

/// The sum of all counters, and the number of calls that it took.
async fn total(channel: &RingChannel) -> (u64, usize) {
    let parts = channel.ask_every_slot(CHANGE_TIMEOUT, |channel| async {
        CounterClient::new(channel).get(Keys::default()).await
    });
    let parts = parts.await.expect("every slot answers");
    let sums: Vec<u64> = parts.iter().flat_map(|part| part.counts.clone()).collect();
    assert_eq!(sums.len(), 256);
    (sums.iter().sum(), parts.len())
}

/// Restarts one node as the guide says. `release` is a word of `counter_under_test`.
async fn deploy(rig: &mut Rig, name: &str, release: &str) {
    let node = rig.nodes.get_mut(name).expect("a node");
    node.process.signal("TERM");
    assert!(node.process.ends(STARTUP_TIMEOUT).await.success());
    let (dir, servers) = (rig.cluster.dir(), &rig.cluster.endpoints);
    node.process = node_process(dir, servers, RING, name, &node.address, release).await;
    until(STARTUP_TIMEOUT, "readiness", || async {
        let output = grpcurl("Restart and deploy", &node.address).await?;
        output.contains("\"SERVING\"").then_some(()).ok_or(output)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs a cluster under load; needs grpcurl"]
async fn a_new_row_format_is_deployed_node_by_node_without_a_failed_call() {
    let mut rig = Rig::with_nodes("", &["n1", "n3"]).await;
    rig.bootstrap().await;
    // Outdated callers go through n1 and n3 for the slots that n4 takes.
    let load = Load::start(&rig, |_| true).await;
    rig.add_node("n4").await;
    rig.cluster.run_change("join", RING, "n4").await;
    for name in ["n1", "n3", "n4", "n4", "n3", "n4", "n1"] {
        deploy(&mut rig, name, "reads-both").await;
    }
    deploy(&mut rig, "n1", "writes-new").await;

    // Rows of the new format move to nodes that still write the old one.
    let client = rig.cluster.client(RING).await;
    let channel = RingChannel::new(Router::new(client, RouterConfig::default()));
    let summing = async {
        let mut last = 0;
        loop {
            let (sum, _) = total(&channel).await;
            assert!(sum >= last, "the sum fell from {last} to {sum}");
            last = sum;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        _ = rig.cluster.run_change("drain", RING, "n1") => {}
        () = summing => {}
    }
    for name in ["n3", "n4"] {
        deploy(&mut rig, name, "writes-new").await;
    }
    let (stored, failures) = load.count(&rig).await;
    assert_eq!(failures, [""; 0]);
    assert_eq!(total(&channel).await, (stored, 2));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs a cluster; needs grpcurl"]
async fn adopted_rows_move_and_any_node_serves_them_to_a_caller_without_a_router() {
    let mut rig = Rig::with_nodes("", &[]).await;
    let steps = commands("Adopt existing data");
    for step in [
        "ring create counters --external --hash-tags",
        "ring bootstrap counters",
        "node join counters n2",
    ] {
        assert!(steps.contains(&format!("annulus {step}\n")), "{step}");
    }
    let keys: Vec<String> = (0..60).map(|number| format!("user:{number}")).collect();
    let client = annulus_client::Client::builder(RING).endpoints(&rig.cluster.endpoints);
    let client = client.connect_lazy().unwrap();
    client.ready(STARTUP_TIMEOUT).await.unwrap();
    let map = client.current().unwrap();
    let disk = Disk::open(&rig.cluster.dir().join("n1")).unwrap();
    for key in &keys {
        let row = (key.clone().into(), Some("7".into()));
        disk.apply(map.slot(key.as_bytes()), &[row]).unwrap();
    }
    drop(disk);
    rig.add_node("n1").await;
    rig.bootstrap().await;
    rig.add_node("n3").await;
    rig.cluster.run_change("join", RING, "n3").await;
    let mut counters = Counters::new(client);
    for key in &keys {
        assert_eq!(counters.get(key).await.unwrap(), 7, "{key}");
    }

    for (node, count) in rig.nodes.values().zip(["\"8\"", "\"9\""]) {
        let output = grpcurl("Call without a router", &node.address).await;
        assert!(
            output.as_ref().is_ok_and(|text| text.contains(count)),
            "{output:?}"
        );
    }
}

#[tokio::test]
async fn the_examples_rows_survive_a_move_between_test_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let disks = ["n1", "n2"].map(|name| Disk::open(&dir.path().join(name)).unwrap());
    let mut nodes = TestNodes::start(disks, |shard| {
        shard
            .server()
            .add_service(CounterServer::new(Counter(shard)))
    })
    .await
    .unwrap();
    let mut counters = Counters::over(nodes.channel());
    counters.add("user:42").await.unwrap();
    nodes.move_keys(["user:42"]).await.unwrap();
    assert_eq!(counters.add("user:42").await.unwrap(), 2);
    assert_eq!(nodes.shards()[1].slots().len(), 1);
}
