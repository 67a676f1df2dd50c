//! `annulus check`, load in `status` and `node list`, and JSON logs, on real processes.

use std::time::Duration;

use annulus_client::{AdminClient, AdminError};
use annulus_proto::v1;
use annulus_tests::{
    cluster::{Cluster, RingPlan, STARTUP_TIMEOUT, Setup},
    command::CommandOutput,
    process::Process,
    wait::until,
};
use serde_json::Value;

const NODES: [(&str, &str); 3] = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];

async fn run(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.annulus(&line.split(' ').collect::<Vec<_>>()).await
}

/// Repeats a command until it has this exit code and prints all of `texts`.
async fn shows(cluster: &Cluster, line: &str, code: i32, texts: &[&str]) -> String {
    until(
        STARTUP_TIMEOUT,
        format!("{line} to show {texts:?}"),
        || async {
            let ran = run(cluster, line).await;
            if ran.code == code && texts.iter().all(|text| ran.stdout.contains(text)) {
                Ok(ran.stdout)
            } else {
                Err(format!("{ran:?}"))
            }
        },
    )
    .await
}

async fn kill(cluster: &mut Cluster, node: &str) {
    cluster
        .nodes
        .get_mut(node)
        .expect("a node")
        .process
        .kill()
        .await;
}

#[tokio::test]
#[ignore = "waits for failure detection on real processes"]
async fn the_check_command_tracks_a_cluster_from_healthy_to_unreachable_with_only_the_viewer_role()
{
    let mut cluster = Cluster::start_with(crate::BINARY, Setup::secure()).await;
    cluster
        .bootstrap_new_ring(RingPlan::small("r"), &NODES)
        .await;
    let _ = run(&cluster, "ring liveness r --down-after 3s")
        .await
        .done();
    let viewer = cluster.pki().tls("viewer/v?ring=r");
    let check = format!(
        "check --timeout 2s --tls-cert {} --tls-key {}",
        viewer.files().cert.display(),
        viewer.files().key.display()
    );
    let strict = format!("{check} --strict");
    shows(&cluster, &strict, 0, &["3 of 3 voters", "3 of 3 members"]).await;
    let _ = run(&cluster, "check typo").await.refused(&["UnknownRing"]);

    // Certificates are backdated by 5 minutes, so 90 s is under a quarter of the lifetime.
    let renew = |seconds| {
        cluster
            .pki()
            .renew("viewer/v?ring=r", Duration::from_secs(seconds))
    };
    renew(90);
    shows(&cluster, &check, 0, &["certificate_expiring"]).await;
    shows(&cluster, &strict, 1, &["certificate_expiring"]).await;
    renew(3_600);
    shows(&cluster, &strict, 0, &["3 of 3 voters"]).await;

    kill(&mut cluster, "n1").await;
    shows(
        &cluster,
        &check,
        0,
        &["slots_degraded", "`annulus node replace r n1 NEW --dead`"],
    )
    .await;
    kill(&mut cluster, "n2").await;
    cluster.servers[2].kill().await;
    shows(
        &cluster,
        &check,
        1,
        &["slots_unavailable", "failover_blocked", "server_down"],
    )
    .await;
    cluster.servers[1].kill().await;
    kill(&mut cluster, "n3").await;
    let report = shows(
        &cluster,
        &check,
        1,
        &[
            "no_quorum",
            "node_unreachable",
            "outage_traffic",
            "outage_limits",
        ],
    )
    .await;
    assert!(!report.contains("annulus node"), "{report}");
    cluster.servers[0].kill().await;
    let json = shows(&cluster, &format!("{check} -o json"), 1, &[]).await;
    let report: Value = serde_json::from_str(&json).expect("JSON");
    assert_eq!(report["status"], "critical");
    assert_eq!(report["findings"][0]["code"], "servers_unreachable");
}

#[tokio::test]
#[ignore = "waits for failure detection on real processes"]
async fn removing_a_dead_node_does_not_advise_discarding_data_that_a_restarted_node_holds() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster
        .bootstrap_new_ring(RingPlan::small("r"), &NODES)
        .await;
    let _ = run(&cluster, "ring liveness r --down-after 2s")
        .await
        .done();
    for (node, _) in NODES {
        kill(&mut cluster, node).await;
    }
    shows(
        &cluster,
        "check",
        1,
        &["failover_blocked", "down (n1, n2, n3)"],
    )
    .await;
    let status = cluster.show("r").await;
    let conditions = status["conditions"].as_array().expect("conditions");
    let outages = conditions.iter().filter(|one| one["code"] == "owner_down");
    let slots: u64 = outages
        .inspect(|one| {
            assert!(
                one["node"].is_string() && one["since_ms"].is_string(),
                "{one}"
            )
        })
        .map(|one| one["slot_count"].as_u64().expect("a count"))
        .sum();
    assert_eq!(slots, 1 << status["slot_bits"].as_u64().expect("slot bits"));

    let admin = AdminClient::new(&cluster.endpoints).expect("endpoints");
    let request = v1::RemoveNodeRequest {
        ring: "r".to_owned(),
        node: "n3".to_owned(),
        ..Default::default()
    };
    let error = admin.remove_node(request).await.expect_err("no survivor");
    assert!(
        matches!(&error, AdminError::Refused { name, .. } if name == "NoSurvivor"),
        "{error}"
    );
    let metadata = admin.error_details(&error).metadata;
    assert_eq!(metadata["node"], "n3");
    assert_eq!(metadata["slots"], format!("0-{}", slots - 1));

    cluster.nodes.get_mut("n1").expect("a node").process.start();
    let report = shows(&cluster, "check", 1, &["down (n2, n3)"]).await;
    assert!(!report.contains("restart n1"), "{report}");
    for endpoint in &cluster.endpoints {
        let remove = ["node", "remove", "r", "n3", "--dead"];
        let ran = cluster
            .annulus_at(std::slice::from_ref(endpoint), &remove)
            .await;
        // The slots have no other live replica, so the restarted n1 is marked up at once. The removal is
        // still refused, because writes that only n2 and n3 held could be lost.
        let ran = ran.refused(&[]);
        assert!(!ran.stderr.contains("--begin-empty"), "{ran:#?}");
    }
}

