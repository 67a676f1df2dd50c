//! Routing without a control plane: snapshot files, the previous cache file and `max_age`.

use std::{fs, time::Duration};

use annulus_client::{Client, ConfigError, LookupError, Source};
use prost::Message as _;

use crate::{
    rings::{RING, bytes},
    stub::{Event, Stub, at_epoch, builder, until},
};

#[tokio::test]
async fn client_routes_by_a_snapshot_file_and_reloads_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("users.snapshot");
    let start = || Client::builder(RING).file(&path).connect_lazy();

    fs::write(&path, b"no snapshot").unwrap();
    let refused = start().unwrap_err();
    assert!(matches!(refused, ConfigError::File(_)), "{refused}");
    assert!(refused.to_string().contains("users.snapshot"), "{refused}");

    let replace = |content: Vec<u8>| {
        let temporary = dir.path().join("new");
        fs::write(&temporary, content).unwrap();
        fs::rename(&temporary, &path).unwrap();
    };
    replace(bytes(2).encode_to_vec());
    let client = start().unwrap();
    assert_eq!(client.lookup(b"key").unwrap().epoch().0, 2);
    assert_eq!(client.status().source, Source::Disk);

    replace(bytes(3).encode_to_vec());
    at_epoch(&client, 3).await;
    replace(vec![7; 99]);
    until("the damage is counted", || {
        client.status().damaged_file_count == 1
    })
    .await;
    assert_eq!(client.lookup(b"key").unwrap().epoch().0, 3, "it is kept");
}

#[tokio::test]
async fn newer_of_snapshot_file_and_disk_cache_is_used() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("exported");
    let cached = dir.path().join(format!("{RING}.snapshot"));
    fs::write(&cached, bytes(3).encode_to_vec()).unwrap();
    for (epoch, expected) in [(2, 3), (3, 3), (4, 4)] {
        fs::write(&path, bytes(epoch).encode_to_vec()).unwrap();
        let client = Client::builder(RING).file(&path).cache_dir(dir.path());
        let client = client.connect_lazy().unwrap();
        assert_eq!(client.lookup(b"key").unwrap().epoch().0, expected);
        assert_eq!(client.status().damaged_file_count, 0);
    }
    assert!(cached.exists(), "a good file stays where it is");
}

#[tokio::test]
async fn previous_cache_file_is_used_when_the_latest_is_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let client = builder([&*stub.endpoint()])
        .cache_dir(dir.path())
        .connect_lazy()
        .unwrap();
    for epoch in 1..=3 {
        if epoch > 1 {
            stub.send(Event::Full(bytes(epoch)));
        }
        until("it is on disk", || {
            let cached = client.status().cached;
            cached.is_some_and(|cached| cached.epoch.0 == epoch)
        })
        .await;
    }
    drop(client);
    stub.stop();
    let newest = dir.path().join(format!("{RING}.snapshot"));
    let good = fs::read(&newest).unwrap();
    fs::write(&newest, &good[..good.len() / 2]).unwrap();
    let client = builder([crate::stub::CLOSED_ENDPOINT])
        .cache_dir(dir.path())
        .connect_lazy()
        .unwrap();
    assert_eq!(client.lookup(b"key").unwrap().epoch().0, 2);
    assert_eq!(client.status().damaged_file_count, 1);
    drop(client);

    // The next snapshot replaces the corrupt file, and the previous good file is kept.
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(4))]).await;
    let client = builder([&*stub.endpoint()])
        .cache_dir(dir.path())
        .connect_lazy()
        .unwrap();
    until("epoch 4 is on disk", || {
        let cached = client.status().cached;
        cached.is_some_and(|cached| cached.epoch.0 == 4)
    })
    .await;
    let previous = dir.path().join(format!("{RING}.snapshot.previous"));
    assert_eq!(fs::read(previous).unwrap(), bytes(2).encode_to_vec());
}

#[tokio::test]
async fn lookups_fail_past_max_age_until_a_server_confirms_the_snapshot() {
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let client = builder([&*stub.endpoint()])
        .max_age(Duration::from_millis(200))
        .connect_lazy()
        .unwrap();
    at_epoch(&client, 1).await;
    let mut reader = client.reader();
    let with_route = || client.with_route(b"key", |_| ());
    // Caches the table, unless it is already too old.
    let _ = with_route();
    until("what nobody confirms is too old", || {
        client.lookup(b"key").err() == Some(LookupError::TooOld)
    })
    .await;
    assert_eq!(reader.lookup(b"key").err(), Some(LookupError::TooOld));
    assert_eq!(with_route(), Err(LookupError::TooOld));
    assert_eq!(client.held().unwrap().epoch.0, 1, "it is still held");
    stub.send(Event::Progress(annulus_proto::v1::Progress {
        generation: 0,
        epoch: 1,
        behind_ms: 0,
    }));
    until("a word of the server is enough", || {
        client.lookup(b"key").is_ok()
    })
    .await;
    until("and does not last", || client.lookup(b"key").is_err()).await;
    stub.send(Event::Full(bytes(2)));
    until("a newer epoch is young", || client.lookup(b"key").is_ok()).await;
}
