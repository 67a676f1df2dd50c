//! The disk cache: corrupt files, and starting while all servers are down.

use std::{fs, path::Path};

use annulus_client::{Client, Source};
use annulus_proto::v1;
use annulus_ring::{ClusterId, Epoch};
use prost::Message as _;

use crate::{
    rings::{bytes, damaged},
    stub::{CLOSED_ENDPOINT, Event, Stub, at_epoch, builder, until},
};

fn file(dir: &Path) -> std::path::PathBuf {
    dir.join("cache.snapshot")
}

fn alone(dir: &Path) -> Client {
    builder([CLOSED_ENDPOINT])
        .cache_dir(dir)
        .connect_lazy()
        .unwrap()
}

#[tokio::test]
async fn client_starts_from_its_disk_cache_while_all_servers_are_down() {
    let dir = tempfile::tempdir().unwrap();
    // The cache directory does not exist yet.
    let dir = dir.path().join("deep/er");
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1)), Event::Full(bytes(2))]).await;
    let client = builder([&*stub.endpoint()])
        .cache_dir(&dir)
        .connect_lazy()
        .unwrap();
    until("epoch 2 is on disk", || {
        client
            .status()
            .cached
            .is_some_and(|cached| cached.epoch == Epoch(2))
    })
    .await;
    let written = v1::SnapshotBytes::decode(&*fs::read(file(&dir)).unwrap()).unwrap();
    assert_eq!(written, bytes(2));
    assert_eq!(
        fs::read_dir(&dir).unwrap().count(),
        1,
        "no temporary file stays"
    );
    drop(client);
    stub.stop();

    let client = alone(&dir);
    // The lookup works immediately, without a server.
    let route = client.lookup(b"key").unwrap();
    assert_eq!(route.epoch(), Epoch(2));
    let status = client.status();
    assert_eq!((status.source, status.accepted_count), (Source::Disk, 0));
    assert!(status.age.is_some());

    // Once a server is up, the client resumes the watch from the cached epoch.
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(3))]).await;
    let client = builder([&*stub.endpoint()])
        .cache_dir(&dir)
        .connect_lazy()
        .unwrap();
    at_epoch(&client, 3).await;
    assert_eq!(stub.requests()[0].have.as_ref().unwrap().epoch, 2);
}

/// The cases of [`damaged`] that a newer version could have written.
const NEWER: &[&str] = &["unknown hash", "unknown layout", "unknown format"];

#[tokio::test]
async fn cache_file_from_a_newer_version_is_reported_and_left_in_place() {
    let cases = damaged(2);
    for name in NEWER {
        let dir = tempfile::tempdir().unwrap();
        let content = cases
            .iter()
            .find(|case| case.0 == *name)
            .unwrap()
            .1
            .encode_to_vec();
        fs::write(file(dir.path()), &content).unwrap();
        let status = alone(dir.path()).status();
        assert_eq!(
            (status.damaged_file_count, status.epoch),
            (0, None),
            "{name}"
        );
        assert!(
            format!("{:?}", status.last_error).contains("upgrade this program"),
            "{status:?}"
        );
        assert_eq!(fs::read(file(dir.path())).unwrap(), content);
    }
}

#[tokio::test]
async fn corrupt_cache_file_is_rejected_counted_and_moved_aside() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut files: Vec<(String, Vec<u8>)> = damaged(2)
        .into_iter()
        .filter(|(name, ..)| !NEWER.contains(name))
        .map(|(name, message, _)| (name.to_owned(), message.encode_to_vec()))
        .collect();
    let good = bytes(2).encode_to_vec();
    files.push(("half a file".into(), good[..good.len() / 2].to_vec()));
    files.push(("an empty file".into(), Vec::new()));
    files.push(("noise".into(), vec![0xff; 4_096]));
    for (name, content) in files {
        fs::write(file(dir), &content).unwrap();
        let client = builder([CLOSED_ENDPOINT])
            .cache_dir(dir)
            .cluster_id(ClusterId(7))
            .connect_lazy()
            .unwrap();
        assert!(client.lookup(b"key").is_err(), "{name}");
        let status = client.status();
        assert_eq!(
            (status.damaged_file_count, status.epoch),
            (1, None),
            "{name}"
        );
        assert!(status.last_error.is_some(), "{name}");
        assert!(!file(dir).exists(), "{name}");
        assert_eq!(
            fs::read(dir.join("cache.snapshot.damaged")).unwrap(),
            content,
            "{name}"
        );
    }

    // The next good snapshot replaces the corrupt file.
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(2))]).await;
    let client = builder([&*stub.endpoint()])
        .cache_dir(dir)
        .connect_lazy()
        .unwrap();
    until("a good file", || client.status().cached.is_some()).await;
    assert!(alone(dir).lookup(b"key").is_ok());
}

#[tokio::test]
async fn corrupt_snapshot_is_never_written_to_the_disk_cache() {
    let dir = tempfile::tempdir().unwrap();
    let (_, damage, _) = damaged(2).remove(0);
    let stub = Stub::start(move |_, count| match count {
        0 => vec![Event::Full(bytes(1)), Event::Full(damage.clone())],
        _ => vec![],
    })
    .await;
    let client = builder([&*stub.endpoint()])
        .cache_dir(dir.path())
        .connect_lazy()
        .unwrap();
    until("refused", || client.status().refused_count == 1).await;
    until("epoch 1 is on disk", || client.status().cached.is_some()).await;
    let written = v1::SnapshotBytes::decode(&*fs::read(file(dir.path())).unwrap()).unwrap();
    assert_eq!(written, bytes(1));
}

#[tokio::test]
async fn unwritable_cache_directory_is_reported_and_lookups_still_work() {
    let dir = tempfile::tempdir().unwrap();
    // Put a file at the cache directory's path.
    let place = dir.path().join("taken");
    fs::write(&place, b"").unwrap();
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let client = builder([&*stub.endpoint()])
        .cache_dir(&place)
        .connect_lazy()
        .unwrap();
    until("the failure is counted", || {
        client.status().cache_failed_count == 1
    })
    .await;
    assert!(client.lookup(b"key").is_ok());
    assert!(client.status().last_error.unwrap().contains("taken"));
}
