//! Selects rows of a table, in order to copy, compare or delete them.

use super::session::{Session, array, block};
use crate::{
    Error,
    catalog::{Column, Leaf, Table},
    quote::{ident, literal},
};

/// Makes the planner take an order from an index.
pub(super) const USE_PRIMARY_KEYS: &str =
    "SET LOCAL enable_sort = off; SET LOCAL enable_incremental_sort = off";

/// Some rows of a table. Every selection is limited to given slots, so it never includes another tenant's row.
#[derive(Debug)]
pub(super) struct Selection<'a> {
    pub table: &'a Table,
    /// The table or one of its partitions.
    relation: String,
    /// A subquery to read in its place. It adds the columns `annulus_leaf` and `annulus_position`.
    lookups: Option<String>,
    condition: String,
}

impl<'a> Selection<'a> {
    pub fn whole(table: &'a Table, slots: &[u32]) -> Self {
        Self {
            table,
            relation: table.sql(),
            lookups: None,
            condition: format!("{} = ANY ({})", table.slot_sql(), array(slots)),
        }
    }

    /// The rows of the slots in `$1`.
    pub fn of_parameter(table: &'a Table) -> Self {
        Self {
            condition: format!("{} = ANY ($1)", table.slot_sql()),
            ..Self::whole(table, &[])
        }
    }

    pub fn leaf_of_parameter(table: &'a Table, leaf: &Leaf) -> Self {
        Self {
            relation: leaf.name.clone(),
            ..Self::of_parameter(table)
        }
    }

    pub fn in_leaf(table: &'a Table, leaf: &Leaf, slots: &[u32]) -> Self {
        Self {
            relation: leaf.name.clone(),
            ..Self::whole(table, slots)
        }
    }

    /// `positions` is an expression of type `tid[]`.
    pub fn at(table: &'a Table, leaf: &Leaf, slots: &[u32], positions: &str) -> Self {
        // Adding 0 keeps the planner off the slot index, which would read the whole slot for each batch.
        let condition = format!(
            "ctid = ANY ({positions}) AND {} + 0 = ANY ({})",
            table.slot_sql(),
            array(slots)
        );
        Self {
            condition,
            ..Self::in_leaf(table, leaf, slots)
        }
    }

    /// `keys` is a JSON array of primary keys, each an array of texts. It is in the database's encoding and
    /// then in Base64, because some characters do not survive a conversion to UTF-8 and back.
    /// Its statements need [`USE_PRIMARY_KEYS`].
    pub fn with_keys(table: &'a Table, slots: &[u32], keys: &str) -> Self {
        // OFFSET 0 forces one lookup per key, which visits only the key's partition. Two keys can be equal
        // although their texts differ, such as 1.0 and 1.00.
        let lookups = format!(
            "(SELECT DISTINCT ON (hit.annulus_leaf, hit.annulus_position) hit.*
              FROM jsonb_array_elements(convert_from(decode({}, 'base64'), getdatabaseencoding())::jsonb) k (key),
                   LATERAL (SELECT t.tableoid AS annulus_leaf, t.ctid AS annulus_position, t.* FROM {} t WHERE {} OFFSET 0) hit) t",
            literal(keys),
            table.sql(),
            key_lookup_sql(table)
        );
        Self {
            lookups: Some(lookups),
            ..Self::whole(table, slots)
        }
    }

    /// Keeps only the rows that meet `condition`.
    pub fn and(mut self, condition: &str) -> Self {
        self.condition += &format!(" AND ({condition})");
        self
    }

    pub fn select_sql(&self, output: &str) -> String {
        let rows = self.lookups.as_ref().unwrap_or(&self.relation);
        format!("SELECT {output} FROM {rows} WHERE {}", self.condition)
    }

    pub fn delete_sql(&self) -> String {
        let relation = &self.relation;
        if self.lookups.is_none() {
            return format!("DELETE FROM {relation} WHERE {}", self.condition);
        }
        if !self.table.partitioned {
            return format!(
                "DELETE FROM {relation} WHERE ctid = ANY (ARRAY({}))",
                self.select_sql("annulus_position")
            );
        }
        // One statement on the root would try each position in every partition.
        block(&format!(
            "#variable_conflict use_column
             DECLARE annulus_found record;
             BEGIN
                 FOR annulus_found IN {} GROUP BY annulus_leaf LOOP
                     EXECUTE format('DELETE FROM %s WHERE ctid = ANY ($1)', annulus_found.leaf) USING annulus_found.positions;
                 END LOOP;
             END",
            self.select_sql("annulus_leaf::regclass AS leaf, array_agg(annulus_position) AS positions")
        ))
    }

    /// A subquery that counts the rows and sums their 64-bit hashes, which needs no sort.
    pub fn digest_sql(&self, columns: fn(&Column) -> bool) -> String {
        format!("({})", self.select_sql(&self.digest(columns)))
    }

    /// A query for the number of rows, and the result of [`Self::digest_sql`].
    pub fn count_and_digest_sql(&self, columns: fn(&Column) -> bool) -> String {
        self.select_sql(&format!("count(*), {}", self.digest(columns)))
    }

    fn digest(&self, columns: fn(&Column) -> bool) -> String {
        // Like COPY, concat() uses the type's output function. A cast of the whole row would also escape each byte.
        let texts = self
            .table
            .columns
            .iter()
            .filter(|column| columns(column))
            .map(|column| {
                let name = column.exact_sql();
                format!(r#"CASE num_nulls({name}) WHEN 0 THEN concat({name}) END COLLATE "C""#)
            });
        // An array's hash is linear. Without the second hash, the sum could miss values swapped between rows.
        let hash = format!(
            "hashtextextended(hash_array_extended(ARRAY[{}], 0)::text, 0)",
            Vec::from_iter(texts).join(", ")
        );
        format!("concat(count(*), ' rows', ' with digest ' || sum({hash}))")
    }
}

