//! Compares the shared tables of shards, also while replication is changing them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::try_join_all;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use crate::{
    Connection, Error, Problem, TablesFile,
    adopt::LEDGERS,
    catalog,
    error::At as _,
    quote::{ident, qualified},
};

const SHARED_TABLES: &str = include_str!("../sql/catalog/shared_tables.sql");
/// A row's hash selects its bucket, so a write changes at most two of them.
const BUCKETS: i32 = 4_096;
/// How long replication may take to settle one more bucket.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The tables whose rows are compared. The columns of all tables are.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'a> {
    All,
    /// Those that no member subscribes to, and whose quoted names are not in this list.
    Unreplicated(&'a [String]),
}

#[derive(Deserialize)]
struct SharedTable {
    schema: String,
    name: String,
    is_subscribed: bool,
    /// Their names and types.
    columns: String,
    names: Vec<String>,
    /// The names of the timestamp columns.
    timestamps: Vec<String>,
}

/// The number of rows in each bucket that has any, and the sum of their hashes.
type Digest = BTreeMap<i32, (i64, String)>;

impl SharedTable {
    fn sql(&self) -> String {
        qualified(&self.schema, &self.name)
    }

    /// A column's entry in `allow_differences`.
    fn column_entry(&self, column: &str) -> String {
        format!("{}.{}.{column}", self.schema, self.name)
    }

    /// The quoted names of the columns whose values must be equal.
    fn compared_columns(&self, config: &TablesFile, is_replicated: bool) -> String {
        // Each shard's migration history has its own times, IDs and durations.
        if !is_replicated && LEDGERS.contains(&self.name.as_str()) {
            return String::new();
        }
        let compared: Vec<String> = self
            .names
            .iter()
            .filter(|name| !config.allow_differences.contains(&self.column_entry(name)))
            .map(|name| ident(name))
            .collect();
        compared.join(", ")
    }

    /// The advice for timestamps, which differ whenever each shard's migration stores the current time.
    fn timestamp_advice(&self, config: &TablesFile) -> String {
        let entries: Vec<String> = self
            .timestamps
            .iter()
            .map(|name| self.column_entry(name))
            .filter(|entry| !config.allow_differences.contains(entry))
            .map(|entry| format!("{entry:?}"))
            .collect();
        match entries.is_empty() {
            true => String::new(),
            false => format!(
                ". To exempt only its timestamps, add {}",
                entries.join(", ")
            ),
        }
    }

    async fn digest(&self, db: &Connection, compared: &str) -> Result<Digest, Error> {
        let query = format!(
            "SELECT (hash % {BUCKETS})::integer, count(*), sum(hash)::text
             FROM (SELECT ('x' || left(md5(ROW({compared})::text), 15))::bit(60)::bigint FROM {} OFFSET 0) hashes (hash)
             GROUP BY 1",
            self.sql()
        );
        let rows = db.query_typed(&query, &[]).await.at(db.address())?;
        let buckets = rows
            .iter()
            .map(|row| (row.get(0), (row.get(1), row.get(2))));
        Ok(buckets.collect())
    }

