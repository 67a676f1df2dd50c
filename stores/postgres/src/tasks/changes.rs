//! Replays the source's log of changed keys, in bounded memory.

use std::time::Duration;

use annulus_mover::TaskError;
use futures::TryStreamExt as _;
use tokio::try_join;

use super::{
    Result,
    pair::Pair,
    references,
    rows::{Selection, USE_PRIMARY_KEYS},
    session::Session,
    stream::{Loader, Reader, values_sql},
};
use crate::{Error, catalog::Table, quote::literal};

/// The size of the keys in one page, which is about ten thousand integers.
const PAGE_BYTES: usize = 512 << 10;
const ENTRIES_PER_DELETE: usize = 50_000;

/// The part of the move that an interrupted copy has brought over.
pub(super) struct Copied<'a> {
    /// The tables that it has begun. It has finished all but the last.
    pub tables: &'a [&'a Table],
    /// A condition for the last table's copied rows, on the columns that [`Selection::with_keys`] adds.
    pub condition: String,
    /// Those rows include the changes of every older transaction.
    pub horizon: u64,
}

/// Batches of changed rows, each from one table.
#[derive(Default)]
struct Page<'a> {
    /// The table's position, and its keys for [`Selection::with_keys`].
    batches: Vec<(usize, &'a Table, String)>,
    keys: i64,
    is_first: bool,
    has_next: bool,
}

