//! The list of a cache's replicas, and its file.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use annulus_proto::v1::{DropCounts, LostSlots};
use annulus_ring::{Epoch, SessionId, Slot};
use annulus_util::{drop_unwritten, fails_checksum, with_checksum, write_atomically};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use crate::{
    guard::{EpochGuard, NodeView},
    store::{Copy, StoreError},
};

const FILE: &str = "copies.json";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Role {
    Live,
    Staging,
    Retained,
}

/// One replica in the file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    slot: Slot,
    role: Role,
    #[serde(default)]
    session: SessionId,
    #[serde(default)]
    attempt: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    pub attempt: u32,
    /// Not saved: after a restart, the agent fills the replica again.
    pub complete: bool,
}

pub(super) type Replicas = BTreeMap<(Slot, Copy), State>;

/// Records which replicas a [`CacheStore`](super::CacheStore) holds.
///
/// The default is kept in memory only. After a restart, the agent recreates it from the ring.
#[derive(Debug, Default)]
pub struct Catalog {
    path: Option<PathBuf>,
    replicas: Mutex<Replicas>,
    /// The ownership term of each slot that this node has owned, for the positions that it reports.
    terms: Mutex<BTreeMap<Slot, Epoch>>,
    guard: OnceLock<EpochGuard>,
}

impl Catalog {
    /// Opens or creates a catalog in `dir/copies.json`, for a cache whose entries outlive the agent.
    ///
    /// # Errors
    /// The file is unreadable, damaged, or from a newer version.
    pub fn open(dir: &Path) -> io::Result<Self> {
        annulus_util::create_private_dir(dir)?;
        let path = dir.join(FILE);
        drop_unwritten(&path)?;
        let rows = match fs::read(&path) {
            Ok(bytes) => decode(&bytes)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(error),
        };
        let replicas = rows.into_iter().map(|row| {
            let copy = match row.role {
                Role::Live => Copy::Live,
                Role::Staging => Copy::Staging(row.session),
                Role::Retained => Copy::Retained(row.session),
            };
            let (attempt, complete) = (row.attempt, false);
            ((row.slot, copy), State { attempt, complete })
        });
        Ok(Self {
            path: Some(path),
            replicas: Mutex::new(replicas.collect()),
            ..Self::default()
        })
    }

    /// Connects the catalog to its agent's view. Call it right after the agent has started; until
    /// then no entry is moved or purged. Later calls have no effect.
    pub fn follow(&self, guard: EpochGuard) {
        self.guard.get_or_init(|| guard);
    }

    /// The agent's current view, or `None` before [`Self::follow`].
    pub fn view(&self) -> Option<Arc<NodeView>> {
        self.guard().map(EpochGuard::view)
    }

    /// The guard given to [`Self::follow`].
    #[must_use]
    pub fn guard(&self) -> Option<&EpochGuard> {
        self.guard.get()
    }

    /// Reports that the store has lost the entries of its incoming slots in the transition of `view`, and can
    /// restore no more of them. The leader starts the transition again while the warm-up has time left.
    ///
    /// After the switch, it reports the loss of the outgoing slots' entries. A rollback then needs the operator's
    /// confirmation.
    pub fn report_purged(&self, view: &NodeView) {
        if let Some((guard, session)) = self.guard().zip(view.session()) {
            guard.add_warm_up_loss(session, |loss| loss.purged = true);
        }
    }

    /// Reports that the store has left one entry out of a scan or restore in the transition of `view`. The
    /// change's result shows how many were.
    pub fn report_skipped(&self, view: &NodeView) {
        if let Some((guard, session)) = self.guard().zip(view.session()) {
            guard.add_warm_up_loss(session, |loss| loss.skipped_entries += 1);
        }
    }

    /// Reports all entries that the store has dropped in `session`, in place of earlier reports and of
    /// [`Self::report_skipped`]. `rollback` counts those that only a rollback loses. The session may have just ended.
    ///
    /// An `unreadable` entry in `dropped` aborts a planned change, unless the operator accepted that. To be in
    /// time, report it before [`CacheStore::begin_epoch`](super::CacheStore::begin_epoch) next returns.
    pub fn report_drops(&self, session: SessionId, dropped: DropCounts, rollback: DropCounts) {
        let Some(guard) = self.guard() else { return };
        let DropCounts {
            too_large,
            full,
            unreadable,
            unordered,
            untracked,
            purged,
            evicted,
        } = dropped;
        let counts = [
            too_large, full, unreadable, unordered, untracked, purged, evicted,
        ];
        guard.add_warm_up_loss(session, |loss| {
            loss.skipped_entries = counts.into_iter().fold(0, u64::saturating_add);
            (loss.dropped, loss.rollback_dropped) = (Some(dropped), Some(rollback));
        });
    }

