//! The marks that reveal a restored directory.
//!
//! A directory's *mark* is a counter that rises every second, and by a random jump at each start. The
//! node sends its peers only marks that are durable, so every mark that a peer holds is one that the
//! directory has had. If the directory is restored from an earlier copy, a peer's mark is instead above
//! the counter, or inside the jump made when the copy started.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use annulus_ring::{Epoch, Generation, Incarnation, NodeId};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::{
    Identity, IdentityError,
    disk::Disk,
    integrity::{DamageRecord, ScrubProgress},
    io_error,
    positions::StorePositions,
    resume::ResumeRecord,
};
use crate::types::{simulated, slot_set::SlotSet};

const FILE: &str = "marks";
/// The bounds of the random jump at a start. Two starts from one copy practically never overlap.
const JUMP: (u64, u64) = (1 << 24, 1 << 36);
/// How many recent jumps are remembered.
const JUMPS: usize = 64;

/// The contents of the file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Marks {
    own: u64,
    /// The marks on either side of each recent jump.
    jumps: Vec<(u64, u64)>,
    /// The highest mark that each peer has sent to this node.
    pub peers: BTreeMap<NodeId, (Incarnation, u64)>,
    /// Replicas that are damaged or were restored from an older copy, and are not yet repaired.
    pub old: SlotSet,
    /// Whether `old` holds only replicas that this node found faulty itself, and so is no verdict on the directory.
    #[serde(default)]
    pub is_old_in_part: bool,
    #[serde(default)]
    pub damage: DamageRecord,
    #[serde(default)]
    pub scrub: ScrubProgress,
    #[serde(default)]
    pub resume: ResumeRecord,
    #[serde(default)]
    pub store: StorePositions,
    /// Whether an agent that repairs a cache's replicas has run on this directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub repairs_cache: bool,
    /// Whether a mark has shown that this cache's directory was restored, and its store has yet to be emptied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_restored_cache: bool,
    /// Whether each replica has matched its owner's since 0.7.0 or earlier last ran on this directory. Those releases
    /// drop the field when they save the marks, so a second upgrade compares again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_compared_replicas: bool,
    /// Whether a leader has said that every member has done so since the last such release left the cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ring_compared: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    used_view: Option<UsedView>,
}

/// A view that the node has acted on, but may have neither saved nor acknowledged.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct UsedView {
    /// The data-directory ID, because the marks outlast the data that was written under the view.
    #[serde(with = "super::hex128")]
    birth: u128,
    order: (Generation, Epoch),
}

impl Marks {
    /// Records that the node is about to act on a view that the view file alone may not prove.
    pub(crate) fn use_view(&mut self, known: &Identity, order: (Generation, Epoch)) {
        if let Some(oldest) = &mut self.resume.oldest_view {
            *oldest = order.max(*oldest);
        }
        self.used_view = Some(UsedView {
            birth: known.birth,
            order: order.max(self.newest_used_view(known)),
        });
    }

    /// The newest view that was acknowledged, or passed to [`Self::use_view`].
    pub(crate) fn newest_used_view(&self, known: &Identity) -> (Generation, Epoch) {
        let acknowledged = (known.generation, known.adopted);
        // Without a cluster ID, any cluster would take the view for lost history of its own.
        let is_own = |used: &UsedView| used.birth == known.birth && known.cluster_id.is_some();
        (self.used_view.filter(is_own)).map_or(acknowledged, |used| used.order.max(acknowledged))
    }

    fn start(&mut self) {
        let before = self.own;
        let jump = JUMP.0 + simulated::unique() as u64 % (JUMP.1 - JUMP.0);
        self.own = before.saturating_add(jump);
        self.jumps.push((before, self.own));
        self.jumps.drain(..self.jumps.len().saturating_sub(JUMPS));
    }

    /// Whether this directory has had the mark that a peer holds for it.
    pub(crate) fn accounts_for(&self, mark: u64) -> bool {
        let skipped = |(before, after): &(u64, u64)| *before < mark && mark < *after;
        mark <= self.own && !self.jumps.iter().any(skipped)
    }

