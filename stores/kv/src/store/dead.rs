//! *Dead ranges:* ranges of row keys in which no record has a value. Lists and exports jump over them, so their cost
//! does not grow with the number of deleted keys.
//!
//! A missing range only costs time, but a wrong one would hide records. So a range is added only by a
//! [survey](super::merge) of committed rows, and every commit cuts its own values out of the ranges before it is applied.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, ControlFlow, Range},
    sync::Arc,
};

use annulus_agent::simulated;
use bytes::Bytes;
use parking_lot::Mutex;
use rpds::RedBlackTreeMapSync;

use super::{
    catalog::AreaId,
    handle::Handle,
    rows::{self, Summary},
};
use crate::engine::{Change, successor};

/// The memory of all ranges. Beyond it, the smaller half is forgotten.
const MAX_BYTES: usize = 4 << 20;
/// What a range takes besides its keys.
const RANGE_OVERHEAD: usize = 200;
const MAX_HINTS: usize = 1_024;

/// Fewer rows are cheaper to step over than to jump over.
pub(super) fn min_rows() -> usize {
    simulated::page_records(64)
}

/// A range, without the start by which it is found.
#[derive(Clone, Debug)]
pub(super) struct Dead {
    pub end: Bytes,
    /// An upper estimate.
    pub rows: u64,
    pub is_stored: bool,
}

/// Disjoint ranges. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Ranges(RedBlackTreeMapSync<Bytes, Dead>);

impl Ranges {
    /// The last range that starts at `key` or before it.
    pub fn last_until(&self, key: &[u8]) -> Option<(&Bytes, &Dead)> {
        let until = (Bound::Unbounded, Bound::Included(key));
        self.0.range::<[u8], _>(until).next_back()
    }

    /// The first range that starts after `key`.
    pub fn first_after(&self, key: &[u8]) -> Option<(&Bytes, &Dead)> {
        let after = (Bound::Excluded(key), Bound::Unbounded);
        self.0.range::<[u8], _>(after).next()
    }

    pub fn containing(&self, key: &[u8]) -> Option<(&Bytes, &Dead)> {
        self.last_until(key).filter(|(_, dead)| key < &dead.end[..])
    }

    pub fn starting_at(&self, start: &[u8]) -> Option<&Dead> {
        self.0.get(start)
    }
}

/// What readers and the writer know of dead ranges.
pub(super) struct DeadRanges {
    /// The ranges, and the first commit for which they hold.
    published: Mutex<(u64, Ranges)>,
    /// The row keys from which a survey may find a range.
    hints: Mutex<BTreeSet<(AreaId, Bytes)>>,
    /// Only the writer locks it.
    pub index: Mutex<Index>,
}

impl DeadRanges {
    /// Reads the stored ranges. If one is unreadable, the others may be outdated, so `summary` gives them all up.
    pub fn load(engine: &Arc<Handle>, summary: &mut Summary) -> Self {
        let (mut index, mut stored) = (Index::default(), Vec::new());
        let table = rows::DEAD_RANGES.start.into()..rows::DEAD_RANGES.end.into();
        let scanned = engine.view().and_then(|view| {
            view.scan(table, |key, row| {
                match rows::parse_dead(summary.dead_basis, key, row) {
                    Some(range) => stored.push(range),
                    None => index.obsolete.push(Bytes::copy_from_slice(key)),
                }
                ControlFlow::Continue(())
            })
        });
        for (Range { start, end }, rows) in stored {
            let is_stored = true;
            index.insert(
                start,
                Dead {
                    end,
                    rows,
                    is_stored,
                },
            );
        }
        index.changed.clear();
        if scanned.is_err() {
            index.clear(summary);
        }
        Self {
            published: Mutex::new((0, index.ranges.clone())),
            hints: Mutex::default(),
            index: Mutex::new(index),
        }
    }

    /// The ranges for a snapshot that was taken before this call, and shows this many `commits`. `None` if ranges were
    /// added since.
    pub fn after(&self, commits: u64) -> Option<Ranges> {
        let (since, ranges) = &*self.published.lock();
        (*since <= commits).then(|| ranges.clone())
    }

    /// Shows readers the ranges of `index`. Call it before the commit that they were cut for.
    pub fn publish(&self, index: &Index) {
        *self.published.lock() = (index.surveyed_at, index.ranges.clone());
    }

    /// Asks for a survey from this row key.
    pub fn hint(&self, id: AreaId, key: &[u8]) {
        let mut hints = self.hints.lock();
        if hints.len() < MAX_HINTS {
            hints.insert((id, Bytes::copy_from_slice(key)));
        }
    }

    pub fn take_hint(&self) -> Option<(AreaId, Bytes)> {
        self.hints.lock().pop_first()
    }

    pub fn needs_survey(&self) -> bool {
        !self.index.lock().unverified.is_empty() || !self.hints.lock().is_empty()
    }
}

