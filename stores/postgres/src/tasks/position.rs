//! How far a copy has come. The target stores it with each chunk, in the slots' `completed_by`.
//!
//! A copy reads each partition page by page. A row that has not changed since keeps its place, and any other is in
//! the change log. A wrong position cannot lose a row, because the catch-up compares digests of the whole copy.

use serde::{Deserialize, Serialize};

use super::{
    records::{Records, STAGED},
    rows::Selection,
    stream::values_sql,
};
use crate::{catalog::Table, quote::literal};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    /// Identifies the source's tracking of the slots, and the order of the tables.
    pub lineage: String,
    /// The oldest transaction that the copy's snapshot did not see.
    pub horizon: u64,
    /// The last row's table, by its place in the order.
    pub table: usize,
    /// Its partition's name and file.
    leaf: String,
    file: u64,
    page: u32,
    /// The rows that were copied from that page, which come in no order.
    items: Vec<u16>,
    pub rows: u64,
    pub bytes: u64,
}

impl Position {
    /// The position that all of the target's slots have.
    pub fn stored(records: &Records) -> Option<Self> {
        let text = records.slots.first()?.completed_by.as_ref()?;
        let is_shared = records
            .slots
            .iter()
            .all(|record| record.state == STAGED && record.completed_by.as_ref() == Some(text));
        serde_json::from_str(text).ok().filter(|_| is_shared)
    }

    /// The assignment that stores it.
    pub fn store_sql(&self) -> String {
        format!(
            "completed_by = {}",
            literal(&serde_json::json!(self).to_string())
        )
    }

    pub fn has_begun(&self) -> bool {
        self.rows > 0
    }

    /// Whether the rows of its partition are still in their places.
    pub fn is_valid_for(&self, tables: &[&Table]) -> bool {
        let table = tables.get(self.table);
        table.is_some_and(|table| {
            table
                .leaves
                .iter()
                .any(|leaf| leaf.name == self.leaf && leaf.file == self.file)
        })
    }

    /// The query for what is left of the table at place `at`, if anything is. Each row starts with two more columns.
    pub fn remainder_sql(&self, at: usize, table: &Table, slots: &[u32]) -> Option<String> {
        let mut queries = Vec::new();
        for (number, leaf) in table.leaves.iter().enumerate() {
            let mut rows = Selection::in_leaf(table, leaf, slots);
            if (at, &leaf.name) < (self.table, &self.leaf) {
                continue;
            } else if (at, &leaf.name) == (self.table, &self.leaf) {
                rows = rows.and(&format!(
                    "ctid >= '({},0)' AND ctid <> ALL ({})",
                    self.page,
                    self.items_sql()
                ));
            }
            queries.push(rows.select_sql(&format!("{number}, ctid, {}", values_sql(table))));
        }
        (!queries.is_empty()).then(|| queries.join(" UNION ALL "))
    }

    /// The opposite condition for its own table, on the columns that [`Selection::with_keys`] adds.
    pub fn passed_sql(&self, table: &Table) -> String {
        let earlier = table
            .leaves
            .iter()
            .filter(|leaf| leaf.name < self.leaf)
            .map(|leaf| literal(&leaf.name));
        format!(
            "annulus_leaf = ANY (ARRAY[{}]::regclass[]) OR annulus_leaf = {}::regclass
             AND (annulus_position < '({},0)' OR annulus_position = ANY ({}))",
            Vec::from_iter(earlier).join(", "),
            literal(&self.leaf),
            self.page,
            self.items_sql()
        )
    }

    fn items_sql(&self) -> String {
        let items = Vec::from_iter(
            self.items
                .iter()
                .map(|item| format!("'({},{item})'", self.page)),
        );
        format!("ARRAY[{}]::tid[]", items.join(", "))
    }

    /// Moves past a row of [`Self::remainder_sql`], and returns the table's own columns.
    pub fn pass<'r>(&mut self, at: usize, table: &Table, row: &'r [u8]) -> Option<&'r [u8]> {
        let mut fields = row.splitn(3, |byte| *byte == b'\t');
        let leaf = table
            .leaves
            .get(str::from_utf8(fields.next()?).ok()?.parse::<usize>().ok()?)?;
        let place = str::from_utf8(fields.next()?)
            .ok()?
            .trim_matches(['(', ')']);
        let (page, item) = place.split_once(',')?;
        let (page, values) = (page.parse().ok()?, fields.next()?);
        if (at, &leaf.name, page) != (self.table, &self.leaf, self.page) {
            (self.table, self.file, self.page) = (at, leaf.file, page);
            self.leaf.clone_from(&leaf.name);
            self.items.clear();
        }
        self.items.push(item.parse().ok()?);
        self.rows += 1;
        self.bytes += values.len() as u64;
        Some(values)
    }
}
