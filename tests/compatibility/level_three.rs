//! The current code opens recorded directories and an export file that use the features of feature level 3.

use std::collections::BTreeMap;

use annulus_kv::KvClient;
use annulus_ring::Endpoint;
use annulus_sidecar::middleware::{Options, Ownership};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, STARTUP_TIMEOUT, json_u64},
    process::HOOK_SECRET,
    wait::{until, until_true},
};
use tokio::net::TcpListener;

use crate::fixture::{Fixture, object, text};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn fjall_directories_keep_every_key_of_their_tables_and_journals() {
    let mut fixture = Fixture::start("format-3/fjall").await;
    fixture.start_kv_nodes();
    fixture.assert_checksums().await;
    fixture.wait_for_nodes().await;
    fixture.assert_kv_keys().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(compatibility)"]
async fn a_recorded_export_file_verifies_and_restores_every_value() {
    let mut fixture = Fixture::start("format-3/fjall").await;
    let file = fixture.verified_export("format-3/fjall").await;

    fixture.start_kv_nodes();
    fixture.wait_for_nodes().await;
    let kv = KvClient::new(fixture.client().await);
    let keys = object(&fixture.expected["keys"]);
    for key_hex in keys.keys() {
        let key = hex::decode(key_hex).unwrap();
        until(STARTUP_TIMEOUT, "a delete", || async {
            kv.delete(&key).await.map_err(|error| error.to_string())
        })
        .await;
    }
    let import = ["kv", "import", fixture.ring(), &file];
    let _ = fixture.annulus(&import).await.done();
    for (key_hex, recorded) in keys {
        let found = kv.get(&hex::decode(key_hex).unwrap()).await.unwrap();
        let found = found.value.map(hex::encode);
        assert_eq!(
            found.as_deref(),
            recorded["value_hex"].as_str(),
            "{key_hex}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_cluster_killed_during_a_rebuild_finishes_it_and_keeps_every_key() {
    let mut fixture = Fixture::start("format-3/rebuild").await;
    let status = async |fixture: &Fixture| {
        let status = fixture.query(&["status", fixture.ring()]).await;
        status.to_string()
    };
    fixture.assert_checksums().await;
    assert!(status(&fixture).await.contains("node_rebuilding"));
    fixture.start_kv_nodes();
    fixture.wait_for_nodes().await;
    until(CHANGE_TIMEOUT, "n3's replicas to be repaired", || async {
        let status = status(&fixture).await;
        let is_done = !status.contains("node_rebuilding");
        is_done.then_some(()).ok_or(status)
    })
    .await;
    let status = status(&fixture).await;
    assert!(
        !status.contains("replica_untrusted"),
        "ended early: {status}"
    );
    fixture.assert_kv_keys().await;

    // Without n1, every read needs the rebuilt node.
    fixture.nodes[0].kill().await;
    fixture.assert_kv_keys().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_balancer_keeps_its_settings_its_rounds_and_the_owners_that_it_chose() {
    let mut fixture = Fixture::start("format-3/balancer").await;
    fixture.start_kv_nodes();
    fixture.assert_checksums().await;
    fixture.wait_for_nodes().await;
    let status = fixture.query(&["ring", "balance", fixture.ring()]).await;
    let mut expected = fixture.expected["balancer"].clone();
    // The release did not print these fields.
    for round in expected["rounds"].as_array_mut().unwrap() {
        round["dropped_keys"] = "0".into();
        round["failure"] = "".into();
    }
    for (field, recorded) in object(&expected) {
        assert_eq!(&status[field], recorded, "{field}");
    }
    fixture.assert_kv_keys().await;
    let client = fixture.client().await;
    for (key, owner) in object(&fixture.expected["owners"]) {
        let route = client.lookup(key.as_bytes()).expect("the key has an owner");
        assert_eq!(route.owner().node_id.as_str(), text(owner), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_exclusive_ring_killed_between_two_batches_lowers_no_term_and_finishes_the_join() {
    let mut fixture = Fixture::start("format-3/exclusive").await;
    fixture.assert_checksums().await;
    assert_eq!(
        fixture.show().await["transition"]["step"],
        fixture.expected["transition"]["step"]
    );
    let mut services = BTreeMap::new();
    for name in fixture.node_names() {
        let (address, service) = start_service().await;
        let mut sidecar = fixture.node("sidecar", &name);
        sidecar.set_option("--service", &address);
        sidecar.set_option("--hooks", "/annulus");
        fixture.start_node(sidecar);
        services.insert(name, service);
    }
    fixture
        .wait_for_change(text(&fixture.expected["join"]))
        .await;

    let mut recorded = BTreeMap::new();
    for (name, terms) in object(&fixture.expected["terms"]) {
        for (slot, term) in object(terms) {
            recorded.insert(slot.as_str(), (name, json_u64(term)));
        }
    }
    let mut served = Vec::new();
    until_true(STARTUP_TIMEOUT, "every slot to be served once", || {
        served.clear();
        for (name, service) in &services {
            served.extend(service.served().into_iter().map(|one| (name, one)));
        }
        served.len() == recorded.len()
    })
    .await;
    let mut moved = 0;
    for (owner, (slot, term)) in served {
        let (old_owner, old_term) = recorded.remove(slot.to_string().as_str()).unwrap();
        if owner == old_owner {
            // The services have restarted.
            assert!(term.0 >= old_term, "slot {slot} went back to an older term");
        } else {
            assert_eq!(owner, "n3", "slot {slot}");
            assert!(term.0 > old_term, "slot {slot} moved without a new term");
            moved += 1;
        }
    }
    assert!(moved > 0, "the recorded join had no batch left");
}

/// Starts a service without state for an exclusive ring, and returns its address.
async fn start_service() -> (String, Ownership<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let mut options = Options::default();
    options.hook_secret = Some(HOOK_SECRET.to_owned());
    let ownership = Ownership::with_options(Endpoint::new(address.clone()).unwrap(), (), options);
    let app = axum::Router::new().layer(ownership.layer(|_| None));
    tokio::spawn(axum::serve(listener, app).into_future());
    (address, ownership)
}