impl Pair<'_> {
    /// After `begin`: makes the changed rows equal to the snapshot's, and returns the number of keys. `wait` is
    /// the time that a missing reference row has to arrive.
    pub async fn replay(&self, wait: Duration) -> Result<i64> {
        self.apply_log(&Vec::from_iter(&self.catalog.tables), None, wait)
            .await
    }

    /// The same for only the rows that a copy has passed. The rest of the snapshot then cannot collide with them.
    pub async fn replay_copied(&self, copied: &Copied<'_>) -> Result {
        self.apply_log(copied.tables, Some(copied), references::WAIT)
            .await
            .map(drop)
    }

    /// All old rows go before any new one arrives, because rows may have swapped a unique value.
    async fn apply_log(
        &self,
        tables: &[&Table],
        copied: Option<&Copied<'_>>,
        wait: Duration,
    ) -> Result<i64> {
        let declare = self.declare_pages_sql(tables, copied.map(|copied| copied.horizon));
        let declare = format!("{declare}; {USE_PRIMARY_KEYS}");
        try_join!(self.source.run(&declare), self.target.run(USE_PRIMARY_KEYS))?;
        let (mut keys, mut earlier_pages) = (0, 0);
        let last = loop {
            let page = self.fetch(tables).await?;
            self.delete(&self.selections(&page)).await?;
            keys += page.keys;
            if !page.has_next {
                break page;
            }
            earlier_pages += 1;
        };
        if earlier_pages > 0 {
            self.source.run("MOVE ABSOLUTE 0 IN pages").await?;
        }
        for _ in 0..earlier_pages {
            self.insert(&self.fetch(tables).await?, copied, wait)
                .await?;
        }
        self.insert(&last, copied, wait).await?;
        Ok(keys)
    }

    /// After `replay`: commits the target, and then forgets exactly the changes that the snapshot saw.
    pub async fn commit(&self) -> Result {
        self.target.run("COMMIT").await?;
        let forget = format!(
            "DELETE FROM annulus.changes WHERE {}; COMMIT",
            self.source.own_slots()
        );
        Ok(self.source.change(&forget).await?)
    }

    fn declare_pages_sql(&self, tables: &[&Table], horizon: Option<u64>) -> String {
        let tables = Vec::from_iter(tables.iter().map(|table| literal(&table.sql()))).join(", ");
        let recent =
            horizon.map(|horizon| format!(" AND age(xmin) <= age(xid('{horizon}'::xid8))"));
        format!(
            "DECLARE pages SCROLL CURSOR FOR
             SELECT array_agg(place - 1 ORDER BY place), array_agg(keys ORDER BY place), sum(count)::bigint,
                    lag(page) OVER (ORDER BY page) IS NULL, lead(page) OVER (ORDER BY page) IS NOT NULL
             FROM (
                 SELECT page, place, count(*),
                        encode(convert_to(json_agg(key)::text, getdatabaseencoding()), 'base64') AS keys
                 FROM (
                     SELECT *, sum(32 + octet_length(key::text))
                               OVER (ORDER BY place, key ROWS UNBOUNDED PRECEDING) / {PAGE_BYTES} AS page
                     FROM (SELECT DISTINCT array_position(ARRAY[{tables}]::regclass[], relation) AS place,
                                  key COLLATE \"C\" AS key
                           FROM annulus.changes WHERE {}{}) changed
                     WHERE place IS NOT NULL
                 ) numbered GROUP BY page, place
             ) batches GROUP BY page ORDER BY page",
            self.source.own_slots(),
            recent.unwrap_or_default()
        )
    }

    async fn fetch<'t>(&self, tables: &[&'t Table]) -> Result<Page<'t>> {
        let Some(row) = self.source.rows("FETCH pages").await?.pop() else {
            return Ok(Page::default());
        };
        let (places, keys): (Vec<i32>, Vec<String>) = (row.get(0), row.get(1));
        let batches = places.into_iter().map(|at| at as usize).zip(keys);
        Ok(Page {
            batches: batches.map(|(at, keys)| (at, tables[at], keys)).collect(),
            keys: row.get(2),
            is_first: row.get(3),
            has_next: row.get(4),
        })
    }

    fn selections<'t>(&self, page: &Page<'t>) -> Vec<Selection<'t>> {
        let batches = page.batches.iter();
        batches
            .map(|(_, table, keys)| Selection::with_keys(table, &self.source.slots, keys))
            .collect()
    }

    async fn delete(&self, batches: &[Selection<'_>]) -> Result {
        if batches.is_empty() {
            return Ok(());
        }
        let statements = Vec::from_iter(batches.iter().map(Selection::delete_sql)).join("; ");
        self.target.run(&statements).await.map_err(replay_failure)
    }

    async fn insert(&self, page: &Page<'_>, copied: Option<&Copied<'_>>, wait: Duration) -> Result {
        let Some((last, ..)) = page.batches.last() else {
            return Ok(());
        };
        let mut batches = self.selections(page);
        if !page.is_first {
            // An earlier page may have spelled the same key differently, such as 1.0 and 1.00.
            self.delete(&batches[..1]).await?;
        }
        if let Some(copied) = copied.filter(|copied| last + 1 == copied.tables.len()) {
            let unfinished = batches.pop().map(|batch| batch.and(&copied.condition));
            batches.extend(unfinished);
        }
        self.load(&batches).await.map_err(replay_failure)?;
        match copied {
            // The digest after the copy covers these rows.
            Some(_) => Ok(()),
            None => {
                self.verify(&batches).await?;
                self.require_references(&batches, wait).await
            }
        }
    }

    async fn load(&self, batches: &[Selection<'_>]) -> Result<(), Error> {
        let tables = Vec::from_iter(batches.iter().map(|batch| batch.table));
        let queries = Vec::from_iter(
            batches
                .iter()
                .map(|batch| batch.select_sql(&values_sql(batch.table))),
        );
        let encoding = self.catalog.encoding();
        let (reader, mut loader) = try_join!(
            Reader::prepare(self.source, &queries, encoding),
            Loader::prepare(self.target, &tables, encoding, None)
        )?;
        let mut rows = reader.rows();
        while let Some((table, row)) = rows.try_next().await? {
            loader.write(table, &row).await?;
        }
        loader.flush().await
    }
}

/// Replaying again cannot cure a logged key that no longer fits its column (SQLSTATE class 22), or a conflict
/// (class 23) with a stale row of this copy. Erasing the copy also unblocks two moves that conflict with each other.
pub(super) fn replay_failure(error: Error) -> TaskError {
    let copy_again = error
        .code()
        .is_some_and(|code| matches!(code.code().get(..2), Some("22" | "23")));
    TaskError {
        copy_again,
        ..error.into()
    }
}

impl Session {
    /// Discards the slots' log in batches, so that a task with a time limit makes progress.
    pub async fn clear_changes(&self) -> Result {
        let entries = format!(
            "SELECT ctid FROM annulus.changes WHERE {} LIMIT {ENTRIES_PER_DELETE}",
            self.own_slots()
        );
        loop {
            let count: i64 = self
                .row(&format!("SELECT count(*) FROM ({entries}) entries"))
                .await?
                .get(0);
            if count > 0 {
                self.change(&format!(
                    "DELETE FROM annulus.changes WHERE ctid = ANY (ARRAY({entries}))"
                ))
                .await?;
            }
            if count < ENTRIES_PER_DELETE as i64 {
                return Ok(());
            }
        }
    }
}
