//! The current code opens recorded directories and a backup that use the features of feature level 2.

use std::{
    fs::{self, File},
    io,
};

use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, STARTUP_TIMEOUT},
    wait::until,
};
use flate2::read::GzDecoder;
use tokio::net::TcpListener;

use crate::fixture::{self, Fixture, object, text};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_upgraded_token_ring_keeps_every_key_and_revives_no_deleted_one_through_a_drain() {
    let mut fixture = Fixture::start("format-2/tokens").await;
    fixture.start_kv_nodes();
    fixture.assert_checksums().await;
    fixture.wait_for_nodes().await;
    fixture.assert_kv_keys().await;

    let drain = ["node", "drain", fixture.ring(), "n1"];
    let _ = fixture.annulus(&drain).await.done();
    fixture.assert_kv_keys().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_cluster_killed_during_a_repartition_keeps_every_key_and_cuts_over() {
    let mut fixture = Fixture::start("format-2/repartition").await;
    let ring = fixture.ring().to_owned();
    // The pause postpones the cutover until the first round of reads is done.
    let pause = ["ring", "pause", &ring, "--reason", "test"];
    let _ = fixture.annulus(&pause).await.done();
    fixture.start_kv_nodes();
    fixture.assert_checksums().await;
    fixture.wait_for_nodes().await;
    fixture.assert_kv_keys().await;
    let hash = &fixture.expected["hash"];
    assert_eq!(&fixture.show().await["repartition"]["hash"], hash);

    let _ = fixture.annulus(&["ring", "resume", &ring]).await.done();
    until(CHANGE_TIMEOUT, "the cutover", || async {
        let show = fixture.show().await;
        let is_done = show["repartition"].is_null() && &show["hash"] == hash;
        is_done.then_some(()).ok_or(show.to_string())
    })
    .await;
    fixture.assert_kv_keys().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_saved_backup_restores_and_ring_recovery_learns_of_a_later_join_from_the_nodes() {
    let mut fixture = Fixture::open("format-2/tokens");
    let ring = fixture.ring().to_owned();
    let path = |name| fixture.dir.path().join(name).display().to_string();
    let (backup, data_dir) = (path("annulus.backup"), path("s2"));
    fs::remove_dir_all(path("s1")).unwrap();
    let packed = File::open(fixture::path("format-2/tokens.backup.gz")).unwrap();
    io::copy(
        &mut GzDecoder::new(packed),
        &mut File::create(&backup).unwrap(),
    )
    .unwrap();

    let contents = fixture.query(&["backup", "verify", &backup]).await;
    for (field, recorded) in object(&fixture.expected["backup"]) {
        assert_eq!(&contents[field], recorded, "{field}");
    }
    let restore = [
        "backup",
        "restore",
        &backup,
        "--id=2",
        // The fixture has the time of the host that recorded it.
        "--ignore-clock",
        "--data-dir",
        &data_dir,
        "--advertise",
        &fixture.endpoints[0],
    ];
    let _ = fixture.annulus(&restore).await.done();
    fixture.server.set_option("--id", "2");
    fixture.server.set_option("--data-dir", &data_dir);
    fixture.server.start();
    fixture.start_kv_nodes();
    until(
        STARTUP_TIMEOUT,
        "every node to report its layout",
        || async {
            let report = fixture.query(&["ring", "recover", &ring]).await;
            let reported = report["reported"].as_array().map(Vec::len);
            (reported == Some(fixture.nodes.len()))
                .then_some(())
                .ok_or(report.to_string())
        },
    )
    .await;
    let adopt = ["ring", "recover", &ring, "--adopt"];
    let _ = fixture.annulus(&adopt).await.done();
    fixture.wait_for_nodes().await;
    fixture.assert_kv_keys().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn upgraded_sidecars_keep_their_slots_and_can_drain_a_node() {
    let mut fixture = Fixture::start("format-2/sidecar").await;
    for name in fixture.node_names() {
        let mut sidecar = fixture.node("sidecar", &name);
        sidecar.set_option("--service", &start_service().await);
        fixture.start_node(sidecar);
    }
    fixture.assert_checksums().await;
    fixture.wait_for_nodes().await;
    let client = fixture.client().await;
    for (key, owner) in object(&fixture.expected["owners"]) {
        let route = client.lookup(key.as_bytes()).expect("the key has an owner");
        assert_eq!(route.owner().node_id.as_str(), text(owner), "{key}");
    }

    let drain = ["node", "drain", fixture.ring(), "n1"];
    let _ = fixture.annulus(&drain).await.done();
    let client = fixture.client().await;
    for key in object(&fixture.expected["owners"]).keys() {
        let route = client.lookup(key.as_bytes()).expect("the key has an owner");
        assert_ne!(route.owner().node_id.as_str(), "n1", "{key}");
    }
}

/// Starts a service that passes the TCP health check, and returns its address.
async fn start_service() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    address
}
