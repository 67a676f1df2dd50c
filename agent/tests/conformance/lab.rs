//! Opens in-memory stores for the conformance suite, either correct or with one bug.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, atomic::AtomicU64},
};

use annulus_agent::{
    Copy,
    conformance::{Lab, OpenError, Subject},
};
use annulus_ring::{Position, SessionId, Slot};
use bytes::Bytes;

use crate::{broken::Broken, bug::Bug, memory::MemoryStore};

/// The state that survives dropping a store: its replicas and the effects of its bug.
#[derive(Default)]
pub struct Disk {
    pub store: MemoryStore,
    pub distortions: Mutex<Distortions>,
}

/// Wrong results that a bug makes the store return later.
#[derive(Clone, Default)]
pub struct Distortions {
    /// Watermarks that are returned instead of the true ones.
    pub watermarks: BTreeMap<(Slot, Copy), Option<Position>>,
    /// Staging replicas that have lost their completion marker.
    pub unmarked: BTreeSet<(Slot, SessionId)>,
    /// Values that are returned instead of the newest ones.
    pub values: BTreeMap<(Slot, Bytes), Option<Bytes>>,
    /// Replicas in which a record arrived after a newer one.
    pub disordered: BTreeSet<(Slot, Copy)>,
    /// Replicas whose watermark a crash loses.
    pub unsynced: Vec<(Slot, Copy)>,
    /// Whether the owner's sequence numbers restart at 0.
    pub restarted: bool,
}

/// Keeps one in-memory store per directory.
#[derive(Default)]
pub struct MemoryLab {
    bug: Option<Bug>,
    unstoppable: bool,
    opted_out: bool,
    disks: Mutex<BTreeMap<PathBuf, Arc<Disk>>>,
}

impl MemoryLab {
    pub fn with(bug: Bug) -> Self {
        Self {
            bug: Some(bug),
            ..Self::default()
        }
    }

    /// A lab whose stores declare no support for repartitioning and collection.
    pub fn opted_out(bug: Bug) -> Self {
        Self {
            opted_out: true,
            ..Self::with(bug)
        }
    }

    /// A lab that cannot interrupt a store call.
    pub fn unstoppable() -> Self {
        Self {
            unstoppable: true,
            ..Self::default()
        }
    }

    fn disk(&self, dir: &Path) -> Arc<Disk> {
        let mut disks = self.disks.lock().unwrap();
        disks.entry(dir.to_owned()).or_default().clone()
    }

    fn broken(&self, dir: &Path, writes: u64) -> Broken {
        Broken {
            bug: self.bug,
            opts_in: !self.opted_out,
            disk: self.disk(dir),
            writes: AtomicU64::new(writes),
            deferred: Mutex::default(),
        }
    }
}

impl Lab for MemoryLab {
    fn open(&self, dir: &Path) -> Result<Box<dyn Subject>, OpenError> {
        Ok(Box::new(self.broken(dir, u64::MAX)))
    }

    fn crash(&self, store: Box<dyn Subject>, dir: &Path) -> Result<Box<dyn Subject>, OpenError> {
        let disk = self.disk(dir);
        let holdings = store.holdings()?;
        let mut distortions = disk.distortions.lock().unwrap();
        if self.bug == Some(Bug::ForgetsTheMarker) {
            let staging = holdings.into_iter().filter_map(|one| match one.copy {
                Copy::Staging(session) => Some((one.slot, session)),
                Copy::Live | Copy::Retained(_) => None,
            });
            distortions.unmarked.extend(staging);
        }
        for replica in std::mem::take(&mut distortions.unsynced) {
            distortions.watermarks.insert(replica, None);
        }
        distortions.restarted = self.bug == Some(Bug::AssignsPositionsAnew);
        drop(distortions);
        drop(store);
        self.open(dir)
    }

    fn fork(&self, from: &Path, to: &Path) -> Result<(), OpenError> {
        let from = self.disk(from);
        let disk = Disk {
            store: from.store.image(),
            distortions: Mutex::new(from.distortions.lock().unwrap().clone()),
        };
        self.disks
            .lock()
            .unwrap()
            .insert(to.to_owned(), Arc::new(disk));
        Ok(())
    }

    fn open_failing(&self, dir: &Path, writes: u64) -> Option<Result<Box<dyn Subject>, OpenError>> {
        (!self.unstoppable).then(|| Ok(Box::new(self.broken(dir, writes)) as Box<dyn Subject>))
    }
}
