use std::time::Duration;

use annulus_membership::{Command, Request};
use annulus_ring::FeatureLevel;

use super::*;
use crate::raft::divergence::Attestation;
use crate::raft::log_store::{Change, Store};
use crate::raft::{MemoryStorage, NodeConfig, Storage};

const TIMEOUT: Duration = Duration::from_secs(30);

fn sample() -> Backup {
    let mut state = State::new();
    state.cluster_id = Some(ClusterId(7));
    state.ring_time_ms = 100;
    Backup {
        cluster_id: ClusterId(7),
        created_at_ms: 1,
        index: 40,
        servers: [1, 2, 3].into(),
        state,
        snapshot_store: SnapshotStore::default(),
    }
}

fn target(storage: &Storage, server_id: u64) -> Target {
    Target {
        storage: storage.clone(),
        server_id,
        advertise: "127.0.0.1:1".to_owned(),
        now_ms: 1_800_000_000_000,
    }
}

/// Restores `backup`, commits a 5 ms tick on the new server, and backs that server up.
async fn restore_and_tick(backup: &Backup, storage: &Storage, id: u64) -> Backup {
    backup.restore(&target(storage, id)).unwrap();
    let config = NodeConfig::new(id, storage.clone());
    let node = Node::start(config).await.unwrap();
    let tick = Request {
        request_id: None,
        command: Command::Tick { elapsed_ms: 5 },
    };
    node.propose(tick, TIMEOUT).await.unwrap();
    let backup = Backup::of(&node).unwrap();
    node.shutdown().await;
    backup
}

#[test]
fn truncated_or_corrupted_backup_is_rejected() {
    let bytes = sample().encode();
    assert_eq!(Backup::decode(&bytes).unwrap().encode(), bytes);
    for at in 0..bytes.len() {
        Backup::decode(&bytes[..at]).unwrap_err();
        let mut changed = bytes.clone();
        changed[at] ^= 3;
        Backup::decode(&changed).unwrap_err();
    }
}

#[test]
fn error_for_an_invalid_backup_says_what_is_wrong_with_the_file() {
    let text = String::from_utf8(sample().encode()).unwrap();
    let mut newer = sample();
    newer.state.feature_level = FeatureLevel(99);
    for (input, cause) in [
        (String::new(), "empty"),
        (text[..text.len() - 1].to_owned(), "truncated"),
        (text.replace(":40,", ":41,"), "checksum"),
        (text.replace('\n', "\r\n"), "line endings"),
        (format!("\u{feff}{text}"), "byte order mark"),
        (text.repeat(2), "extra bytes"),
        (String::from_utf8(newer.encode()).unwrap(), "newer version"),
    ] {
        let error = Backup::decode(input.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn the_latest_time_includes_that_of_an_earlier_restore() {
    let mut backup = sample();
    backup.created_at_ms = 5_000;
    assert_eq!(backup.latest_time_ms(), 5_000);
    backup.state = backup.state.restored(9_000);
    assert_eq!(backup.latest_time_ms(), 9_000);
}

#[test]
fn a_refused_restore_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("notes"), "").unwrap();
    let missing = Storage::Directory(dir.path().join("a/b"));
    let used = sample().restore(&target(&missing, 2));
    assert!(matches!(
        used,
        Err(BackupError::ServerIdUsed { id: 2, highest: 3 })
    ));
    let occupied = Storage::Directory(dir.path().to_owned());
    let overwrite = sample().restore(&target(&occupied, 4));
    assert!(matches!(overwrite, Err(BackupError::NotEmpty(_))));
    Backup::from_storage(&missing).unwrap_err();
    Backup::from_storage(&occupied).unwrap_err();
    assert_eq!(dir.path().read_dir().unwrap().count(), 1);
}

#[tokio::test]
async fn each_restore_keeps_the_cluster_id_and_raises_the_generation() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Storage::Directory(dir.path().join("a/b"));
    let first = restore_and_tick(&sample(), &disk, 4).await;
    let survivor = Backup::from_storage(&disk).unwrap();
    assert_eq!(survivor.state, first.state);

    let memory = Storage::Memory(MemoryStorage::default());
    let second = restore_and_tick(&survivor, &memory, 5).await;
    assert_eq!(second.cluster_id, ClusterId(7));
    assert_eq!(second.state.ring_time_ms, 110);
    assert_eq!(second.used_server_ids(), (1..=5).collect());
    assert!(second.state.generation_floor > first.state.generation_floor);
}

#[tokio::test]
async fn server_does_not_start_from_an_interrupted_restore() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Storage::Directory(dir.path().to_owned());
    sample().restore(&target(&disk, 4)).unwrap();
    std::fs::remove_dir_all(dir.path().join("snapshots")).unwrap();
    let started = Node::start(NodeConfig::new(4, disk.clone())).await;
    assert!(matches!(started, Err(StartError::Damaged { .. })));
    let recovered = Backup::from_storage(&disk);
    assert!(matches!(recovered, Err(BackupError::Damaged(_))));
}

#[tokio::test]
async fn backup_of_a_stopped_server_includes_its_whole_log_unless_it_diverged() {
    let mut memory = MemoryStorage::default();
    let storage = Storage::Memory(memory.clone());
    restore_and_tick(&sample(), &storage, 4).await;
    memory.write(&[Change::Committed(None)]).unwrap();
    let recovered = Backup::from_storage(&storage).unwrap();
    assert_eq!(recovered.state.ring_time_ms, 105);

    let diverged = Attestation::Diverged { index: 42 };
    memory.write(&[Change::Attest(diverged)]).unwrap();
    let recovered = Backup::from_storage(&storage);
    assert!(matches!(recovered, Err(BackupError::Diverged(42))));
}