/// Conditions and an order that find the row `t` with the key `k.key`.
///
/// With outdated statistics, an index on a part of the key looks as good as the primary key, and can read a whole
/// tenant for each row. Only the primary key also gives this order. `=` would make the planner drop the order.
fn key_lookup_sql(table: &Table) -> String {
    let (mut conditions, mut order) = (Vec::new(), Vec::new());
    let last = table.primary_key.len().saturating_sub(1);
    for (at, column) in table.primary_key.iter().enumerate() {
        let (name, equals) = (format!("t.{}", ident(&column.name)), &column.equals);
        let value = format!("(k.key ->> {at})::{}", column.type_sql);
        let Some(key) = column
            .order
            .as_ref()
            .filter(|_| last > 0 && (at == 0 || at == last))
        else {
            conditions.push(format!("{name} {equals} {value}"));
            continue;
        };
        conditions.push(format!(
            "{name} {equals} ANY (ARRAY[{value}::{}])",
            key.type_sql
        ));
        if at == last {
            // Before PostgreSQL 17, an ordered scan uses ANY only on its first column.
            conditions.push(format!(
                "{name} {} {value} AND {name} {} {value}",
                key.at_least, key.at_most
            ));
        }
        order.push(name);
    }
    let order = if order.is_empty() {
        String::new()
    } else {
        format!(" ORDER BY {}", order.join(", "))
    };
    conditions.join(" AND ") + &order
}

impl Session {
    /// Whether each selection has a row when `slots` is its parameter. Call it outside a transaction.
    pub async fn have_rows(
        &self,
        selections: &[Selection<'_>],
        slots: &[u32],
    ) -> Result<Vec<bool>, Error> {
        let probes: Vec<String> = selections
            .iter()
            .map(|rows| format!("SELECT EXISTS ({})", rows.select_sql("")))
            .collect();
        // Each probe is a transaction of its own, so a mover that freezes keeps no lock.
        self.run("SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; SET enable_indexonlyscan = off")
            .await?;
        let answers = self.connection.query_each_prepared(&probes, slots).await?;
        self.run("RESET plan_cache_mode; RESET enable_seqscan; RESET enable_indexonlyscan")
            .await?;
        Ok(answers.iter().map(|answer| answer.get(0)).collect())
    }

    /// The tables that have rows of these slots, in any of their present partitions.
    pub async fn occupied_tables(
        &self,
        tables: &[Table],
        slots: &[u32],
    ) -> Result<Vec<Table>, Error> {
        let selections: Vec<_> = tables.iter().map(Selection::of_parameter).collect();
        let answers = self.have_rows(&selections, slots).await?;
        let occupied = tables.iter().zip(answers).filter(|(_, has_rows)| *has_rows);
        Ok(occupied.map(|(table, _)| table.clone()).collect())
    }
}

/// Statements that fail if one of `slots` is absent and yet has a row. They cost one index lookup per slot.
pub(super) fn refuse_unowned_rows_sql(tables: &[Table], slots: &[u32]) -> String {
    let checks = tables.iter().map(|table| {
        block(&format!(
            "#variable_conflict use_column
             DECLARE unowned integer := (SELECT {slot} FROM {} WHERE {slot} = ANY (ARRAY(
                 SELECT slot FROM annulus.slots WHERE state = 'absent' AND slot = ANY ({}))) ORDER BY 1 LIMIT 1);
             BEGIN
                 IF unowned IS NOT NULL THEN
                     RAISE 'table % has rows of slot %, which this member does not own', {}, unowned
                     USING ERRCODE = 'AN011', HINT = 'Check the address and the map. A joining member must be empty';
                 END IF;
             END",
            table.sql(),
            array(slots),
            literal(&table.to_string()),
            slot = table.slot_sql(),
        ))
    });
    Vec::from_iter(checks).join("; ")
}