/// The writer's ranges, and how they differ from the stored ones.
#[derive(Default)]
pub(super) struct Index {
    ranges: Ranges,
    bytes: usize,
    /// The number of commits at the last survey that added a range.
    pub surveyed_at: u64,
    /// The starts of the ranges that may have too few rows by now.
    pub unverified: BTreeSet<Bytes>,
    /// Keys that were deleted recently, from which a range may grow later.
    pub seeds: BTreeSet<Bytes>,
    /// The starts whose stored row must be written or deleted.
    changed: BTreeSet<Bytes>,
    /// The keys of rows from another basis.
    obsolete: Vec<Bytes>,
}

fn memory(start: &[u8], dead: &Dead) -> usize {
    RANGE_OVERHEAD + start.len() + dead.end.len()
}

impl Index {
    pub fn ranges(&self) -> &Ranges {
        &self.ranges
    }

    /// `dead` must overlap no other range.
    pub fn insert(&mut self, start: Bytes, dead: Dead) {
        self.bytes += memory(&start, &dead);
        self.changed.extend(dead.is_stored.then(|| start.clone()));
        self.ranges.0.insert_mut(start, dead);
    }

    pub fn remove(&mut self, start: &Bytes) -> Option<Dead> {
        let dead = self.ranges.starting_at(start)?.clone();
        self.ranges.0.remove_mut(&start[..]);
        self.bytes -= memory(start, &dead);
        self.unverified.remove(start);
        self.changed.extend(dead.is_stored.then(|| start.clone()));
        Some(dead)
    }

    /// Takes the key of a record with a value out of its range.
    fn cut(&mut self, key: &Bytes) {
        let Some(start) = self.ranges.containing(key).map(|(start, _)| start.clone()) else {
            return;
        };
        let whole = self.remove(&start).expect("it was just found");
        let before = Dead {
            end: key.clone(),
            ..whole
        };
        // An import cuts off many empty parts, so a new one is stored only after it was verified.
        let after = Dead {
            is_stored: false,
            ..whole
        };
        for (start, part) in [(start, before), (successor(key), after)] {
            if start < part.end {
                self.unverified.insert(start.clone());
                self.insert(start, part);
            }
        }
    }

    /// Removes the ranges that start in `keys`.
    pub fn forget(&mut self, keys: &Range<Bytes>) {
        self.remove(&keys.start);
        while let Some((start, _)) = self.ranges.first_after(&keys.start)
            && *start < keys.end
        {
            self.remove(&start.clone());
        }
    }

    /// Gives up all ranges. Call it when the engine has lost rows, because older ones can then reappear.
    pub fn clear(&mut self, summary: &mut Summary) {
        let basis = std::mem::take(&mut summary.dead_basis);
        let mut obsolete = std::mem::take(&mut self.obsolete);
        let starts = self.ranges.0.keys().chain(&self.changed);
        obsolete.extend(starts.map(|start| rows::dead_key(basis, start)));
        *self = Self {
            obsolete,
            ..Self::default()
        };
    }

    /// Has every range counted again, because the engine may have dropped its rows.
    pub fn verify_all(&mut self) {
        self.unverified = self.ranges.0.keys().cloned().collect();
    }

    /// Cuts the values of a commit out of the ranges, and adds the rows that bring the stored ranges up to date. The first
    /// range is stored only if `may_begin`.
    pub fn apply(
        &mut self,
        changes: &mut BTreeMap<Bytes, Option<Bytes>>,
        summary: &mut Summary,
        may_begin: bool,
    ) {
        if !self.ranges.0.is_empty() {
            let records = (
                Bound::Included(rows::RECORDS.start),
                Bound::Excluded(rows::RECORDS.end),
            );
            for (key, row) in changes.range::<[u8], _>(records) {
                if !rows::is_dead(key, row.as_deref()) {
                    self.cut(key);
                }
            }
        }
        self.shrink();
        changes.extend(self.obsolete.drain(..).map(|key| (key, None)));
        let changed = std::mem::take(&mut self.changed);
        if summary.dead_basis == 0 && may_begin && !changed.is_empty() {
            summary.dead_basis = summary.commits;
        }
        if summary.dead_basis != 0 {
            let basis = summary.dead_basis;
            changes.extend(changed.iter().map(|start| self.stored_row(basis, start)));
        }
    }

    fn stored_row(&self, basis: u64, start: &[u8]) -> Change {
        let key = rows::dead_key(basis, start);
        let dead = self.ranges.starting_at(start).filter(|dead| dead.is_stored);
        let row = dead.map(|dead| rows::dead_row(&key, dead.rows, &dead.end));
        (key, row)
    }

    pub fn shrink(&mut self) {
        if self.bytes <= MAX_BYTES {
            return;
        }
        let weigh = |(start, dead): (&Bytes, &Dead)| (dead.is_stored, dead.rows, start.clone());
        let mut by_size: Vec<(bool, u64, Bytes)> = self.ranges.0.iter().map(weigh).collect();
        by_size.sort_unstable();
        for (.., start) in &by_size[..by_size.len() / 2] {
            self.remove(start);
        }
    }
}
