//! Keeps a deletion away from rows that came with a partition. Attaching one fires no trigger, and can commit after
//! the move's last verification.
//!
//! Every copy that does not serve has a record of the attachments whose rows a move has copied, which `copied.sql`
//! describes. Its place is the change log, under the number `-1 - slot`: every released guard has that table, and no
//! released mover reads those numbers.

use std::collections::BTreeSet;

use tokio_postgres::SimpleQueryMessage;

use super::session::{Session, USE_INDEXES, array, block};
use crate::{
    Error, TablesFile,
    catalog::{Catalog, Leaf, Table},
    error::At as _,
    quote::literal,
};

const COPIED: &str = include_str!("copied.sql");
const IS_COPY: &str = "state IN ('staged', 'fenced', 'retained')";

/// What is known about the partitions' rows in the copies that a session's member does not serve.
pub(super) enum Provenance {
    Copied,
    /// The catalog shows nothing amiss, but no record proves it. The text names the operator's confirmation.
    Inferred(String),
    /// The text names a partition and the remedy.
    Uncopied(String),
}

/// A record that some of a session's slots have.
struct Record {
    entries: BTreeSet<String>,
    /// Whether it has every current attachment.
    is_complete: bool,
}

impl Record {
    fn covers(&self, leaf: &Leaf) -> bool {
        leaf.attachments.iter().all(|id| self.entries.contains(id))
            || self.entries.contains(&waiver(leaf))
    }
}

impl Session {
    /// Records that the target has the slots' rows from every partition of `tables`.
    pub async fn record_partitions(&self, tables: &[Table]) -> Result<(), Error> {
        match record_sql(&self.slots, tables).as_str() {
            "" => Ok(()),
            statement => self.change(statement).await,
        }
    }

    /// Lets a move's target record the partitions that it has gained, before the mover writes to them.
    pub async fn record_new_partitions(&self, config: &TablesFile) -> Result<(), Error> {
        let records = self.partition_records().await?;
        if records.iter().all(|record| record.is_complete) {
            return Ok(());
        }
        let tables = Catalog::read(&self.connection, config).await?.tables;
        if self.find_uncopied(&tables, &records).await?.is_some() {
            return Ok(());
        }
        self.change(&format!(
            "{}; UPDATE annulus.changes SET key = ARRAY(SELECT DISTINCT unnest(key || {})) WHERE {}",
            keep_records_sql(&self.slots),
            attachments_sql(&tables),
            is_record_sql(&self.slots)
        ))
        .await
    }

    /// Compares the partitions of `tables` with the slots' records.
    pub async fn provenance(&self, tables: &[Table]) -> Result<Provenance, Error> {
        if !tables.iter().any(|table| table.partitioned) {
            return Ok(Provenance::Copied);
        }
        let records = self.partition_records().await?;
        if let Some((leaf, slot)) = self.find_uncopied(tables, &records).await? {
            self.record_refusal().await;
            return Ok(Provenance::Uncopied(format!(
                "partition {} has rows of slot {slot} that no move has copied since it was attached. The ring needs \
                 no recovery, but these may be the only copies: of rows that you loaded, or of all rows if the partition \
                 was detached while the slot moved. Compare its rows of other members' slots with their owners, and \
                 copy those that the owners lack. Only then let the mover erase them, by running this on {} as the mover's role: \
                 `UPDATE annulus.changes SET key = array_append(key, {}) WHERE slot < 0`",
                leaf.name,
                self.member.node,
                literal(&waiver(leaf))
            )));
        }
        if records
            .iter()
            .any(|record| record.entries.contains("inferred"))
        {
            for table in tables.iter().filter(|table| table.partitioned) {
                let is_inferred = "'inferred' = ANY (copied)";
                if let Some(slot) = self.find_slot(table, &table.sql(), is_inferred).await? {
                    if let Err(error) = self.run(&self.store_inferred_sql()).await {
                        tracing::warn!(%error, "cannot store the records that an operator must confirm");
                    }
                    return Ok(Provenance::Inferred(format!(
                        "table {table} has old rows of slot {slot}, but a restore or an older mover has left no record \
                         of the partitions that were copied, so their deletion waits. If you attached a loaded partition \
                         during that move or before the restore, copy its rows that their owners lack. Then let the mover \
                         erase them, by running this on {} as the mover's role: \
                         `UPDATE annulus.changes SET key = array_remove(key, 'inferred') WHERE slot < 0`",
                        self.member.node
                    )));
                }
            }
        }
        Ok(Provenance::Copied)
    }

    async fn partition_records(&self) -> Result<Vec<Record>, Error> {
        let query = self.copies_sql("DISTINCT copied, copied @> attached", "true");
        let rows = self.rows(&query).await?;
        let records = rows.iter().map(|row| Record {
            entries: row.get::<_, Vec<String>>(0).into_iter().collect(),
            is_complete: row.get(1),
        });
        Ok(records.collect())
    }

