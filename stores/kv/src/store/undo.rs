//! An undo log of how recent writes changed each live replica's digest. The digest at an earlier cut is
//! the current one with the later writes undone.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use annulus_agent::digest::{RecordHash, Sum};
use annulus_ring::Position;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::catalog::AreaId;

/// The limit on logged writes per replica: one second's worth at 2,000 writes per second.
const MAX_ENTRIES_PER_AREA: usize = 2_048;
/// The limit on logged writes across all replicas, about 30 MB. Beyond it the log is cleared, so
/// requests for digests at earlier cuts fail and are retried.
const MAX_ENTRIES: usize = 262_144;
/// Older entries are dropped. An incoming replica asks for a digest soon after computing its own.
const MAX_AGE: Duration = Duration::from_secs(30);

/// The record hashes that one write added to and removed from the digest. Both are `None` if the key
/// already had a newer record.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Delta {
    pub added: Option<RecordHash>,
    pub removed: Option<RecordHash>,
}

/// One entry of the undo log.
struct Change {
    at: Position,
    delta: Delta,
    written: Instant,
}

/// The undo log of one replica, ordered by position.
struct AreaLog {
    /// Every write above this position is in `changes`.
    since: Position,
    changes: VecDeque<Change>,
}

impl AreaLog {
    fn note(&mut self, floor: Position, deltas: Vec<(Position, Delta)>) {
        if self.since < floor {
            self.since = floor;
            self.changes.retain(|change| floor < change.at);
        }
        let written = Instant::now();
        for (at, delta) in deltas {
            if at <= self.since {
                continue;
            }
            // This usually appends, because writes mostly arrive in position order.
            let place = self.changes.partition_point(|change| change.at < at);
            self.changes.insert(place, Change { at, delta, written });
        }
        while let Some(oldest) = self.changes.front()
            && (self.changes.len() > MAX_ENTRIES_PER_AREA || written - oldest.written > MAX_AGE)
        {
            self.since = self.since.max(oldest.at);
            self.changes.pop_front();
        }
    }
}

/// The undo entries of one transaction for one live replica.
pub(super) struct Noted {
    pub area: AreaId,
    /// The watermark before the transaction. A newly created log starts at this position.
    pub start: Position,
    /// The oldest cut whose digest can still be computed, after a repair or a new ownership term made the
    /// watermark jump. Zero if the watermark advanced write by write.
    pub floor: Position,
    /// Each write's change to the digest, in order of arrival.
    pub deltas: Vec<(Position, Delta)>,
}

/// The undo logs of all live replicas.
#[derive(Default)]
pub(super) struct Undo {
    logs: Mutex<AreaLogs>,
}

#[derive(Default)]
struct AreaLogs {
    by_area: HashMap<AreaId, AreaLog>,
    /// The total number of entries in all logs.
    count: usize,
}

impl Undo {
    /// Logs a transaction's writes to one replica. Call it before the commit, so that a reader that sees
    /// a write also finds its entry. Other readers skip the entry, which is above their watermark.
    pub fn note(&self, noted: Noted) {
        let mut logs = self.logs.lock();
        if logs.count > MAX_ENTRIES {
            *logs = AreaLogs::default();
        }
        let AreaLogs { by_area, count } = &mut *logs;
        let fresh = || AreaLog {
            since: noted.start,
            changes: VecDeque::new(),
        };
        let log = by_area.entry(noted.area).or_insert_with(fresh);
        *count -= log.changes.len();
        log.note(noted.floor, noted.deltas);
        *count += log.changes.len();
    }

    /// Turns `sum` from the digest at `held` into the one at `cut`, by undoing the later writes.
    ///
    /// # Errors
    /// The oldest available cut, if `cut` is older. `sum` is then unchanged.
    pub fn take_out(
        &self,
        area: AreaId,
        cut: Position,
        held: Position,
        sum: &mut Sum,
    ) -> Result<(), Position> {
        if cut == held {
            return Ok(());
        }
        let logs = self.logs.lock();
        let log = logs.by_area.get(&area).ok_or(held)?;
        if cut < log.since {
            return Err(log.since);
        }
        for change in log
            .changes
            .iter()
            .filter(|change| cut < change.at && change.at <= held)
        {
            let Delta { added, removed } = change.delta;
            added.into_iter().for_each(|hash| sum.remove(hash));
            removed.into_iter().for_each(|hash| sum.add(hash));
        }
        Ok(())
    }

    /// Drops the log of a replica that is no longer live.
    pub fn forget(&self, area: AreaId) {
        let mut logs = self.logs.lock();
        if let Some(log) = logs.by_area.remove(&area) {
            logs.count -= log.changes.len();
        }
    }
}
