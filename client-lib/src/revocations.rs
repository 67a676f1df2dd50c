//! Keeps the revocation list on disk, so that a process that starts without the control plane still
//! enforces it. Public only for the agent and the relay.
//!
//! A directory has one file per cluster, `CLUSTER.revocations`: a SHA-256, and then a `ServerList` with
//! only the cluster ID and the list. A missing file means that no revocation is known. A file that cannot
//! be read means that some were lost, and the caller must not serve from its saved state.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use annulus_proto::{MAX_MESSAGE_BYTES, convert, v1};
use annulus_ring::ClusterId;
use prost::Message as _;
use sha2::{Digest, Sha256};
use tokio::{sync::watch, time::timeout};

use crate::Dial;

const EXTENSION: &str = "revocations";
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A saved list is damaged, unreadable or marked as outdated.
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot read the saved revocations in {}: {why}", path.display())]
pub struct Unreadable {
    path: PathBuf,
    why: String,
}

/// The lists in a directory.
#[derive(Debug, Default)]
pub struct Saved(BTreeMap<ClusterId, v1::Revocations>);

impl Saved {
    /// Reads the lists in `dir`. Finds none if `dial` has no TLS with which to enforce them. Blocks.
    ///
    /// # Errors
    /// [`Unreadable`], for the first such file.
    pub fn read(dir: &Path, dial: &Dial) -> Result<Self, Unreadable> {
        let unreadable = |path: &Path, error: io::Error| Unreadable {
            path: path.to_owned(),
            why: error.to_string(),
        };
        let mut saved = Self::default();
        if dial.credentials().is_none() || !dir.is_dir() {
            return Ok(saved);
        }
        for entry in fs::read_dir(dir).map_err(|error| unreadable(dir, error))? {
            let path = entry.map_err(|error| unreadable(dir, error))?.path();
            if path.extension().is_some_and(|found| found == EXTENSION) {
                let (cluster, list) = read_file(&path).map_err(|error| unreadable(&path, error))?;
                saved.0.insert(cluster, list);
            }
        }
        Ok(saved)
    }

    /// Whether the directory has no list.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Passes the list of `cluster` to `dial`. Another cluster's list could hide this one's behind a
    /// higher version.
    pub fn enforce(&self, cluster: Option<ClusterId>, dial: &Dial) {
        if let Some(list) = cluster.and_then(|cluster| self.0.get(&cluster)) {
            dial.learn_revocations(list);
        }
    }
}

/// Saves lists in the background, so that a slow disk never delays their enforcement.
#[derive(Debug)]
pub struct Saver {
    queued: watch::Sender<Option<(ClusterId, v1::Revocations)>>,
    failure: watch::Receiver<Option<String>>,
}

impl Saver {
    /// Starts a task on the current runtime, unless `dial` has no TLS. When the saver is dropped, the
    /// task writes the last list and ends.
    #[must_use]
    pub fn start(dir: &Path, dial: &Dial) -> Self {
        let (queued, newest) = watch::channel(None);
        let (outcome, failure) = watch::channel(None);
        if dial.credentials().is_some() {
            tokio::spawn(save_changes(dir.to_owned(), newest, outcome));
        }
        Self { queued, failure }
    }

    /// Why the last attempt to save a list failed. `None` once a retry succeeds.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    /// Queues `list`, unless it is no newer than the last one of `cluster`.
    pub fn save(&self, cluster: ClusterId, list: &v1::Revocations) {
        self.queued.send_if_modified(|last| {
            let is_new = last
                .as_ref()
                .is_none_or(|last| !covers(last, cluster, list));
            if is_new {
                *last = Some((cluster, list.clone()));
            }
            is_new
        });
    }
}

/// Whether `list` has a lower restore number than the list of `dial`, although its sender has recovered
/// the ring, to `generation`, since that restore. A restore on a host with a slow clock causes this.
#[must_use]
pub fn is_misordered(dial: &Dial, list: &v1::Revocations, generation: u64) -> bool {
    let known = dial
        .revocations()
        .borrow()
        .as_ref()
        .map(|known| known.history);
    known.is_some_and(|known| list.history < known && known <= generation)
}

/// Whether `known` is a list of `cluster` that is at least as new as `list`.
fn covers(
    known: &(ClusterId, v1::Revocations),
    cluster: ClusterId,
    list: &v1::Revocations,
) -> bool {
    known.0 == cluster && (known.1.history, known.1.version) >= (list.history, list.version)
}