    /// Returns a partition, and a slot that has rows there although its record lacks the partition.
    async fn find_uncopied<'a>(
        &self,
        tables: &'a [Table],
        records: &[Record],
    ) -> Result<Option<(&'a Leaf, String)>, Error> {
        for table in tables {
            for leaf in &table.leaves {
                if records.iter().all(|record| record.covers(leaf)) {
                    continue;
                }
                // A running move may have extended its record since, so one snapshot must see the record and the rows.
                let is_uncovered = format!(
                    "NOT (copied @> string_to_array({}, ' ') OR {} = ANY (copied))",
                    literal(&leaf.attachments.join(" ")),
                    literal(&waiver(leaf))
                );
                if let Some(slot) = self.find_slot(table, &leaf.name, &is_uncovered).await? {
                    return Ok(Some((leaf, slot)));
                }
            }
        }
        Ok(None)
    }

    /// Returns a slot that has rows in `relation`, among the copies that meet `condition`.
    async fn find_slot(
        &self,
        table: &Table,
        relation: &str,
        condition: &str,
    ) -> Result<Option<String>, Error> {
        let query = format!(
            "{USE_INDEXES}; SELECT {slot} FROM {relation} WHERE {slot} = ANY (ARRAY({})) ORDER BY 1 LIMIT 1",
            self.copies_sql("slot", condition),
            slot = table.slot_sql()
        );
        let messages = self.connection.simple_query(&query).await;
        let messages = messages.at(&self.member.address)?;
        Ok(messages.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        }))
    }

    /// Stores the records that the remedy changes, and makes the refusal outlast a restore. It can only prevent a
    /// deletion, so it needs no token.
    async fn record_refusal(&self) {
        let statements = format!(
            "{}; UPDATE annulus.changes SET key = array_append(key, 'refused') WHERE {} AND 'refused' <> ALL (key)",
            self.store_inferred_sql(),
            is_record_sql(&self.slots)
        );
        if let Err(error) = self.run(&statements).await {
            tracing::warn!(%error, "cannot record that a partition has uncopied rows");
        }
    }

    /// A remedy can change only a record that is stored.
    fn store_inferred_sql(&self) -> String {
        store_sql(&self.copies_sql("slot, copied", "copied IS DISTINCT FROM stored"))
    }

    /// A query on the columns of `copied.sql`, for the session's copies that do not serve.
    fn copies_sql(&self, output: &str, condition: &str) -> String {
        format!(
            "SELECT {output} FROM ({COPIED}) records WHERE {} AND {IS_COPY} AND {condition}",
            self.own_slots()
        )
    }
}

/// The entry with which the operator gives up a partition's rows, until it is attached once more.
fn waiver(leaf: &Leaf) -> String {
    format!("{} {}", leaf.name, leaf.attachments.join(" "))
}

/// A statement that replaces the slots' records by the partitions of `tables`. It is empty if none is partitioned.
pub(super) fn record_sql(slots: &[u32], tables: &[Table]) -> String {
    if !tables.iter().any(|table| table.partitioned) {
        return String::new();
    }
    store_sql(&format!(
        "SELECT unnest({}), array_prepend('catalog ' || xmin::text, {}) FROM pg_constraint
         WHERE conrelid = 'annulus.slots'::regclass AND contype = 'p'",
        array(slots),
        attachments_sql(tables)
    ))
}

/// A statement that stores the slots' records. It precedes a change of their state, which would alter what
/// `copied.sql` infers. A slot that serves gives up the rows that its partitions have now.
pub(super) fn keep_records_sql(slots: &[u32]) -> String {
    store_sql(&format!(
        "SELECT slot, copied FROM ({COPIED}) records
         WHERE slot = ANY ({}) AND state <> 'absent' AND copied IS DISTINCT FROM stored",
        array(slots)
    ))
}

/// A statement for slots that begin to serve, or become absent.
pub(super) fn forget_records_sql(slots: &[u32]) -> String {
    format!("DELETE FROM annulus.changes WHERE {}", is_record_sql(slots))
}

/// `records` is a query for slots and their records. In guard version 1, `id` is an identity column.
fn store_sql(records: &str) -> String {
    format!(
        "INSERT INTO annulus.changes (slot, id, relation, key) OVERRIDING SYSTEM VALUE
         SELECT -1 - slot, 0, 'annulus.slots'::regclass, key FROM ({records}) records (slot, key)
         ON CONFLICT (slot, id) DO UPDATE SET key = excluded.key"
    )
}

fn is_record_sql(slots: &[u32]) -> String {
    format!("slot = ANY (ARRAY(SELECT -1 - unnest({})))", array(slots))
}

fn attachments_sql(tables: &[Table]) -> String {
    let attachments: BTreeSet<&str> = tables
        .iter()
        .flat_map(|table| &table.leaves)
        .flat_map(|leaf| &leaf.attachments)
        .map(String::as_str)
        .collect();
    let attachments: Vec<&str> = attachments.into_iter().collect();
    format!("string_to_array({}, ' ')", literal(&attachments.join(" ")))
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
