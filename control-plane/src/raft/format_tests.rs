//! Data stored by a release is read and rewritten unchanged, and data from a newer version is rejected.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

use annulus_membership::{HashCache, State};
use annulus_ring::FeatureLevel;
use bytes::Bytes;

use super::codec::CodecError;
use super::fatal::FatalSignal;
use super::log_store::{Change, Writer, open_directory};
use super::shared::Inner;
use super::types::{LogEntry, Vote, log_id};
use super::{StartError, log_snapshot, machine};

/// The feature levels that have a recorded log.
const RELEASED: [FeatureLevel; 8] = [
    FeatureLevel(1),
    FeatureLevel(2),
    FeatureLevel(3),
    FeatureLevel(4),
    FeatureLevel(5),
    FeatureLevel(6),
    FeatureLevel(7),
    FeatureLevel(8),
];

fn recorded(level: FeatureLevel, name: &str) -> String {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join(format!("../tests/compatibility/fixtures/format-{level}"));
    let mut text = String::new();
    let file = File::open(dir.join(name)).unwrap();
    flate2::read::GzDecoder::new(file)
        .read_to_string(&mut text)
        .unwrap();
    text
}

fn decode(json: &str) -> Result<LogEntry, CodecError> {
    LogEntry::from_json(json.to_owned().into())
}

/// Fails if a stored field or variant is renamed, or if a released state-machine rule changes.
#[test]
fn released_logs_reencode_and_replay_unchanged() {
    RELEASED.into_iter().for_each(assert_replays);
}

fn assert_replays(level: FeatureLevel) {
    let mut replayed = Inner::default();
    for line in recorded(level, "commands.jsonl.gz").lines() {
        let logged = decode(line).unwrap();
        assert!(logged.entry().command.level() <= level, "{line}");
        assert_eq!(serde_json::to_string(logged.entry()).unwrap(), line);
        machine::apply(&mut replayed, logged.entry());
    }
    let released =
        log_snapshot::decode(recorded(level, "commands.snapshot.gz").as_bytes()).unwrap();
    assert!(!released.state.rings.is_empty());
    for ring in released.state.rings.keys() {
        assert_eq!(
            replayed.snapshot_store.epochs(ring),
            released.snapshot_store.epochs(ring),
            "{ring}"
        );
    }
    assert_eq!(
        replayed.state.hash(HashCache::Reuse),
        released.state.hash(HashCache::Reuse)
    );
}

/// Servers of different versions compare these hashes during an upgrade.
#[test]
fn the_state_hash_of_the_previous_release_is_unchanged() {
    let text = recorded(FeatureLevel(8), "commands.snapshot.gz");
    let state = log_snapshot::decode(text.as_bytes()).unwrap().state;
    assert_eq!(
        hex::encode(state.hash(HashCache::Reuse)),
        "96ebdcadcd357f4196bb433f086a3261144b89c242cfe55c71fd3439c3874498"
    );
}

#[test]
#[ignore = "slow"]
fn the_cached_state_hash_follows_a_log_with_every_kind_of_command() {
    let log = recorded(FeatureLevel(8), "commands.jsonl.gz");
    let mut replayed = Inner::default();
    for (number, line) in log.lines().enumerate() {
        machine::apply(&mut replayed, decode(line).unwrap().entry());
        if number.is_multiple_of(50) {
            // The copy shares its cached hashes with the replayed state.
            let copy = State {
                feature_level: FeatureLevel::NEWEST,
                ..replayed.state.clone()
            };
            let cached = copy.hash(HashCache::Reuse);
            assert_eq!(cached, copy.hash(HashCache::Refresh), "entry {number}");
        }
    }
}

#[test]
fn a_released_log_snapshot_is_rewritten_byte_for_byte() {
    for level in RELEASED {
        let text = recorded(level, "commands.snapshot.gz");
        let content = log_snapshot::decode(text.as_bytes()).unwrap();
        let written =
            log_snapshot::encode(&content.meta, &content.state, &content.snapshot_store).unwrap();
        assert!(written == text, "the level-{level} snapshot changed");
    }
}

#[test]
#[ignore = "slow"]
fn entry_with_an_unknown_field_is_rejected_as_a_newer_format() {
    assert_unknown_fields_are_rejected(FeatureLevel(8));
}

#[test]
#[ignore = "long(cluster)"]
fn older_entry_with_an_unknown_field_is_rejected_as_a_newer_format() {
    let (_, older) = RELEASED.split_last().unwrap();
    for &level in older {
        assert_unknown_fields_are_rejected(level);
    }
}

fn assert_unknown_fields_are_rejected(level: FeatureLevel) {
    for line in recorded(level, "commands.jsonl.gz").lines() {
        for (at, _) in line.match_indices("{\"") {
            let json = format!("{}\"added\":1,{}", &line[..=at], &line[at + 1..]);
            assert!(matches!(decode(&json), Err(CodecError::Newer(_))), "{json}");
        }
    }
}

#[test]
fn log_snapshot_of_a_higher_feature_level_is_rejected_as_a_newer_format() {
    let error = log_snapshot::decode(b"annulus log snapshot 99\nany layout").unwrap_err();
    assert!(matches!(error, CodecError::Newer(_)), "{error}");
}

fn assert_newer(dir: &Path, cause: &str) {
    let error = open_directory(dir, 1).map(drop).unwrap_err();
    assert!(matches!(error, StartError::Newer { .. }), "{error}");
    assert!(error.to_string().contains(cause), "{error}");
}

#[tokio::test]
async fn entry_from_a_newer_version_fails_startup_without_reporting_corruption() {
    for (command, cause) in [
        (
            r#"{"Ring":{"ring":"r","command":{"Pause":{"why":"x"}}}}"#,
            "why",
        ),
        (r#"{"Ring":{"ring":"r","command":"EndSoak"}}"#, "EndSoak"),
        (r#"{"RaiseLevel":{"level":99}}"#, "feature level 99"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_directory(dir.path(), 1).unwrap();
        let writer = Writer::spawn(store, FatalSignal::new(), Default::default()).unwrap();
        let payload = Bytes::from(format!("\x01{{\"wall_ms\":0,\"command\":{command}}}"));
        let put = Change::Put {
            log_id: log_id(1, 0),
            payload,
        };
        writer
            .durable(vec![Change::Vote(Vote::new(1, 1)), put])
            .await
            .unwrap();
        writer.close().await;
        assert_newer(dir.path(), cause);
    }
}

#[test]
fn directory_from_a_newer_version_is_refused_before_its_store_is_opened() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("identity"), r#"{"format":99,"added":1}"#).unwrap();
    assert_newer(dir.path(), "feature level 99");
    assert!(!dir.path().join("store").exists());
}
