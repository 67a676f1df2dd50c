//! The scripting page's examples, which use only curl and jq.

use std::process::Stdio;

use annulus_security::TlsFiles;
use annulus_tests::cluster::{CHANGE_TIMEOUT, Cluster, RingPlan, Setup};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    process::Command,
    time::timeout,
};

const PAGE: &str = include_str!("../../../docs/operations/scripting.md");
/// The page leaves this function to its reader. Here it asks the test to restart the node.
const RESTART_NODE: &str = r#"restart_node() { echo "restart $1"; read -r; }"#;

/// Runs the page's `api` function and `script` against `server`. Returns whether it succeeded, and its output.
async fn run(cluster: &mut Cluster, server: &str, setup: &str, script: &str) -> (bool, String) {
    let script = format!("exec 2>&1\n{RESTART_NODE}\n{setup}\nSERVER={server}\n{script}");
    let mut shell = Command::new("bash")
        .args(["-c", &script])
        .env("no_proxy", "*")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("bash starts");
    let mut input = shell.stdin.take().expect("piped");
    let mut lines = BufReader::new(shell.stdout.take().expect("piped")).lines();
    let mut output = String::new();
    while let Some(line) = timeout(CHANGE_TIMEOUT, lines.next_line())
        .await
        .expect(&script)
        .expect("text")
    {
        if let Some(name) = line.strip_prefix("restart ") {
            let ring = cluster.show("users").await;
            let nodes = ring["nodes"].as_array().expect("nodes");
            let node = nodes.iter().find(|node| node["node"] == name).expect(name);
            assert_eq!(node["owned_ranges"], 0, "{node}");
            let process = &mut cluster.nodes.get_mut(name).expect(name).process;
            process.stop().await;
            process.start();
            input.write_all(b"\n").await.expect("the script waits");
        }
        output += &line;
        output.push('\n');
    }
    (shell.wait().await.expect("bash ends").success(), output)
}

fn blocks() -> [&'static str; 7] {
    let blocks = PAGE
        .split("```")
        .filter_map(|block| block.strip_prefix("sh\n"));
    let blocks: Vec<_> = blocks.collect();
    blocks
        .try_into()
        .expect("this test must run every block of the page")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl and jq"]
async fn curl_and_jq_join_drain_restart_and_follow_a_ring() {
    let [first, setup, _, change, restart, read, follow] = blocks();
    let mut cluster = Cluster::start(crate::BINARY).await;
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
    cluster
        .bootstrap_new_ring(RingPlan::small("users"), &nodes)
        .await;
    cluster.add_nodes("users", &[("n4", "z1")]).await;
    let follower = cluster.endpoints[(cluster.leader().await + 1) % 3].clone();
    let url = format!("http://{follower}");
    let first = first.replace("127.0.0.1:7001", &follower);
    // The loop runs until it is stopped.
    let follow = format!("({follow}) > >(head -1) & follower=$!\n{change}\nkill $follower || true");
    for (script, expected) in [
        (first.as_str(), r#""nodeId":"n4""#),
        (&follow, "join n4: CHANGE_STATE_DONE\n"),
        (restart, "restart n2\nrestart n3\nrestart n4\n"),
        (read, "n4\tMEMBER_STATE_ACTIVE\tz1\t100\n"),
        (read, "31\tn"),
    ] {
        let (succeeded, output) = run(&mut cluster, &url, setup, script).await;
        assert!(succeeded && output.contains(expected), "{script}\n{output}");
        assert!(script != follow || output.contains("epoch "), "{output}");
    }
    assert_ne!(
        cluster.state_of("users", "n1").await.as_deref(),
        Some("active")
    );
    let ring = cluster.show("users").await;
    assert!(!ring.to_string().contains(r#""maintenance""#), "{ring}");

    let (succeeded, output) = run(&mut cluster, &url, setup, change).await;
    assert!(!succeeded && output.contains("AlreadyMember"), "{output}");
    let pause = ["ring", "pause", "users", "--reason", "test"];
    let _ = cluster.annulus(&pause).await.done();
    let (succeeded, output) = run(&mut cluster, &url, setup, restart).await;
    assert!(!succeeded && output.contains("resume the ring"), "{output}");
    cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl and jq"]
async fn curl_creates_a_cluster_and_a_ring_with_a_long_reason() {
    let [_, setup, create, ..] = blocks();
    let mut cluster = Cluster::set_up(crate::BINARY, 1, Setup::default());
    cluster.start_servers();
    let (server, reason) = (
        cluster.endpoints[0].clone(),
        "größere Platte; ".repeat(10) + "ü",
    );
    let script = format!(
        "until curl -s $SERVER >/dev/null; do sleep 0.1; done\nREASON='{reason}'\n{}api Admin/ListAudit '{{}}'",
        create.replace("127.0.0.1:7001", &server)
    );
    let (succeeded, output) = run(&mut cluster, &format!("http://{server}"), setup, &script).await;
    assert!(succeeded && output.contains(&reason), "{output}");
    assert_eq!(
        cluster.state_of("orders", "db2").await.as_deref(),
        Some("active")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn curl_connects_with_a_certificate_over_both_http_versions() {
    let mut cluster = Cluster::start_with(crate::BINARY, Setup::secure()).await;
    let follower = cluster.endpoints[(cluster.leader().await + 1) % 3].clone();
    for (version, ring) in [("1.1", "first"), ("2", "second")] {
        for (identity, method, expected) in [
            ("viewer/v", "CreateRing", "AccessDenied"),
            ("operator/o", "CreateRing", r#""changeId":"0""#),
            ("operator/o", "ListAudit", r#""actor":"operator/o""#),
        ] {
            let TlsFiles { ca, cert, key } = cluster.pki().tls(identity).files().clone();
            let call = format!(
                r#"curl -sS --http{version} -w 'HTTP/%{{http_version}}' --cacert {ca:?} --cert {cert:?} --key {key:?} \
                   --json '{{"ring": "{ring}"}}' https://$SERVER/annulus.v1.Admin/{method}"#
            );
            let (succeeded, output) = run(&mut cluster, &follower, "", &call).await;
            assert!(succeeded && output.contains(expected), "{call}\n{output}");
            assert!(output.contains(&format!("HTTP/{version}")), "{output}");
        }
    }
}
