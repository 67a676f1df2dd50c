//! Estimates each slot's live bytes from a sample of the tables' pages.

use std::{collections::BTreeMap, time::Duration};

use annulus_mover::judge::owned_slots;
use annulus_mover::{Member, StoreSize, Task};
use futures::future::join_all;

use super::{PostgresMover, Result, session::Session, space::Usage};
use crate::{
    catalog::{Catalog, Leaf, Table},
    quote::{ident, literal},
};

pub(super) const INTERVAL: Duration = Duration::from_secs(10);
/// A member's sample has about this many pages, which the tables share by their size.
const SAMPLE_PAGES: f64 = 8192.0;
const MIN_PAGES: f64 = 8.0;

/// A partition's files, in bytes.
struct Files<'a> {
    table: &'a Table,
    leaf: &'a Leaf,
    heap_pages: f64,
    without_indexes: f64,
    total: f64,
}

impl PostgresMover {
    pub(super) async fn measure(&self, map: &Task) -> Vec<StoreSize> {
        *self.notices.lock().await = self.config.unknown_capacities(&map.members);
        let measurements = Vec::from_iter(
            map.members
                .iter()
                .map(|member| self.measure_member(map, member)),
        );
        let mut sizes = Vec::new();
        for (member, measured) in map.members.iter().zip(join_all(measurements).await) {
            match measured {
                Ok(size) => sizes.push(size),
                // The audit reports a member that does not answer.
                Err(error) => {
                    tracing::debug!(node = member.node, %error, "cannot estimate the slots' sizes")
                }
            }
        }
        *self.slot_bytes.lock().await = sizes.iter().flat_map(|size| size.slots.clone()).collect();
        sizes
    }

    /// The slots' bytes by the last estimate, or 0 without one.
    pub(super) async fn estimate(&self, slots: &[u32]) -> u64 {
        let known = self.slot_bytes.lock().await;
        slots.iter().filter_map(|slot| known.get(slot)).sum()
    }

    async fn measure_member(&self, map: &Task, member: &Member) -> Result<StoreSize> {
        let session = Session::observe(&self.config, map, member).await?;
        let (mut size, owned) = (StoreSize::default(), owned_slots(map, &member.node));
        size.node.clone_from(&member.node);
        size.room_bytes = self.usage(&session).await?.as_ref().map(Usage::room);
        if !owned.is_empty() {
            self.catalogs.attach(&session.connection).await?;
            let catalog = Catalog::read(&session.connection, &self.config).await?;
            size.slots = sample(&session, &catalog.tables).await?;
            size.slots
                .retain(|slot, _| owned.binary_search(slot).is_ok());
        }
        Ok(size)
    }
}

async fn sample(session: &Session, tables: &[Table]) -> Result<BTreeMap<u32, u64>> {
    let files = files(session, tables).await?;
    let all: f64 = files.iter().map(|file| file.total).sum();
    // Each statement is a transaction of its own, so a migration waits for one sample at most.
    let queries = Vec::from_iter(files.iter().map(|file| {
        let part = ((SAMPLE_PAGES * file.total / all).max(MIN_PAGES) / file.heap_pages).min(1.0);
        // Dead rows swell a table and its indexes alike, so their ratio holds for the live ones.
        let scale = file.total / file.without_indexes / part;
        // With a fixed seed, an unchanged table gives an unchanged estimate.
        format!(
            "SELECT {}, (sum({}) * {scale})::bigint FROM {} TABLESAMPLE SYSTEM ({}) REPEATABLE (0) GROUP BY {}",
            file.table.slot_sql(),
            file.table.row_bytes_sql(),
            file.leaf.name,
            part * 100.0,
            ident(&file.table.tenant)
        )
    }));
    let sums = Vec::from_iter(queries.iter().map(|query| {
        format!(
            "SELECT slot, sum(bytes)::bigint FROM ({query}) tenants (slot, bytes) GROUP BY slot"
        )
    }));
    let mut sizes = BTreeMap::new();
    for rows in join_all(Vec::from_iter(sums.iter().map(|query| session.rows(query)))).await {
        for row in rows? {
            *sizes
                .entry(row.get::<_, i32>(0).unsigned_abs())
                .or_default() += row.get::<_, i64>(1).unsigned_abs();
        }
    }
    Ok(sizes)
}

/// Omits the empty partitions.
async fn files<'a>(session: &Session, tables: &'a [Table]) -> Result<Vec<Files<'a>>> {
    let leaves = Vec::from_iter(
        tables
            .iter()
            .flat_map(|table| table.leaves.iter().map(move |leaf| (table, leaf))),
    );
    let query = format!(
        "SELECT place::integer - 1, pg_relation_size(leaf) / current_setting('block_size')::float8,
                pg_table_size(leaf)::float8, pg_total_relation_size(leaf)::float8
         FROM unnest(ARRAY[{}]::regclass[]) WITH ORDINALITY listed (leaf, place) WHERE pg_relation_size(leaf) > 0",
        Vec::from_iter(leaves.iter().map(|(_, leaf)| literal(&leaf.name))).join(", ")
    );
    let rows = session.rows(&query).await?;
    let files = rows.iter().filter_map(|row| {
        let (table, leaf) = leaves[row.get::<_, i32>(0) as usize];
        // A size is null if its table has just been dropped.
        let size = |at: usize| row.get::<_, Option<f64>>(at).filter(|value| *value > 0.0);
        Some(Files {
            table,
            leaf,
            heap_pages: size(1)?,
            without_indexes: size(2)?,
            total: size(3)?,
        })
    });
    Ok(files.collect())
}
