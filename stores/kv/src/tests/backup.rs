//! Exports and imports while slots move, nodes restart and keys change.

use std::{collections::BTreeMap, num::NonZeroUsize, time::Duration};

use annulus_ring::Slot;
use bytes::Bytes;
use tokio::io::AsyncReadExt;

use super::cluster::{Cluster, until};
use crate::{
    BatchItem, KvClient, WriteOptions,
    backup::{self, BackupError, Options, Summary},
    server::node::Settings,
};

type Data = BTreeMap<Vec<u8>, Bytes>;

/// Writes small keys to all slots, and more pages to slot 0 than an export reads ahead.
async fn fill(cluster: &Cluster, client: &KvClient) -> Data {
    let keys = |prefix: &'static str| (0_u32..).map(move |n| format!("{prefix}{n}").into_bytes());
    let mut data = Data::new();
    for (key, size) in keys("small").zip(0..200) {
        data.insert(key, vec![1_u8; size].into());
    }
    let large = keys("large").filter(|key| cluster.slot(key) == Slot(0));
    for key in large.take(20) {
        data.insert(key, vec![2_u8; 512 << 10].into());
    }
    let item = |(key, value): (Vec<u8>, Bytes)| BatchItem {
        key: key.into(),
        value: Some(value),
    };
    let items: Vec<_> = data.clone().into_iter().map(item).collect();
    for result in client.batch(&items, WriteOptions::default()).await {
        result.unwrap();
    }
    until("n1 has every key", || {
        data.iter().all(|(key, value)| cluster.has(1, key, value))
    })
    .await;
    data
}

/// Exports through a small pipe, and runs `meanwhile` when the export is in the middle of slot 0.
async fn export_around(
    client: &KvClient,
    meanwhile: impl Future<Output = ()>,
) -> (Result<Summary, BackupError>, Vec<u8>) {
    let (writer, mut reader) = tokio::io::duplex(64 << 10);
    let options = Options {
        concurrency: NonZeroUsize::MIN,
        ..Options::default()
    };
    let read = async {
        let mut file = vec![0_u8; 1_000];
        reader.read_exact(&mut file).await.unwrap();
        meanwhile.await;
        reader.read_to_end(&mut file).await.unwrap();
        file
    };
    tokio::join!(backup::export(client, writer, options, |_| {}), read)
}

/// Imports into a new ring that has another seed.
async fn import(file: &[u8]) -> (Result<Summary, BackupError>, KvClient, Cluster) {
    let mut cluster = Cluster::start(3, 3).await;
    reseed(&mut cluster);
    cluster.publish();
    let (client, options) = (cluster.client().await, Options::default());
    assert!(backup::is_empty(&client, options).await.unwrap());
    let imported = backup::import(&client, file, options, |_| {}).await;
    (imported, client, cluster)
}

