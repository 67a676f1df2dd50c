//! Log snapshots: files that hold the whole replicated state at one log index.
//!
//! ```text
//!   annulus log snapshot <feature level>\n
//!   <sha-256 of what follows, 64 hex digits>\n
//!   <JSON: last_log_id, last_membership, state, shelf>
//! ```
//!
//! A file is written under a temporary name, synced and renamed, and its directory is synced. An
//! incomplete file with a final name was therefore damaged later. Only the newest file is used, and older
//! ones are removed once it is durable.

use std::fs;
use std::io;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use annulus_membership::State;
use annulus_proto::snapshot_store::SnapshotStore;
use annulus_ring::FeatureLevel;
use annulus_util::{create_private_dir, sync_directory};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::codec::{self, CodecError};
use super::log_store::{MemoryStorage, write_durably};
use super::types::SnapshotMeta;
use super::{StartError, stored};

const MAGIC: &str = "annulus log snapshot ";
const HASH: usize = 64;
const EXTENSION: &str = "snapshot";

/// The size limit of a log snapshot from a peer. It allows for the snapshot store's 256 MiB encoded as
/// hex, and as much again for the rest of the state.
pub(super) const MAX_BYTES: u64 = 1 << 30;

/// Where log snapshots are kept.
#[derive(Clone, Debug)]
pub(super) enum LogSnapshots {
    Directory(PathBuf),
    Memory(MemoryStorage),
}

/// The decoded content of a log snapshot.
#[derive(Clone, Debug)]
pub(super) struct Content {
    pub(super) meta: SnapshotMeta,
    pub(super) state: State,
    pub(super) snapshot_store: SnapshotStore,
}

/// The JSON form of [`Content`]: borrowed when written, owned when read.
#[derive(Serialize, Deserialize)]
struct Body<S, H> {
    meta: stored::SnapshotMeta,
    state: S,
    #[serde(rename = "shelf")]
    snapshot_store: H,
}

