//! Stops a running compaction. lsm-tree has no call for that, but gives up when a compaction filter fails.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use annulus_agent::store::Space;
use fjall::{
    UserKey,
    compaction::filter::{
        CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
    },
};

use crate::{file_system::FileSystem, lock};

/// A compaction measures the disk whenever it has written this many bytes.
const MEASURE_BYTES: usize = 1 << 20;

pub(super) struct Brake {
    dir: PathBuf,
    /// Ends the running compaction.
    pub applied: AtomicBool,
    /// How far the last compaction came.
    pub last_key: Mutex<Option<UserKey>>,
}

impl Brake {
    pub fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            applied: AtomicBool::new(false),
            last_key: Mutex::default(),
        }
    }

    pub fn filters(self: &Arc<Self>) -> impl Factory + use<> {
        Filters(self.clone())
    }

    /// Whether the disk can take `bytes` without becoming so full that the store rejects writes.
    pub fn has_room(&self, bytes: u64) -> bool {
        FileSystem::of(&self.dir)
            .is_none_or(|disk| disk.available >= bytes + Space::floor(disk.total))
    }
}

struct Filters(Arc<Brake>);

impl Factory for Filters {
    fn name(&self) -> &str {
        "brake"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Filter {
            brake: self.0.clone(),
            unmeasured: 0,
            last_key: None,
        })
    }
}

struct Filter {
    brake: Arc<Brake>,
    unmeasured: usize,
    last_key: Option<UserKey>,
}

impl CompactionFilter for Filter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        if self.brake.applied.load(Relaxed) {
            return Err(io::Error::from(io::ErrorKind::Interrupted).into());
        }
        self.last_key = Some(item.key().clone());
        self.unmeasured += item.key().len() + item.value()?.len();
        if self.unmeasured >= MEASURE_BYTES {
            self.unmeasured = 0;
            if !self.brake.has_room(MEASURE_BYTES as u64) {
                return Err(io::Error::from(io::ErrorKind::StorageFull).into());
            }
        }
        Ok(Verdict::Keep)
    }
}

impl Drop for Filter {
    fn drop(&mut self) {
        *lock(&self.brake.last_key) = self.last_key.take();
    }
}
