//! Checks that the target has the reference rows that moving rows point to. The mover's writes skip foreign key checks.

use std::{pin::pin, time::Duration};

use annulus_mover::TaskError;
use futures::TryStreamExt as _;
use serde::Deserialize;
use tokio::time::{Instant, sleep};
use tokio_postgres::types::Type;

use super::{Result, pair::Pair, rows::Selection, session::Session};
use crate::{Error, TablesFile, catalog, error::At as _};

const REFERENCES: &str = include_str!("../../sql/catalog/references.sql");
const PAGE_BYTES: usize = 256 << 10;
/// How long replication has to deliver a new row, while the source serves and during a pause.
pub(super) const WAIT: Duration = Duration::from_secs(2);
pub(super) const WAIT_IN_PAUSE: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A foreign key to a reference table. Its names are quoted, except `name`.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Reference {
    /// The child's position in the tables file.
    place: usize,
    name: String,
    parent: String,
    /// The child's columns.
    columns: String,
    key: Vec<KeyPart>,
    is_lockable: bool,
}

#[derive(Clone, Debug, Deserialize)]
struct KeyPart {
    child: String,
    parent: String,
    type_sql: String,
    /// The operators that compare the parent's column with the child's, and with itself.
    matches: String,
    equals: String,
}

impl Reference {
    /// Reads the target's, because that is where the mover needs its locks.
    pub async fn read(target: &Session, config: &TablesFile) -> Result<Vec<Self>, Error> {
        if config.references.is_empty() {
            return Ok(Vec::new());
        }
        catalog::objects(&target.connection, config, REFERENCES).await
    }

    /// Selects the keys that `rows` point to, encoded as for [`Selection::with_keys`]. A key that the source lacks too is
    /// left out, because a move makes that no worse.
    fn keys_sql(&self, number: usize, rows: &Selection<'_>) -> String {
        let parts = self.key.iter();
        let texts = Vec::from_iter(
            parts
                .clone()
                .map(|part| format!("concat(p.{})", part.parent)),
        );
        let found =
            parts.map(|part| format!("p.{} {} c.{}", part.parent, part.matches, part.child));
        format!(
            "SELECT {number}, encode(convert_to(json_build_array({})::text, getdatabaseencoding()), 'base64')
             FROM ({}) c, LATERAL (SELECT * FROM {} p WHERE {} OFFSET 0) p",
            texts.join(", "),
            rows.select_sql(&format!("DISTINCT {}", self.columns)),
            self.parent,
            Vec::from_iter(found).join(" AND ")
        )
    }

    /// Counts the keys without a row. A lock keeps a row until the foreign key can see the rows that point to it. It
    /// never waits, so it cannot cause a deadlock.
    fn missing_sql(&self, keys: &[String], locks: bool) -> String {
        let found = self.key.iter().enumerate().map(|(at, part)| {
            format!(
                "p.{} {} (k.key ->> {at})::{}",
                part.parent, part.equals, part.type_sql
            )
        });
        format!(
            "(SELECT count(*) FROM unnest(ARRAY['{}']) encoded,
                  LATERAL (SELECT convert_from(decode(encoded, 'base64'), getdatabaseencoding())::jsonb) k (key)
              WHERE NOT EXISTS (SELECT FROM {} p WHERE {} OFFSET 0{}))",
            keys.join("', '"),
            self.parent,
            Vec::from_iter(found).join(" AND "),
            if locks && self.is_lockable { " FOR KEY SHARE SKIP LOCKED" } else { "" }
        )
    }
}

impl Pair<'_> {
    /// Fails unless the target has every reference row that these rows point to on the source, within `wait`.
    pub async fn require_references(&self, selections: &[Selection<'_>], wait: Duration) -> Result {
        let mut queries = Vec::new();
        for (number, reference) in self.references.iter().enumerate() {
            let table = &self.catalog.tables[reference.place];
            let own = selections
                .iter()
                .filter(|selection| std::ptr::eq(selection.table, table));
            queries.extend(own.map(|rows| reference.keys_sql(number, rows)));
        }
        if queries.is_empty() {
            return Ok(());
        }
        let (source, query) = (&self.source.connection, queries.join(" UNION ALL "));
        let rows = source.query_typed_raw(&query, [] as [(i32, Type); 0]).await;
        let mut rows = pin!(rows.at(source.address())?);
        let (mut page, mut bytes) = (vec![Vec::new(); self.references.len()], 0);
        while let Some(row) = rows.try_next().await.at(source.address())? {
            let key: String = row.get(1);
            bytes += key.len();
            page[row.get::<_, i32>(0) as usize].push(key);
            if bytes > PAGE_BYTES {
                self.require_keys(&page, wait).await?;
                page.iter_mut().for_each(Vec::clear);
                bytes = 0;
            }
        }
        self.require_keys(&page, wait).await
    }

    /// `page` has the keys of each reference.
    async fn require_keys(&self, page: &[Vec<String>], wait: Duration) -> Result {
        let wanted = self.references.iter().zip(page);
        let wanted = Vec::from_iter(wanted.filter(|(_, keys)| !keys.is_empty()));
        let deadline = Instant::now() + wait;
        // A lock on one row could hold up the subscription that must deliver another, so the locks come last.
        let mut locks = false;
        loop {
            let counts = Vec::from_iter(
                wanted
                    .iter()
                    .map(|(reference, keys)| reference.missing_sql(keys, locks)),
            );
            let counts = format!("SELECT ARRAY[{}]::bigint[]", counts.join(", "));
            let counts: Vec<i64> = self.target.row(&counts).await?.get(0);
            match wanted.iter().zip(counts).find(|(_, count)| *count > 0) {
                None if locks => return Ok(()),
                None => locks = true,
                Some(((reference, _), count)) if Instant::now() >= deadline => {
                    return Err(TaskError::new(format!(
                        "{} lacks {count} row(s) of the reference table {} that moving rows of {} point to ({}), or a \
                         transaction there has locked them: the move continues once they are there",
                        self.target.member.node,
                        reference.parent,
                        self.catalog.tables[reference.place],
                        reference.name
                    )));
                }
                Some(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }
}
