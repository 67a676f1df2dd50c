//! Reads the tree at one point in time. The tree's own scan uses no filters and hides deleted keys, so lookups and
//! [`Snapshot::entries`] read its layers directly.

use std::{
    ops::{ControlFlow, Deref, Range},
    sync::{Arc, Weak},
};

use bytes::Bytes;
use fjall::{AbstractTree, Keyspace, SeqNo};
use lsm_tree::{
    InternalValue, Memtable, Table, UserKey, ValueType, merge::Merger,
    table::filter::standard_bloom::Builder as Bloom,
};
use parking_lot::Mutex;

use super::{read_error, salvage::Reports};
use crate::engine::{EntryVisitor, Result, Snapshot, Visitor, first_value, successor};

/// A seek is cheaper than stepping over more old versions of one key.
const MAX_OLD_VERSIONS: usize = 64;

type Rows<'a> = Box<dyn Iterator<Item = lsm_tree::Result<InternalValue>> + 'a>;
/// A closure, because lsm-tree does not export the type of the version that it holds.
type Scan = Box<dyn Fn(Range<&[u8]>) -> Rows<'static> + Send + Sync>;
/// Tables with disjoint keys, in ascending order.
type Run = Arc<dyn Deref<Target = [Table]> + Send + Sync>;

/// Holds the memtables and tables of one moment. fjall's snapshot would hold all later ones too.
pub(super) struct TreeSnapshot {
    pub seqno: SeqNo,
    pub layers: Option<Layers>,
    pub scan: Scan,
    pub reports: Reports,
}

/// The parts of the tree, newest first.
pub(super) struct Layers {
    memtables: Vec<Arc<Memtable>>,
    runs: Vec<Run>,
}

impl Layers {
    /// `None` until the memtables that recovery has sealed are flushed, because the tree does not show them.
    pub fn of(
        rows: &Keyspace,
        active: &Arc<Memtable>,
        sealed: &Mutex<Weak<Memtable>>,
    ) -> Option<Self> {
        // Rows move in the order in which the layers are taken, so none is missed.
        let mut memtables = vec![active.clone()];
        if rows.sealed_memtable_count() > 0 {
            memtables.push(sealed.lock().upgrade()?);
        }
        let version = rows.tree.current_version();
        let runs = version.iter_levels().flat_map(|level| level.iter());
        let runs = runs.map(|run| run.clone() as Run).collect();
        Some(Self { memtables, runs })
    }

    fn get(&self, key: &[u8], seqno: SeqNo) -> lsm_tree::Result<Option<InternalValue>> {
        let mut memtables = self.memtables.iter();
        if let Some(row) = memtables.find_map(|memtable| memtable.get(key, seqno)) {
            return Ok(Some(row));
        }
        let hash = Bloom::get_hash(key);
        self.runs
            .iter()
            .filter_map(|run| tables_from(run, key).first())
            .filter(|table| &table.metadata.key_range.min()[..] <= key)
            .find_map(|table| table.get(key, seqno, hash).transpose())
            .transpose()
    }

    /// Every version of the keys in `range`, by key and then newest first.
    fn versions<'a>(&'a self, range: Range<&'a [u8]>) -> Merger<Rows<'a>> {
        let bound = |key: &[u8]| {
            InternalValue::from_components(key, &[][..], SeqNo::MAX, ValueType::Value).key
        };
        let mut sources: Vec<Rows<'a>> = Vec::new();
        for memtable in &self.memtables {
            let entries = memtable.items.range(bound(range.start)..bound(range.end));
            sources.push(Box::new(entries.map(|entry| {
                let (key, value) = (entry.key().clone(), entry.value().clone());
                Ok(InternalValue { key, value })
            })));
        }
        for run in &self.runs {
            let keys = UserKey::from(range.start)..UserKey::from(range.end);
            let tables = tables_from(run, range.start)
                .iter()
                .take_while(move |table| &table.metadata.key_range.min()[..] < range.end);
            sources.push(Box::new(
                tables.flat_map(move |table| table.range(keys.clone())),
            ));
        }
        Merger::new(sources)
    }
}

/// The tables of a run that have keys from `key` on.
fn tables_from<'a>(run: &'a Run, key: &[u8]) -> &'a [Table] {
    &run[run.partition_point(|table| &table.metadata.key_range.max()[..] < key)..]
}

impl Snapshot for TreeSnapshot {
    fn range(&self, range: Range<&[u8]>, visit: &mut Visitor<'_>) -> Result<()> {
        for row in (self.scan)(range.clone()) {
            let row = self.reports.note(range.clone(), row.map_err(read_error))?;
            if visit(&row.key.user_key, &row.value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn entries(&self, range: Range<&[u8]>, visit: &mut EntryVisitor<'_>) -> Result<()> {
        let Some(layers) = &self.layers else {
            return self.range(range, &mut |key, value| visit(key, Some(value)));
        };
        let mut next = Some(Bytes::copy_from_slice(range.start));
        while let Some(from) = next.take().filter(|from| &from[..] < range.end) {
            let (mut last, mut old_versions) = (None, 0);
            for row in layers.versions(&from[..]..range.end) {
                let row = self.reports.note(range.clone(), row.map_err(read_error))?;
                if last.as_ref() == Some(&row.key.user_key) {
                    old_versions += 1;
                    if old_versions > MAX_OLD_VERSIONS {
                        next = Some(successor(&row.key.user_key));
                        break;
                    }
                } else if row.key.seqno < self.seqno {
                    let value = (!row.is_tombstone()).then_some(&row.value[..]);
                    if let ControlFlow::Break(()) = visit(&row.key.user_key, value) {
                        break;
                    }
                    (last, old_versions) = (Some(row.key.user_key), 0);
                }
            }
        }
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let Some(layers) = &self.layers else {
            return first_value(self, key);
        };
        let row = layers.get(key, self.seqno).map_err(read_error);
        let row = self.reports.note(key..key, row)?;
        let row = row.filter(|row| !row.is_tombstone());
        Ok(row.map(|row| Bytes::copy_from_slice(&row.value)))
    }
}
