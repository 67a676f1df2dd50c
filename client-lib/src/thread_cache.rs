//! Each thread's references to the tables that it used last, which spare a lookup any atomic write.
//!
//! A thread cannot release another thread's reference without such a write on the lookup path, so an idle
//! thread keeps its tables. [`ENTRIES`] bounds their number.

use std::{
    cell::Cell,
    fmt,
    mem::ManuallyDrop,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use annulus_ring::Lookup;
use parking_lot::{Mutex, MutexGuard};

use crate::published::Published;

/// The number of tables that a thread can keep. With more clients, some share an entry and evict each
/// other's tables.
const ENTRIES: usize = 64;

/// The number of live clients that use each entry.
static CLIENTS: Mutex<[usize; ENTRIES]> = Mutex::new([0; ENTRIES]);
/// The number of clients dropped so far.
static DROPPED: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// Has no destructor, because every access would check whether it has run. [`Sweeper`] empties it.
    static TABLES: ManuallyDrop<[Cell<Option<Arc<Lookup>>>; ENTRIES]> =
        const { ManuallyDrop::new([const { Cell::new(None) }; ENTRIES]) };
    static SWEEPER: Sweeper = const { Sweeper { dropped: Cell::new(0) } };
}

/// One client's use of an entry in every thread. The client's clones share it.
#[derive(Debug)]
pub(crate) struct Claim {
    entry: usize,
}

impl Claim {
    /// Claims the first of the least used entries.
    pub(crate) fn new() -> Self {
        let mut clients = clients();
        let entry = (0..ENTRIES).min_by_key(|at| clients[*at]).unwrap_or(0);
        clients[entry] += 1;
        Self { entry }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        clients()[self.entry] -= 1;
        DROPPED.fetch_add(1, Ordering::Relaxed);
        TABLES.with(|tables| tables[self.entry].set(None));
    }
}

/// Reads one client's table through the calling thread's entry.
#[derive(Clone)]
pub(crate) struct ThreadCache {
    published: Arc<Published>,
    entry: usize,
}

impl ThreadCache {
    pub(crate) fn new(published: Arc<Published>, claim: &Claim) -> Self {
        let entry = claim.entry;
        Self { published, entry }
    }

    /// Calls `read` with the current table, or returns `None` if there is none.
    ///
    /// The table is out of its entry while `read` runs. A nested call therefore loads its own, and a panic
    /// releases it.
    #[inline(always)]
    pub(crate) fn with<T>(&self, read: impl FnOnce(&Lookup) -> T) -> Option<T> {
        // The remainder only removes the bounds check.
        let entry = self.entry % ENTRIES;
        let (table, keep) = match TABLES.with(|tables| tables[entry].take()) {
            // This check also rejects the table of another client that uses the same entry.
            Some(table) if self.published.is_current(&table) => (table, true),
            stale => self.reload(stale)?,
        };
        let result = read(&table);
        if keep {
            TABLES.with(|tables| tables[entry].set(Some(table)));
        }
        Some(result)
    }

    /// Returns the current table, and whether this thread may keep it.
    #[cold]
    #[inline(never)]
    fn reload(&self, stale: Option<Arc<Lookup>>) -> Option<(Arc<Lookup>, bool)> {
        drop(stale);
        // Fails in an exiting thread whose sweeper is gone. A table kept then would leak.
        let has_sweeper = SWEEPER.try_with(Sweeper::sweep).is_ok();
        Some((self.published.load_full()?, has_sweeper))
    }
}

impl fmt::Debug for ThreadCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ThreadCache").finish_non_exhaustive()
    }
}

/// Releases one thread's tables after a client was dropped, and when the thread exits.
struct Sweeper {
    /// The value of [`DROPPED`] at the last sweep.
    dropped: Cell<usize>,
}

impl Sweeper {
    /// An entry does not record its client, so all are released. Live clients reload theirs.
    fn sweep(&self) {
        let dropped = DROPPED.load(Ordering::Relaxed);
        if self.dropped.replace(dropped) != dropped {
            release_all();
        }
    }
}

impl Drop for Sweeper {
    fn drop(&mut self) {
        release_all();
    }
}

fn release_all() {
    TABLES.with(|tables| tables.iter().for_each(|table| table.set(None)));
}

fn clients() -> MutexGuard<'static, [usize; ENTRIES]> {
    CLIENTS.lock()
}
