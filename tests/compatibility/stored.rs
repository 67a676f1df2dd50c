//! The current code opens the data directories and client files that the releases wrote.

use std::{fs, net::TcpListener};

use annulus_client::Client;
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, STARTUP_TIMEOUT, json_u64},
    wait::{until, until_true},
};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    fixture::{self, Fixture, object, text},
    redis,
};

#[tokio::test]
#[ignore = "slow"]
async fn replaying_a_recorded_log_reproduces_every_epoch() {
    for name in [
        "format-1/commands-log",
        "format-2/commands-log",
        "format-3/commands-log",
        "format-4/commands-log",
        "format-7/commands-log",
        "format-8/commands-log",
    ] {
        Fixture::start(name).await.assert_checksums().await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_recorded_log_snapshot_and_later_entries_reproduce_every_epoch() {
    for name in ["format-1/commands-snapshot", "format-8/commands-snapshot"] {
        Fixture::start(name).await.assert_checksums().await;
    }
}

#[tokio::test]
#[ignore = "long(compatibility)"]
async fn the_other_recorded_logs_and_log_snapshots_reproduce_every_epoch() {
    for name in [
        "format-2/commands-snapshot",
        "format-3/commands-snapshot",
        "format-4/commands-snapshot",
        "format-5/commands-log",
        "format-5/commands-snapshot",
        "format-6/commands-log",
        "format-6/commands-snapshot",
        "format-7/commands-snapshot",
    ] {
        Fixture::start(name).await.assert_checksums().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_cluster_killed_during_a_join_keeps_every_key_and_finishes_the_join() {
    let mut fixture = Fixture::start("format-1/cluster").await;
    let ring = fixture.ring().to_owned();
    // The pause keeps the join at its recorded step during the first round of reads.
    let pause = ["ring", "pause", &ring, "--reason", "test"];
    let _ = fixture.annulus(&pause).await.done();
    fixture.start_kv_nodes();
    fixture.assert_checksums().await;
    fixture.wait_for_nodes().await;
    fixture.assert_kv_keys().await;
    let show = fixture.show().await;
    assert_eq!(
        show["transition"]["step"],
        fixture.expected["transition"]["step"]
    );

    let _ = fixture.annulus(&["ring", "resume", &ring]).await.done();
    fixture
        .wait_for_change(text(&fixture.expected["join"]))
        .await;
    fixture.assert_kv_keys().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn directories_of_store_format_1_keep_every_key_and_finish_their_change() {
    let convert = async |name: &str| {
        let mut fixture = Fixture::open(name);
        fixture.server.start();
        fixture.start_kv_nodes();
        until(CHANGE_TIMEOUT, format!("{name} to settle"), || async {
            let show = fixture.show().await;
            let is_settled = show["transition"].is_null() && show["repartition"].is_null();
            is_settled.then_some(()).ok_or(show.to_string())
        })
        .await;
        fixture.wait_for_nodes().await;
        fixture.assert_kv_keys().await;
    };
    tokio::join!(
        convert("format-1/cluster"),
        convert("format-2/tokens"),
        convert("format-2/repartition"),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn upgraded_redis_agents_keep_every_key_and_can_drain_a_node() {
    let mut fixture = Fixture::start("format-1/redis").await;
    let mut servers = redis::start_servers(&fixture).await;
    redis::start_agents(&mut fixture, &servers);
    fixture.assert_checksums().await;
    fixture.wait_for_nodes().await;
    redis::assert_keys(&fixture, &servers).await;

    // The reads above went straight to Redis. A drain also tests the agents' recorded lists of replicas.
    let drain = ["node", "drain", fixture.ring(), "n1"];
    let _ = fixture.annulus(&drain).await.done();
    servers.remove("n1");
    redis::assert_keys(&fixture, &servers).await;
}

/// A restarted Redis server may load stale entries from its RDB file. Agents of storage format 2 detect the
/// restart, and must purge those entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn upgraded_redis_agents_purge_restarted_servers_and_can_drain_a_node() {
    let mut fixture = Fixture::start("format-2/redis").await;
    let servers = redis::start_servers(&fixture).await;
    redis::start_agents(&mut fixture, &servers);
    fixture.assert_checksums().await;
    fixture.wait_for_nodes().await;
    let client = fixture.client().await;
    for key in object(&fixture.expected["keys"]).keys() {
        let route = client.lookup(key.as_bytes()).expect("the key has an owner");
        let owner = &servers[route.owner().node_id.as_str()];
        until_true(STARTUP_TIMEOUT, format!("{key} to be purged"), || {
            matches!(owner.get(key), Ok(None))
        })
        .await;
    }

    let drain = ["node", "drain", fixture.ring(), "n1"];
    let _ = fixture.annulus(&drain).await.done();
}

#[tokio::test]
async fn the_client_starts_from_every_recorded_cache_file_without_a_server() {
    let expected = fixture::expected("format-1/clients");
    let ring = text(&expected["ring"]);
    let unresponsive = TcpListener::bind("127.0.0.1:0").expect("bind a loopback port");
    let endpoint = unresponsive.local_addr().expect("a bound address");
    for writer in ["rust", "python", "node"] {
        for (version, extension) in [("current", "snapshot"), ("previous", "snapshot.previous")] {
            let file = format!("{ring}.{extension}");
            let source = format!("format-1/clients/{writer}/{file}");
            let dir = TempDir::new().expect("create a temporary directory");
            fs::copy(fixture::path(&source), dir.path().join(file)).expect("copy the cache file");
            let client = Client::builder(ring)
                .endpoints([endpoint])
                .cache_dir(dir.path())
                .connect_lazy()
                .expect("valid client settings");
            assert_routes(&client, &expected[version], &source);
        }
    }
}

#[tokio::test]
async fn the_client_routes_by_a_recorded_ring_export() {
    let expected = fixture::expected("format-1/clients");
    let source = "format-1/clients/export.snapshot";
    let client = Client::builder(text(&expected["ring"]))
        .file(fixture::path(source))
        .connect_lazy()
        .expect("open the export");
    assert_routes(&client, &expected["current"], source);
}

fn assert_routes(client: &Client, expected: &Value, source: &str) {
    let Some(held) = client.held() else {
        panic!("{source} was not loaded: {:?}", client.status().last_error);
    };
    assert_eq!(held.epoch.0, json_u64(&expected["epoch"]), "{source}");
    assert_eq!(
        held.checksum.to_string(),
        text(&expected["checksum"]),
        "{source}"
    );
    for (key_hex, recorded) in object(&expected["replicas"]) {
        let key = hex::decode(key_hex).expect("a hexadecimal key");
        let route = client.lookup(&key).expect("the key has an owner");
        let replicas: Vec<_> = route.members().map(|node| node.node_id.as_str()).collect();
        assert_eq!(&json!(replicas), recorded, "{source}, key {key_hex}");
    }
}
