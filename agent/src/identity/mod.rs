//! The agent's durable identity: a small JSON record beside the store that names the data's ring, node
//! and incarnation. The agent syncs state here, or in the store, before it reports it to the leader.

mod disk;
pub(crate) mod integrity;
pub(crate) mod marks;
pub(crate) mod positions;
pub(crate) mod resume;
pub(crate) mod view_log;

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions, TryLockError},
    io,
    num::NonZeroU32,
    path::{Path, PathBuf},
};

use annulus_ring::{
    ClusterId, Epoch, FeatureLevel, Generation, HashName, Incarnation, NodeId, RingName, Slot,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::warn;

use self::disk::Disk;
use crate::types::simulated;

const FILE: &str = "identity";
const LOCK: &str = "lock";

/// The agent's state that survives restarts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    /// The cluster's feature level at the last handshake. Binaries below it refuse the directory.
    pub format: u32,
    /// The ring that the directory belongs to.
    pub ring: RingName,
    /// The node that the directory belongs to.
    pub node_id: NodeId,
    /// The data-directory ID, chosen at random when the directory is created or its data is discarded.
    /// Stored as 32 hexadecimal digits, because some JSON readers would round a number.
    #[serde(with = "hex128")]
    pub birth: u128,
    /// The incarnation that the control plane assigned, or 0 before registration.
    pub incarnation: Incarnation,
    /// The cluster that first accepted this node.
    pub cluster_id: Option<ClusterId>,
    /// The generation of the adopted epoch.
    pub generation: Generation,
    /// The latest epoch that the node has drained and acknowledged.
    pub adopted: Epoch,
    /// Whether this incarnation has opened a replica. If so, an empty store means that data was lost.
    pub held: bool,
    /// The slots and ownership terms that this node has sealed, by handover or failover batch ID.
    pub seals: BTreeMap<u64, Vec<(Slot, Epoch)>>,
    /// Batches up to this ID have ended, except those in `seals`.
    pub waves_over: u64,
    /// The slot numbering of the stored replicas. If `None`, that of the next view is assumed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut: Option<CircleCut>,
}

/// The slot numbering: the settings that map keys to slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CircleCut {
    /// The hash algorithm for keys.
    pub hash: HashName,
    /// The ring has 2^`slot_bits` slots.
    pub slot_bits: u8,
}

/// Why an agent's directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// An I/O error. Its kind is [`io::ErrorKind::Unsupported`] if a newer version wrote the directory.
    #[error("agent directory: cannot {doing} {path}: {source}", path = .path.display())]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The file or directory that it failed on.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Another process has locked the directory.
    #[error("agent directory {path} is in use by another process; stop that process or use another directory", path = .path.display())]
    InUse {
        /// The locked directory.
        path: PathBuf,
    },
    /// The identity file is corrupt.
    #[error("{path} is damaged ({why}); restore it, or start this node with an empty directory", path = .path.display())]
    Damaged {
        /// The corrupt file.
        path: PathBuf,
        /// What is wrong with the file.
        why: String,
    },
    /// The directory belongs to another ring or node.
    #[error("{path} belongs to {found}, but this agent is {expected}; use another directory", path = .path.display())]
    Foreign {
        /// The identity file.
        path: PathBuf,
        /// The node and ring that the file names.
        found: String,
        /// The node and ring that this agent is configured with.
        expected: String,
    },
}

/// The identity file, open and locked for this process.
#[derive(Debug)]
pub struct IdentityFile {
    path: PathBuf,
    writer: Mutex<Writer>,
    /// The last durable identity. It has its own mutex, so that a hanging sync blocks no reader.
    current: Mutex<Identity>,
    is_new: bool,
}

#[derive(Debug)]
struct Writer {
    disk: Disk,
    /// Held while the agent uses the directory. The OS releases it when the process exits.
    directory_lock: Option<File>,
}

