//! Keeps a deletion away from rows that came with a partition. Attaching one fires no trigger, and can commit after
//! the move's last verification.
//!
//! `install` refuses a new partition that has such rows, and no task runs without it. A partition that is attached
//! again needs no `install`, so the source also records in `completed_by` which attachments its move has copied.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    records::{FENCED, RETAINED, Records, STAGED},
    session::{Session, USE_INDEXES, array, block, update},
};
use crate::{
    Error,
    catalog::{Leaf, Table},
    install::UNCOPIED_ROWS_FIX,
    quote::literal,
};

/// The SQLSTATE with which [`Session::refuse_uncopied_rows`] fails.
pub(super) const UNCOPIED_ROWS: &str = "AN012";
/// Starts the record. [`CATALOG_ID`] and the attachments follow, separated by spaces.
const PREFIX: &str = "partitions ";
/// Changes when a restore or `pg_upgrade` recreates the catalog, which gives every attachment another ID.
const CATALOG_ID: &str = "SELECT xmin::text FROM pg_constraint WHERE conrelid = 'annulus.slots'::regclass AND contype = 'p'";

impl Session {
    /// Records that the target has the slots' rows from every partition of `tables`.
    pub async fn record_partitions(&self, tables: &[Table]) -> Result<(), Error> {
        if !tables.iter().any(|table| table.partitioned) {
            return Ok(());
        }
        let attachments: BTreeSet<&str> = tables
            .iter()
            .flat_map(|table| &table.leaves)
            .flat_map(|leaf| &leaf.attachments)
            .map(String::as_str)
            .collect();
        let attachments = literal(&attachments.into_iter().collect::<Vec<_>>().join(" "));
        let record =
            format!("completed_by = concat('{PREFIX}', ({CATALOG_ID}), ' ', {attachments})");
        self.change(&update(&self.slots, &record)).await
    }

    /// Fails if a partition has rows of a slot that left before the partition was attached.
    pub async fn refuse_uncopied_rows(
        &self,
        tables: &[Table],
        records: &Records,
    ) -> Result<(), Error> {
        let mut slots_by_record = BTreeMap::<&str, Vec<u32>>::new();
        for record in &records.slots {
            if [STAGED, FENCED, RETAINED].contains(&record.state.as_str())
                && let Some(text) = &record.completed_by
                && text.starts_with(PREFIX)
            {
                slots_by_record.entry(text).or_default().push(record.slot);
            }
        }
        for (text, slots) in slots_by_record {
            let copied: BTreeSet<&str> = text.split(' ').skip(2).collect();
            let is_copied = |leaf: &Leaf| leaf.attachments.iter().all(|id| copied.contains(&**id));
            for table in tables {
                for leaf in table.leaves.iter().filter(|leaf| !is_copied(leaf)) {
                    let refusal = refuse_rows_sql(table, leaf, &slots);
                    self.run(&format!("{USE_INDEXES}; {refusal}")).await?;
                }
            }
        }
        Ok(())
    }
}

/// A statement that fails if the partition has a row of one of `slots`, unless the slot's record is outdated.
fn refuse_rows_sql(table: &Table, leaf: &Leaf, slots: &[u32]) -> String {
    block(&format!(
        "#variable_conflict use_column
         DECLARE uncopied integer := (SELECT {slot} FROM {name} WHERE {slot} = ANY (ARRAY(
             SELECT slot FROM annulus.slots WHERE slot = ANY ({slots})
                 AND starts_with(completed_by, concat('{PREFIX}', ({CATALOG_ID}), ' ')))) ORDER BY 1 LIMIT 1);
         BEGIN
             IF uncopied IS NOT NULL THEN
                 RAISE 'partition % has rows of slot % that no move has copied since it was attached: %', {}, uncopied, {}
                 USING ERRCODE = '{UNCOPIED_ROWS}';
             END IF;
         END",
        literal(&leaf.name),
        literal(UNCOPIED_ROWS_FIX),
        slot = table.slot_sql(),
        name = leaf.name,
        slots = array(slots),
    ))
}

/// The assignments that mark a copy as incomplete. The record of its partitions must outlast a partial deletion.
pub(super) fn stage_sql() -> String {
    format!(
        "state = 'staged', tracking = false,
         completed_by = CASE WHEN starts_with(completed_by, '{PREFIX}') THEN completed_by END"
    )
}

/// Appends to a deletion from `leaf` a statement that fails if the partition has been detached or replaced since the
/// catalog was read. The deletion's lock keeps the answer true until the commit.
pub(super) fn if_still_attached(leaf: &Leaf, deletion: String) -> String {
    if leaf.attachments.is_empty() {
        return deletion;
    }
    let check = block(&format!(
        "BEGIN
             IF ARRAY(SELECT xmin::text FROM pg_inherits
                      WHERE inhrelid = ANY (ARRAY(SELECT pg_partition_ancestors({name})::oid)) ORDER BY 1)
                <> string_to_array({}, ' ') THEN
                 RAISE 'partition % was detached during the deletion', {name} USING ERRCODE = 'AN011';
             END IF;
         END",
        literal(&leaf.attachments.join(" ")),
        name = literal(&leaf.name),
    ));
    format!("{deletion}; {check}")
}
