//! The procedure of `docs/operations/upgrade.md`, on real processes.

use std::path::{Path, PathBuf};

use annulus_kv::KvClient;
use annulus_ring::{FeatureLevel, Step};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, NodePlan, RingPlan, STARTUP_TIMEOUT, Setup, json_u64},
    command::{self, CommandOutput},
    files::copy_dir,
    history::servers_agree,
    layout::TOKENS,
    load::{Load, Plan},
    process::Process,
    records,
    timeline::Timeline,
    wait::{until, until_true},
};
use tokio::process::Command;

use crate::{BINARY, fixture::Fixture};

const RING: &str = "users";
const NODES: [(&str, &str); 6] = [
    ("n1", "z1"),
    ("n2", "z2"),
    ("n3", "z3"),
    ("n4", "z1"),
    ("n5", "z2"),
    ("n6", "z3"),
];
const FINALIZE: &[&str] = &["cluster", "upgrade", "finalize"];
const STATUS: &[&str] = &["cluster", "upgrade", "status", "-o", "json"];
const VERIFY: &[&str] = &["cluster", "verify"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_old_cluster_rises_to_the_floor_without_its_nodes_and_further_only_at_finalize() {
    let mut fixture = Fixture::start("format-1/cluster").await;
    let _ = fixture
        .annulus(&["ring", "pause", fixture.ring(), "--reason", "test"])
        .await
        .done();
    let _ = fixture.annulus(VERIFY).await.done();
    fixture
        .annulus(FINALIZE)
        .await
        .refused(&["node n1", "not connected"]);
    fixture.start_kv_nodes();
    fixture.wait_for_nodes().await;
    let status = fixture.annulus(STATUS).await.json();
    assert_eq!(status["feature_level"], 7);
    assert_eq!(status["agents"][0]["version"], env!("CARGO_PKG_VERSION"));

    // The recorded cluster is in the middle of a move, and an incoming replica cannot match before the switch.
    fixture
        .annulus(&[FINALIZE, &["--max-wait", "1s"]].concat())
        .await
        .ended_with(5, &["have not compared", "resume a paused move"]);
    let _ = fixture
        .annulus(&["ring", "resume", fixture.ring()])
        .await
        .done();
    for _ in 0..2 {
        let _ = fixture.annulus(FINALIZE).await.done();
    }
    wait_until_marked(&fixture.dir.path().join("n1")).await;
    fixture.server.kill().await;
    fixture.server.start();
    assert_eq!(
        fixture.query(&["status"]).await["feature_level"],
        FeatureLevel::NEWEST.0
    );
    let _ = fixture.annulus(VERIFY).await.done();
    fixture.assert_checksums().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_upgrade_from_feature_level_2_keeps_all_keys() {
    let mut fixture = Fixture::start("format-2/tokens").await;
    fixture.start_kv_nodes();
    fixture.wait_for_nodes().await;
    assert_eq!(fixture.annulus(STATUS).await.json()["feature_level"], 7);

    let _ = fixture.annulus(FINALIZE).await.done();
    for name in fixture.node_names() {
        wait_until_marked(&fixture.dir.path().join(name)).await;
    }
    for process in fixture.nodes.iter_mut().chain([&mut fixture.server]) {
        process.kill().await;
        process.start();
    }
    assert_eq!(
        fixture.query(&["status"]).await["feature_level"],
        FeatureLevel::NEWEST.0
    );
    fixture.wait_for_nodes().await;
    fixture.assert_checksums().await;
    fixture.assert_kv_keys().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn cluster_init_rejects_a_lower_feature_level_for_an_existing_cluster() {
    let cluster = Cluster::start(BINARY).await;
    cluster
        .annulus(&["cluster", "init", "--feature-level", "7"])
        .await
        .refused(&["FeatureLevelDiffers"]);
}

/// Waits until an agent has stored the newest feature level in its directory.
async fn wait_until_marked(data_dir: &Path) {
    let format_field = format!("\"format\":{}", FeatureLevel::NEWEST);
    until_true(STARTUP_TIMEOUT, "the agent to mark its directory", || {
        let identity = std::fs::read(data_dir.join("agent/identity")).unwrap();
        String::from_utf8_lossy(&identity).contains(&format_field)
    })
    .await;
}

/// The source tree and build of the release to upgrade from.
fn release() -> PathBuf {
    let dir = std::env::var_os("ANNULUS_RELEASE");
    PathBuf::from(dir.expect("run `cargo x long compatibility`"))
}

/// The highest feature level of the release that created `cluster`.
async fn initial_level(cluster: &Cluster) -> FeatureLevel {
    let status = cluster.annulus(&["status", "-o", "json"]).await.json();
    // Version 0.1.0 reports none.
    serde_json::from_value::<Option<FeatureLevel>>(status["feature_level"].clone())
        .unwrap()
        .unwrap_or(FeatureLevel::FIRST)
}

/// With a single replica, no peer can make up for a record that a conversion loses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(compatibility): needs a build of a release"]
async fn rolling_a_lone_node_back_keeps_the_writes_of_both_versions() {
    let old = &release().join("target/release/annulus");
    let mut cluster = Cluster::start(old.to_str().unwrap()).await;
    let create = ["ring", "create", RING, "--rf=1", "--w=1", "--r=1"];
    let _ = cluster.annulus(&create).await.done();
    cluster.bootstrap(RING, &NODES[..1]).await;
    let kv = KvClient::new(cluster.client(RING).await);
    let mut written = Vec::new();
    for first in [0, 1_000] {
        written.extend(records::fill(&kv, first..first + 500, 10_000).await);
        restart(process(&mut cluster, "n1"), Path::new(BINARY)).await;
        records::assert_served(&kv, &written).await;
        written.extend(records::fill(&kv, first + 500..first + 1_000, 10_000).await);
        let deleted = written.swap_remove(0).key;
        kv.delete(&deleted).await.unwrap();

        restart(process(&mut cluster, "n1"), old).await;
        records::assert_served(&kv, &written).await;
        assert_eq!(kv.get(&deleted).await.unwrap().value, None);
    }
    cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(compatibility): needs a build of a release"]
async fn rolling_upgrade_with_a_rollback_loses_nothing() {
    let release = release();
    let old = &release.join("target/release/annulus");
    let new = Path::new(BINARY);
    let version = command::run(old, &[], &["--version"]).await.done().stdout;
    let version = version.trim().trim_start_matches("annulus ");
    // Take Raft log snapshots often, so that each version has to open those that the other wrote.
    let setup = Setup {
        config: "[log]\nsnapshot_every = 5\n".to_owned(),
        ..Setup::default()
    };
    // `cluster.annulus` is the old CLI throughout.
    let mut cluster = Cluster::start_with(old.to_str().unwrap(), setup).await;
    let level = initial_level(&cluster).await;
    // A release with the newest feature level does not block `finalize`, and is not refused after it.
    let raises_level = level < FeatureLevel::NEWEST;
    // The soak keeps the join open until the test ends it.
    let ring = RingPlan {
        name: RING,
        slot_bits: 14,
        soak: "1h",
        grace: "24h",
    };
    cluster.bootstrap_new_ring(ring, &NODES).await;
    let timeline = Timeline::watch(&cluster, RING, 3).await;
    let load = Load::start(
        cluster.client(RING).await,
        Plan {
            writers: 12,
            keys: 200,
            writes_per_s: 200,
            ..Plan::default()
        },
    );
    load.acknowledges(CHANGE_TIMEOUT, 2_000, "before the upgrade", |_| true)
        .await;
    cluster.add_node(&NodePlan {
        ring: RING,
        name: "n7",
        zone: "z1",
        throttle: Some(2_000),
        ..NodePlan::default()
    });
    cluster.registered(RING, &["n7"]).await;
    let join = cluster.change("join", RING, "n7").await;
    timeline.at_step(CHANGE_TIMEOUT, Step::Copying).await;

    for name in ["s1", "s2", "s3", "n1", "n2", "n3", "n4", "n5", "n6", "n7"] {
        if name != "s1" && raises_level {
            new_cli(&cluster, FINALIZE)
                .await
                .refused(&["UpgradeBlocked"]);
        }
        replace(&mut cluster, &load, name, new).await;
    }
    for name in ["s2", "n2"] {
        replace(&mut cluster, &load, name, old).await;
        if raises_level {
            new_cli(&cluster, FINALIZE)
                .await
                .refused(&[&format!("runs version {version}")]);
        }
        if name == "s2" && !level.is_first() {
            leadership_moves_between_versions(&cluster).await;
        }
        assert!(process(&mut cluster, name).stop().await.success());
        copy_dir(
            &data_dir(&cluster, name),
            &cluster.dir().join(format!("{name}-copy")),
        );
        replace(&mut cluster, &load, name, new).await;
    }
    let verified = new_cli(&cluster, VERIFY).await;
    let newer_directory = if level.is_first() {
        verified.refused(&["FeatureLevelTooLow"]);
        format!("format {}", FeatureLevel::NEWEST)
    } else {
        let _ = verified.done();
        "written by a newer version".to_owned()
    };
    let _ = new_cli(&cluster, FINALIZE).await.done();
    assert_eq!(
        new_cli(&cluster, STATUS).await.json()["feature_level"],
        FeatureLevel::NEWEST.0
    );
    assert!(
        timeline.snapshot().transition.is_some(),
        "the join ended early"
    );

    timeline.at_step(CHANGE_TIMEOUT, Step::Switched).await;
    let _ = cluster.annulus(&["change", "settle", RING]).await.done();
    cluster.change_is(RING, join, "done").await;
    if raises_level {
        old_binary_is_refused(&mut cluster, &load, old, &newer_directory).await;
    } else {
        for name in ["s2", "n2"] {
            replace(&mut cluster, &load, name, old).await;
            let _ = new_cli(&cluster, VERIFY).await.done();
            replace(&mut cluster, &load, name, new).await;
        }
    }

    let outcome = load.stop().await;
    let keys = outcome.read_back_and_check().await;
    let _ = cluster
        .annulus(&["ring", "pause", RING, "--reason", "test"])
        .await
        .done();
    let epochs = servers_agree(&cluster.endpoints, RING).await;
    timeline.compare_with(&cluster.endpoints, RING).await;
    timeline.check_history();
    let _ = new_cli(&cluster, VERIFY).await.done();
    old_clients_work(&cluster, &release, RING).await;
    old_clients_route_a_token_ring(&mut cluster, &release).await;
    old_clients_follow_a_repartition(&mut cluster, &release).await;
    cluster.assert_no_panics();
    println!(
        "{}; {keys} keys read back; {epochs} epochs equal on all servers",
        outcome.figures()
    );
}

async fn new_cli(cluster: &Cluster, args: &[&str]) -> CommandOutput {
    command::run(Path::new(BINARY), &cluster.endpoints, args).await
}

fn process<'a>(cluster: &'a mut Cluster, name: &str) -> &'a mut Process {
    match cluster.nodes.get_mut(name) {
        Some(node) => &mut node.process,
        None => cluster
            .servers
            .iter_mut()
            .find(|server| server.name == name)
            .unwrap(),
    }
}

fn data_dir(cluster: &Cluster, name: &str) -> PathBuf {
    cluster
        .nodes
        .get(name)
        .map_or_else(|| cluster.dir().join(name), |node| node.data_dir.clone())
}

async fn restart(process: &mut Process, binary: &Path) {
    if process.is_running() {
        assert!(process.stop().await.success());
    }
    process.set_binary(binary);
    process.start();
}

/// Restarts one process with `binary`, and waits until the whole cluster makes progress again.
async fn replace(cluster: &mut Cluster, load: &Load, name: &str, binary: &Path) {
    restart(process(cluster, name), binary).await;
    for command in [&["ring", "auto-remove", RING, "--after", "999h"]; 2] {
        let _ = cluster.annulus(command).await.done();
    }
    for endpoint in cluster.endpoints.chunks(1) {
        until(
            STARTUP_TIMEOUT,
            "a linearizable read from each server",
            || async {
                let ran = cluster
                    .annulus_at(endpoint, &["ring", "epochs", RING])
                    .await;
                if ran.code == 0 {
                    Ok(())
                } else {
                    Err(ran.stderr)
                }
            },
        )
        .await;
    }
    let nodes: Vec<&str> = cluster.nodes.keys().map(String::as_str).collect();
    cluster.registered(RING, &nodes).await;
    load.acknowledges(CHANGE_TIMEOUT, 200, "after a restart", |_| true)
        .await;
    println!(
        "restarted {name} at step {}",
        cluster.show(RING).await["transition"]["step"]
    );
}

/// Transfers the leadership to the old server 2 and back, and commits an entry under each leader.
async fn leadership_moves_between_versions(cluster: &Cluster) {
    for id in ["1", "2", "3"] {
        let transfer = ["cluster", "transfer-leader", id];
        let _ = new_cli(cluster, &transfer).await.done();
        let _ = new_cli(cluster, VERIFY).await.done();
    }
}

/// Asserts that the old binary refuses a directory once the upgrade is finalized, and cannot rejoin the
/// cluster with a copy of the directory from before.
async fn old_binary_is_refused(cluster: &mut Cluster, load: &Load, old: &Path, message: &str) {
    wait_until_marked(&data_dir(cluster, "n2")).await;
    for name in ["s2", "n2"] {
        let (own, copy) = (
            data_dir(cluster, name),
            cluster.dir().join(format!("{name}-copy")),
        );
        let refused = process(cluster, name);
        restart(refused, old).await;
        assert!(!refused.ends(STARTUP_TIMEOUT).await.success());
        assert!(refused.tail().contains(message), "{}", refused.tail());

        refused.set_option("--data-dir", copy.to_str().unwrap());
        refused.start();
        if name == "n2" {
            until_true(STARTUP_TIMEOUT, "the old agent to be refused", || {
                refused.log().contains("AgentTooOld")
            })
            .await;
        } else {
            until(
                STARTUP_TIMEOUT,
                "the old server to hear no leader",
                || async {
                    let ran = cluster
                        .annulus_at(
                            &cluster.endpoints[1..2],
                            &["status", "--local", "-o", "json"],
                        )
                        .await;
                    let isolated =
                        ran.code == 0 && json_u64(&ran.json()["freshness"]["age_ms"]) > 3_000;
                    if isolated { Ok(()) } else { Err(ran.stderr) }
                },
            )
            .await;
            let status = cluster.annulus(&["cluster", "status"]).await.done();
            // The leader refuses the old server, unless that stops first at an entry that it cannot read.
            let warnings = ["does not support feature level", "it needs feature level"];
            let is_named = warnings.iter().any(|text| status.stdout.contains(text));
            assert!(is_named, "{status:?}");
            process(cluster, name).clear_log();
        }
        process(cluster, name).set_option("--data-dir", own.to_str().unwrap());
        replace(cluster, load, name, Path::new(BINARY)).await;
    }
}

/// Asserts that clients of 0.1.0 can use a token ring. They ignore its tokens and route by its slot table.
async fn old_clients_route_a_token_ring(cluster: &mut Cluster, release: &Path) {
    let ring = "tokens";
    let create = [
        "ring",
        "create",
        ring,
        "--layout=tokens",
        "--slot-bits=8",
        "--soak=200ms",
    ];
    let _ = new_cli(cluster, &create).await.done();
    let names = ["t1", "t2", "t3", "t4", "t5"];
    for (name, (_, zone)) in names.into_iter().zip(NODES) {
        let mut node = cluster.plan(&NodePlan {
            ring,
            name,
            zone,
            ..NodePlan::default()
        });
        restart(&mut node.process, Path::new(BINARY)).await;
        cluster.nodes.insert(name.to_owned(), node);
    }
    cluster.registered(ring, &names).await;
    let _ = cluster
        .annulus(&["ring", "bootstrap", ring, "t1", "t2", "t3", "t4"])
        .await
        .done();
    cluster.adopted(ring).await;
    old_clients_work(cluster, release, ring).await;

    cluster.run_change("join", ring, "t5").await;
    let timeline = Timeline::watch(cluster, ring, 1).await;
    timeline.settled(cluster, TOKENS).await;
    old_clients_work(cluster, release, ring).await;
}

/// Repartitions the ring while the old release's `kv load` runs. That command checks every response, and
/// reads all keys back at the end.
async fn old_clients_follow_a_repartition(cluster: &mut Cluster, release: &Path) {
    let throttled = process(cluster, "n7");
    throttled.set_option("--throttle", "100000000");
    restart(throttled, Path::new(BINARY)).await;
    let _ = new_cli(cluster, &["ring", "resume", RING]).await.done();
    let load = [
        "kv",
        "load",
        RING,
        "--count=2000",
        "--run=45s",
        "--rate=100",
    ];
    let convert = ["ring", "convert", RING, "--hash=siphash-2-4", "--seed=7"];
    // Retry, because the repartition is refused until n7 is connected and no handover is running.
    let converted = until(CHANGE_TIMEOUT, "the repartition", || async {
        let ran = new_cli(cluster, &convert).await;
        (ran.code == 0).then_some(()).ok_or(ran.stderr)
    });
    let loaded = cluster.annulus(&load);
    tokio::pin!(loaded);
    tokio::select! {
        ran = &mut loaded => panic!("the load ended before the cutover: {ran:?}"),
        () = converted => {}
    }
    let _ = loaded.await.done();
    old_clients_work(cluster, release, RING).await;
}

/// The client of 0.1.0 leaves its call in a reference cycle. If only the interpreter's exit collects it,
/// its finalizer can wait forever for a lock that a stopped gRPC thread holds.
const PYTHON_LOOKUP: &str = "
import gc, sys
from annulus import Client
with Client(sys.argv[3:], sys.argv[2]) as ring:
    ring.wait_for(int(sys.argv[1]), timeout=30)
    print(*sorted(node.node_id for node in ring.lookup(b'greeting').nodes))
gc.collect()
";
const NODE_LOOKUP: &str = "
import { Client } from './src/index.js';
const ring = new Client(process.argv.slice(3), process.argv[2]);
await ring.waitFor(Number(process.argv[1]), 30000);
console.log(...ring.lookup(Buffer.from('greeting')).nodes.map((node) => node.nodeId).sort());
await ring.close();
";

async fn old_clients_work(cluster: &Cluster, release: &Path, ring: &str) {
    // The old `kv` commands watch and route with the old Rust client library.
    let _ = cluster
        .annulus(&["kv", "put", ring, "greeting", "hello"])
        .await
        .done();
    assert_eq!(
        cluster
            .annulus(&["kv", "get", ring, "greeting"])
            .await
            .done()
            .stdout
            .trim(),
        "hello"
    );
    cluster
        .annulus(&["node", "join", ring, "n9"])
        .await
        .refused(&["NotRegistered"]);

    let client = cluster.client(ring).await;
    let route = client.lookup(b"greeting").unwrap();
    let mut replicas: Vec<_> = route
        .members()
        .map(|member| member.node_id.as_str())
        .collect();
    replicas.sort_unstable();
    for (folder, line) in [
        ("python", &["python3", "-c", PYTHON_LOOKUP][..]),
        ("node", &["node", "--input-type=module", "-e", NODE_LOOKUP]),
    ] {
        let output = Command::new(line[0])
            .args(&line[1..])
            .arg(route.epoch().to_string())
            .arg(ring)
            .args(&cluster.endpoints)
            .current_dir(release.join("clients").join(folder))
            .output()
            .await
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(
            String::from_utf8_lossy(&output.stdout).trim(),
            replicas.join(" "),
            "{folder}"
        );
    }
}