impl IdentityFile {
    /// Opens and locks the directory. Creates it, with a new data-directory ID, if it is missing.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn open(dir: &Path, ring: &RingName, node_id: &NodeId) -> Result<Self, IdentityError> {
        annulus_util::create_private_dir(dir).map_err(io_error("create", dir))?;
        let directory_lock = Some(lock_directory(dir)?);
        let path = dir.join(FILE);
        // Remove a write that crashed before its rename. Its contents were never reported.
        let temporary = disk::temporary(&path);
        match fs::remove_file(&temporary) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(io_error("remove", &temporary)(error)),
        }
        let (identity, disk, is_new) = match Disk::open(&path) {
            Ok(Some(found)) => {
                if found.one_copy_damaged {
                    warn!(path = %path.display(), "one of the two identity records is damaged, using the other");
                }
                let identity = parse(&path, &found.record)?;
                if identity.ring != *ring || identity.node_id != *node_id {
                    return Err(IdentityError::Foreign {
                        path,
                        found: format!("node {} of ring {}", identity.node_id, identity.ring),
                        expected: format!("node {node_id} of ring {ring}"),
                    });
                }
                (identity, found.disk, false)
            }
            Ok(None) => {
                let why = "it contains no intact record".to_owned();
                return Err(IdentityError::Damaged { path, why });
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let identity = Identity::new(ring.clone(), node_id.clone());
                let disk = Disk::create(&path, &to_json(&identity));
                let disk = disk.map_err(io_error("write", &path))?;
                if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
                    annulus_util::sync_directory(parent).map_err(io_error("sync", parent))?;
                }
                (identity, disk, true)
            }
            Err(error) => return Err(io_error("read", &path)(error)),
        };
        Ok(Self {
            path,
            writer: Mutex::new(Writer {
                disk,
                directory_lock,
            }),
            current: Mutex::new(identity),
            is_new,
        })
    }

    /// Whether this process created the file.
    pub(crate) fn is_new(&self) -> bool {
        self.is_new
    }

    /// Unlocks the directory, after any write in progress has ended.
    pub(crate) fn unlock(&self) {
        self.writer.lock().directory_lock = None;
    }

    /// The last identity that was written durably.
    #[must_use]
    pub fn get(&self) -> Identity {
        self.current.lock().clone()
    }

    /// Applies `change` and blocks until it is durable. After an error, the identity in memory is
    /// unchanged, and a restart may find either version.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn update(&self, change: impl FnOnce(&mut Identity)) -> Result<Identity, IdentityError> {
        let mut writer = self.writer.lock();
        if writer.directory_lock.is_none() {
            // The directory was unlocked, so another process may own the file by now.
            return Err(IdentityError::InUse {
                path: self.path.clone(),
            });
        }
        let mut next = self.get();
        change(&mut next);
        if next != self.get() {
            let written = writer.disk.replace(&to_json(&next));
            written.map_err(io_error("write", &self.path))?;
            *self.current.lock() = next.clone();
        }
        Ok(next)
    }
}

impl Identity {
    fn new(ring: RingName, node_id: NodeId) -> Self {
        Self {
            format: FeatureLevel::FIRST.0,
            ring,
            node_id,
            birth: simulated::unique(),
            incarnation: Incarnation(0),
            cluster_id: None,
            generation: Generation(0),
            adopted: Epoch(0),
            held: false,
            seals: BTreeMap::new(),
            waves_over: 0,
            cut: None,
        }
    }

    /// Resets the identity with a new data-directory ID, after the node's data was discarded.
    pub(crate) fn be_reborn(&mut self) {
        *self = Self {
            // Keep the epoch, because peers and clients must never see it go backward.
            generation: self.generation,
            adopted: self.adopted,
            cluster_id: self.cluster_id,
            format: self.format,
            ..Self::new(self.ring.clone(), self.node_id.clone())
        };
    }

    /// The sealed slots of all running batches, each with the ownership term that is sealed.
    #[must_use]
    pub fn sealed(&self) -> BTreeMap<Slot, Epoch> {
        self.seals.values().flatten().copied().collect()
    }
}