async fn save_changes(
    dir: PathBuf,
    mut newest: watch::Receiver<Option<(ClusterId, v1::Revocations)>>,
    failure: watch::Sender<Option<String>>,
) {
    loop {
        let is_failing = failure.borrow().is_some();
        let changed = if is_failing {
            timeout(SAVE_RETRY_DELAY, newest.changed())
                .await
                .unwrap_or(Ok(()))
        } else {
            newest.changed().await
        };
        let next = newest.borrow_and_update().clone();
        let (Ok(()), Some((cluster, list))) = (changed, next) else {
            return;
        };
        let target = dir.clone();
        let written = tokio::task::spawn_blocking(move || write_file(&target, cluster, list)).await;
        let error = written.unwrap_or_else(|error| Err(error.into())).err();
        match (&error, is_failing) {
            (Some(error), false) => tracing::warn!(%error, dir = %dir.display(),
                "cannot save the revocations, retrying; do not restart this process without a server"),
            (None, true) => tracing::info!(dir = %dir.display(), "saved the revocations"),
            (Some(_), true) | (None, false) => {}
        }
        failure.send_replace(error.map(|error| error.to_string()));
    }
}

fn file_path(dir: &Path, cluster: ClusterId) -> PathBuf {
    dir.join(format!("{:032x}.{EXTENSION}", cluster.0))
}

fn read_file(path: &Path) -> io::Result<(ClusterId, v1::Revocations)> {
    let bytes = annulus_util::read_limited(File::open(path)?, MAX_MESSAGE_BYTES)?;
    let Some((checksum, body)) = bytes.split_first_chunk::<32>() else {
        return Err(io::Error::other("the last list was not saved"));
    };
    if *checksum != <[u8; 32]>::from(Sha256::digest(body)) {
        return Err(io::Error::other("the file does not match its checksum"));
    }
    let message = v1::ServerList::decode(body).map_err(io::Error::other)?;
    let cluster =
        convert::cluster_id("cluster_id", &message.cluster_id).map_err(io::Error::other)?;
    Ok((cluster, message.revocations.unwrap_or_default()))
}

/// Replaces the cluster's file, unless it is at least as new.
fn write_file(dir: &Path, cluster: ClusterId, list: v1::Revocations) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let path = file_path(dir, cluster);
    // Clients share directories. A file system without locks must still get the list.
    let _lock =
        File::create(path.with_extension("lock")).and_then(|file| file.lock().map(|()| file));
    if read_file(&path).is_ok_and(|saved| covers(&saved, cluster, &list)) {
        // Its writer may have died just after the rename.
        return annulus_util::sync_directory(dir);
    }
    let message = v1::ServerList {
        cluster_id: convert::id128_bytes(cluster.0),
        revocations: Some(list),
        ..v1::ServerList::default()
    };
    let body = message.encode_to_vec();
    let written = annulus_util::write_atomically(&path, &path.with_extension("tmp"), |file| {
        file.write_all(&Sha256::digest(&body))?;
        file.write_all(&body)
    });
    if written.is_err() {
        // A restart must not trust the older list. An empty file says so, and fits on a full disk.
        let _ = File::create(&path)
            .and_then(|file| file.sync_all())
            .and_then(|()| annulus_util::sync_directory(dir));
    }
    written.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId(7);

    fn list(history: u64, version: u64) -> v1::Revocations {
        v1::Revocations {
            identities: vec![format!("client/c{version}")],
            history,
            version,
        }
    }

    #[test]
    fn only_a_newer_version_or_a_restore_replaces_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let after = |cluster, list| {
            write_file(dir.path(), cluster, list).unwrap();
            read_file(&file_path(dir.path(), CLUSTER)).unwrap().1
        };
        assert_eq!(after(CLUSTER, list(0, 2)), list(0, 2));
        assert_eq!(after(CLUSTER, list(0, 1)), list(0, 2));
        assert_eq!(after(ClusterId(8), list(0, 9)), list(0, 2));
        assert_eq!(after(CLUSTER, list(0, 3)), list(0, 3));
        assert_eq!(after(CLUSTER, list(5, 1)), list(5, 1));
        assert_eq!(after(CLUSTER, list(0, 4)), list(5, 1));
    }

    #[test]
    fn every_changed_byte_and_every_truncation_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let path = file_path(dir.path(), CLUSTER);
        write_file(dir.path(), CLUSTER, list(1, 2)).unwrap();
        let whole = fs::read(&path).unwrap();
        for at in 0..whole.len() {
            let mut changed = whole.clone();
            changed[at] ^= 1;
            for damaged in [&changed[..], &whole[..at]] {
                fs::write(&path, damaged).unwrap();
                assert!(read_file(&path).is_err(), "byte {at}");
            }
        }
    }
}
