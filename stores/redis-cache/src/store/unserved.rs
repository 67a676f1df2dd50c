//! Counts the keys in slots that a member does not hold.
//!
//! Up to 0.6.0, a ring could be bootstrapped without consent on several servers that held keys. A server deletes those
//! that it does not serve when it receives their slots.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use annulus_agent::{NodeView, RangeStore as _};
use annulus_ring::Epoch;
use tracing::{debug, warn};

use super::RedisStore;

/// Exists once no count is needed: the server had no such key, or entered its ring with the operator's consent.
const FILE: &str = "no-unserved-keys";
/// How long one call scans.
const CALL_TIME: Duration = Duration::from_millis(100);
/// The pause between two scans within one epoch.
const INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Unserved {
    path: PathBuf,
    is_needed: bool,
    /// The result of the last complete scan.
    count: u64,
    scan: Scan,
}

#[derive(Debug, Default)]
struct Scan {
    epoch: Epoch,
    cursor: u64,
    found: u64,
    ended: Option<Instant>,
}

impl Unserved {
    /// `has_served` is whether the directory has fenced a server before.
    pub(super) fn open(dir: &Path, has_served: bool) -> Self {
        let path = dir.join(FILE);
        let mut unserved = Self {
            is_needed: !path.exists(),
            path,
            count: 0,
            scan: Scan::default(),
        };
        if !has_served {
            unserved.finish();
        }
        unserved
    }

    fn finish(&mut self) {
        self.is_needed = false;
        // Without the file, the next agent only counts again.
        if let Err(error) = fs::write(&self.path, "") {
            debug!(%error, path = %self.path.display());
        }
    }
}

impl RedisStore {
    /// Scans some more keys if the ring is at rest, and returns the count so far. Blocks.
    pub(super) fn unserved_keys(&self) -> u64 {
        let mut unserved = self.inner.unserved.lock();
        let is_at_rest = |view: &NodeView| view.own.is_some() && view.session().is_none();
        if unserved.is_needed
            && let Some(view) = self.inner.catalog.view()
            && is_at_rest(&view)
        {
            // `health` reports an unreachable server, and the next call goes on from the cursor.
            self.scan_unserved(&mut unserved, &view);
        }
        unserved.count.max(unserved.scan.found)
    }

    fn scan_unserved(&self, unserved: &mut Unserved, view: &NodeView) -> Option<()> {
        let (scan, epoch) = (&mut unserved.scan, view.epoch());
        if scan.epoch != epoch || scan.ended.is_some_and(|at| at.elapsed() >= INTERVAL) {
            *scan = Scan {
                epoch,
                ..Scan::default()
            };
        }
        // The keys of slots that have moved away remain until their retention and their purge have ended.
        let held: BTreeSet<_> = self
            .holdings()
            .ok()?
            .iter()
            .map(|holding| holding.slot)
            .collect();
        if scan.ended.is_some() || self.inner.purging.try_write().is_none() {
            return None;
        }
        let own = view.own?;
        let is_unserved = |key: &&Vec<u8>| {
            view.slot(key)
                .is_some_and(|slot| !held.contains(&slot) && !view.sets(slot).old.contains(&own))
        };
        let began = Instant::now();
        while scan.ended.is_none() {
            if began.elapsed() >= CALL_TIME {
                return None;
            }
            let (next, keys) = self
                .inner
                .bulk
                .run(|server| server.scan(scan.cursor))
                .ok()?;
            scan.found += keys.iter().filter(is_unserved).count() as u64;
            (scan.cursor, scan.ended) = (next, (next == 0).then(Instant::now));
        }
        let count = scan.found;
        if count == 0 {
            unserved.finish();
        } else if count != unserved.count {
            warn!(
                count,
                "the server holds keys that the ring does not serve, and deletes them if it receives their slots"
            );
        }
        unserved.count = count;
        Some(())
    }
}
