//! The current code opens the tags, revived records and export file that 0.7.0 wrote at feature level 8.

use annulus_kv::{KvClient, TxnRequest, pb::ReadMode};
use annulus_ring::NodeId;
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, STARTUP_TIMEOUT},
    probe::Probe,
    wait::until,
};
use serde_json::{Map, Value, json};

use crate::fixture::{Fixture, object};

const FIXTURE: &str = "format-8/kv";
const MAX_ROWS: u32 = 1_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn kv_directories_and_their_export_keep_every_key_tag_and_revived_record() {
    let mut fixture = Fixture::start(FIXTURE).await;
    fixture.start_kv_nodes();
    fixture.assert_checksums().await;
    fixture.wait_for_nodes().await;
    let kv = KvClient::new(fixture.client().await);
    fixture.assert_kv_keys_through(&kv).await;
    assert_values(&fixture, &kv).await;
    wait_until_n3_has_the_revived_records(&fixture, &kv).await;

    let file = fixture.verified_export(FIXTURE).await;
    delete_everything(&fixture, &kv).await;
    let import = ["kv", "import", fixture.ring(), &file, "--overwrite"];
    let _ = fixture.annulus(&import).await.done();
    assert_values(&fixture, &kv).await;
}

/// `n3` lacks the revived records below its watermark, so it must get them from the only other running node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(compatibility)"]
async fn revived_records_survive_if_only_one_of_their_two_holders_returns() {
    for holder in ["n1", "n2"] {
        let mut fixture = Fixture::start(FIXTURE).await;
        for name in [holder, "n3"] {
            fixture.start_node(fixture.node("kv", name));
        }
        let kv = KvClient::new(fixture.client().await);
        assert_values(&fixture, &kv).await;
        wait_until_n3_has_the_revived_records(&fixture, &kv).await;
    }
}

/// Every recorded plain key, with its value unless it is deleted.
fn values(fixture: &Fixture) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
    let decode = |text: &str| hex::decode(text).unwrap();
    let keys = object(&fixture.expected["keys"]).iter();
    let keys = keys.map(|(key, read)| (decode(key), read["value_hex"].as_str().map(decode)));
    let revived = object(&fixture.expected["revived"]).iter();
    let revived =
        revived.map(|(key, read)| (key.as_str().into(), read["value"].as_str().map(Vec::from)));
    keys.chain(revived).collect()
}

/// Ignores versions, because an owner may write a revived record again at a new position.
async fn assert_values(fixture: &Fixture, kv: &KvClient) {
    for (key, value) in values(fixture) {
        let name = key.escape_ascii().to_string();
        let found = until(CHANGE_TIMEOUT, format!("a read of {name}"), || async {
            kv.get(&key).await.map_err(|error| error.to_string())
        })
        .await;
        assert_eq!(found.value.as_deref(), value.as_deref(), "{name}");
    }
    for (tag, recorded) in object(&fixture.expected["tags"]) {
        assert_eq!(&json!(rows(kv, tag).await), recorded, "tag {tag}");
    }
}

async fn rows(kv: &KvClient, tag: &str) -> Map<String, Value> {
    let listed = until(CHANGE_TIMEOUT, format!("a read of tag {tag}"), || async {
        let request = TxnRequest::new(tag).list("", "", MAX_ROWS);
        kv.txn(request).await.map_err(|error| error.to_string())
    })
    .await;
    let text = |bytes: &[u8]| str::from_utf8(bytes).unwrap().to_owned();
    listed.lists[0]
        .iter()
        .map(|(key, value)| (text(key), text(value).into()))
        .collect()
}

async fn wait_until_n3_has_the_revived_records(fixture: &Fixture, kv: &KvClient) {
    let n3 = NodeId::new("n3").unwrap();
    for key in object(&fixture.expected["revived"]).keys() {
        let key_bytes = key.as_bytes();
        until(CHANGE_TIMEOUT, format!("n3 to store {key}"), || async {
            let read = kv.get(key_bytes).await.map_err(|error| error.to_string())?;
            let ring = kv.ring().current().expect("a ring");
            let probe = Probe::of(ring.snapshot());
            let own = probe
                .read(&n3, ring.snapshot(), key_bytes, ReadMode::Any)
                .await?;
            let is_current = own.found == Ok(read.version);
            is_current.then_some(()).ok_or(format!("{own:?}"))
        })
        .await;
    }
}

async fn delete_everything(fixture: &Fixture, kv: &KvClient) {
    for (key, _) in values(fixture) {
        until(STARTUP_TIMEOUT, "a delete", || async {
            kv.delete(&key).await.map_err(|error| error.to_string())
        })
        .await;
    }
    for tag in object(&fixture.expected["tags"]).keys() {
        let stored = rows(kv, tag).await;
        let request = stored.keys().fold(TxnRequest::new(tag), TxnRequest::delete);
        until(STARTUP_TIMEOUT, format!("{tag} to be emptied"), || async {
            let deleted = kv.txn(request.clone()).await;
            deleted.map_err(|error| error.to_string())
        })
        .await;
    }
}