#[derive(Deserialize)]
#[serde(transparent)]
struct StateField(#[serde(deserialize_with = "codec::state_field")] State);

/// Encodes a log snapshot, with its header and hash.
pub(super) fn encode(
    meta: &SnapshotMeta,
    state: &State,
    snapshot_store: &SnapshotStore,
) -> io::Result<Bytes> {
    let mut bytes = format!("{MAGIC}{}\n", state.feature_level).into_bytes();
    let header = bytes.len();
    bytes.resize(header + HASH, b'0');
    bytes.push(b'\n');
    let body = bytes.len();
    serde_json::to_writer(
        &mut bytes,
        &Body {
            meta: meta.into(),
            state,
            snapshot_store,
        },
    )?;
    let hash = hex::encode(Sha256::digest(&bytes[body..]));
    bytes[header..header + HASH].copy_from_slice(hash.as_bytes());
    Ok(bytes.into())
}

/// Verifies a log snapshot's hash and decodes it.
pub(super) fn decode(bytes: &[u8]) -> Result<Content, CodecError> {
    let Body {
        meta,
        state: StateField(state),
        snapshot_store,
    } = codec::from_json(checked(bytes)?)?;
    Ok(Content {
        meta: meta.into(),
        state,
        snapshot_store,
    })
}

/// The level that the first line names, and the bytes after that line.
fn first_line(bytes: &[u8]) -> Option<(FeatureLevel, &[u8])> {
    let mut parts = bytes
        .strip_prefix(MAGIC.as_bytes())?
        .splitn(2, |byte| *byte == b'\n');
    let level: NonZeroU32 = str::from_utf8(parts.next()?).ok()?.parse().ok()?;
    Some((FeatureLevel(level.get()), parts.next()?))
}

fn no_header() -> String {
    "the log snapshot header is missing or invalid".to_owned()
}

/// The feature level of a log snapshot, if this version supports it.
pub(super) fn level_of(bytes: &[u8]) -> Result<FeatureLevel, CodecError> {
    let (level, _) = first_line(bytes).ok_or_else(no_header)?;
    level.supported()?;
    Ok(level)
}

fn checked(bytes: &[u8]) -> Result<&[u8], CodecError> {
    let (level, rest) = first_line(bytes).ok_or_else(no_header)?;
    level.supported()?;
    let (expected, rest) = rest.split_at_checked(HASH).ok_or_else(no_header)?;
    let body = rest.strip_prefix(b"\n").ok_or_else(no_header)?;
    let found = hex::encode(Sha256::digest(body));
    if found.as_bytes() != expected {
        let expected = String::from_utf8_lossy(expected).into_owned();
        return Err(format!("the content hashes to {found}, expected {expected}").into());
    }
    Ok(body)
}

impl LogSnapshots {
    /// Creates the directory if it is missing, and removes temporary files left by a crash.
    pub(super) fn directory(path: PathBuf) -> Result<Self, StartError> {
        let failed = |error: io::Error| StartError::io(&path, error);
        if !path.exists() {
            create_private_dir(&path).map_err(failed)?;
            sync_directory(path.parent().unwrap_or(Path::new("."))).map_err(failed)?;
        }
        for file in fs::read_dir(&path).map_err(failed)? {
            let file = file.map_err(failed)?.path();
            if file.extension().is_some_and(|extension| extension == "tmp") {
                fs::remove_file(&file).map_err(failed)?;
            }
        }
        // The last process may have renamed a log snapshot without making that durable, and the log is about
        // to be purged up to it.
        sync_directory(&path).map_err(failed)?;
        Ok(Self::Directory(path))
    }

    /// Durably stores a log snapshot, then removes older ones. Blocks.
    pub(super) fn keep(&self, meta: &SnapshotMeta, bytes: Bytes) -> io::Result<()> {
        match self {
            Self::Memory(storage) => storage.keep_snapshot(bytes),
            Self::Directory(dir) => {
                let newest = dir.join(name(meta));
                write_durably(&newest, &bytes)?;
                for file in files(dir)? {
                    if file < newest {
                        fs::remove_file(&file)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads the newest log snapshot, if any, and verifies its hash. Blocks.
    pub(super) fn newest(&self) -> Result<Option<Bytes>, StartError> {
        match self {
            Self::Memory(storage) => Ok(storage.snapshot()),
            Self::Directory(dir) => {
                let (file, bytes) = loop {
                    let mut files = files(dir).map_err(|error| StartError::io(dir, error))?;
                    let Some(file) = files.pop() else {
                        return Ok(None);
                    };
                    match fs::read(&file) {
                        Ok(bytes) => break (file, bytes),
                        // A newer log snapshot replaced the file after it was listed, so list the files
                        // again.
                        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                        Err(error) => return Err(StartError::io(&file, error)),
                    }
                };
                checked(&bytes).map_err(|error| error.at(&file))?;
                Ok(Some(bytes.into()))
            }
        }
    }

    /// The path to name in error messages.
    pub(super) fn path(&self) -> PathBuf {
        match self {
            Self::Memory(_) => PathBuf::from("memory"),
            Self::Directory(dir) => dir.clone(),
        }
    }
}

/// The file name of a log snapshot. Names sort by index, then term.
fn name(meta: &SnapshotMeta) -> String {
    let (term, index) = meta
        .last_log_id
        .map_or((0, 0), |id| (id.leader_id.term, id.index));
    format!("{index:020}-{term:020}.{EXTENSION}")
}

/// The log snapshot files in `dir`, oldest first, without temporary files.
fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for file in fs::read_dir(dir)? {
        let file = file?.path();
        if file.extension().is_some_and(|found| found == EXTENSION) {
            files.push(file);
        }
    }
    files.sort();
    Ok(files)
}

/// Decodes only a log snapshot's metadata, which is enough to send it to a peer.
pub(super) fn meta_of(bytes: &[u8]) -> Result<SnapshotMeta, CodecError> {
    #[derive(Deserialize)]
    struct Head {
        meta: stored::SnapshotMeta,
    }
    Ok(serde_json::from_slice::<Head>(checked(bytes)?)?.meta.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::log_id;

    fn meta(index: u64) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: Some(log_id(1, index)),
            last_membership: Default::default(),
        }
    }

    fn bytes(index: u64) -> Bytes {
        encode(&meta(index), &State::default(), &SnapshotStore::default()).unwrap()
    }

    #[test]
    fn newest_log_snapshot_is_kept_and_older_ones_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let kept = LogSnapshots::directory(dir.path().join("snapshots")).unwrap();
        assert!(kept.newest().unwrap().is_none());
        for index in [9, 10, 200] {
            kept.keep(&meta(index), bytes(index)).unwrap();
        }
        let newest = decode(&kept.newest().unwrap().unwrap()).unwrap();
        assert_eq!(newest.meta, meta(200));
        assert_eq!(files(&kept.path()).unwrap().len(), 1);
    }

    #[test]
    fn damaged_log_snapshot_is_rejected_with_its_path() {
        let dir = tempfile::tempdir().unwrap();
        let kept = LogSnapshots::directory(dir.path().join("snapshots")).unwrap();
        kept.keep(&meta(7), bytes(7)).unwrap();
        let file = files(&kept.path()).unwrap().remove(0);
        let whole = fs::read(&file).unwrap();
        for damage in [whole[..whole.len() - 1].to_vec(), Vec::new(), {
            let mut flipped = whole.clone();
            flipped[whole.len() / 2] ^= 1;
            flipped
        }] {
            fs::write(&file, damage).unwrap();
            let error = kept.newest().unwrap_err().to_string();
            assert!(error.contains(file.to_str().unwrap()), "{error}");
        }
    }

    #[test]
    fn partial_log_snapshot_is_deleted_at_startup() {
        let dir = tempfile::tempdir().unwrap();
        let half = dir
            .path()
            .join("00000000000000000009-00000000000000000001.tmp");
        fs::write(&half, b"annulus").unwrap();
        let kept = LogSnapshots::directory(dir.path().to_owned()).unwrap();
        assert!(!half.exists());
        assert!(kept.newest().unwrap().is_none());
    }
}