fn lock_directory(dir: &Path) -> Result<File, IdentityError> {
    let path = dir.join(LOCK);
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(io_error("open", &path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(IdentityError::InUse {
            path: dir.to_owned(),
        }),
        Err(TryLockError::Error(error)) => Err(io_error("lock", &path)(error)),
    }
}

fn parse(path: &Path, bytes: &[u8]) -> Result<Identity, IdentityError> {
    let damaged = |why: String| IdentityError::Damaged {
        path: path.to_owned(),
        why,
    };
    // The format is read first, because a newer one may have other fields.
    #[derive(Deserialize)]
    struct Header {
        format: NonZeroU32,
    }
    let header: Header =
        serde_json::from_slice(bytes).map_err(|error| damaged(error.to_string()))?;
    if let Err(reason) = FeatureLevel(header.format.get()).supported() {
        let text = format!(
            "written by a newer version of Annulus ({reason}); keep the directory and start that version or a later one"
        );
        return Err(io_error("open", path)(io::Error::new(
            io::ErrorKind::Unsupported,
            text,
        )));
    }
    serde_json::from_slice(bytes).map_err(|error| damaged(error.to_string()))
}

fn to_json(known: &Identity) -> Vec<u8> {
    serde_json::to_vec(known).expect("names and numbers always serialise")
}

fn io_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    let path = path.to_owned();
    move |source| IdentityError::Io {
        doing,
        path,
        source,
    }
}

mod hex128 {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(value: &u128, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&format_args!("{value:032x}"))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u128, D::Error> {
        let text = String::deserialize(from)?;
        u128::from_str_radix(&text, 16).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names() -> (RingName, NodeId) {
        (RingName::new("r").unwrap(), NodeId::new("a").unwrap())
    }

    #[test]
    fn an_identity_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (ring, node) = names();
        let file = IdentityFile::open(dir.path(), &ring, &node).unwrap();
        let written = file
            .update(|known| {
                known.incarnation = Incarnation(4);
                known.adopted = Epoch(812);
                known.held = true;
                known.seals.insert(7, vec![(Slot(3), Epoch(12))]);
            })
            .unwrap();
        drop(file);
        let again = IdentityFile::open(dir.path(), &ring, &node).unwrap();
        assert_eq!(again.get(), written);
        assert_eq!(again.get().sealed(), BTreeMap::from([(Slot(3), Epoch(12))]));
    }

    #[test]
    fn a_half_written_temporary_file_is_removed_and_the_node_keeps_its_identity() {
        let dir = tempfile::tempdir().unwrap();
        let (ring, node) = names();
        let birth = IdentityFile::open(dir.path(), &ring, &node)
            .unwrap()
            .get()
            .birth;
        let temporary = disk::temporary(&dir.path().join(FILE));
        fs::write(&temporary, b"annulus2 half of it").unwrap();
        let again = IdentityFile::open(dir.path(), &ring, &node).unwrap();
        assert_eq!(again.get().birth, birth);
        assert!(!temporary.exists());
    }

    #[test]
    fn a_second_process_on_the_directory_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (ring, node) = names();
        let _first = IdentityFile::open(dir.path(), &ring, &node).unwrap();
        let second = IdentityFile::open(dir.path(), &ring, &node);
        assert!(
            matches!(second, Err(IdentityError::InUse { .. })),
            "{second:?}"
        );
    }

    #[test]
    fn a_newer_directory_is_reported_as_newer_and_left_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let (ring, node) = names();
        let path = dir.path().join(FILE);
        Disk::create(&path, br#"{"format":99,"new_field":1}"#).unwrap();
        let before = fs::read(&path).unwrap();
        let error = IdentityFile::open(dir.path(), &ring, &node)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("newer version") && !error.contains("damaged"),
            "{error}"
        );
        assert_eq!(fs::read(&path).unwrap(), before);
    }

    #[test]
    fn a_damaged_or_foreign_identity_file_is_rejected_with_the_reason() {
        let dir = tempfile::tempdir().unwrap();
        let (ring, node) = names();
        drop(IdentityFile::open(dir.path(), &ring, &node).unwrap());
        let other = NodeId::new("b").unwrap();
        let foreign = IdentityFile::open(dir.path(), &ring, &other).unwrap_err();
        assert!(
            foreign.to_string().contains("node a of ring r"),
            "{foreign}"
        );
        fs::write(dir.path().join(FILE), b"{}").unwrap();
        let damaged = IdentityFile::open(dir.path(), &ring, &node).unwrap_err();
        assert!(
            matches!(damaged, IdentityError::Damaged { .. }),
            "{damaged}"
        );
    }
}