    /// Raises the counter far above a peer's `mark`, so that other peers' marks from before the restore
    /// do not flag the directory again.
    pub(crate) fn cover(&mut self, mark: u64) {
        self.own = self.own.max(mark).saturating_add(16 * JUMP.1);
        self.jumps.clear();
    }
}

#[derive(Debug)]
pub(crate) struct MarkFile {
    path: PathBuf,
    marks: Mutex<Marks>,
    /// Has its own lock, so that a hanging sync does not block readers of `marks`.
    disk: Mutex<Option<Disk>>,
}

impl MarkFile {
    /// Reads the file and applies this start's jump in memory. Without an intact file, every mark that a
    /// peer holds shows the directory to be old.
    pub(crate) fn open(dir: &Path) -> Result<Self, IdentityError> {
        let path = dir.join(FILE);
        let found = match Disk::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            found => {
                let found = found.map_err(io_error("read", &path))?;
                let read = found.and_then(|bytes| {
                    Some((serde_json::from_slice(&bytes.record).ok()?, bytes.disk))
                });
                if read.is_none() {
                    warn!(path = %path.display(), "the marks are damaged; replicas will be verified");
                }
                read
            }
        };
        let (marks, disk): (Option<Marks>, _) = found.unzip();
        let mut marks = marks.unwrap_or_default();
        marks.start();
        Ok(Self {
            path,
            marks: Mutex::new(marks),
            disk: Mutex::new(disk),
        })
    }

    /// The marks in memory. Changes become durable with the next [`Self::advance`].
    pub(crate) fn get(&self) -> MutexGuard<'_, Marks> {
        self.marks.lock()
    }

    /// Raises the mark and syncs the file. Returns the mark, which may now be sent to peers. Blocks.
    pub(crate) fn advance(&self) -> Result<u64, IdentityError> {
        let mut disk = self.disk.lock();
        let marks = {
            let mut marks = self.get();
            marks.own = marks.own.saturating_add(1);
            marks.clone()
        };
        let record = serde_json::to_vec(&marks).map_err(io::Error::other);
        let written = record.and_then(|record| match &mut *disk {
            Some(disk) => disk.replace(&record),
            None => Disk::create(&self.path, &record).map(|new| *disk = Some(new)),
        });
        written.map_err(io_error("write", &self.path))?;
        Ok(marks.own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one run of a node on `dir`: advances the mark three times and returns the last value.
    fn run(dir: &Path) -> u64 {
        let file = MarkFile::open(dir).unwrap();
        (0..3).map(|_| file.advance().unwrap()).max().unwrap()
    }

    fn accounts_for(dir: &Path, mark: u64) -> bool {
        MarkFile::open(dir).unwrap().get().accounts_for(mark)
    }

    #[test]
    fn a_directory_recognizes_its_own_marks_after_many_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let marks = Vec::from_iter((0..JUMPS + 5).map(|_| run(dir.path())));
        assert!(marks.iter().all(|mark| accounts_for(dir.path(), *mark)));
    }

    #[test]
    fn a_used_view_outlasts_a_rejection_but_not_the_data() {
        let mut known = Identity::new("r".parse().unwrap(), "a".parse().unwrap());
        let (mut marks, used) = (Marks::default(), (Generation(1), Epoch(7)));
        marks.use_view(&known, used);
        assert_eq!(marks.newest_used_view(&known).1, Epoch(0));
        known.cluster_id = Some(annulus_ring::ClusterId(1));
        marks.resume.oldest_view = None;
        assert_eq!(marks.newest_used_view(&known), used);
        known.be_reborn();
        assert_eq!(marks.newest_used_view(&known).1, Epoch(0));
    }

    #[test]
    fn a_restored_directory_never_recognizes_marks_issued_after_the_backup() {
        let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let file = MarkFile::open(dir.path()).unwrap();
        let before = file.advance().unwrap();
        std::fs::copy(dir.path().join(FILE), copy.path().join(FILE)).unwrap();
        let later = [file.advance().unwrap(), run(dir.path())];
        for _ in 0..5 {
            assert!(accounts_for(copy.path(), before));
            assert!(!later.iter().any(|mark| accounts_for(copy.path(), *mark)));
            run(copy.path());
        }
    }
}