    /// For each member, how its rows differ from the first one's.
    ///
    /// A busy table is never equal at one instant. A write that is on its way spoils a bucket only briefly, though, so
    /// a member differs only if one bucket does in every reading.
    async fn compare(
        &self,
        members: &[&Connection],
        compared: &str,
        is_replicated: bool,
    ) -> Result<Vec<Option<String>>, Error> {
        let timeout = match is_replicated {
            true => REPLICATION_TIMEOUT,
            false => POLL_INTERVAL,
        };
        let mut unsettled: Vec<BTreeSet<i32>> = vec![(0..BUCKETS).collect(); members.len()];
        let (mut previous, mut deadline) = (usize::MAX, Instant::now());
        let digests = loop {
            let reads: Vec<_> = members.iter().map(|db| self.digest(db, compared)).collect();
            let digests = try_join_all(reads).await?;
            for (buckets, digest) in unsettled.iter_mut().zip(&digests) {
                buckets.retain(|bucket| digest.get(bucket) != digests[0].get(bucket));
            }
            let left: usize = unsettled.iter().map(BTreeSet::len).sum();
            if left < previous {
                (previous, deadline) = (left, Instant::now() + timeout);
            }
            if left == 0 || Instant::now() >= deadline {
                break digests;
            }
            sleep(POLL_INTERVAL).await;
        };
        let count = |digest: &Digest| digest.values().map(|(rows, _)| rows).sum::<i64>();
        let (first, there) = (members[0].address(), count(&digests[0]));
        let cause = match is_replicated {
            true => ", or its replication is behind",
            false => "",
        };
        let differences = unsettled.iter().zip(&digests).map(|(buckets, digest)| {
            (!buckets.is_empty()).then(|| match count(digest) {
                here if here == there => format!("has other rows here than on {first}{cause}"),
                here => format!("has {here} row(s) here, but {there} on {first}{cause}"),
            })
        });
        Ok(differences.collect())
    }
}

/// Refuses members that differ from the first, with `fix` as the advice.
pub(crate) async fn require_equal(
    config: &TablesFile,
    members: &[&Connection],
    scope: Scope<'_>,
    fix: &str,
) -> Result<(), Error> {
    let mut problems = Vec::new();
    find_differences(config, members, scope, fix, &mut problems).await?;
    Problem::refuse(problems)
}

/// Adds a problem for each table in which a member differs from the first. It starts with the smallest table, so a
/// caller that gives up keeps most of the result.
pub(crate) async fn find_differences(
    config: &TablesFile,
    members: &[&Connection],
    scope: Scope<'_>,
    fix: &str,
    problems: &mut Vec<Problem>,
) -> Result<(), Error> {
    if config.references.is_empty() || members.len() < 2 {
        return Ok(());
    }
    let mut catalogs = Vec::new();
    for db in members {
        let mut tables: Vec<SharedTable> = Vec::new();
        for row in catalog::query_afresh(db, config, SHARED_TABLES).await? {
            tables.push(catalog::decode(db, row.get(0))?);
        }
        catalogs.push(tables);
    }
    for table in &catalogs[0] {
        if config.may_differ(&table.schema, &table.name) {
            continue;
        }
        let (sql, label) = (table.sql(), format!("{}.{}", table.schema, table.name));
        let timestamp_advice = table.timestamp_advice(config);
        let mut report = |db: &Connection, difference: String| {
            problems.push(Problem::new(
                db,
                format!("the shared table {label} {difference}"),
                format!("{fix}. If the difference is intended, add {label:?} to `allow_differences` in the tables file{timestamp_advice}"),
            ));
        };
        let (mut comparable, mut is_replicated) = (Vec::new(), false);
        for (db, tables) in members.iter().zip(&catalogs) {
            // The requirements report a missing table.
            let Some(copy) = tables.iter().find(|other| other.sql() == sql) else {
                continue;
            };
            is_replicated |= copy.is_subscribed;
            if copy.columns == table.columns {
                comparable.push(*db);
            } else {
                let (here, there, first) = (&copy.columns, &table.columns, members[0].address());
                report(
                    db,
                    format!("has the columns ({here}) here, but ({there}) on {first}"),
                );
            }
        }
        let is_in_scope = match scope {
            Scope::All => true,
            Scope::Unreplicated(published) => !is_replicated && !published.contains(&sql),
        };
        if !is_in_scope || comparable.len() < 2 {
            continue;
        }
        let compared = table.compared_columns(config, is_replicated);
        let differences = table.compare(&comparable, &compared, is_replicated).await?;
        for (db, difference) in comparable.iter().zip(differences) {
            if let Some(difference) = difference {
                report(db, difference);
            }
        }
    }
    Ok(())
}

/// The advice for members of a ring.
pub(crate) const MAKE_EQUAL: &str =
    "make it the same on every shard, and correct the rows that point to it";