#[tokio::test]
#[ignore = "runs a join on real processes"]
async fn status_and_check_show_node_load_a_lagging_watcher_and_a_stuck_change() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let plan = RingPlan {
        soak: "1h",
        ..RingPlan::small("r")
    };
    cluster.bootstrap_new_ring(plan, &NODES).await;
    let _ = run(&cluster, "kv put r key value").await.done();
    shows(
        &cluster,
        "status",
        0,
        &["3 keys", "keys      max/mean 1.00  CV 0.00"],
    )
    .await;
    shows(&cluster, "node list r", 0, &["REQ/S", "bytes     max/mean"]).await;
    let list = run(&cluster, "node list r -o json").await.json();
    assert_eq!(list["nodes"][0]["load"]["keys"], "1");
    assert_eq!(list["skew"]["keys"]["max_over_mean"], 1.0);

    cluster.add_nodes("r", &[("n4", "z1")]).await;
    let args = ["relay", "--ring=r", "--listen=127.0.0.1:0"].map(str::to_owned);
    let mut watcher = Process::new("watcher", cluster.binary(), cluster.dir(), args.into());
    watcher.set_option("--endpoints", &cluster.endpoints[2]);
    watcher.start();
    shows(&cluster, "check --strict", 0, &["1 of 1 at the newest"]).await;
    watcher.pause();
    cluster.change("join", "r", "n4").await;
    let check = "check r --lag-after 1ms --stuck-after 1ms";
    shows(&cluster, check, 0, &["watchers_lagging"]).await;
    watcher.resume();
    shows(&cluster, "status", 0, &["soak:"]).await;
    shows(
        &cluster,
        &format!("{check} --strict"),
        0,
        &["1 queued or running"],
    )
    .await;

    // The rollback waits for the incoming replica n4, so freezing n4 makes the change stuck.
    cluster.nodes["n4"].process.pause();
    let _ = run(&cluster, "change abort r 1").await.done();
    shows(&cluster, check, 0, &["change_stuck", "n4"]).await;
    let _ = run(&cluster, "ring pause r --reason test").await.done();
    shows(&cluster, check, 0, &["`annulus ring resume r`"]).await;
    watcher.kill().await;
}

#[tokio::test]
async fn check_reports_an_uninitialized_server() {
    let mut cluster = Cluster::set_up(crate::BINARY, 1, Setup::default());
    cluster.start_servers();
    shows(&cluster, "check --timeout 1s", 1, &["not_initialized"]).await;
}

#[tokio::test]
async fn every_line_of_a_json_log_is_a_structured_record() {
    let cluster = Cluster::set_up(crate::BINARY, 1, Setup::default());
    let serve = format!(
        "serve --log-format json --id 1 --listen 127.0.0.1:0 --until-stdin-closes --data-dir {}",
        cluster.dir().join("data").display()
    );
    for (line, code, level, text) in [
        (serve.clone(), 0, "INFO", "listening on"),
        (serve + " --config missing.toml", 2, "ERROR", "missing.toml"),
    ] {
        let log = run(&cluster, &line).await.ended_with(code, &[text]).stderr;
        for line in log.lines() {
            let entry: Value = serde_json::from_str(line).expect(line);
            assert!(
                entry["timestamp"].is_string() && entry["target"].is_string(),
                "{line}"
            );
            if entry["fields"]["message"]
                .as_str()
                .expect(line)
                .contains(text)
            {
                assert_eq!(entry["level"], level);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits until a server gives up on a connection"]
async fn a_frozen_watcher_is_reported_after_its_server_has_disconnected_it() {
    let cluster = Cluster::initialize(Cluster::set_up(crate::BINARY, 1, Setup::default())).await;
    let change = async |line: &str| drop(run(&cluster, line).await.done());
    change("ring create r --external").await;
    change("node add r a --address 127.0.0.1:1 --zone z1").await;
    change("ring bootstrap r").await;
    let [frozen, mut killed] = ["frozen", "killed"].map(|name| {
        let args = ["relay", "--ring=r", "--listen=127.0.0.1:0"].map(str::to_owned);
        let mut watcher = Process::new(name, cluster.binary(), cluster.dir(), args.into());
        watcher.set_option("--endpoints", &cluster.endpoints[0]);
        watcher.start();
        watcher
    });
    let check = "check --no-probe";
    shows(&cluster, check, 0, &["2 of 2 at the newest"]).await;
    frozen.pause();
    killed.kill().await;
    change("node down r a").await;
    change("node up r a").await;
    let report = shows(&cluster, check, 0, &["watcher_problem"]).await;
    assert_eq!(report.matches("stopped responding").count(), 1, "{report}");
    frozen.resume();
    let report = shows(&cluster, check, 0, &["1 of 1 at the newest"]).await;
    assert!(!report.contains("watcher_problem"), "{report}");
}
