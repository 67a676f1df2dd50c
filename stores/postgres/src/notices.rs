//! What an operator should know about a database that works. `install` prints it, and the audit reports it.

use tokio_postgres::Row;

use crate::{
    Connection, Error, Problem, TablesFile, catalog,
    error::At as _,
    install::{GUARD_VERSION, guard_version},
    requirements::{consumers, privileges, repairs, uniques, unlisted},
};

const ORPHANED_KEYS: &str = include_str!("../sql/catalog/orphaned_keys.sql");
const READERS: &str = include_str!("../sql/catalog/readers.sql");
const SHARED_KEYS: &str = include_str!("../sql/catalog/shared_keys.sql");
const NARROW_COLUMNS: &str = concat!(
    include_str!("../sql/catalog/filled.sql"),
    include_str!("../sql/catalog/narrow_columns.sql")
);
const STOPPED_SUBSCRIPTIONS: &str = "
    SELECT subname::text, subpublications FROM pg_subscription s
    WHERE subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())
      AND NOT EXISTS (SELECT FROM pg_stat_subscription WHERE subid = s.oid AND pid IS NOT NULL)";
/// The fix of each leads to the others.
const MAX_REPAIRS: usize = 5;
/// The names in one notice take about this much, so that the servers keep all of it.
const LIST_BYTES: usize = 600;

/// What keeps a move from starting, and what it would break.
pub(crate) async fn about_tables(
    db: &Connection,
    config: &TablesFile,
) -> Result<Vec<String>, Error> {
    let unlisted = unlisted::problems(db, config).await?;
    let mut notices: Vec<String> = unlisted.iter().map(Problem::sentence).collect();
    if !config.is_for_tests {
        let uniques = uniques::problems(db, config).await?;
        notices.extend(uniques.iter().map(Problem::sentence));
    }
    let orphans = catalog::problems(db, config, ORPHANED_KEYS).await?;
    notices.extend(orphans.iter().map(Problem::sentence));
    notices.extend(
        consumers::unprepared(db, config)
            .await?
            .iter()
            .map(Problem::sentence),
    );
    notices.extend(shared_keys(db, config).await?);
    Ok(notices)
}

/// The foreign keys whose `ON UPDATE` action runs only on the writer of the shared tables.
pub(crate) async fn shared_keys(
    db: &Connection,
    config: &TablesFile,
) -> Result<Vec<String>, Error> {
    let mut keys = catalog::query_afresh(db, config, SHARED_KEYS).await?;
    keys.retain(|row| {
        let (is_subscribed, publications): (bool, Vec<String>) = (row.get(1), row.get(2));
        let shared = config.shared.as_ref();
        is_subscribed || shared.is_some_and(|shared| publications.contains(&shared.publication))
    });
    Ok(listing(
        "a replicated update runs no ON UPDATE action, so a shared row's key must change on every shard, \
         despite the foreign key(s) ",
        &keys,
        ". See docs/postgres/shared.md#change-a-shared-key",
    ))
}

/// The columns that may refuse or change a value from another shard's range of a sequence.
pub(crate) async fn narrow_columns(
    db: &Connection,
    config: &TablesFile,
) -> Result<Vec<String>, Error> {
    Ok(listing(
        "a new shard's range of a sequence has much larger values, which may not fit unchanged in ",
        &catalog::query(db, config, NARROW_COLUMNS).await?,
        ". Widen each column, or its check, cast or partition bound, before a tenant moves. See docs/postgres/reference.md#sequences",
    ))
}

/// What harms the database's moves, backups or subscribers, or is out of date.
pub(crate) async fn about_guard(
    db: &Connection,
    config: &TablesFile,
) -> Result<Vec<String>, Error> {
    const INSTALL: &str = "run `annulus postgres install --tables FILE ADDRESS`";
    let publications = consumers::of_the_guard(db, config).await?;
    let mut notices = Vec::from_iter(publications.iter().map(Problem::sentence));
    let privileges = privileges::missing(db, config).await?;
    notices.extend(privileges.iter().map(Problem::sentence));
    let stopped = db.query_typed(STOPPED_SUBSCRIPTIONS, &[]).await;
    for row in stopped.at(db.address())? {
        if (config.shared.iter())
            .any(|table| row.get::<_, Vec<&str>>(1).contains(&&*table.publication))
        {
            notices.push(format!(
                "subscription {} is not running, so the shared tables fall behind: the server's log has the cause",
                row.get::<_, &str>(0)
            ));
        }
    }
    let repairs = repairs::briefly(db, config).await?;
    notices.extend(repairs.iter().take(MAX_REPAIRS).map(Problem::sentence));
    if let Some(version @ ..GUARD_VERSION) = guard_version(db).await? {
        notices.push(format!(
            "the guard has version {version}: {INSTALL} to upgrade it to version {GUARD_VERSION}, also during a move"
        ));
        // The upgrade from version 1 also decides who reads the change log.
        if version == 1 {
            return Ok(notices);
        }
    }
    let access = log_access(db, config).await?;
    notices.extend(
        access
            .iter()
            .map(|problem| format!("{}: {INSTALL}", problem.message)),
    );
    Ok(notices)
}

/// Who must gain or lose access to the change log. Each fix is SQL.
pub(crate) async fn log_access(
    db: &Connection,
    config: &TablesFile,
) -> Result<Vec<Problem>, Error> {
    catalog::problems(db, config, READERS).await
}

/// As many sentences as it takes to list the names in the rows' first column.
pub(crate) fn listing(before: &str, rows: &[Row], after: &str) -> Vec<String> {
    let mut lists: Vec<String> = Vec::new();
    for name in rows.iter().map(|row| row.get::<_, &str>(0)) {
        match lists.last_mut() {
            Some(list) if list.len() < LIST_BYTES => list.extend([", ", name]),
            _ => lists.push(name.to_owned()),
        }
    }
    Vec::from_iter(lists.iter().map(|list| format!("{before}{list}{after}")))
}