fn reseed(cluster: &mut Cluster) {
    cluster.next_epoch(&[], false);
    cluster.snapshot.layout.seed += 1;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn an_export_has_each_unchanged_key_once_despite_writes_a_handover_and_a_restart() {
    let mut cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    let mut data = fill(&cluster, &client).await;
    client.delete(b"small7").await.unwrap();
    let deleted = data.remove(&b"small7"[..]).unwrap();
    until("n1 has the tombstone", || {
        !cluster.has(1, b"small7", &deleted)
    })
    .await;
    let changed = cluster.key_of(&[1, 2, 0], 0);
    client.put(&changed, "old").await.unwrap();
    let (exported, file) = export_around(&client, async {
        client.put(&changed, "new").await.unwrap();
        cluster.kill(0).await;
        // The client never gets this epoch, so it must follow a redirect.
        cluster.hand_over(Slot(0), &[1, 2, 0]);
        cluster.restart(0).await;
        (0..3).for_each(|node| cluster.adopt(node));
    })
    .await;
    let exported = exported.unwrap();
    assert_eq!(exported.totals.keys, data.len() as u64 + 1);

    let (imported, copy, _cluster) = import(&file).await;
    assert_eq!(imported.unwrap(), exported);
    for (key, value) in &data {
        assert!(copy.get(key).await.unwrap().value.as_ref() == Some(value));
    }
    let value = copy.get(&changed).await.unwrap().value.unwrap();
    assert!(value == "old" || value == "new");
    assert!(!backup::is_empty(&copy, Options::default()).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renumbering_fails_an_export_even_if_only_the_nodes_know_of_it() {
    let mut cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    fill(&cluster, &client).await;
    let (exported, file) = export_around(&client, async {
        reseed(&mut cluster);
        (0..3).for_each(|node| cluster.adopt(node));
    })
    .await;
    assert!(
        matches!(exported, Err(BackupError::Renumbered)),
        "{exported:?}"
    );
    let verified = backup::verify(&file[..], |_| {}).await;
    assert!(
        matches!(verified, Err(BackupError::Truncated { .. })),
        "{verified:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn an_export_fails_rather_than_show_an_unacknowledged_put_or_delete() {
    for value in [Some(Bytes::from("v")), None] {
        // The replicas confirm ownership, but store nothing.
        let cluster = Cluster::start_with(3, 3, |_| Settings {
            replicate_delay: Duration::from_secs(3_600),
            ..Settings::default()
        })
        .await;
        let hasty = cluster.client_with(Duration::from_millis(300)).await;
        let key = cluster.key_of(&[0, 1, 2], 0);
        let options = Options {
            stall_timeout: Duration::from_secs(1),
            ..Options::default()
        };
        cluster.write_unacknowledged(&hasty, &key, value).await;
        let exported = backup::export(&hasty, Vec::new(), options, |_| {}).await;
        assert!(
            matches!(exported, Err(BackupError::Unreadable { .. })),
            "{exported:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deposed_owner_exports_nothing() {
    let mut cluster = Cluster::start(3, 3).await;
    let hasty = cluster.client_with(Duration::from_millis(300)).await;
    cluster.hand_over(Slot(0), &[1, 2, 0]);
    cluster.adopt(1);
    cluster.adopt(2);
    let options = Options {
        stall_timeout: Duration::from_secs(1),
        ..Options::default()
    };
    let exported = backup::export(&hasty, Vec::new(), options, |_| {}).await;
    assert!(
        matches!(exported, Err(BackupError::Unreadable { .. })),
        "{exported:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_the_export_service_fails_an_export_before_it_writes() {
    let mut cluster = Cluster::start(3, 3).await;
    cluster.next_epoch(&[], false);
    cluster.snapshot.members[2].endpoint = cluster.watch_endpoint.clone();
    cluster.publish_to_clients();
    let (client, mut file) = (cluster.client().await, Vec::<u8>::new());
    let exported = backup::export(&client, &mut file, Options::default(), |_| {}).await;
    assert!(
        matches!(exported, Err(BackupError::Unsupported { .. })),
        "{exported:?}"
    );
    assert!(file.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_writes_no_key_of_a_damaged_block() {
    let cluster = Cluster::start(3, 3).await;
    let (client, options) = (cluster.client().await, Options::default());
    client.put(b"a", "intact").await.unwrap();
    client.put(b"b", "damaged").await.unwrap();
    let mut file = Vec::<u8>::new();
    backup::export(&client, &mut file, options, |_| {})
        .await
        .unwrap();
    let at = file.windows(7).position(|bytes| bytes == b"damaged");
    file[at.unwrap()] ^= 1;
    let (imported, copy, _cluster) = import(&file).await;
    assert!(
        matches!(imported, Err(BackupError::Damaged { .. })),
        "{imported:?}"
    );
    assert!(backup::is_empty(&copy, options).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_of_a_truncated_export_writes_all_its_intact_blocks() {
    let cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    client.put(b"a", "intact").await.unwrap();
    let mut file = Vec::<u8>::new();
    backup::export(&client, &mut file, Options::default(), |_| {})
        .await
        .unwrap();
    let (imported, copy, _cluster) = import(&file[..file.len() - 1]).await;
    imported.unwrap_err();
    assert_eq!(copy.get(b"a").await.unwrap().value.unwrap(), "intact");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_into_an_empty_ring_skips_the_keys_that_change_meanwhile() {
    let cluster = Cluster::start(3, 3).await;
    let (client, options) = (cluster.client().await, Options::default());
    let write = async |key: &'static str, value: Option<&'static str>| {
        let item = BatchItem {
            key: key.into(),
            value: value.map(Bytes::from),
        };
        for result in client.batch(&[item], WriteOptions::default()).await {
            result.unwrap();
        }
    };
    let keys = ["deleted", "equal", "untouched", "written"];
    for key in keys {
        write(key, Some("old")).await;
    }
    let mut file = Vec::new();
    backup::export(&client, &mut file, options, |_| {})
        .await
        .unwrap();
    for key in keys {
        write(key, None).await;
    }
    let empty = backup::EmptyRing::find(&client, options)
        .await
        .unwrap()
        .unwrap();
    write("deleted", None).await;
    write("equal", Some("old")).await;
    write("written", Some("new")).await;

    let mut skipped = Vec::new();
    let note = |item: backup::Item<'_>| skipped.push(format!("{item:?}"));
    let imported =
        backup::import_into_empty(&client, &file[..], options, &empty, note, |_| {}).await;
    assert!(
        matches!(imported, Err(BackupError::Skipped(2))),
        "{imported:?}"
    );
    skipped.sort();
    let expected =
        ["deleted", "written"].map(|key| format!("{:?}", backup::Item::Key(key.as_bytes())));
    assert_eq!(skipped, expected);
    for (key, value) in keys
        .into_iter()
        .zip([None, Some("old"), Some("old"), Some("new")])
    {
        let found = client.get(key.as_bytes()).await.unwrap();
        assert_eq!(found.value, value.map(Bytes::from), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_into_an_empty_ring_stops_once_a_newer_tombstone_is_collected() {
    let cluster = Cluster::start(3, 3).await;
    let (client, options) = (cluster.client().await, Options::default());
    let (slot, mut file) = (cluster.slot(b"key"), Vec::new());
    let write = async |value: Option<&'static str>| {
        let item = BatchItem {
            key: "key".into(),
            value: value.map(Bytes::from),
        };
        let mut results = client.batch(&[item], WriteOptions::default()).await;
        results.remove(0).unwrap();
    };
    write(Some("old")).await;
    let exported = backup::export(&client, &mut file, options, |_| {});
    exported.await.unwrap();
    write(None).await;
    let empty = backup::EmptyRing::find(&client, options).await.unwrap();
    write(None).await;
    cluster.collect_tombstones(slot).await;

    let empty = empty.unwrap();
    let imported = backup::import_into_empty(&client, &file[..], options, &empty, |_| {}, |_| {});
    let error = imported.await.unwrap_err().to_string();
    assert!(error.contains("grace period"), "{error}");
    assert_eq!(client.get(b"key").await.unwrap().value, None);
}