    /// Reports the slots whose entries the store has lost, in place of the last report, so that the leader refills
    /// them. Keep them in the report until [`EpochGuard::refill_terms`] names its ID.
    ///
    /// Only a store whose writes need no quorum may call this, because a refill shrinks the replica sets.
    pub fn report_lost(&self, lost: LostSlots) {
        if let Some(guard) = self.guard() {
            (guard.lost_slots()).send_if_modified(|known| known.replace(lost) != *known);
        }
    }

    pub(super) fn replicas(&self) -> MutexGuard<'_, Replicas> {
        self.replicas.lock()
    }

    pub(super) fn terms(&self) -> MutexGuard<'_, BTreeMap<Slot, Epoch>> {
        self.terms.lock()
    }

    /// Applies `change` only once it is synced to the file, if there is one.
    pub(super) fn change(&self, change: impl FnOnce(&mut Replicas)) -> Result<(), StoreError> {
        let mut replicas = self.replicas();
        let Some(path) = &self.path else {
            change(&mut replicas);
            return Ok(());
        };
        let mut next = replicas.clone();
        change(&mut next);
        if next != *replicas {
            write(path, &next).map_err(|error| StoreError::Backend {
                doing: "sync copies.json",
                source: error.into(),
            })?;
            *replicas = next;
        }
        Ok(())
    }
}

/// Reports valid JSON of an unknown shape as a newer format rather than as damage.
fn decode(bytes: &[u8]) -> io::Result<Vec<Row>> {
    if fails_checksum(bytes) {
        let text =
            format!("{FILE} is damaged (wrong checksum); delete it to start with a cold cache");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    serde_json::from_slice(bytes).map_err(|error| {
        if serde_json::from_slice::<serde::de::IgnoredAny>(bytes).is_ok() {
            let text = format!("{FILE} was written by a newer version of Annulus ({error}); keep the directory and start that version or a later one");
            return io::Error::new(io::ErrorKind::Unsupported, text);
        }
        let text = format!("{FILE} is damaged ({error}); delete it to start with a cold cache");
        io::Error::new(io::Error::from(error).kind(), text)
    })
}

fn write(path: &Path, replicas: &Replicas) -> io::Result<()> {
    let rows = replicas.iter().map(|(&(slot, copy), state)| {
        let (role, session) = match copy {
            Copy::Live => (Role::Live, SessionId(0)),
            Copy::Staging(session) => (Role::Staging, session),
            Copy::Retained(session) => (Role::Retained, session),
        };
        Row {
            slot,
            role,
            session,
            attempt: state.attempt,
        }
    });
    let json = with_checksum(serde_json::to_vec(&Vec::from_iter(rows))?);
    let temporary = path.with_extension("new");
    write_atomically(path, &temporary, |file| file.write_all(&json)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(json: &str) -> io::Result<Catalog> {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), json).unwrap();
        Catalog::open(dir.path())
    }

    #[test]
    fn a_file_from_a_newer_version_is_not_reported_as_damaged() {
        for json in [
            r#"[{"slot":1,"role":"live","added":1}]"#,
            r#"[{"slot":1,"role":"added"}]"#,
            r#"{"format":2}"#,
        ] {
            let error = open(json).unwrap_err().to_string();
            assert!(error.contains("newer version"), "{json}: {error}");
        }
    }

    #[test]
    fn a_damaged_file_is_an_error_rather_than_an_empty_catalog() {
        let error = open(r#"[{"slot":1,"#).unwrap_err().to_string();
        assert!(error.contains("damaged"), "{error}");
    }

    #[test]
    fn replicas_survive_a_restart_but_their_completion_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let state = |attempt, complete| State { attempt, complete };
        let replicas = |complete| {
            Replicas::from([
                ((Slot(1), Copy::Live), state(0, false)),
                ((Slot(2), Copy::Staging(SessionId(7))), state(2, complete)),
                ((Slot(2), Copy::Retained(SessionId(5))), state(0, false)),
            ])
        };
        let catalog = Catalog::open(dir.path()).unwrap();
        catalog.change(|held| *held = replicas(true)).unwrap();
        assert_eq!(*catalog.replicas(), replicas(true));
        let reopened = Catalog::open(dir.path()).unwrap();
        assert_eq!(*reopened.replicas(), replicas(false));
        let json = fs::read_to_string(dir.path().join(FILE)).unwrap();
        let row = r#"{"slot":2,"role":"staging","session":7,"attempt":2}"#;
        assert!(json.contains(row), "{json}");
        for damaged in [json.replace('7', "6"), json.replace("live", "mive")] {
            let error = open(&damaged).unwrap_err().to_string();
            assert!(error.contains("damaged"), "{error}");
        }
    }
}
