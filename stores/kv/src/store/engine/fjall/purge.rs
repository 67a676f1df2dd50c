//! Returns the space of overwritten and deleted rows that merges do not reach, one table at a time.
//!
//! A merge needs room for all tables that a few deletes span. A *purge* instead copies the live rows of a
//! single table, so it needs room for one table at most, and can pause between any two.

use std::path::Path;

use fjall::{AbstractTree, Keyspace, SeqNo};
use lsm_tree::{InternalValue, Table, TableId, table::filter::standard_bloom::Builder};

use super::{read_error, replacement::Draft, room::Gauge};
use crate::engine::Result;

/// The assumed bytes in a table for each row, besides its key and value.
const ROW_BYTES: u64 = 8;

/// The tables of a tree, oldest file first. A purge that begins again thus reaches its copies last.
pub(super) fn queue(rows: &Keyspace) -> Vec<TableId> {
    let version = rows.tree.current_version();
    let mut tables = Vec::from_iter(version.iter_tables());
    tables.sort_by_key(|table| table.metadata.created_at);
    tables.into_iter().map(Table::id).collect()
}

/// Which rows of a table are still needed.
pub(super) struct Census {
    table: Table,
    is_live: Vec<bool>,
    pub live_bytes: u64,
    pub dead_bytes: u64,
}

impl Census {
    /// `None` if the table has left the tree. No merge may run meanwhile.
    pub fn take(rows: &Keyspace, id: TableId, gauge: &Gauge) -> Result<Option<Self>> {
        let version = rows.tree.current_version();
        let mut older = version.iter_tables().skip_while(|table| table.id() != id);
        let Some(table) = older.next().cloned() else {
            return Ok(None);
        };
        let keys = &table.metadata.key_range;
        let older = older.filter(|other| other.metadata.key_range.overlaps_with_key_range(keys));
        let older = Older::new(older);
        // fjall replays the journal from the highest number in any table, so one row must keep it.
        let mut newest = rows.tree.get_highest_persisted_seqno();
        let (mut is_live, mut bytes, mut previous) = (Vec::new(), [0, 0], None);
        for row in table.scan().map_err(read_error)? {
            gauge.check_running()?;
            let row = row.map_err(read_error)?;
            let key = &row.key.user_key;
            let is_needed = if newest.take_if(|seqno| *seqno == row.key.seqno).is_some() {
                true
            } else if previous.as_ref() == Some(key) {
                false
            } else if row.is_tombstone() {
                older.have(key)?
            } else {
                let current = rows.tree.get_internal_entry(key, SeqNo::MAX);
                (current.map_err(read_error)?).is_some_and(|found| found.key.seqno <= row.key.seqno)
            };
            bytes[usize::from(is_needed)] += (key.len() + row.value.len()) as u64 + ROW_BYTES;
            is_live.push(is_needed);
            previous = Some(row.key.user_key);
        }
        // Tables compress their keys, so only the proportion counts.
        let size = table.metadata.file_size;
        let dead_bytes = (size as f64 * bytes[0] as f64 / (bytes[0] + bytes[1]) as f64) as u64;
        Ok(Some(Self {
            table,
            is_live,
            live_bytes: size.saturating_sub(dead_bytes),
            dead_bytes,
        }))
    }

    /// Copies the live rows. The commits that replaced the others must be synced before the copy is accepted.
    pub fn copy(self, dir: &Path, gauge: &Gauge) -> Result<Draft> {
        Draft::write(&self.table, dir, |write| {
            let is_empty = !self.is_live.contains(&true);
            for (row, is_live) in self.table.scan().map_err(read_error)?.zip(self.is_live) {
                gauge.check_running()?;
                let row = row.map_err(read_error)?;
                if is_empty {
                    // A table cannot be empty. This key has a newer row, or is deleted anyway.
                    let (key, seqno) = (row.key.user_key, row.key.seqno);
                    return write(InternalValue::new_tombstone(key, seqno));
                }
                if is_live {
                    write(row)?;
                }
            }
            Ok(())
        })
    }
}

/// Tables in sorted, disjoint runs.
struct Older<'a>(Vec<Vec<&'a Table>>);

impl<'a> Older<'a> {
    fn new(tables: impl Iterator<Item = &'a Table>) -> Self {
        let tables = Vec::from_iter(tables);
        let follows =
            |a: &&Table, b: &&Table| a.metadata.key_range.max() < b.metadata.key_range.min();
        Self(tables.chunk_by(follows).map(<[_]>::to_vec).collect())
    }

    /// Whether any of the tables has a row of `key`.
    fn have(&self, key: &[u8]) -> Result<bool> {
        for run in &self.0 {
            let at = run.partition_point(|table| &table.metadata.key_range.max()[..] < key);
            let table = run
                .get(at)
                .filter(|table| table.metadata.key_range.contains_key(key));
            let row = table.map(|table| table.get(key, SeqNo::MAX, Builder::get_hash(key)));
            if row.transpose().map_err(read_error)?.flatten().is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Flushes each group of puts and deletes to a table. Returns which rows of each table are needed.
    fn needed(tables: &[&[(&str, Option<&str>)]]) -> Vec<Vec<bool>> {
        let dir = tempfile::tempdir().unwrap();
        let database = fjall::Database::builder(dir.path()).open().unwrap();
        let rows = database.keyspace("rows", super::super::options).unwrap();
        for table in tables {
            for (key, value) in *table {
                match value {
                    Some(value) => rows.insert(*key, *value).unwrap(),
                    None => rows.remove(*key).unwrap(),
                }
            }
            rows.rotate_memtable_and_wait().unwrap();
        }
        let gauge = Gauge::new(dir.path());
        let census = |id| Census::take(&rows, id, &gauge).unwrap().unwrap().is_live;
        queue(&rows).into_iter().map(census).collect()
    }

    #[test]
    fn a_tombstone_is_needed_only_while_an_older_table_has_its_key() {
        let found = needed(&[
            &[("a", Some("1")), ("c", Some("1"))],
            &[("a", None), ("b", None), ("d", Some("1"))],
        ]);
        assert_eq!(found, [vec![false, true], vec![true, false, true]]);
    }

    #[test]
    fn the_row_with_the_highest_sequence_number_is_always_needed() {
        let found = needed(&[&[("a", Some("1")), ("b", None), ("c", None)]]);
        assert_eq!(found, [[true, false, true]]);
    }
}
