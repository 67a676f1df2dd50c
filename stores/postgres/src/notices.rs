//! What an operator should know about a database that works. `install` prints it, and the audit reports it.

use tokio_postgres::Row;

use crate::{
    Connection, Error, Problem, TablesFile, catalog,
    error::At as _,
    install::{GUARD_VERSION, guard_version},
    requirements::{consumers, privileges, repairs},
};

const UNLISTED: &str = include_str!("../sql/catalog/unlisted.sql");
const ORPHANED_KEYS: &str = include_str!("../sql/catalog/orphaned_keys.sql");
const READERS: &str = include_str!("../sql/catalog/readers.sql");
const STOPPED_SUBSCRIPTIONS: &str = "
    SELECT subname::text, subpublications FROM pg_subscription s
    WHERE subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())
      AND NOT EXISTS (SELECT FROM pg_stat_subscription WHERE subid = s.oid AND pid IS NOT NULL)";
/// The fix of each leads to the others.
const MAX_REPAIRS: usize = 5;
/// The names in one notice take about this much, so that the servers keep all of it.
const LIST_BYTES: usize = 600;

/// What a move would leave behind, and what keeps it from starting.
pub(crate) async fn about_tables(
    db: &Connection,
    config: &TablesFile,
) -> Result<Vec<String>, Error> {
    let unlisted = catalog::query(db, config, UNLISTED).await?;
    let (blocking, others): (Vec<_>, Vec<_>) = unlisted.into_iter().partition(|row| row.get(1));
    let mut notices = Vec::new();
    for (tables, effect) in [
        (blocking, "Moves wait, because they have a tenant column"),
        (others, "A move leaves their rows behind"),
    ] {
        let advice = format!(". {effect}: list each as a [[table]], [[reference]] or [[local]]");
        notices.extend(listing("the tables file does not list ", &tables, &advice));
    }
    let orphans = catalog::problems(db, config, ORPHANED_KEYS).await?;
    notices.extend(orphans.iter().map(Problem::sentence));
    notices.extend(
        consumers::unprepared(db, config)
            .await?
            .iter()
            .map(Problem::sentence),
    );
    Ok(notices)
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
        if (config.shared.iter()).any(|it| row.get::<_, Vec<&str>>(1).contains(&&*it.publication)) {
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
        return Ok(notices);
    }
    let access = log_access(db, config).await?;
    notices.extend(access.iter().map(|it| format!("{}: {INSTALL}", it.message)));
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
